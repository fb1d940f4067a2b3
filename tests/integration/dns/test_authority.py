"""Tests for querying each authoritative name server directly, over real sockets."""

from collections.abc import AsyncIterator
from contextlib import closing
from unittest.mock import AsyncMock

import dns.flags
import dns.message
import dns.name
import dns.rcode
import dns.rdatatype
import dns.rrset
import pytest

from smartgw.features.domains import hints, proofs
from smartgw.features.domains.prober import CheckResult, ProofProber
from smartgw_dns.authority import LOCAL_SERVER_NAME, NameServerClient
from smartgw_dns.dns_answer import NO_PUBLIC_ADDRESS
from smartgw_dns.zones.catalog import ZoneCatalog
from tests.support.dns.resolvers import Resolver
from tests.support.dns.zones import zone
from tests.support.domains.mistakes import BASE, RESERVED, TOKEN, PendingClaim

NAME = "_smartgw-challenge.shop.example.com"


class Server:
    """A loopback DNS server that answers from a table of records keyed by name and type."""

    def __init__(self, at: tuple[str, int], *, recursive: bool = False) -> None:
        self.records: dict[tuple[str, str], list[str]] = {}
        self.delegations: dict[str, str] = {}
        self.rcode = dns.rcode.NOERROR
        self.silent = False
        self.negative_zone: str | None = None
        self.negative_rcode = dns.rcode.NOERROR
        self._recursive = recursive
        self._server = Resolver(self._answer, at)
        self.address = self._server.address
        self.queries = self._server.queries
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
        cut = next((zone for zone in self.delegations if f".{name}".endswith(f".{zone}")), None)
        if cut is not None:
            server = self.delegations[cut]
            answer.authority.append(dns.rrset.from_text(f"{cut}.", 60, "IN", "NS", server))
            return answer
        if not self._recursive:
            answer.flags |= dns.flags.AA
        kind = dns.rdatatype.to_text(question.rdtype)
        if values := self.records.get((name, kind)):
            answer.answer.append(dns.rrset.from_text(question.name, 60, "IN", kind, *values))
        elif self.negative_zone is not None:
            soa = dns.rrset.from_text(self.negative_zone, 60, "IN", "SOA", "a. b. 1 1 1 1 1")
            answer.authority.append(soa)
            answer.set_rcode(self.negative_rcode)
        return answer


class DnsNetwork:
    """A resolver and two name servers for example.com that use the same port."""

    def __init__(self) -> None:
        self.resolver = Server(("127.0.0.1", 0), recursive=True)
        self.ns1 = Server(("127.0.0.2", 0))
        port = self.ns1.address[1]
        self.ns2 = Server(("127.0.0.3", port))
        self.resolver.records = {
            ("example.com", "NS"): ["ns1.example.com.", "ns2.example.com."],
            ("ns1.example.com", "A"): ["127.0.0.2"],
            ("ns2.example.com", "A"): ["127.0.0.3"],
        }
        self.catalog = ZoneCatalog()
        self.authority = NameServerClient(
            lambda: self.catalog,
            [self.resolver.address],
            lambda ip: None if ip.startswith("127.") else "not here",
            port=port,
        )


@pytest.fixture
async def net() -> AsyncIterator[DnsNetwork]:
    network = DnsNetwork()
    yield network
    for server in (network.resolver, network.ns1, network.ns2):
        server.close()


async def test_name_servers_are_queried_directly(net: DnsNetwork) -> None:
    """Name servers are queried directly, since a resolver could cache a negative answer."""
    net.ns1.records[NAME, "TXT"] = ['"smartgw-" "verify=abc"']
    result = await net.authority.query(NAME, "TXT", "example.com")
    assert result.zone == "example.com"
    assert {name: server_answer.texts for name, server_answer in result.servers.items()} == {
        "ns1.example.com": (b"smartgw-verify=abc",),
        "ns2.example.com": (),
    }
    assert all(server_answer.is_definitive for server_answer in result.servers.values())
    assert not [queries for queries in net.resolver.queries if queries.startswith(NAME)]


async def test_a_delegation_is_followed(net: DnsNetwork) -> None:
    """The child zone's name servers are queried, not the parent's."""
    net.ns1.delegations = net.ns2.delegations = {"shop.example.com": "ns.shop.example.com."}
    third = Server(("127.0.0.4", net.ns1.address[1]))
    try:
        net.resolver.records["ns.shop.example.com", "A"] = ["127.0.0.4"]
        third.records[NAME, "TXT"] = ['"there"']
        result = await net.authority.query(NAME, "TXT", "example.com")
    finally:
        third.close()
    assert (result.zone, list(result.servers)) == ("shop.example.com", ["ns.shop.example.com"])
    assert result.servers["ns.shop.example.com"].texts == (b"there",)


async def test_a_hosted_zone_is_undelegated_only_if_others_answer_for_it(net: DnsNetwork) -> None:
    hosted, name = zone(""), "_acme-challenge.z"
    assert not await net.authority.is_undelegated(name), "the zone is not hosted"
    net.catalog = ZoneCatalog.of([hosted])
    net.resolver.records["z", "NS"] = ["ns.provider.example."]
    assert await net.authority.is_undelegated(name)
    ours = net.catalog.lookup(dns.name.from_text("z"), dns.rdatatype.NS).answer[0].to_dnspython()
    net.resolver.records["z", "NS"] = [server.to_text() for server in next(iter(ours))]
    assert not await net.authority.is_undelegated(name)
    net.resolver.records.clear()
    assert not await net.authority.is_undelegated(name), "an empty answer proves nothing"
    net.resolver.negative_zone = "."
    assert await net.authority.is_undelegated(name)


async def test_a_server_with_a_private_address_is_not_queried(net: DnsNetwork) -> None:
    """A tenant's DNS records cannot direct queries to internal machines."""
    net.resolver.records["ns2.example.com", "A"] = ["10.0.0.5"]
    result = await net.authority.query(NAME, "TXT", "example.com")
    assert list(result.servers) == ["ns1.example.com"]


async def test_bogus_signatures_are_distinguished_from_timeouts(net: DnsNetwork) -> None:
    """`dnssec_bogus` and `no_answer` need different fixes.

    The name servers of a domain with bogus signatures are therefore still found and queried.
    """
    net.resolver.rcode = dns.rcode.SERVFAIL
    server_answer = await net.authority.resolve(NAME, "TXT")
    assert (server_answer.rcode, server_answer.without_checks) == ("SERVFAIL", "NOERROR")
    result = await net.authority.query(NAME, "TXT", "example.com")
    assert [server_answer.is_definitive for server_answer in result.servers.values()] == [
        True,
        True,
    ]


async def test_a_local_zone_is_answered_without_the_network(net: DnsNetwork) -> None:
    """Zones that this gateway serves need no external query."""
    net.catalog = ZoneCatalog.of([zone(f'{NAME}. 60 TXT "ours"', "example.com.")])
    result = await net.authority.query(NAME, "TXT", "example.com")
    assert result.servers[LOCAL_SERVER_NAME].texts == (b"ours",)
    assert (await net.authority.resolve(NAME, "TXT")).texts == (b"ours",)
    assert net.resolver.queries == net.ns1.queries == []


@pytest.mark.parametrize(
    ("domain", "above", "rcode", "expected"),
    [
        ("example.con", ".", dns.rcode.NXDOMAIN, "example.con"),
        ("example.corp", ".", dns.rcode.NOERROR, "example.corp"),
        ("unregistered.com", "com", dns.rcode.NXDOMAIN, "unregistered.com"),
        ("unregistered.com.au", "com.au", dns.rcode.NXDOMAIN, "unregistered.com.au"),
        ("example.github.io", "github.io", dns.rcode.NOERROR, "github.io"),
    ],
)
async def test_the_zone_is_never_the_root_or_a_registry(
    net: DnsNetwork, domain: str, above: str, rcode: dns.rcode.Rcode, expected: str
) -> None:
    """Their servers are still queried, because only they can say that a domain has expired."""
    net.resolver.records[above, "NS"] = ["ns1.example.com."]
    net.resolver.negative_zone = f"{above.rstrip('.')}."
    net.resolver.negative_rcode = rcode
    result = await net.authority.query(f"shop.{domain}", "TXT", domain)
    assert result.zone == expected
    assert result.servers["ns1.example.com"].is_definitive


async def check_domain(net: DnsNetwork, domain: str) -> tuple[CheckResult, str]:
    """Check a domain's TXT record. Return the result, and the advice for the domain's owner."""
    prober = ProofProber(net.authority, lambda _: None, lambda: [BASE], lambda: RESERVED)
    result = await prober.check(PendingClaim(domain), proofs.DomainProof.TXT)
    records = hints.expected_records(domain, "shop", TOKEN, BASE, result.zone or "example.com")
    return result, "; ".join(hints.hint(result.finding, result.proof, records))


@pytest.mark.parametrize(
    "domain", ["team.example.com", "*.team.example.com", "a.b.team.example.com"]
)
async def test_a_subzone_on_the_parents_servers_is_found(net: DnsNetwork, domain: str) -> None:
    for server in (net.ns1, net.ns2):
        server.negative_zone = "team.example.com."
        server.records["team.example.com", "SOA"] = ["a. b. 1 1 1 1 1"]
        server.records[proofs.txt_name(domain), "TXT"] = [proofs.txt_value(TOKEN)]
    assert (await check_domain(net, domain))[0].zone == "team.example.com"


async def test_the_gateways_firewall_is_not_blamed_on_the_domain(
    net: DnsNetwork, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("smartgw_dns.authority.QUERY_TIMEOUT", 0.5)
    net.ns1.silent = net.ns2.silent = True
    result, advice = await check_domain(net, "shop.example.com")
    assert (result.finding, result.zone) == (proofs.PORT_BLOCKED, "")
    assert "outbound port 53" in advice

    # If the resolver fails for the zone too, its name servers are down.
    net.resolver.rcode = dns.rcode.SERVFAIL
    monkeypatch.setattr(net.authority, "has_working_resolver", AsyncMock(return_value=True))
    assert "ns1.example.com: timeout" in (await check_domain(net, "shop.example.com"))[1]


async def test_a_servfail_is_not_called_a_timeout(
    net: DnsNetwork, monkeypatch: pytest.MonkeyPatch
) -> None:
    net.ns1.rcode = net.ns2.rcode = dns.rcode.SERVFAIL
    assert "ns1.example.com: SERVFAIL" in (await check_domain(net, "shop.example.com"))[1]
    with closing(Resolver(respond_servfail)) as failing:
        net.authority.resolvers = [failing.address]
        monkeypatch.setattr(net.authority, "has_working_resolver", AsyncMock(return_value=True))
        assert "(SERVFAIL)" in (await check_domain(net, "shop.example.com"))[1]


def respond_servfail(query: dns.message.Message) -> dns.message.Message:
    response = dns.message.make_response(query, recursion_available=True)
    response.set_rcode(dns.rcode.SERVFAIL)
    return response


def test_name_servers_that_were_never_asked_are_not_called_silent() -> None:
    finding = proofs.ProofFinding(
        proofs.ProofVerdict.UNCLEAR, proofs.ProofFailure.NO_ANSWER, NO_PUBLIC_ADDRESS
    )
    records = hints.expected_records("example.com", "shop", TOKEN, BASE, "example.com")
    problem, _ = hints.hint(finding, proofs.DomainProof.TXT, records)
    assert problem == "the domain's name servers have no public address"
