"""Tests for querying each authoritative name server directly, over real sockets."""

from collections.abc import AsyncIterator

import dns.flags
import dns.message
import dns.rcode
import dns.rdatatype
import dns.rrset
import pytest

from smartgw_dns.authority import LOCAL_SERVER_NAME, NameServerClient
from smartgw_dns.zones.catalog import Catalog
from tests.support.dns.resolvers import Resolver
from tests.support.dns.zones import zone

NAME = "_smartgw-challenge.shop.example.com"


class Server:
    """A loopback DNS server that answers from a table of records keyed by name and type."""

    def __init__(self, at: tuple[str, int], *, recursive: bool = False) -> None:
        self.records: dict[tuple[str, str], list[str]] = {}
        self.cuts: dict[str, str] = {}
        self.rcode = dns.rcode.NOERROR
        self.silent = False
        self._recursive = recursive
        self._server = Resolver(self._answer, at)
        self.address = self._server.address
        self.asked = self._server.asked
        self.close = self._server.close

    def _answer(self, query: dns.message.Message) -> dns.message.Message | None:
        if self.silent:
            return None
        question = query.question[0]
        name = question.name.to_text(omit_final_dot=True)
        answer = dns.message.make_response(query, recursion_available=self._recursive)
        answer.set_rcode(self.rcode)
        if query.flags & dns.flags.CD:
            answer.set_rcode(dns.rcode.NOERROR)
        if answer.rcode() != dns.rcode.NOERROR:
            return answer
        cut = next((zone for zone in self.cuts if f".{name}".endswith(f".{zone}")), None)
        if cut is not None:
            server = self.cuts[cut]
            answer.authority.append(dns.rrset.from_text(f"{cut}.", 60, "IN", "NS", server))
            return answer
        if not self._recursive:
            answer.flags |= dns.flags.AA
        kind = dns.rdatatype.to_text(question.rdtype)
        if found := self.records.get((name, kind)):
            answer.answer.append(dns.rrset.from_text(question.name, 60, "IN", kind, *found))
        return answer


class Net:
    """A resolver and two name servers for example.com that use the same port."""

    def __init__(self) -> None:
        self.resolver = Server(("127.0.0.1", 0), recursive=True)
        self.one = Server(("127.0.0.2", 0))
        port = self.one.address[1]
        self.two = Server(("127.0.0.3", port))
        self.resolver.records = {
            ("example.com", "NS"): ["ns1.example.com.", "ns2.example.com."],
            ("ns1.example.com", "A"): ["127.0.0.2"],
            ("ns2.example.com", "A"): ["127.0.0.3"],
        }
        self.catalog = Catalog()
        self.authority = NameServerClient(
            lambda: self.catalog,
            [self.resolver.address],
            lambda ip: None if ip.startswith("127.") else "not here",
            port=port,
        )


@pytest.fixture
async def net() -> AsyncIterator[Net]:
    made = Net()
    yield made
    for server in (made.resolver, made.one, made.two):
        server.close()


async def test_each_name_server_is_asked_and_the_resolver_is_not(net: Net) -> None:
    """7.6: a resolver that is queried too early would cache the negative answer."""
    net.one.records[NAME, "TXT"] = ['"smartgw-" "verify=abc"']
    told = await net.authority.query(NAME, "TXT", "example.com")
    assert told.zone == "example.com"
    assert {name: said.texts for name, said in told.servers.items()} == {
        "ns1.example.com": (b"smartgw-verify=abc",),
        "ns2.example.com": (),
    }
    assert all(said.is_definitive for said in told.servers.values())
    assert not [asked for asked in net.resolver.asked if asked.startswith(NAME)]


async def test_a_delegation_is_followed(net: Net) -> None:
    """7.6: the child zone's name servers are queried, not the parent's."""
    net.one.cuts = net.two.cuts = {"shop.example.com": "ns.shop.example.com."}
    third = Server(("127.0.0.4", net.one.address[1]))
    try:
        net.resolver.records["ns.shop.example.com", "A"] = ["127.0.0.4"]
        third.records[NAME, "TXT"] = ['"there"']
        told = await net.authority.query(NAME, "TXT", "example.com")
    finally:
        third.close()
    assert (told.zone, list(told.servers)) == ("shop.example.com", ["ns.shop.example.com"])
    assert told.servers["ns.shop.example.com"].texts == (b"there",)


async def test_a_server_inside_is_not_asked(net: Net) -> None:
    """7.2: a tenant's DNS records cannot direct queries to internal machines."""
    net.resolver.records["ns2.example.com", "A"] = ["10.0.0.5"]
    told = await net.authority.query(NAME, "TXT", "example.com")
    assert list(told.servers) == ["ns1.example.com"]


async def test_wrong_signatures_are_told_from_silence(net: Net) -> None:
    """7.7: `dnssec_bogus` and `no_answer` need different fixes.

    The name servers of a domain with bogus signatures are therefore still found and queried.
    """
    net.resolver.rcode = dns.rcode.SERVFAIL
    said = await net.authority.resolve(NAME, "TXT")
    assert (said.rcode, said.without_checks) == ("SERVFAIL", "NOERROR")
    told = await net.authority.query(NAME, "TXT", "example.com")
    assert [said.is_definitive for said in told.servers.values()] == [True, True]


async def test_a_zone_of_ours_is_answered_without_the_wire(net: Net) -> None:
    """8.4: zones that this gateway serves need no external query."""
    net.catalog = Catalog.of([zone(f'{NAME}. 60 TXT "ours"', "example.com.")])
    told = await net.authority.query(NAME, "TXT", "example.com")
    assert told.servers[LOCAL_SERVER_NAME].texts == (b"ours",)
    assert (await net.authority.resolve(NAME, "TXT")).texts == (b"ours",)
    assert net.resolver.asked == net.one.asked == []
