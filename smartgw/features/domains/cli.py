"""`smartgw domains`: adds, checks and removes custom domains."""

import argparse
import time
from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING, Any, Final, get_args

from smartgw.base.hostnames import canonical_pattern
from smartgw.client.client import (
    LONG_TIMEOUT,
    ApiClient,
    ApiResponse,
    action,
    connect,
    response_body,
    segment,
    suggestion,
)
from smartgw.client.errors import CommandError
from smartgw.client.output import print_lines, print_result
from smartgw.client.parser import Command, argument, key_value
from smartgw.client.resource import Resource
from smartgw.client.tables import state_word
from smartgw.telemetry.status_reasons import AppReason, CertificateReason
from smartgw_hosts.shell import shell

if TYPE_CHECKING:
    from smartgw.client.api_types import Domain, DomainRecord

EXAMPLES = """\
`create` prints the records to add at your DNS provider, and reports progress until the domain is
live. Ctrl-C only stops waiting: the gateways keep checking for 7 days.

examples:
  smartgw domains create shop.example.com --app shop
  smartgw domains create example.com www.example.com --app shop
  smartgw domains create shop.example.com --app shop --label customer=42 --no-wait --json
  smartgw domains list --status down
  smartgw domains list --status pending --ready-to-switch
  smartgw domains check shop.example.com
  smartgw domains show shop.example.com
  smartgw domains redirect www.example.com --to example.com
  smartgw domains pause shop.example.com
  smartgw domains delete shop.example.com
"""
_POLL_SECONDS: Final = 1.0
"""Seconds between polls of the gateway. A new check is requested every `_CHECK_SECONDS`."""
_CHECK_SECONDS: Final = 10.5
_SETTLE_SECONDS: Final = 15
"""Seconds to wait for the other clusters and the certificate after a check has found a proof."""

DOMAINS: Final[Resource[Domain]] = Resource(
    noun="custom domain",
    path="/api/v3/domains",
    key="domains",
    columns={
        "DOMAIN": "domain",
        "APP": "app_id",
        "STATUS": lambda claim: state_word(claim["status"]),
        "REASON": lambda claim: claim["status"]["reason"],
        "REDIRECT": "redirect_to",
        "SWITCH": lambda claim: "ready" if _awaits_dns(claim) else None,
        "LABELS": lambda claim: _labels(claim),
    },
    optional=("REASON", "SWITCH", "REDIRECT", "LABELS"),
    create_hint="smartgw domains create DOMAIN --app APP",
)
_DOMAINS = argument("domains", metavar="DOMAIN", nargs="+", help="domain name")
_APP = argument("--app", metavar="APP", help="app ID, if several apps claim the domain")


def run(args: argparse.Namespace) -> int:
    """Show or check each domain."""
    api = connect(args)
    domains = [_inspect(api, args, domain) for domain in args.domains]
    failed = args.action == "check" and not all(map(_is_live, domains))
    return print_result(args, {"domains": domains}, ()) or int(failed)


# ---- one domain ----


def _is_live(claim: Domain) -> bool:
    return claim["status"]["live"]


def _awaits_dns(claim: Domain) -> bool:
    """Return whether a domain lacks only its DNS change."""
    status = claim["status"]
    is_pending = status["state"] == "pending" and status["reason"] != "probe_pending"
    return is_pending and bool(claim.get("ready_to_switch"))


def _labels(claim: Domain) -> list[str]:
    return [f"{key}={value}" for key, value in claim["labels"].items()]


def _path(app: str, domain: str) -> str:
    return f"/api/v3/apps/{segment(app)}/domains/{segment(domain)}"


def _delete(args: argparse.Namespace) -> int:
    api = connect(args)
    for domain in args.domains:
        api.delete(_path(args.app or _app_of(api, domain), domain))
        if not args.json:
            print_lines([f"{domain} is no longer served. Adding it again needs no DNS changes."])
    return print_result(args, {"domains": [{"deleted": domain} for domain in args.domains]}, ())


def _inspect(api: ApiClient, args: argparse.Namespace, domain: str) -> Domain:
    path = _path(args.app or _app_of(api, domain), domain)
    claim: Domain = (
        _check_and_wait(api, path, quiet=args.json) if args.action == "check" else api.get(path)
    )
    if not args.json:
        print_lines(_status_lines(claim))
        if args.action == "show":
            if claim.get("redirect_active", claim["redirect_to"]):
                print_lines([f"  Redirects to: {claim['redirect_to']}"])
            print_lines(f"  Label: {label}" for label in _labels(claim))
            print_lines(["", *_instructions([claim], show_all=True)])
    return claim


def _update(args: argparse.Namespace) -> int:
    """Pause, resume or redirect domains."""
    api = connect(args)
    domains: list[Domain] = []
    for domain in args.domains:
        path = _path(args.app or _app_of(api, domain), domain)
        claim: Domain = api.get(path)
        if claim["state"] == "released":
            # A PUT would add it again.
            raise CommandError(f"{domain} has been deleted; see: smartgw domains list")
        body: dict[str, Any] = {"mapped": args.action == "resume"}
        if args.action == "redirect":
            body = {"redirect_to": args.target}
            if not claim["mapped"]:
                body["mapped"] = False  # otherwise, a reserved domain would be mapped
        domains.append(api.put(path, body))
    return print_result(args, {"domains": domains}, map(_serving_line, domains))


def _serving_line(claim: Domain) -> str:
    domain = claim["domain"]
    if not claim["mapped"]:
        return f"{domain} is paused. To serve it, run: {shell(t'smartgw domains resume {domain}')}"
    if claim["redirect_to"]:
        return f"{domain} redirects to {claim['redirect_to']} while both are verified."
    return f"{domain} is served by app {claim['app_id']} while it is verified."


def _redirect(args: argparse.Namespace) -> int:
    if args.off == bool(args.target):
        raise CommandError("pass either --to DOMAIN or --off")
    return _update(args)


def _check_and_wait(api: ApiClient, path: str, *, quiet: bool) -> Domain:
    """Request a check of a domain, and return the result once it has had time to go live."""
    answer = _check(api, path)
    if answer.status == 429:
        # The record may have been corrected since the last check.
        wait = min(_CHECK_SECONDS, float(answer.headers.get("retry-after", _CHECK_SECONDS)))
        if not quiet:
            print_lines([f"checked a moment ago; the next check is in {wait:.0f} s"])
        time.sleep(wait)
        answer = _check(api, path)
    response_body(answer, (200, 202, 429))
    claim: Domain = api.get(path)
    if claim["mapped"] and any(
        check["verdict"] in ("proven", "reachable") for check in claim["checks"].values()
    ):
        claim = api.with_timeout(LONG_TIMEOUT).get(f"{path}?wait={_SETTLE_SECONDS}")
    return claim


def _check(api: ApiClient, path: str) -> ApiResponse:
    """Ask the gateway to check a domain now."""
    # Unresponsive name servers can make the check outlast the normal API timeout.
    return api.with_timeout(LONG_TIMEOUT).request("POST", f"{path}/check")


def _app_of(api: ApiClient, domain: str) -> str:
    """Return the app that claims a domain, if there is exactly one."""
    try:
        name = canonical_pattern(domain)
    except ValueError as error:
        raise CommandError(str(error)) from None
    claims = [claim for claim in DOMAINS.items(api, match=name) if claim["domain"] == name]
    live = [claim for claim in claims if claim["state"] not in ("released", "expired")] or claims
    if not live:
        raise CommandError(
            f"no app claims {domain}; see `smartgw apps` for the apps' own hostnames, or to add "
            f"it, run: {shell(t'smartgw domains create {domain} --app APP')}"
        )
    if len(live) > 1:
        apps = ", ".join(claim["app_id"] for claim in live)
        raise CommandError(f"several apps claim {domain}: {apps}; choose one with --app")
    return live[0]["app_id"]


# ---- add ----


def _add(args: argparse.Namespace) -> int:
    api = connect(args)
    app = api.request("GET", f"/api/v3/apps/{segment(args.app)}")
    if app.status == 404:
        hint = suggestion(args.app, api.names("unknown_app"))
        hint = hint or shell(t"; to create it, run: smartgw apps create {args.app}")
        raise CommandError(f"there is no app {args.app}{hint}")
    body = {"from": args.source, "labels": dict(args.label) if args.label else None}
    query = "?force=true" if args.force else ""
    domains: list[Domain] = [
        api.put(_path(args.app, domain) + query, body) for domain in args.domains
    ]
    waiting = [claim for claim in domains if not _is_live(claim)]
    if not args.json:
        print_lines(_instructions(waiting, show_all=False))
        if args.no_wait:
            for claim in waiting:
                print_lines(_status_lines(claim) if claim.get("movable_from") else ())
    if not args.no_wait:
        domains = _wait(api, args, domains)
    return print_result(args, {"domains": domains}, ())


def _wait(api: ApiClient, args: argparse.Namespace, domains: Sequence[Domain]) -> list[Domain]:
    """Wait until all domains are live, printing each new result."""
    latest = {claim["domain"]: claim for claim in domains}
    printed: dict[str, str] = {}
    for domain, claim in latest.items():
        if claim["checks"] and not _is_live(claim):
            # The claim already existed, so the record may have been set since the last check.
            path = _path(args.app, domain)
            _check(api, path)
            latest[domain] = api.get(path)
    checked_at = time.monotonic()
    while True:
        for domain, claim in latest.items():
            text = "\n".join(_status_lines(claim))
            if (
                not args.json
                and printed.get(domain) != text
                and (_is_live(claim) or claim["checks"])
            ):
                print_lines(f"{time.strftime('%H:%M:%S')}  {text}".split("\n"))
                printed[domain] = text
        # A paused domain stays paused, so there is nothing to wait for.
        missing = [
            name for name, claim in latest.items() if claim["mapped"] and not _is_live(claim)
        ]
        if not missing:
            return list(latest.values())
        time.sleep(_POLL_SECONDS)
        recheck = time.monotonic() - checked_at >= _CHECK_SECONDS
        if recheck:
            checked_at = time.monotonic()
        for domain in missing:
            path = _path(args.app, domain)
            if latest[domain]["state"] == "proven":
                # Another app has the domain. Claiming it again fails with an explanation.
                latest[domain] = api.put(path, {})
                continue
            if recheck:
                _check(api, path)
            latest[domain] = api.get(path)


def _target(args: argparse.Namespace) -> int:
    api = connect(args)
    path: Final = "/api/v3/apps/{app_id}/domain-target"
    if args.shared is None:
        result = api.get(path, app_id=args.app)
    else:
        result = api.put(path, {"enabled": args.shared}, app_id=args.app)
    if result["enabled"]:
        line = f"All domains of {args.app} can point to {result['target']}."
    else:
        line = f"Each new domain of {args.app} needs its own target. To share one, add --shared."
    return print_result(args, result, [line])


# ---- output ----


def _instructions(domains: Sequence[Domain], *, show_all: bool) -> Iterator[str]:
    """Yield the required DNS records, and with `show_all` also their alternatives."""
    for claim in domains:
        required = [record for record in claim["records"] if record["required"]]
        if not required or (claim.get("movable_from") and not show_all):
            continue
        advice = _advice(claim, required)
        yield f"{claim['domain']}: {advice} in the zone {claim['zone']}"
        yield ""
        yield from _record_lines(required)
        if show_all:
            yield "Alternatives to the records with the same purpose:"
            yield ""
            yield from _record_lines([item for item in claim["records"] if not item["required"]])
        else:
            yield (
                shell(
                    t"  If the site is live elsewhere or behind a CDN, see: smartgw domains show "
                    t"{claim['domain']}"
                )
            )
            yield ""


def _advice(claim: Domain, required: Sequence[DomainRecord]) -> str:
    """Introduce the required records. A domain can be live through records other than these."""
    records = "this record" if len(required) == 1 else "all of these records"
    if not _is_live(claim):
        has_old_server = claim["status"]["reason"] == "wrong_address"
        if has_old_server and not claim.get("ready_to_switch", True):
            return f"once it is ready to switch, or if it has no visitors, set {records}"
        is_set = not has_old_server and all(record["verified"] for record in required)
        return f"keep {records}" if is_set else f"set {records}"
    if all(record["verified"] for record in required):
        return f"no changes are needed. It works with {records}"
    if any(record["verified"] for record in required):
        return f"ownership is verified. Unless it is behind a CDN, make sure that it has {records}"
    for check in claim["checks"].values():
        if check["verdict"] == "proven" and check["observed"]:
            return (
                f"it works with its current CNAME record, which leads to {check['observed']}. To "
                f"move it to the current target, set {records}"
            )
    return (
        "it is live, but the record that proves ownership was not found. Unless a CDN hides that "
        f"record, set {records}"
    )


def _record_lines(records: Sequence[DomainRecord]) -> Iterator[str]:
    for record in records:
        kind = record["type"]
        yield f"  {record['text']}:"
        yield f"    Type   {kind}"
        yield f"    URL    {record['name']}" if kind == "file" else f"    Name   {record['host']}"
        # Without the trailing dot, many providers treat the value as relative to the zone.
        yield f"    Value  {record['value']}{'.' if kind in ('CNAME', 'ALIAS') else ''}"
        yield ""


def _status_lines(claim: Domain) -> Iterator[str]:
    status = claim["status"]
    summary = f"{claim['domain']} is {state_word(status)}"
    has_news = status["reason"] or claim["redirect_to"]
    yield f"{summary}: {status['message']}" if has_news else summary
    if step := claim.get("advice") or status["next_step"]:
        yield f"  Next step: {step}"
    domain, app = claim["domain"], claim["app_id"]
    if source := claim.get("movable_from"):
        move = shell(t"smartgw domains create {domain} --app {app} --from {source}")
        yield f"  App {source} serves the domain. To move it, run: {move}"
    elif status["reason"] == "domain_paused" and not claim["mapped"]:
        yield shell(t"  To serve it, run: smartgw domains resume {domain} --app {app}")
    elif status["reason"] in get_args(AppReason):
        yield shell(t"  For details, run: smartgw apps show {app}")
    elif status["reason"] in get_args(CertificateReason):
        if status["reason"] != "certificate_pending":
            yield shell(t"  For details, run: smartgw certs show {domain}")
    elif any(check["reason"] == "gateway_resolver" for check in claim["checks"].values()):
        yield "  For details, run: smartgw status"


COMMAND = Command(
    epilog=EXAMPLES,
    run=run,
    actions={
        "list": DOMAINS.list_action(
            argument("--app", metavar="APP", dest="app_id", help="filter by app"),
            argument("--label", metavar="KEY[=VALUE]", help="filter by label"),
            argument(
                "--status",
                choices=("live", "degraded", "pending", "read_only", "down"),
                help="filter by status",
            ),
            argument(
                "--ready-to-switch",
                action="store_const",
                const="true",
                dest="ready_to_switch",
                help="only domains whose DNS can point to the gateways",
            ),
            argument(
                "--not-ready",
                action="store_const",
                const="false",
                dest="ready_to_switch",
                help="only domains that are not ready to switch",
            ),
            # A deleted domain keeps its record for a while, so that it can be added again.
            include=lambda claim: claim["state"] != "released",
        ),
        "create": action(
            "add domains to an app and wait until they are live",
            argument("--app", metavar="APP", required=True, help="app ID"),
            argument(
                "--from",
                metavar="APP",
                dest="source",
                help="move the domains from this app of the same tenant",
            ),
            argument(
                "--label",
                metavar="KEY=VALUE",
                type=key_value,
                action="append",
                help="your own metadata, which replaces all labels (repeatable)",
            ),
            argument("--force", action="store_true", help="replace an existing domain's labels"),
            argument(
                "--no-wait", action="store_true", help="print the required DNS records and exit"
            ),
            _DOMAINS,
            run=_add,
        ),
        "check": action(
            "check DNS and retry the certificate; exit with 1 if a domain is not live",
            _APP,
            _DOMAINS,
        ),
        "show": action("show whether a domain is live, and its DNS records", _APP, _DOMAINS),
        "pause": action(
            "refuse a domain's visitors, but keep its verification and certificate",
            _APP,
            _DOMAINS,
            run=_update,
        ),
        "resume": action("serve paused domains again", _APP, _DOMAINS, run=_update),
        "redirect": action(
            "redirect domains to another domain of their app",
            _APP,
            argument("--to", metavar="DOMAIN", dest="target", help="the domain to redirect to"),
            argument("--off", action="store_true", help="remove the redirect"),
            _DOMAINS,
            run=_redirect,
        ),
        "target": action(
            "show, enable or disable one CNAME target for all domains of an app",
            argument("--app", metavar="APP", required=True, help="app ID"),
            argument(
                "--shared",
                action=argparse.BooleanOptionalAction,
                help="whether the shared target verifies new domains",
            ),
            run=_target,
        ),
        "delete": action("delete domains and stop serving them", _APP, _DOMAINS, run=_delete),
    },
)
