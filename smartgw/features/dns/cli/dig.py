"""`smartgw debug dig`: sends DNS queries to a gateway over HTTP.

The output follows the format of `dig` and adds the caller's remaining query budgets.
"""

import argparse
from collections.abc import Iterator
from typing import TYPE_CHECKING, Final
from urllib.parse import urlencode

from smartgw.client.client import GATEWAY_OPTIONS, ApiResponse, connect, response_body
from smartgw.client.output import print_result
from smartgw.client.parser import Command, argument

if TYPE_CHECKING:
    from smartgw.client.api_types import DohAnswer

EXAMPLES = """\
The query is sent over HTTP and counts against the session's query quota. The gateway and token are
selected as for other commands. To test the DNS protocol itself, use the standard `dig` tool.

examples:
  smartgw debug dig shop.smart-app.localhost
  smartgw debug dig example.com MX --token-file session.token --endpoint https://api.smart-app.example
  smartgw debug dig example.com TXT --json
"""
_STATUS = {
    0: "NOERROR",
    1: "FORMERR",
    2: "SERVFAIL",
    3: "NXDOMAIN",
    4: "NOTIMP",
    5: "REFUSED",
    6: "YXDOMAIN",
}
_TYPES = {
    1: "A",
    2: "NS",
    5: "CNAME",
    6: "SOA",
    12: "PTR",
    15: "MX",
    16: "TXT",
    28: "AAAA",
    33: "SRV",
    35: "NAPTR",
    39: "DNAME",
    43: "DS",
    44: "SSHFP",
    52: "TLSA",
    64: "SVCB",
    65: "HTTPS",
    99: "SPF",
    255: "ANY",
    257: "CAA",
}
_FLAGS: Final = ("AA", "TC", "RD", "RA", "AD", "CD")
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


def _lines(result: DohAnswer, answer: ApiResponse) -> Iterator[str]:
    status = _STATUS.get(result["Status"], str(result["Status"]))
    flags = " ".join(flag.lower() for flag in _FLAGS if result[flag])
    yield f";; status: {status}, flags: {flags}"
    for question in result["Question"]:
        yield f";{question['name']} {_type(question['type'])}"
    sections = {
        "ANSWER": result.get("Answer") or (),
        "AUTHORITY": result.get("Authority") or (),
        "ADDITIONAL": result.get("Additional") or (),
    }
    for section, records in sections.items():
        if records:
            yield ""
            yield f";; {section}"
        for record in records:
            yield f"{record['name']} {record['TTL']} {_type(record['type'])} {record['data']}"
    yield ""
    for prefix, scope in _BUDGET_HEADERS:
        limit = answer.headers.get(f"{prefix}limit")
        if limit is not None:
            remaining = answer.headers.get(f"{prefix}remaining")
            yield f";; {remaining} of {limit} queries left {scope}"


def _type(number: int) -> str:
    return _TYPES.get(number, f"TYPE{number}")


COMMAND = Command(
    epilog=EXAMPLES,
    arguments=(
        *GATEWAY_OPTIONS,
        argument("name", metavar="NAME", help="fully qualified name; the trailing dot is optional"),
        argument("type", metavar="TYPE", nargs="?", default="A", help="record type (default: A)"),
    ),
    run=run,
)
