"""The actions of `smartgw gateways` that register gateways apart (contract 16.9)."""

import argparse
from collections.abc import Iterator, Mapping, Sequence
from typing import Any
from urllib.parse import quote

from smartgw.cli.client import ApiEndpoint, action, ask_any, done, endpoints, listed
from smartgw.cli.errors import CommandError
from smartgw.cli.output import listing, tell
from smartgw.cli.parser import Argument, argument

_REGISTERED = "/api/v3/gateways-apart"


def run(args: argparse.Namespace) -> int:
    """Run one of `ACTIONS`."""
    gateways = endpoints(args)
    if args.action == "apart":
        found = listed(gateways, _REGISTERED, "gateways")
        tell(found, _table(found["gateways"]), as_json=args.json)
        return 0
    path = f"/api/v3/gateways/{quote(args.gateway, safe='')}"
    if args.action == "add":
        where, answer = ask_any(
            gateways, method="PUT", path=path, body=_named(args), fields={"If-None-Match": "*"}
        )
        if answer.status == 412:
            remedy = f"for a new token run: smartgw gateways rotate {args.gateway}"
            raise CommandError(f"{args.gateway} is registered already; {remedy}")
        found = done(answer, (201,))
        lines = [*_settings(found, where)]
    elif args.action == "set":
        where, read = ask_any(gateways, "GET", path)
        wanted = {name: done(read)[name] for name in ("tenants", "cert_sha256")} | _named(args)
        found = done(
            ask_any(
                gateways=[where],
                method="PUT",
                path=path,
                body=wanted,
                fields={"If-Match": str(read.etag)},
            )[1]
        )
        lines = [*_table([found])]
    elif args.action == "rotate":
        found = done(ask_any(gateways, "POST", f"{path}/rotate")[1])
        lines = [
            found["token"],
            "",
            f"Put it into state.token_file of {args.gateway}, which needs no restart.",
            f"The token before ends then, or at {found['rotating_until']}.",
        ]
    else:
        done(ask_any(gateways, "DELETE", path)[1], (204,))
        found = {"removed": args.gateway}
        lines = [f"{args.gateway} is removed; it serves its last bundle until you end it"]
    tell(found, lines, as_json=args.json)
    return 0


def unheard(gateways: Sequence[ApiEndpoint], reporting: Sequence[Mapping[str, Any]]) -> list[str]:
    """Return the gateways apart that are registered, and not among those that report."""
    try:
        registered = listed(gateways, _REGISTERED, "gateways")["gateways"]
    except CommandError:
        return []  # without the state, the reports are all the more needed
    return sorted({one["gateway"] for one in registered} - {one["gateway"] for one in reporting})


def _named(args: argparse.Namespace) -> dict[str, object]:
    named: dict[str, object] = {"tenants": args.tenant} if args.tenant else {}
    if args.cert_sha256 is not None:
        # As openssl prints it, too.
        named["cert_sha256"] = args.cert_sha256.replace(":", "").lower() or None
    return named


def _settings(made: Mapping[str, Any], source: ApiEndpoint) -> Iterator[str]:
    url = source.address if "://" in source.address else f"http://{source.address}"
    yield from (made["token"], "")
    yield "This token is shown once. Put it into a file that only the gateway can read."
    yield "The gateway needs base_domains, host_networks, [bus] and [trust] as the others"
    yield from ("of its cluster have them, and these settings:", "")
    yield from (f'cluster = "{made["cluster"]}"', f'gateway = "{made["gateway"]}"', "")
    yield from ("[state]", f'from = ["{url}"]', f'keys = ["{made["key"]}"]')
    yield from ('token_file = "/etc/smartgw/gateway.token"', 'dir = "/var/lib/smartgw"')


def _table(gateways: Sequence[Mapping[str, Any]]) -> Iterator[str]:
    rows = [
        (
            one["gateway"],
            ", ".join(one["tenants"]),
            (one["cert_sha256"] or "-")[:16],
            one["rotating_until"] or "-",
        )
        for one in gateways
    ]
    nothing = "no gateway stands apart; smartgw gateways add ID --tenant TENANT"
    return listing(("GATEWAY", "TENANTS", "CERTIFICATE", "OLD TOKEN UNTIL"), rows, nothing)


_GATEWAY = argument("gateway", metavar="ID", help="the id of the gateway apart")


def _members(*, required: bool) -> tuple[Argument, ...]:
    tenant = "whose records it gets; may be given again"
    certificate = 'the client certificate that it must show; "" for none'
    return (
        _GATEWAY,
        argument("--tenant", metavar="ID", action="append", required=required, help=tenant),
        argument("--cert-sha256", metavar="HEX", help=certificate),
    )


ACTIONS = {
    "apart": action("the registered gateways apart, whether they run or not"),
    "add": action("register a gateway apart and print its token", *_members(required=True)),
    "set": action(
        "change the tenants or certificate of a gateway apart", *_members(required=False)
    ),
    "rotate": action("give a gateway apart another token", _GATEWAY),
    "remove": action("give a gateway apart no more bundles", _GATEWAY),
}
