"""`smartgw debug dig`: sends DNS queries to a gateway over HTTP.

The output follows the format of `dig` and adds the caller's remaining query budgets.
"""

import argparse
from collections.abc import Iterator, Mapping
from typing import Any
from urllib.parse import urlencode

import dns.rcode

from smartgw.client.client import GATEWAY_OPTIONS, ApiResponse, connect, response_body
from smartgw.client.output import print_result
from smartgw.client.parser import Command, argument
from smartgw_dns.zones.zone import type_text

EXAMPLES = """\
The query is sent over HTTP and counts against the session's query quota. The gateway and token are
selected as for other commands. To test the DNS protocol itself, use the standard `dig` tool.

examples:
  smartgw debug dig shop.smart-app.localhost
  smartgw debug dig example.com MX --token-file session.token --endpoint https://api.smart-app.example
  smartgw debug dig example.com TXT --json
"""
_FLAGS = ("AA", "TC", "RD", "RA", "AD", "CD")
_BUDGET_HEADERS = (
    ("x-ratelimit-", "for this address"),
    ("x-ratelimit-identity-", "for this session"),
    ("x-ratelimit-identity-quota-", "in the daily quota"),
)


def run(args: argparse.Namespace) -> int:
    api = connect(args)
    query = urlencode({"name": args.name, "type": args.type})
    answer = api.request("GET", f"/api/v3/dns/resolve?{query}")
    result = response_body(answer)
    return print_result(args, result, _lines(result, answer))


def _lines(result: Mapping[str, Any], answer: ApiResponse) -> Iterator[str]:
    status = dns.rcode.to_text(result["Status"])
    flags = " ".join(flag.lower() for flag in _FLAGS if result[flag])
    yield f";; status: {status}, flags: {flags}"
    for question in result["Question"]:
        yield f";{question['name']} {type_text(question['type'])}"
    for section in ("Answer", "Authority", "Additional"):
        records = result.get(section) or ()
        if records:
            yield ""
            yield f";; {section.upper()}"
        for record in records:
            yield f"{record['name']} {record['TTL']} {type_text(record['type'])} {record['data']}"
    yield ""
    for prefix, scope in _BUDGET_HEADERS:
        limit = answer.headers.get(f"{prefix}limit")
        if limit is not None:
            remaining = answer.headers.get(f"{prefix}remaining")
            yield f";; {remaining} of {limit} queries left {scope}"


COMMAND = Command(
    epilog=EXAMPLES,
    arguments=(
        *GATEWAY_OPTIONS,
        argument("name", metavar="NAME", help="fully qualified name; the trailing dot is optional"),
        argument("type", metavar="TYPE", nargs="?", default="A", help="record type (default: A)"),
    ),
    run=run,
)
