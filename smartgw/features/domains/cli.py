"""`smartgw domains`: adds, checks and removes custom domains."""

import argparse
import time
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Final

from smartgw.cli.client import (
    GATEWAY,
    LONG_TIMEOUT,
    WHERE,
    ApiAnswer,
    ApiClient,
    action,
    connect,
    done,
    segment,
    suggestion,
)
from smartgw.cli.errors import CommandError
from smartgw.cli.output import listing, print_result, show
from smartgw.cli.parser import Command, argument

EXAMPLES = f"""\
`create` prints the records to add at your DNS provider, and reports progress while it waits for
them. Every gateway serves the domain within two seconds of its verification. Ctrl-C only stops
waiting: the gateways keep checking for 7 days.

{WHERE}
examples:
  smartgw domains create shop.example.com --app shop
  smartgw domains create example.com www.example.com --app shop
  smartgw domains create shop.example.com --app shop --no-wait --json
  smartgw domains check shop.example.com
  smartgw domains show shop.example.com
  smartgw domains delete shop.example.com
"""
_EVERY: Final = 1.0
"""Seconds between polls of the gateway. A new check is requested every `_CHECK_SECONDS`."""
_LOOK: Final = 10.5
_AGREED: Final = 6.0
"""Seconds to wait for the remaining clusters after one cluster has found a proof."""


_DOMAINS = argument("domains", metavar="DOMAIN", nargs="+", help="domain name")
_APP = argument("--app", metavar="APP", help="app ID, if several apps claim the domain")


def run(args: argparse.Namespace) -> int:
    """Run `check`, `show` or `remove`."""
    api = connect(args)
    found = [_act(api, args, domain) for domain in args.domains]
    return print_result(args, {"domains": found}, ())


# ---- one domain ----


def _path(app: str, domain: str) -> str:
    return f"/api/v3/apps/{segment(app)}/domains/{segment(domain)}"


def _act(api: ApiClient, args: argparse.Namespace, domain: str) -> dict[str, Any]:
    path = _path(args.app or _app_of(api, domain), domain)
    if args.action == "delete":
        api.delete(path)
        if not args.json:
            show(
                [
                    (
                        f"{domain} is no longer served. If you add it again, its DNS records stay "
                        "the same."
                    )
                ]
            )
        return {"removed": domain}
    found: dict[str, Any] = (
        _look(api, path, quiet=args.json) if args.action == "check" else api.get(path)
    )
    if not args.json:
        if args.action == "show":
            show(_records([found], every=True))
        show(_seen(found))
    return found


def _look(api: ApiClient, path: str, *, quiet: bool) -> dict[str, Any]:
    """Request a check of a domain, and return the result once the clusters agree."""
    answer = _check(api, path)
    if answer.status == 429:
        # The record may have been corrected since the last check.
        wait = min(_LOOK, float(answer.fields.get("retry-after", _LOOK)))
        if not quiet:
            show([f"checked a moment ago; the next check is in {wait:.0f} s"])
        time.sleep(wait)
        answer = _check(api, path)
    done(answer, (200, 429))
    until = time.monotonic() + _AGREED
    while True:
        found: dict[str, Any] = api.get(path)
        if not _half_seen(found) or time.monotonic() > until:
            return found
        time.sleep(_EVERY)


def _half_seen(one: Mapping[str, Any]) -> bool:
    """Return whether some clusters have found a proof, but not yet enough of them."""
    found = any(look["verdict"] == "proven" for look in one["checks"].values())
    return found and one["state"] == "pending"


def _check(api: ApiClient, path: str) -> ApiAnswer:
    """Ask the gateway to check a domain now."""
    # Unresponsive name servers can make the check outlast the normal API timeout.
    return api.with_timeout(LONG_TIMEOUT).request("POST", f"{path}/check")


def _app_of(api: ApiClient, domain: str) -> str:
    """Return the app that claims a domain, if there is exactly one."""
    name = domain.lower().removesuffix(".")
    claims = [one for one in _all(api, None) if one["domain"] == name]
    live = [one for one in claims if one["state"] not in ("released", "expired")] or claims
    if not live:
        raise CommandError(
            f"no app claims {domain}; run: smartgw domains create {domain} --app APP"
        )
    if len(live) > 1:
        apps = ", ".join(one["app_id"] for one in live)
        raise CommandError(f"several apps claim {domain}: {apps}; choose one with --app")
    return str(live[0]["app_id"])


# ---- add ----


def _add(args: argparse.Namespace) -> int:
    api = connect(args)
    _register(api, args.app)
    found = [_claim(api, args.app, domain, args.source) for domain in args.domains]
    waiting = [one for one in found if not one["served"]]
    if not args.json:
        show(_records(waiting, every=False))
    if not args.no_wait:
        found = _wait(api, args, found)
    return print_result(args, {"domains": found}, ())


def _claim(api: ApiClient, app: str, domain: str, source: str | None = None) -> dict[str, Any]:
    wanted = {"mapped": True} | ({} if source is None else {"from": source})
    return dict(api.put(_path(app, domain), wanted))


def _register(api: ApiClient, app: str) -> None:
    """Register an app that is only announced, because only registered apps can have domains."""
    path = f"/api/v3/apps/{segment(app)}"
    if api.request("GET", path).status != 404:
        return
    announced = {app_id for app_id, _ in ApiClient(api.gateways[0]).app_hostnames()}
    if app not in announced:
        raise CommandError(
            f"there is no app {app}{suggestion(app, announced)}; smartgw apps set {app}"
        )
    answer = api.create(path, {})
    if answer.status != 412:
        done(answer, (200, 201))


def _wait(
    api: ApiClient, args: argparse.Namespace, found: Sequence[dict[str, Any]]
) -> list[dict[str, Any]]:
    """Wait until all domains are served, printing each new result."""
    after = {one["domain"]: one for one in found}
    said: dict[str, str] = {}
    for domain, one in after.items():
        if one["checks"] and not one["served"]:
            # The claim already existed, so the record may have been set since the last check.
            path = _path(args.app, domain)
            _check(api, path)
            after[domain] = api.get(path)
    looked = time.monotonic()
    while True:
        for domain, one in after.items():
            text = " ".join(_seen(one))
            if not args.json and said.get(domain) != text and (one["served"] or one["checks"]):
                show([f"{time.strftime('%H:%M:%S')}  {text}"])
                said[domain] = text
        missing = [domain for domain, one in after.items() if not one["served"]]
        if not missing:
            return list(after.values())
        time.sleep(_EVERY)
        again = time.monotonic() - looked >= _LOOK
        if again:
            looked = time.monotonic()
        for domain in missing:
            path = _path(args.app, domain)
            if after[domain]["state"] == "proven":
                # Another app has the domain. Claiming it again fails with an explanation.
                after[domain] = _claim(api, args.app, domain)
                continue
            if again:
                _check(api, path)
            after[domain] = api.get(path)


# ---- output ----


def _records(found: Sequence[Mapping[str, Any]], *, every: bool) -> Iterator[str]:
    """Yield instructions for the DNS records: all options, or only the simplest one."""
    for one in found:
        possible = one["expected"]
        if not possible:
            continue
        domain, zone = one["domain"], one["zone"]
        shown = possible if every else possible[:1]
        which = "this record" if len(shown) == 1 else "ONE of these records"
        yield f"{domain}: set {which} in the zone {zone}"
        yield ""
        for record in shown:
            yield f"  {record['text']}:"
            if record["type"] == "file":
                yield from _form("file", "URL", record["name"], record["value"])
            else:
                yield from _form(record["type"], "Name", record["host"], record["value"])
        if possible[0]["type"] != "CNAME":
            yield "  and this record routes its traffic to the gateways:"
            if domain == zone:
                yield from _form(
                    "ALIAS, or CNAME if your provider allows it", "Name", "@", one["target"]
                )
            else:
                yield from _form("CNAME", "Name", domain.removesuffix(f".{zone}"), one["target"])
        elif not every:
            yield (
                "  If the site is live elsewhere or behind a CDN, see: smartgw domains show "
                f"{domain}"
            )
            yield ""


def _form(kind: str, what: str, name: str, value: str) -> Iterator[str]:
    yield f"    Type   {kind}"
    yield f"    {what:<5}  {name}"
    # Without the trailing dot, many providers treat the value as relative to the zone.
    yield f"    Value  {value}{'' if kind in ('TXT', 'file') else '.'}"
    yield ""


def _seen(one: Mapping[str, Any]) -> Iterator[str]:
    domain, state = one["domain"], one["state"]
    if one["served"] and state == "active":
        yield f"{domain} is served by {one['app_id']}"
    elif one["served"]:
        yield (
            f"{domain} is still served by {one['app_id']}, but its proof is missing: {one['hint']}"
        )
    elif one["checks"]:
        yield f"{domain} is {state}: {one['hint'] or 'nothing is missing'}"
    else:
        yield f"{domain} is {state} and has not been checked yet"


def _all(api: ApiClient, app: str | None) -> Iterator[dict[str, Any]]:
    for page in api.pages("/api/v3/domains", {"app_id": app} if app else None):
        yield from page["domains"]


def _list(args: argparse.Namespace) -> int:
    api = connect(args)
    found = list(_all(api, args.app))
    rows = [(one["domain"], one["app_id"], one["state"], one["hint"] or "-") for one in found]
    nothing = "No custom domains. To add one, run: smartgw domains create DOMAIN --app APP"
    lines = listing(("DOMAIN", "APP", "STATE", "MISSING"), rows, nothing)
    return print_result(args, {"domains": found}, lines) or api.report_absent("domains")


COMMAND = Command(
    epilog=EXAMPLES,
    arguments=GATEWAY,
    run=run,
    actions={
        "create": action(
            "add domains to an app and wait until they are served",
            argument("--app", metavar="APP", required=True, help="app ID"),
            argument(
                "--from",
                metavar="APP",
                dest="source",
                help="move the domains from this app of the same tenant",
            ),
            argument(
                "--no-wait", action="store_true", help="print the required DNS records and exit"
            ),
            _DOMAINS,
            run=_add,
        ),
        "check": action(
            "verify the DNS records now and report any that are missing", _APP, _DOMAINS
        ),
        "show": action("show the required DNS records and the last check results", _APP, _DOMAINS),
        "delete": action("delete domains and stop serving them", _APP, _DOMAINS),
        "list": action(
            "list domains",
            argument("--app", metavar="APP", help="filter by app"),
            run=_list,
        ),
    },
)
