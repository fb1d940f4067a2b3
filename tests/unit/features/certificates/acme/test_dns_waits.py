"""How long an order waits for its DNS challenge record, on a simulated clock."""

import asyncio
from types import SimpleNamespace

import pytest

from smartgw.features.certificates.acme import dns_challenge
from smartgw.features.certificates.acme.dns_challenge import DnsChallengePublisher, Visibility
from smartgw.features.certificates.acme.order_lease import PreflightFailed
from smartgw_certs.dns_provider import ProviderFailed
from smartgw_dns.authority import ZoneAnswers
from smartgw_dns.dns_answer import DnsAnswer

NAME = "_acme-challenge.example.com"
BOTH = ["one", "two"]


class Zone:
    """A DNS provider and its name servers.

    Attributes:
        servers: For each server, the seconds after which it has a change, or its error.
        keep: Returns the values that the provider stores, given all that it was sent.
    """

    def __init__(self):
        self.now = 0.0
        self.servers = {"ns1": 0, "ns2": 0}
        self.keep = list
        self.values = []
        self._changed = 0.0
        self.publish = DnsChallengePublisher(None, self, providers={"example.com": self}).publish

    async def sleep(self, seconds):
        self.now += max(0, seconds)

    async def change_txt(self, _zone, _name, *, add, remove):
        self.values = self.keep([*(value for value in self.values if value not in remove), *add])
        self._changed = self.now

    async def query(self, *_):
        def answer(lag):
            if isinstance(lag, str):
                return DnsAnswer(lag)
            values = self.values if self.now >= self._changed + lag else ()
            return DnsAnswer(texts=tuple(value.encode() for value in values))

        return ZoneAnswers("example.com", {ns: answer(lag) for ns, lag in self.servers.items()})


@pytest.fixture
def zone(monkeypatch):
    zone = Zone()
    monkeypatch.setattr(dns_challenge, "time", SimpleNamespace(monotonic=lambda: zone.now))
    fake_asyncio = SimpleNamespace(sleep=zone.sleep, Lock=asyncio.Lock)
    monkeypatch.setattr(dns_challenge, "asyncio", fake_asyncio)
    return zone


@pytest.mark.parametrize(
    ("servers", "seconds", "lagging"),
    [
        ({"ns1": 0, "ns2": 0}, 0, []),
        ({"ns1": 0, "ns2": 50}, 50, []),
        ({"ns1": 900, "ns2": 900}, 900, []),
        ({"ns1": 4, "ns2": "REFUSED"}, 4, []),
        ({"ns1": 4, "ns2": "timeout"}, 4, []),
        ({"ns1": 0, "ns2": 10**6}, 1_200, ["ns2"]),
        ({"ns1": "timeout", "ns2": "timeout"}, 30, []),
        ({}, 30, []),
    ],
)
async def test_the_wait_ends_when_the_working_servers_agree_or_the_time_is_up(
    zone, servers, seconds, lagging
):
    zone.servers = servers
    visible = await zone.publish(NAME, BOTH)
    assert (visible.values, [*visible.lagging], zone.now) == (BOTH, lagging, seconds)


@pytest.mark.parametrize(("failures", "seconds"), [(1, 30), (2, 90), (3, 270), (4, 810), (99, 900)])
async def test_each_failed_order_lengthens_the_wait(zone, failures, seconds):
    await zone.publish(NAME, BOTH, failed_orders=failures)
    assert zone.now == seconds


async def test_the_whole_wait_has_one_deadline(zone):
    zone.servers["ns2"] = 1_000
    await zone.publish(NAME, BOTH, failed_orders=4)
    assert zone.now == 1_200


def reject_a_second_value(values):
    if len(values) > 1:
        raise ProviderFailed("the record exists")
    return values


@pytest.mark.parametrize("keep", [lambda v: v[-1:], lambda v: v[:1], reject_a_second_value])
async def test_a_provider_that_keeps_one_value_gets_them_in_turn(zone, keep):
    zone.keep = keep
    first = await zone.publish(NAME, BOTH)
    assert first.values == zone.values
    rest = [value for value in BOTH if value not in first.values]
    before = zone.now
    assert await zone.publish(NAME, rest, is_cached=True) == Visibility(rest, [])
    assert (zone.values, zone.now - before) == (rest, 60)


async def test_a_provider_that_rejects_every_value_is_reported(zone):
    zone.keep = lambda values: reject_a_second_value(BOTH)
    with pytest.raises(PreflightFailed, match=r"^dns_provider: "):
        await zone.publish(NAME, BOTH)


@pytest.mark.parametrize(
    ("rcode", "code"), [("NXDOMAIN", ""), ("NOERROR", "no_answer"), ("timeout", "no_answer")]
)
async def test_the_resolver_can_clear_a_challenge_if_port_53_is_blocked(rcode, code):
    async def query(*_):
        return ZoneAnswers("example.com", {"ns1": DnsAnswer("timeout")})

    async def resolve(*_):
        return DnsAnswer(rcode)

    publisher = DnsChallengePublisher(None, SimpleNamespace(query=query, resolve=resolve))
    error = await publisher.shadowing_error("token.acme.verify.example.com", ["example.com"])
    assert error.partition(":")[0] == code
