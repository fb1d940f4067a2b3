"""`smartgw probe`: checks from this machine what a hostname actually serves (contract 16.18)."""

import argparse
import asyncio
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import fields, replace
from ipaddress import ip_address
from typing import Any, Final
from urllib.parse import SplitResult, urlsplit

from smartgw.cli import progress
from smartgw.cli.client import GATEWAY, WHERE, connect, segment
from smartgw.cli.output import beside, listing, print_result
from smartgw.cli.parser import Command, argument, checked
from smartgw.features.probes.addresses import resolver_error
from smartgw.features.probes.client import MAX_ADDRESSES, look
from smartgw.features.probes.findings import ProbeTicket, result_of
from smartgw_hosts.resolver import system_lookup

EXAMPLES = f"""\
Sends each of the hostname's addresses a challenge that only your gateways can answer. This detects
wrong DNS records, unexpected certificates, a CDN in the path, and gateways with outdated
configuration. The exit code is 1 if any check fails. The scheme and port default to those of the
gateway's listener; pass a URL to override them.

Without a hostname, the command lists the results of the gateway's automatic probes of recently
changed hostnames.

{WHERE}
examples:
  smartgw probe shop.example.com
  smartgw probe https://shop.example.com --address 203.0.113.7
  smartgw probe
"""
_PATH: Final = "/api/v3/probes"
_PORTS: Final = {"https": 443, "http": 80}
_PASSING: Final = frozenset(("old_generation", "unknown_gateway"))
_SPREAD_SECONDS: Final = 2.0
"""Seconds for a change or nonce to reach all gateways. Until then, findings may be transient."""


def _place(text: str) -> SplitResult:
    place = urlsplit(text if "://" in text else f"//{text}")
    if not place.hostname or place.scheme not in ("", *_PORTS) or place.port == 0:
        raise ValueError("must be a hostname, or a URL such as https://shop.example.com:8443")
    return place


def run(args: argparse.Namespace) -> int:
    api, place = connect(args), args.place
    if place is None:
        found = api.get(_PATH)
        return print_result(args, found, _table(found["probes"]))
    told = api.get(f"{_PATH}/{segment(place.hostname)}/ticket")
    ticket = ProbeTicket(*(told[one.name] for one in fields(ProbeTicket)))
    if place.scheme:
        ticket = replace(ticket, https=place.scheme == "https", port=_PORTS[place.scheme])
    ticket = replace(ticket, port=place.port or ticket.port)
    with progress.waiting(f"probing {ticket.hostname} ..."):
        result = asyncio.run(_probe(ticket, args.address))
    return print_result(args, result, _lines(ticket, result), failed=result["state"] != "verified")


async def _probe(ticket: ProbeTicket, addresses: Sequence[str] | None) -> dict[str, Any]:
    if not addresses:
        try:
            addresses = system_lookup(ticket.hostname)[:MAX_ADDRESSES]
        except OSError as error:
            return result_of(ticket, (), resolver_error(error))
    for pause in (0, _SPREAD_SECONDS):
        await asyncio.sleep(pause)
        result = result_of(ticket, await asyncio.gather(*(look(ticket, ip) for ip in addresses)))
        if _PASSING.isdisjoint(one["finding"] for one in result["findings"]):
            break
    return result


def _lines(ticket: ProbeTicket, result: Mapping[str, Any]) -> Iterator[str]:
    scheme = "https" if ticket.https else "http"
    yield f"{scheme}://{ticket.hostname}:{ticket.port}: {result['state']}"
    rows = [
        (
            one["address"],
            (one["certificate"] or "-")[:16],
            one["gateway"] or "-",
            "-" if one["generation"] is None else str(one["generation"]),
        )
        for one in result["observed"]
    ]
    if rows:
        yield ""
        yield from listing(("ADDRESS", "CERTIFICATE", "GATEWAY", "GENERATION"), rows, "")
    for one in result["findings"]:
        yield ""
        yield " at ".join(filter(None, (one["finding"], one["address"])))
        yield from beside("  expected  ", one["expected"])
        yield from beside("  seen      ", one["observed"])


def _table(results: Sequence[Mapping[str, Any]]) -> Iterator[str]:
    rows = [
        (
            result["hostname"],
            result["state"],
            "; ".join(f"{one['finding']}: {one['observed']}" for one in result["findings"][:3])
            or ("-" if result["expected"] else "not probed yet"),
        )
        for result in results
    ]
    nothing = (
        "No hostname has changed since this gateway started. To probe one, run: smartgw probe "
        "HOSTNAME"
    )
    return listing(("HOSTNAME", "STATE", "SEEN"), rows, nothing)


COMMAND = Command(
    epilog=EXAMPLES,
    arguments=(
        *GATEWAY,
        argument(
            "place",
            metavar="HOSTNAME",
            nargs="?",
            type=checked(_place),
            help="hostname or URL to probe",
        ),
        argument(
            "--address",
            metavar="IP",
            action="append",
            type=checked(lambda text: str(ip_address(text))),
            help="probe this address instead of those in DNS (repeatable)",
        ),
    ),
    run=run,
)
