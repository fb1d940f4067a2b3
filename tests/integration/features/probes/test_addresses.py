"""A probe distinguishes a missing DNS record from a resolver failure (contract 16.18)."""

import socket
from contextlib import closing

import dns.message
import dns.rcode
import pytest

from smartgw.features.probes.addresses import resolve_addresses
from smartgw.features.probes.findings import ProbeTicket, probe_result
from smartgw_hosts.resolver import CachingResolver
from tests.support.dns.resolvers import Resolver, address, missing

NAME = "shop.example.com"


@pytest.fixture(autouse=True)
def patient(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("smartgw_dns.authority.QUERY_TIMEOUT", 50.0)


def refusing(query: dns.message.Message) -> dns.message.Message:
    answer = dns.message.make_response(query)
    answer.set_rcode(dns.rcode.REFUSED)
    return answer


async def test_the_configured_resolvers_are_used() -> None:
    for answering, expected in (
        (address, ({"198.51.100.7"}, "")),
        (missing, (set(), "")),
        (refusing, (set(), "domains.resolvers: REFUSED")),
    ):
        with closing(Resolver(answering)) as resolver:
            found, error = await resolve_addresses(NAME, [resolver.address], CachingResolver())
        assert (set(found), error) == expected


@pytest.mark.parametrize(
    ("code", "finding"), [(socket.EAI_AGAIN, "resolver_failed"), (socket.EAI_NONAME, "no_address")]
)
async def test_errors_of_the_system_resolver(code: int, finding: str) -> None:
    def lookup(name: str) -> tuple[str, ...]:
        raise socket.gaierror(code, "no luck")

    _, error = await resolve_addresses(NAME, (), CachingResolver(lookup=lookup))
    result = probe_result(ProbeTicket(NAME, "nonce", 1, None, False, 80), (), error)
    assert [one["finding"] for one in result["findings"]] == [finding]
