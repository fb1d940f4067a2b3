"""Tests that lookups are isolated by owner and that cached addresses survive a DNS outage.

Lookups go to a real DNS server on loopback, which ignores queries for certain names.
"""

import asyncio
import socket
import threading
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import dns.message
import dns.rrset
import pytest
import uvloop

from smartgw_hosts import resolver
from smartgw_hosts.protocol.addresses import parse_address
from smartgw_hosts.resolver import CachingResolver, system_lookup
from smartgw_hosts.tunnel import dial
from smartgw_hosts.tunnel.pins import PinnedKeys
from tests.support.dns.resolvers import Resolver, respond_nxdomain, stub
from tests.support.processes.servers import free_port


class Zone:
    """A DNS server for `addresses` that ignores `lost*` names, and all names during an outage."""

    def __init__(self) -> None:
        self.addresses = {"app.test.": ["127.0.0.1"], "other.test.": ["127.0.0.2"]}
        self.outage = threading.Event()
        self.server = Resolver(self._answer)
        self.stopping = threading.Event()
        self.lookup = stub(self.server, self.stopping)

    def _answer(self, query: dns.message.Message) -> dns.message.Message | None:
        name = query.question[0].name
        if self.outage.is_set() or str(name).startswith("lost"):
            return None
        addresses = self.addresses.get(str(name))
        if addresses is None:
            return respond_nxdomain(query)
        answer = dns.message.make_response(query)
        answer.answer.append(dns.rrset.from_text(name, 5, "IN", "A", *addresses))
        return answer


@pytest.fixture
def zone() -> Iterator[Zone]:
    test_zone = Zone()
    yield test_zone
    test_zone.stopping.set()
    test_zone.server.close()


async def _resolved(names: CachingResolver, name: str, owner: str = "") -> tuple[str, ...]:
    async with asyncio.timeout(20):
        return await names.resolve(name, owner)


async def _until(names: CachingResolver, *addresses: str) -> None:
    """Wait until `app.test` resolves to these addresses."""
    async with asyncio.timeout(20):
        while await names.resolve("app.test", proven=True) != addresses:  # noqa: ASYNC110
            await asyncio.sleep(0.01)


async def test_cached_addresses_are_used_during_a_dns_outage(zone: Zone) -> None:
    """An outage breaks nothing that works, and changes are picked up afterward."""
    names = CachingResolver(lookup=zone.lookup, lifetime=0)
    assert await _resolved(names, "app.test") == ("127.0.0.1",)
    zone.outage.set()
    for _ in range(100):
        assert await _resolved(names, "app.test") == ("127.0.0.1",)
    zone.addresses["app.test."] = ["127.0.0.9"]
    zone.outage.clear()
    await _until(names, "127.0.0.9")
    del zone.addresses["app.test."]  # NXDOMAIN does not evict the address either
    assert await _resolved(names, "app.test") == ("127.0.0.9",)


async def test_one_hosts_lookups_do_not_block_others(zone: Zone) -> None:
    """A host has at most two concurrent lookups, whatever it announces."""
    names = CachingResolver(threads=4, lookup=zone.lookup)
    greedy = [asyncio.create_task(names.resolve(f"lost{n}.test", "greedy")) for n in range(200)]
    assert await _resolved(names, "app.test", "modest") == ("127.0.0.1",)
    assert await _resolved(names, "other.test", "another") == ("127.0.0.2",)
    assert len({question for question in zone.server.queries if question.startswith("lost")}) <= 2
    rejected = [task for task in greedy if task.done()]
    assert len(rejected) == len(greedy) - resolver.MAX_NAMES_PER_OWNER
    assert all(isinstance(task.exception(), socket.gaierror) for task in rejected)
    zone.stopping.set()
    await asyncio.gather(*greedy, return_exceptions=True)


async def test_slow_owners_leave_half_of_the_threads_to_the_others(
    zone: Zone, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Many hosts with unresolvable names cannot block other lookups either."""
    monkeypatch.setattr(resolver, "SLOW_SECONDS", 0.05)
    short_lookup, long_lookup = stub(zone.server, zone.stopping, 0.2), zone.lookup
    names = CachingResolver(threads=8, lookup=lambda name: look_up(name))

    def start_hanging_lookups() -> list[asyncio.Task[tuple[str, ...]]]:
        return [asyncio.create_task(names.resolve("lost.test", f"greedy{n}")) for n in range(20)]

    look_up = short_lookup
    await asyncio.gather(*start_hanging_lookups(), return_exceptions=True)
    look_up = long_lookup
    waiting = start_hanging_lookups()
    for n in range(20):
        assert await _resolved(names, "app.test", f"modest{n}") == ("127.0.0.1",)
    assert not any(task.done() for task in waiting)
    zone.stopping.set()
    await asyncio.gather(*waiting, return_exceptions=True)


async def test_a_verified_address_is_preferred_over_an_unverified_answer(zone: Zone) -> None:
    """The last good address is used until a proof fails, not until DNS changes."""
    names = CachingResolver(lookup=zone.lookup)
    assert await names.resolve("app.test") == ("127.0.0.1",)
    names.accept("app.test", "127.0.0.1", proven=True)
    zone.addresses["app.test."] = ["192.0.2.1"]
    names.reject("app.test", "127.0.0.3")  # any failure triggers a new lookup
    await _until(names, "192.0.2.1", "127.0.0.1")
    assert await names.resolve("app.test") == ("192.0.2.1",)  # for callers that need no proof
    names.reject("app.test", "192.0.2.1")
    assert await names.resolve("app.test", proven=True) == ("127.0.0.1", "192.0.2.1")
    names.reject("app.test", "127.0.0.1")
    assert await names.resolve("app.test", proven=True) == ("192.0.2.1",)


async def test_the_cache_is_bounded(zone: Zone, monkeypatch: pytest.MonkeyPatch) -> None:
    """A host that keeps announcing new names does not evict other hosts' entries."""
    monkeypatch.setattr(resolver, "MAX_OWNERS", 2)
    names = CachingResolver(lookup=zone.lookup)
    await names.resolve("app.test", "modest")
    for n in range(10):
        zone.addresses[f"n{n}.test."] = ["127.0.0.1"]
        await names.resolve(f"n{n}.test", "greedy")
    assert names.cached_addresses("app.test", "modest") == ("127.0.0.1",)
    known = [n for n in range(10) if names.cached_addresses(f"n{n}.test", "greedy")]
    assert known == list(range(10))[-resolver.MAX_NAMES_PER_OWNER :]
    await names.resolve("other.test", "third")
    assert names.cached_addresses("app.test", "modest") == ()


async def test_names_without_an_address_are_refused(zone: Zone) -> None:
    """An unresolvable name fails immediately with a descriptive error."""
    names = CachingResolver(lookup=zone.lookup)
    for name in ("nobody.test", "nobody.test"):
        with pytest.raises(socket.gaierror, match="not known"):
            await _resolved(names, name)
    with pytest.raises(socket.gaierror):
        await _resolved(CachingResolver(), "a" * 64 + ".test")


async def test_addresses_and_the_names_of_this_machine_need_no_dns() -> None:
    """An IP address is not looked up."""

    def fails(name: str) -> tuple[str, ...]:
        raise AssertionError(name)

    names = CachingResolver(lookup=fails)
    for address in ("192.0.2.1", "2001:db8::1"):
        assert await names.resolve(address) == (address,)
    assert "127.0.0.1" in system_lookup("localhost")
    assert system_lookup("api.smart-app.localhost") == ("127.0.0.1",)


async def test_cached_addresses_are_shared_between_processes(zone: Zone) -> None:
    """A worker that starts during a DNS outage reaches the same hosts as the others."""
    zone.outage.set()
    names = CachingResolver(lookup=zone.lookup)
    names.learn("app.test", ("127.0.0.5",), "h1")
    assert await _resolved(names, "app.test", "h1") == ("127.0.0.5",)
    names.learn("app.test", ("127.0.0.6",), "h1")
    assert names.cached_addresses("app.test", "h1") == ("127.0.0.5",)


async def test_a_connection_uses_the_first_address_that_accepts_it(zone: Zone) -> None:
    """Later connections start with the address that accepted the first connection."""
    port = free_port()
    server = await asyncio.start_server(lambda _, writer: writer.close(), "127.0.0.3", port)
    zone.addresses["app.test."] = ["127.0.0.2", "127.0.0.3"]
    names = CachingResolver(lookup=zone.lookup)
    async with server:
        transport, _ = await names.connect(asyncio.Protocol, "app.test", port)
        assert transport.get_extra_info("peername")[0] == "127.0.0.3"
        transport.abort()
        assert names.cached_addresses("app.test") == ("127.0.0.3", "127.0.0.2")
    with pytest.raises(ConnectionRefusedError):
        await names.connect(asyncio.Protocol, "app.test", port)


@pytest.mark.parametrize("new_loop", [asyncio.new_event_loop, uvloop.new_event_loop])
def test_a_silent_address_does_not_use_up_the_callers_timeout(new_loop: Any) -> None:
    names = CachingResolver(lookup=lambda name: ("127.0.0.2", "127.0.0.3"))
    factory = Mock(side_effect=asyncio.Protocol)

    async def peer_of_new_connection(port: int) -> str:
        async with asyncio.timeout(20):
            transport, _ = await names.connect(factory, "app.test", port)
        ip: str = transport.get_extra_info("peername")[0]
        transport.abort()
        await asyncio.sleep(0)
        return ip

    with socket.create_server(("127.0.0.2", free_port()), backlog=0) as silent:
        port = silent.getsockname()[1]
        with (
            socket.create_connection(("127.0.0.2", port)),  # fills the queue, so SYNs are dropped
            socket.create_server(("127.0.0.3", port)),
            asyncio.Runner(loop_factory=new_loop) as runner,
        ):
            assert runner.run(peer_of_new_connection(port)) == "127.0.0.3"
    assert factory.call_count == 1
    assert names.cached_addresses("app.test") == ("127.0.0.3", "127.0.0.2")


async def test_addresses_take_turns_after_all_have_failed() -> None:
    """Otherwise, a first address that stays down after an outage would hide the others for good."""
    names = CachingResolver(lookup=lambda name: ("127.0.0.2", "127.0.0.3"))
    tried = []
    for _ in range(4):
        tried.append((await names.resolve("app.test"))[0])
        names.reject("app.test", tried[-1])
    assert tried == ["127.0.0.2", "127.0.0.3"] * 2


async def test_a_host_finds_a_gateways_new_address_after_a_second(
    zone: Zone, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    """A starting gateway waits only briefly, and the old addresses may still answer."""
    clock = Mock()
    monkeypatch.setattr(resolver, "time", clock)
    monkeypatch.setattr(resolver, "REFRESH_SECONDS", 20.0)
    monkeypatch.setattr(dial, "CachingResolver", partial(CachingResolver, lookup=zone.lookup))
    dialer = dial.GatewayDialer(PinnedKeys(configured=(), path=tmp_path / "pins"), tls=None)
    with socket.create_server(("127.0.0.1", free_port())) as old:
        port = old.getsockname()[1]
        with socket.create_server(("127.0.0.9", port)):
            for second, address in enumerate(("127.0.0.1", "127.0.0.9")):
                clock.monotonic.return_value = second
                zone.addresses["app.test."] = [address]
                connection = await dialer.connect([parse_address(f"http://app.test:{port}")], 0, {})
                peer = connection.transport.get_extra_info("peername")
                connection.abort()
                assert peer == (address, port)
