"""`smartgw debug probe`: checks from this machine what a hostname actually serves."""

import argparse
import asyncio
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import fields, replace
from ipaddress import ip_address
from typing import Any, Final
from urllib.parse import SplitResult, urlsplit

from smartgw.client import progress
from smartgw.client.client import GATEWAY_OPTIONS, connect, segment
from smartgw.client.output import listing, print_result, with_label
from smartgw.client.parser import Command, argument, argument_type
from smartgw.features.certificates.probes.addresses import resolver_error
from smartgw.features.certificates.probes.client import MAX_ADDRESSES, probe_address
from smartgw.features.certificates.probes.findings import CDN_FIXES, ProbeTicket, probe_result
from smartgw_hosts.resolver import system_lookup

EXAMPLES = """\
Sends each of the hostname's addresses a challenge that only your gateways can answer. This detects
wrong DNS records, unexpected certificates, misconfigured CDNs, and gateways with outdated
configuration. The exit code is 1 if any check fails. The scheme and port default to those of the
gateway's listener; pass a URL to override them.

examples:
  smartgw debug probe shop.example.com
  smartgw debug probe https://shop.example.com --address 203.0.113.7
"""
_PATH: Final = "/api/v3/probes"
_PORTS: Final = {"https": 443, "http": 80}
_TRANSIENT_FINDINGS: Final = frozenset(("old_generation", "unknown_gateway"))
_PROPAGATION_SECONDS: Final = 2.0
"""Seconds for a change or nonce to reach all gateways. Until then, findings may be transient."""


def _parse_target(text: str) -> SplitResult:
    target = urlsplit(text if "://" in text else f"//{text}")
    if not target.hostname or target.scheme not in ("", *_PORTS) or target.port == 0:
        raise ValueError("must be a hostname, or a URL such as https://shop.example.com:8443")
    return target


def run(args: argparse.Namespace) -> int:
    api, place = connect(args), args.place
    ticket_data = api.get(f"{_PATH}/{segment(place.hostname)}/ticket")
    ticket = ProbeTicket(*(ticket_data[item.name] for item in fields(ProbeTicket)))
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
            return probe_result(ticket, (), resolver_error(error))
    for pause in (0, _PROPAGATION_SECONDS):
        await asyncio.sleep(pause)
        result = probe_result(
            ticket, await asyncio.gather(*(probe_address(ticket, ip) for ip in addresses))
        )
        if _TRANSIENT_FINDINGS.isdisjoint(item["finding"] for item in result["findings"]):
            break
    return result


def _lines(ticket: ProbeTicket, result: Mapping[str, Any]) -> Iterator[str]:
    scheme = "https" if ticket.https else "http"
    yield f"{scheme}://{ticket.hostname}:{ticket.port}: {result['state']}"
    rows = [
        (
            item["address"],
            (item["certificate"] or "-")[:16],
            item["gateway"] or "-",
            "-" if item["generation"] is None else str(item["generation"]),
        )
        for item in result["observed"]
    ]
    if rows:
        yield ""
        yield from listing(("ADDRESS", "CERTIFICATE", "GATEWAY", "GENERATION"), rows, "")
    for item in result["findings"]:
        yield ""
        yield " at ".join(filter(None, (item["finding"], item["address"])))
        yield from with_label("  expected  ", item["expected"])
        yield from with_label("  seen      ", item["observed"])
        if fix := CDN_FIXES.get(item["finding"]):
            yield from with_label("  fix       ", fix)


COMMAND = Command(
    epilog=EXAMPLES,
    arguments=(
        *GATEWAY_OPTIONS,
        argument(
            "place",
            metavar="HOSTNAME",
            type=argument_type(_parse_target),
            help="hostname or URL to probe",
        ),
        argument(
            "--address",
            metavar="IP",
            action="append",
            type=argument_type(lambda text: str(ip_address(text))),
            help="probe this address instead of those in DNS (repeatable)",
        ),
    ),
    run=run,
)
