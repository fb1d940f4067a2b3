"""A probe distinguishes a missing DNS record from a resolver failure."""

import socket
from contextlib import closing

import dns.message
import dns.rcode
import pytest

from smartgw.features.certificates.probes.addresses import resolve_addresses
from smartgw.features.certificates.probes.findings import ProbeTicket, probe_result
from smartgw_hosts.resolver import CachingResolver
from tests.support.dns.resolvers import Resolver, respond_nxdomain, respond_with_address

NAME = "shop.example.com"


@pytest.fixture(autouse=True)
def long_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("smartgw_dns.authority.QUERY_TIMEOUT", 50.0)


def refuse_query(query: dns.message.Message) -> dns.message.Message:
    answer = dns.message.make_response(query)
    answer.set_rcode(dns.rcode.REFUSED)
    return answer


async def test_the_configured_resolvers_are_used() -> None:
    for respond, expected in (
        (respond_with_address, ({"198.51.100.7"}, "")),
        (respond_nxdomain, (set(), "")),
        (refuse_query, (set(), "domains.resolvers: REFUSED")),
    ):
        with closing(Resolver(respond)) as resolver:
            addresses, error = await resolve_addresses(NAME, [resolver.address], CachingResolver())
        assert (set(addresses), error) == expected


@pytest.mark.parametrize(
    ("code", "finding"), [(socket.EAI_AGAIN, "resolver_failed"), (socket.EAI_NONAME, "no_address")]
)
async def test_errors_of_the_system_resolver(code: int, finding: str) -> None:
    def lookup(name: str) -> tuple[str, ...]:
        raise socket.gaierror(code, "no luck")

    _, error = await resolve_addresses(NAME, (), CachingResolver(lookup=lookup))
    result = probe_result(ProbeTicket(NAME, "nonce", 1, None, False, 80), (), error)
    assert [item["finding"] for item in result["findings"]] == [finding]
