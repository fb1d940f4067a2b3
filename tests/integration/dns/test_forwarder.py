"""Tests for forwarding queries to upstream resolvers, over real sockets."""

import asyncio
import socket
from collections.abc import Iterator

import dns.flags
import dns.message
import dns.rcode
import dns.rrset
import pytest

from smartgw_dns import forwarder
from smartgw_dns.doh_json import cache_seconds, message_json
from smartgw_dns.forwarder import Forwarder, reply
from smartgw_hosts.tasks import cancel_and_wait
from tests.support.dns.resolvers import Resolver, respond_nxdomain, respond_with_address
from tests.support.dns.zones import wire


@pytest.fixture
def resolver(request: pytest.FixtureRequest) -> Iterator[Resolver]:
    """Yield a resolver whose response function is the test's parameter."""
    server = Resolver(getattr(request, "param", respond_with_address))
    yield server
    server.close()


async def test_the_resolver_answer_is_relayed(resolver: Resolver) -> None:
    """Queries from services are forwarded to the configured upstream resolvers."""
    dns_forwarder = Forwarder([resolver.address])
    answer = await dns_forwarder.query(wire("www.elsewhere.test."), 1)
    as_json = message_json(wire("www.elsewhere.test."), 1, answer)
    assert as_json["Answer"] == [
        {"name": "www.elsewhere.test.", "type": 1, "TTL": 77, "data": "198.51.100.7"}
    ]
    assert (as_json["Status"], as_json["AA"], as_json["RA"]) == (0, False, True)
    assert cache_seconds(as_json) == 77
    assert resolver.queries == ["www.elsewhere.test. IN A"]
    assert dns_forwarder.counts == {"answered": 1, "failed": 0, "refused": 0}


@pytest.mark.parametrize("resolver", [respond_nxdomain], indirect=True)
async def test_nxdomain_is_relayed(resolver: Resolver) -> None:
    """NXDOMAIN is a valid answer and includes the SOA for negative caching."""
    answer = await Forwarder([resolver.address]).query(wire("no.test."), 1)
    assert answer.rcode() == dns.rcode.NXDOMAIN
    assert cache_seconds(message_json(wire("no.test."), 1, answer)) == 60


async def test_any_queries_are_not_forwarded(resolver: Resolver) -> None:
    """An ANY query is rejected without contacting a resolver (RFC 8482)."""
    dns_forwarder = Forwarder([resolver.address])
    for rdtype in (255, 128):
        assert (
            await dns_forwarder.query(wire("www.elsewhere.test."), rdtype)
        ).rcode() == dns.rcode.NOTIMP
    assert resolver.queries == []
    assert dns_forwarder.counts == {"answered": 0, "failed": 0, "refused": 0}


@pytest.mark.parametrize("resolver", [lambda query: None], indirect=True)
async def test_an_unanswered_query_times_out(
    resolver: Resolver, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Every query has a timeout, and the number of pending queries is bounded."""
    monkeypatch.setattr(forwarder, "FORWARD_TIMEOUT", 0.4)
    dns_forwarder = Forwarder([resolver.address], max_concurrent=2)
    answers = await asyncio.gather(*(dns_forwarder.query(wire("x.test."), 1) for _ in range(5)))
    assert [answer.rcode() for answer in answers] == [dns.rcode.SERVFAIL] * 5
    assert dns_forwarder.counts == {"answered": 0, "failed": 2, "refused": 3}


async def test_silent_resolvers_leave_time_for_the_last(resolver: Resolver) -> None:
    with socket.socket(type=socket.SOCK_DGRAM) as silent:
        silent.bind(("127.0.0.1", 0))
        dns_forwarder = Forwarder([*[silent.getsockname()] * 3, resolver.address])
        answer = await dns_forwarder.query(wire("www.elsewhere.test."), 1)
    assert answer.rcode() == dns.rcode.NOERROR


def answer_unless_slow(query: dns.message.Message) -> dns.message.Message | None:
    return None if str(query.question[0].name) == "slow.test." else respond_with_address(query)


@pytest.mark.parametrize("resolver", [answer_unless_slow], indirect=True)
async def test_a_tenant_holds_at_most_half_of_the_slots(resolver: Resolver) -> None:
    dns_forwarder = Forwarder([resolver.address], max_concurrent=4)
    acme = frozenset({"acme"})
    slow = [asyncio.create_task(dns_forwarder.query(wire("slow.test."), 1, acme)) for _ in range(4)]
    await asyncio.sleep(0)
    assert dns_forwarder.counts["refused"] == 2
    name = wire("www.elsewhere.test.")
    for other in (frozenset({"globex"}), None):
        assert (await dns_forwarder.query(name, 1, other)).rcode() == dns.rcode.NOERROR
    await cancel_and_wait(*slow)
    assert (await dns_forwarder.query(name, 1, acme)).rcode() == dns.rcode.NOERROR


async def test_a_reply_echoes_the_query_id_and_question(resolver: Resolver) -> None:
    """The resolver's answer is wrapped in a message for the client (RFC 8484)."""
    query = dns.message.make_query("WWW.elsewhere.test.", "A", use_edns=True)
    answer = await Forwarder([resolver.address]).query(wire("WWW.elsewhere.test."), 1)
    packet = reply(query.to_wire(), answer)
    assert packet is not None
    parsed = dns.message.from_wire(packet)
    assert query.is_response(parsed)
    assert parsed.flags & dns.flags.RA
    assert not parsed.flags & dns.flags.AA
    assert [rrset.to_text() for rrset in parsed.answer] == [
        "WWW.elsewhere.test. 77 IN A 198.51.100.7"
    ]
    assert reply(b"garbage", answer) is None


def test_an_oversized_answer_is_truncated() -> None:
    """A resolver's answer can fill a message, leaving no room for the OPT record."""
    query = dns.message.make_query("x.", "A", use_edns=True)
    answer = dns.message.make_response(query)
    addresses = [f"10.0.{number >> 8}.{number & 255}" for number in range(5_000)]
    answer.answer.append(dns.rrset.from_text_list("x.", 60, "IN", "A", addresses))
    packet = reply(query.to_wire(), answer)
    assert packet is not None
    parsed = dns.message.from_wire(packet)
    assert query.is_response(parsed)
    assert parsed.flags & dns.flags.TC
    assert not parsed.answer
