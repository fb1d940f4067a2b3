"""`smartgw tenants`: shows and sets the quotas of tenants (contract 16.16)."""

import argparse
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Final
from urllib.parse import quote

from smartgw.cli.endpoint import GATEWAY, WHERE, action, ask_any, done, endpoints, listed, outdated
from smartgw.cli.layout import listing, tell
from smartgw.cli.parser import argument, between
from smartgw.tenants.quotas import MAX_QUOTA, QUOTAS

HELP = "show and set the quotas of tenants; suspend and resume them"
EXAMPLES = f"""\
An app names its tenant: smartgw apps set shop --tenant acme. A tenant without a record has the
default quotas. A lower limit applies to what is written next. A tenant's own token gets hostnames
without a proof, and the plugin python, only where a number or a list allows them.

{WHERE}
examples:
  smartgw tenants set acme --apps 10 --routes 50 --plugins headers,limit
  smartgw tenants set acme --networks 10.20.0.0/16
  smartgw tenants set acme --quota checked_urls=500 --quota api_keys=default
  smartgw tenants quotas acme
  smartgw tenants suspend acme
  smartgw tenants
"""
ARGUMENTS = GATEWAY
_PATH: Final = "/api/v3/tenants"
_MEMBERS: Final = ("apps", "routes", "hostnames", "plugins", "networks")


def run(args: argparse.Namespace) -> int:
    gateways = endpoints(args)
    if args.action == "list":
        found = listed(gateways, _PATH, "tenants")
        tell(found, [*outdated(found), *_table(found["tenants"])], as_json=args.json)
        return 0
    path = f"{_PATH}/{quote(args.tenant, safe='')}"
    if args.action == "remove":
        done(ask_any(gateways, "DELETE", path)[1], (204,))
        tell({"removed": args.tenant}, [f"tenant {args.tenant} is removed"], as_json=args.json)
        return 0
    if args.action == "quotas":
        found = done(ask_any(gateways, "GET", f"{path}/quotas")[1])
        tell(found, _quota_table(found["quotas"]), as_json=args.json)
        return 0
    where, read = ask_any(gateways, "GET", path)
    before = {} if read.status == 404 else done(read)
    wanted = {name: getattr(args, name, before.get(name)) for name in _MEMBERS}
    wanted["networks"] = wanted["networks"] or []
    quotas = {**before.get("quotas", {}), **dict(getattr(args, "quota", None) or ())}
    wanted["apps"] = quotas.pop("apps", wanted["apps"])
    wanted["quotas"] = {name: limit for name, limit in quotas.items() if limit is not None}
    if args.action != "set":
        wanted["suspended"] = args.action == "suspend"
    condition = {"If-Match": str(read.etag)} if before else {"If-None-Match": "*"}
    found = done(ask_any([where], "PUT", path, wanted, condition)[1], (200, 201))
    tell(found, _table([found]), as_json=args.json)
    return 0


def _table(tenants: Sequence[Mapping[str, Any]]) -> Iterator[str]:
    rows = [
        (
            one["tenant"] + (" (suspended)" if one.get("suspended") else ""),
            "default" if one["apps"] is None else str(one["apps"]),
            *(_shown(one[name]) for name in _MEMBERS[1:]),
            ", ".join(f"{name}={limit}" for name, limit in one["quotas"].items()) or "default",
        )
        for one in tenants
    ]
    nothing = "all tenants have the default quotas; smartgw tenants set TENANT --apps 10"
    return listing(
        ("TENANT", "APPS", "ROUTES", "HOSTNAMES", "PLUGINS", "NETWORKS", "QUOTAS"), rows, nothing
    )


def _quota_table(quotas: Sequence[Mapping[str, Any]]) -> Iterator[str]:
    rows = [
        (one["name"], f"{one['usage']:,}", f"{one['limit']:,}", one["counts"]) for one in quotas
    ]
    return listing(("QUOTA", "USAGE", "LIMIT", "COUNTS"), rows, "no quotas")


def _shown(bound: int | list[str] | None) -> str:
    if isinstance(bound, list):
        return ", ".join(bound) or "none"
    return "any" if bound is None else str(bound)


def _number(text: str) -> int | None:
    return None if text == "any" else between(0, 1_000_000)(text)


def _apps(text: str) -> int | None:
    if text == "default":
        return None
    return between(0, 1_000_000)("1000000" if text == "any" else text)


def _quota(text: str) -> tuple[str, int | None]:
    name, equals, limit = text.partition("=")
    if not equals or name not in QUOTAS:
        raise argparse.ArgumentTypeError(f"must be NAME=N, with one of {', '.join(QUOTAS)}")
    return name, None if limit == "default" else between(0, MAX_QUOTA)(limit)


def _names(text: str) -> list[str] | None:
    return {"any": None, "none": []}.get(text, text.replace(",", " ").split())


def _networks(text: str) -> list[str]:
    return [] if text == "none" else text.replace(",", " ").split()


_TENANT = argument("tenant", metavar="TENANT", help="the tenant's id")
_KEPT: Final = {"default": argparse.SUPPRESS}
ACTIONS = {
    "list": action("the tenants that have bounds"),
    "quotas": action("the quotas of a tenant and their usage", _TENANT),
    "set": action(
        "change the bounds that are named",
        _TENANT,
        argument("--apps", metavar="N", type=_apps, help="how many apps, or default", **_KEPT),
        argument("--routes", metavar="N", type=_number, help="routes of each app, or any", **_KEPT),
        argument(
            "--hostnames",
            metavar="N",
            type=_number,
            help="those of each app without a proof, or any",
            **_KEPT,
        ),
        argument(
            "--quota",
            metavar="NAME=N",
            type=_quota,
            action="append",
            help="the limit of a quota, or NAME=default; repeatable",
        ),
        argument("--plugins", metavar="A,B", type=_names, help="which, or any, or none", **_KEPT),
        argument(
            "--networks",
            metavar="CIDR,CIDR",
            type=_networks,
            help="networks that its URLs may reach besides public addresses, or none",
            **_KEPT,
        ),
    ),
    "suspend": action("stop serving all apps of a tenant, and refuse its writes", _TENANT),
    "resume": action("undo the suspension of a tenant", _TENANT),
    "remove": action("delete the record of a tenant that has no apps", _TENANT),
}
