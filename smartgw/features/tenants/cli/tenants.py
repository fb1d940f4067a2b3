"""`smartgw tenants`: shows and sets the quotas of tenants (contract 16.16)."""

import argparse
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Final
from urllib.parse import quote

from smartgw.cli.client import (
    GATEWAY,
    WHERE,
    ApiEndpoint,
    action,
    ask_any,
    done,
    endpoints,
    listed,
    outdated,
)
from smartgw.cli.errors import CommandError
from smartgw.cli.output import listing, tell
from smartgw.cli.parser import argument, between
from smartgw.features.tenants.quotas import MAX_QUOTA, QUOTAS, Quota

HELP = "show and set the quotas of tenants; suspend and resume them"
EXAMPLES = f"""\
Tenants are created implicitly: assign an app with `smartgw apps set shop --tenant acme`, or issue
a token for the tenant. Every tenant starts with the default quotas, and lowering a limit affects
only later writes. A tenant's token can add unverified hostnames only if --hostnames allows them,
and Python plugins only if --plugins includes python.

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
    if not before and args.action != "set" and not _has_records(where, path):
        # A typo must not look like a successful suspension.
        raise CommandError(
            f'Tenant "{args.tenant}" has no apps or other records. Check the spelling, or '
            f"register the tenant first with: smartgw tenants set {args.tenant}"
        )
    wanted = {name: getattr(args, name, before.get(name)) for name in _MEMBERS}
    wanted["networks"] = wanted["networks"] or []
    quotas = {**before.get("quotas", {}), **dict(getattr(args, "quota", None) or ())}
    wanted["apps"] = quotas.pop("apps", wanted["apps"])
    wanted["quotas"] = {name: limit for name, limit in quotas.items() if limit is not None}
    if args.action != "set":
        wanted["suspended"] = args.action == "suspend"
    condition = {"If-Match": str(read.etag)} if before else {"If-None-Match": "*"}
    found = done(
        ask_any(gateways=[where], method="PUT", path=path, body=wanted, fields=condition)[1],
        (200, 201),
    )
    lines = {
        "set": _table([found]),
        "suspend": [f'Tenant "{args.tenant}" is suspended: its apps return 503.'],
        "resume": [f'Tenant "{args.tenant}" is active.'],
    }
    tell(found, lines[args.action], as_json=args.json)
    return 0


def suspended_tenants(gateways: Sequence[ApiEndpoint]) -> set[str]:
    """Return the suspended tenants that the token can see, or none if they cannot be listed."""
    try:
        tenants = listed(gateways, _PATH, "tenants")["tenants"]
    except CommandError:
        return set()
    return {tenant["tenant"] for tenant in tenants if tenant.get("suspended")}


def _has_records(gateway: ApiEndpoint, path: str) -> bool:
    quotas = done(ask_any([gateway], "GET", f"{path}/quotas")[1])["quotas"]
    return any(quota["usage"] for quota in quotas if quota["name"] == Quota.STORED_BYTES)


def _table(tenants: Sequence[Mapping[str, Any]]) -> Iterator[str]:
    rows = [
        (
            one["tenant"] + (" (suspended)" if one.get("suspended") else ""),
            "default" if one["apps"] is None else str(one["apps"]),
            _shown(one["routes"]),
            "default" if one["hostnames"] is None else str(one["hostnames"]),
            "default" if one["plugins"] is None else _shown(one["plugins"]),
            _shown(one["networks"]),
            ", ".join(f"{name}={limit}" for name, limit in one["quotas"].items()) or "default",
        )
        for one in tenants
    ]
    nothing = "All tenants have the default quotas. See: smartgw tenants quotas TENANT"
    return listing(
        ("TENANT", "APPS", "ROUTES", "HOSTNAMES", "PLUGINS", "NETWORKS", "QUOTAS"), rows, nothing
    )


def _quota_table(quotas: Sequence[Mapping[str, Any]]) -> Iterator[str]:
    rows = [(one["name"], f"{one['usage']:,}", f"{one['limit']:,}", _status(one)) for one in quotas]
    return listing(("QUOTA", "USAGE", "LIMIT", "STATUS"), rows, "no quotas")


def _status(quota: Mapping[str, Any]) -> str:
    if quota["usage"] > quota["limit"]:
        return "over limit"
    return "at limit" if quota["usage"] == quota["limit"] else "ok"


def _shown(bound: int | list[str] | None) -> str:
    if isinstance(bound, list):
        return ", ".join(bound) or "none"
    return "any" if bound is None else str(bound)


def _number(text: str) -> int | None:
    return None if text == "any" else between(0, 1_000_000)(text)


def _hostnames(text: str) -> int | None:
    return None if text == "default" else between(0, 1_000_000)(text)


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
    if text == "any":
        raise argparse.ArgumentTypeError('must be a list of plugins, "none" or "default"')
    return {"default": None, "none": []}.get(text, text.replace(",", " ").split())


def _networks(text: str) -> list[str]:
    return [] if text == "none" else text.replace(",", " ").split()


_TENANT = argument("tenant", metavar="TENANT", help="the tenant's id")
_KEPT: Final = {"default": argparse.SUPPRESS}
ACTIONS = {
    "list": action("list the tenants that have custom limits or were suspended"),
    "quotas": action("show a tenant's quotas and usage", _TENANT),
    "set": action(
        "change a tenant's limits; omitted options keep their values",
        _TENANT,
        argument(
            "--apps", metavar="N", type=_apps, help="maximum number of apps, or default", **_KEPT
        ),
        argument(
            "--routes", metavar="N", type=_number, help="maximum routes per app, or any", **_KEPT
        ),
        argument(
            "--hostnames",
            metavar="N",
            type=_hostnames,
            help="maximum unverified hostnames per app, or default (only the operator adds them)",
            **_KEPT,
        ),
        argument(
            "--quota",
            metavar="NAME=N",
            type=_quota,
            action="append",
            help="set a quota that `tenants quotas` lists, or NAME=default; repeatable",
        ),
        argument(
            "--plugins",
            metavar="A,B",
            type=_names,
            help="allowed plugins, none, or default (all, but only the operator adds python)",
            **_KEPT,
        ),
        argument(
            "--networks",
            metavar="CIDR,CIDR",
            type=_networks,
            help="non-public networks that the tenant's upstream URLs may reach, or none",
            **_KEPT,
        ),
    ),
    "suspend": action("stop serving all apps of a tenant, and refuse its writes", _TENANT),
    "resume": action("undo the suspension of a tenant", _TENANT),
    "remove": action("delete the record of a tenant that has no apps", _TENANT),
}
