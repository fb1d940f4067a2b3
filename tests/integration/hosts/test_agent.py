"""The SDK's agent against a real nats-server."""

import asyncio
import signal
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from smartgw_hosts import agent as agent_module
from smartgw_hosts import boot
from smartgw_hosts.agent import HostAgent
from smartgw_hosts.nats_client.client import NatsClient
from smartgw_hosts.protocol.messages import (
    HostMessageRefused,
    Message,
    MessageKind,
    decode,
    subscription,
)
from tests.support.hosts.agents import ADDRESS, make_agent
from tests.support.hosts.bus_messages import identity_of
from tests.support.processes.servers import WAIT_TIMEOUT, Nats, free_port
from tests.support.state.state_stores import until


class MessageCollector:
    """Collects and verifies the messages that a gateway would receive."""

    def __init__(self) -> None:
        self.messages: list[Message] = []

    def receive(self, subject: str, payload: bytes) -> None:
        signed = decode(subject, payload, cluster="c1")
        self.messages.append(signed.check(identity_of("h1").public_key))

    def kinds(self) -> list[MessageKind]:
        return [message.kind for message in self.messages]

    async def until(self, count: int) -> None:
        await until(lambda: len(self.messages) >= count)


@asynccontextmanager
async def listening(url: str) -> AsyncIterator[MessageCollector]:
    collector = MessageCollector()
    nats_client = NatsClient([url], name="ear", backoff=(0.05, 0.1))
    nats_client.subscribe(subscription("c1"), collector.receive)
    await nats_client.start()
    async with asyncio.timeout(WAIT_TIMEOUT):
        await nats_client.wait_connected()
    try:
        yield collector
    finally:
        await nats_client.stop()


async def test_announces_sends_heartbeats_and_leaves() -> None:
    """Heartbeats carry the full description, and boot and sequence numbers increase."""
    async with Nats() as nats, listening(nats.url) as collector:
        before = time.time_ns() // 1_000_000
        async with make_agent(nats.url, heartbeat=0.05) as agent:
            await collector.until(4)
            assert agent.nats_connected
        await until(lambda: MessageKind.LEAVE in collector.kinds())
    kinds = collector.kinds()
    assert kinds[0] is MessageKind.ANNOUNCE
    assert kinds[-1] is MessageKind.LEAVE
    assert set(kinds[1:-1]) == {MessageKind.HEARTBEAT}
    sequences = [message.sequence for message in collector.messages]
    assert sequences == sorted(set(sequences))
    assert len({message.boot for message in collector.messages}) == 1
    assert collector.messages[0].boot >= before
    for message in collector.messages[:-1]:
        assert message.description == agent.description
        assert before <= message.time_ms <= time.time_ns() // 1_000_000
    assert agent.description.address == ADDRESS
    assert agent.description.apps == ("shop", "blog")
    assert (agent.description.weight, agent.description.region) == (7, "eu")
    assert agent.description.key == identity_of("h1").public_key


async def test_a_host_that_has_left_sends_nothing_more() -> None:
    async with Nats() as nats, listening(nats.url) as collector:
        async with make_agent(nats.url) as agent:
            await collector.until(1)
            await agent.leave()
            await collector.until(2)
            agent.update(ready=True)
            await agent.leave()
        async with make_agent(nats.url):
            await collector.until(3)
    assert collector.kinds()[:3] == [MessageKind.ANNOUNCE, MessageKind.LEAVE, MessageKind.ANNOUNCE]


async def test_the_app_receives_its_signal_although_nats_is_unreachable() -> None:
    loop = asyncio.get_running_loop()
    received = asyncio.Event()
    previous = signal.signal(signal.SIGTERM, lambda *_: loop.call_soon_threadsafe(received.set))
    try:
        async with make_agent(f"nats://127.0.0.1:{free_port()}"):
            signal.raise_signal(signal.SIGTERM)
            await until(received.is_set)
    finally:
        signal.signal(signal.SIGTERM, previous)


async def test_update_announces_at_once() -> None:
    """A new address is announced immediately, and the old one stays valid for a while."""
    async with Nats() as nats, listening(nats.url) as collector, make_agent(nats.url) as agent:
        await collector.until(1)
        agent.update(address="http://10.0.0.6:9000/", apps=["shop"])
        await collector.until(2)
        announced = collector.messages[1].description
        assert collector.messages[1].kind is MessageKind.ANNOUNCE
        assert announced is not None
        assert (announced.address, announced.apps) == ("http://10.0.0.6:9000", ("shop",))
        assert agent.addresses() == ("http://10.0.0.6:9000", ADDRESS)
        with pytest.raises(ValueError, match="app id"):
            agent.update(apps=["a\n"])
        with pytest.raises(HostMessageRefused):
            agent.update(apps=[f"a{n}" for n in range(1001)])
        assert agent.description.apps == ("shop",)
        await asyncio.sleep(0.1)
        assert len(collector.messages) == 2


async def test_readiness_changes_are_announced_immediately() -> None:
    """A host announces when its app stops and resumes accepting connections."""
    async with Nats() as nats, listening(nats.url) as collector:
        agent = make_agent(nats.url)
        agent.update(ready=False)
        async with agent:
            await collector.until(1)
            agent.update(ready=True)
            await collector.until(2)
            agent.update(apps=["shop"])
            await collector.until(3)
    announced = [message.description for message in collector.messages[:3]]
    assert [description.ready for description in announced if description is not None] == [
        False,
        True,
        True,
    ]


async def test_the_old_address_expires(monkeypatch: pytest.MonkeyPatch) -> None:
    """After a move, the host signs challenges only for its current address."""
    monkeypatch.setattr(agent_module, "OLD_ADDRESS_SECONDS", 0.05)
    agent = make_agent("nats://127.0.0.1:1")
    agent.update(address="http://10.0.0.6:9000")
    assert ADDRESS in agent.addresses()
    await asyncio.sleep(0.06)
    assert agent.addresses() == ("http://10.0.0.6:9000",)


async def test_the_agent_runs_without_nats() -> None:
    """Without NATS, the agent starts, queues no messages and stops cleanly."""
    port = free_port()
    async with (
        asyncio.timeout(WAIT_TIMEOUT),
        make_agent(f"nats://127.0.0.1:{port}", heartbeat=0.02) as agent,
    ):
        await asyncio.sleep(0.1)
        assert not agent.nats_connected
        agent.update(apps=["shop"])


async def test_announces_again_when_nats_returns() -> None:
    """The first message after an outage is a fresh announcement, not a stale heartbeat."""
    async with (
        Nats() as nats,
        listening(nats.url) as collector,
        make_agent(nats.url, heartbeat=0.3) as agent,
    ):
        await collector.until(1)
        nats.kill()
        await until(lambda: not agent.nats_connected)
        await asyncio.sleep(1)
        message_count = len(collector.messages)
        reconnected_at = time.time_ns() // 1_000_000
        await nats.start_async()
        await collector.until(message_count + 1)
        fresh = collector.messages[message_count:]
        assert all(message.time_ms >= reconnected_at for message in fresh)
        # The subscriber may reconnect after the agent, and then sees a heartbeat first.
        assert fresh[0].sequence > collector.messages[message_count - 1].sequence


async def test_a_frozen_nats_server_does_not_block_shutdown() -> None:
    """The leave message is best effort and has a timeout."""
    async with Nats() as nats:
        async with asyncio.timeout(WAIT_TIMEOUT), make_agent(nats.url) as agent:
            await until(lambda: agent.nats_connected)
            nats.freeze()
        nats.thaw()


async def test_the_boot_id_increases(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Boot IDs increase across restarts, even if the clock goes backward."""
    boot_file = tmp_path / "boot"
    future = time.time_ns() // 1_000_000 + 3_600_000
    boot_file.write_text(f"{future}\n")
    monkeypatch.setattr(boot, "_last_boot", 0)
    async with Nats() as nats, listening(nats.url) as collector:
        for run_number in (1, 2):
            async with make_agent(nats.url, boot_file=boot_file):
                # The previous run's leave message may arrive during this run.
                await until(
                    lambda run_number=run_number: (  # type: ignore[misc]
                        collector.kinds().count(MessageKind.ANNOUNCE) >= run_number
                    )
                )
    boots = [message.boot for message in collector.messages if message.kind is MessageKind.ANNOUNCE]
    assert boots == [future + 1, future + 2]
    assert boot_file.read_text() == f"{future + 2}\n"


@pytest.mark.parametrize(
    ("change", "expected_error"),
    [
        ({"host_id": "a.b"}, "host id"),
        ({"cluster": "*"}, "cluster id"),
        ({"address": "ftp://x"}, "http"),
        ({"apps": [""]}, "app id"),
        ({"weight": 0}, "weight"),
        ({"pin": []}, "pin: required"),
        ({"region": "é" * 40}, "region"),
        ({"nats_servers": []}, "nats"),
        ({"apps": "shop"}, "must be a list"),
    ],
)
def test_invalid_arguments_are_rejected(change: dict[str, object], expected_error: str) -> None:
    """Values that no gateway would accept are rejected before anything is sent."""
    valid_arguments: dict[str, object] = {
        "cluster": "c1",
        "host_id": "h1",
        "identity": identity_of("h1"),
        "address": ADDRESS,
        "apps": ["shop"],
        "pin": [identity_of("cluster").public_key],
        "nats_servers": ["nats://127.0.0.1"],
    }
    with pytest.raises(ValueError, match=expected_error):
        HostAgent(**{**valid_arguments, **change})  # type: ignore[arg-type]
