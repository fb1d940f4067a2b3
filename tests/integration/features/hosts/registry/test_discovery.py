"""Tests that host messages on a real NATS server become routable hosts."""

import asyncio
import math
import subprocess
import sys
import time
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, field, replace
from signal import SIGCONT, SIGKILL, SIGSTOP

import pytest

from smartgw.features.hosts.registry import discovery as listener_module
from smartgw.features.hosts.registry.anomalies import DUPLICATE_TTL, MIN_OVERLAP_SECONDS
from smartgw.features.hosts.registry.discovery import (
    MANY_APPS,
    MAX_HOSTS_PER_BATCH,
    SLOW_PING_SECONDS,
    Discovery,
    EnrollmentSource,
)
from smartgw.features.hosts.registry.pool import Pool
from smartgw.features.hosts.registry.records import HostRecord, HostState, PoolSettings, Update
from smartgw.features.hosts.trust import EnrollmentRegistry, EnrollmentsCallback
from smartgw_hosts.nats_client.client import NatsClient
from smartgw_hosts.protocol import messages
from smartgw_hosts.protocol.challenge import Proof, Verdict
from smartgw_hosts.protocol.enrollment import Enrollment
from smartgw_hosts.protocol.identity import PublicKey
from smartgw_hosts.protocol.messages import MessageKind
from tests.support.hosts.bus_messages import CLUSTER, SimulatedHost, identity_of
from tests.support.hosts.enrollments import StoredRecords
from tests.support.paths import REPO
from tests.support.processes.servers import WAIT_TIMEOUT, Nats

TICK_SECONDS = 0.02
SETTINGS = PoolSettings(heartbeat=1.0, missed=3)
"""A 3 s lease, far longer than a busy machine delays a heartbeat."""
STEP_SECONDS = 0.5
"""Seconds by which the clock advances per step, which is below the stall threshold."""


@pytest.fixture(autouse=True)
def fast_ticks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("smartgw.features.hosts.registry.discovery.TICK_SECONDS", TICK_SECONDS)


class FakeProber:
    """A fake prober with configurable verdicts and latency that records its calls."""

    def __init__(self) -> None:
        self.verdicts: dict[str, Verdict] = {}
        self.seconds = 0.0
        self.calls: list[tuple[str, str, PublicKey]] = []
        self.in_flight = self.max_in_flight = 0
        self.raises: set[str] = set()
        self.proceed = asyncio.Event()
        self.proceed.set()

    async def prove(self, host_id: str, address: str, key: PublicKey) -> Verdict:
        self.calls.append((host_id, address, key))
        self.in_flight += 1
        self.max_in_flight = max(self.max_in_flight, self.in_flight)
        try:
            await asyncio.sleep(self.seconds)
            await self.proceed.wait()
        finally:
            self.in_flight -= 1
        if host_id in self.raises:
            raise RuntimeError("a prober's fault")
        return self.verdicts.get(host_id, Verdict(Proof.OK))


class FixedTrust:
    """An enrollment list that never changes."""

    def __init__(self, *hosts: str, apps: tuple[str, ...] = ("*",)) -> None:
        self.current = tuple(
            Enrollment(host, identity_of(host).public_key, CLUSTER, apps) for host in hosts
        )

    async def watch(self, changed: EnrollmentsCallback) -> None:
        await asyncio.Event().wait()


class Clock:
    """A monotonic clock that tests can move forward."""

    def __init__(self) -> None:
        self.ahead = 0.0

    def __call__(self) -> float:
        return time.monotonic() + self.ahead


@dataclass
class DiscoveryHarness:
    """A gateway's host discovery, plus a NATS client for publishing host messages."""

    listener: Discovery
    pool: Pool
    prober: FakeProber
    publisher: NatsClient
    subscriber: NatsClient
    clock: Clock
    table: dict[str, HostRecord] = field(default_factory=dict)
    history: list[tuple[str, str, str]] = field(default_factory=list)
    batches: list[int] = field(default_factory=list)

    def on_update(self, records: Sequence[HostRecord], removed: Sequence[str]) -> None:
        self.batches.append(len(records) + len(removed))
        for record in records:
            self.table[record.host_id] = record
            self.history.append((record.host_id, record.state, record.reason))
        for host_id in removed:
            del self.table[host_id]
            self.history.append((host_id, "removed", ""))

    def publish(
        self, speaker: SimulatedHost, kind: MessageKind = MessageKind.HEARTBEAT, *, ago: float = 0.0
    ) -> bool:
        message = speaker.message(kind, time.time() - ago - 1_800_000_000)
        return self.publisher.publish(*messages.encode(message, CLUSTER, speaker.identity))

    def state(self, host_id: str = "h1") -> str:
        record = self.table.get(host_id)
        return "" if record is None else record.state

    async def until(self, condition: Callable[[], object]) -> None:
        deadline = time.monotonic() + WAIT_TIMEOUT
        while not condition():
            assert time.monotonic() < deadline, f"not in time: {self.history} {self.pool.counters}"
            await asyncio.sleep(0.01)

    async def advance(self, seconds: float) -> None:
        """Advance the listener's clock by `seconds` while it keeps ticking."""
        for _ in range(math.ceil(seconds / STEP_SECONDS)):
            self.clock.ahead += STEP_SECONDS
            await asyncio.sleep(2 * TICK_SECONDS)

    async def advance_until(self, condition: Callable[[], object]) -> None:
        """Advance the listener's clock until the condition holds."""
        deadline = time.monotonic() + WAIT_TIMEOUT
        while not condition():
            assert time.monotonic() < deadline, f"not in time: {self.history} {self.pool.counters}"
            await self.advance(STEP_SECONDS)

    async def stall(self) -> None:
        """Simulate a 12 s stall of the listener."""
        before = self.listener.counters["stalls"]
        self.clock.ahead += 12
        await self.until(lambda: self.listener.counters["stalls"] > before)

    @asynccontextmanager
    async def sending_heartbeats(self, *speakers: SimulatedHost) -> AsyncIterator[None]:
        """Send heartbeats from these hosts for the duration of the context."""

        async def beat() -> None:
            while True:
                for speaker in speakers:
                    self.publish(speaker)
                await asyncio.sleep(0.1)

        task = asyncio.create_task(beat())
        try:
            yield
        finally:
            task.cancel()
            await asyncio.gather(task, return_exceptions=True)


@asynccontextmanager
async def running_discovery(
    server: Nats,
    trust: EnrollmentSource | None = None,
    settings: PoolSettings = SETTINGS,
    ping_timeout: float = 5.0,
) -> AsyncIterator[DiscoveryHarness]:
    pool, prober, clock = Pool(CLUSTER, settings), FakeProber(), Clock()
    subscriber, publisher = (
        NatsClient([server.url], name=name, timeout=ping_timeout, backoff=(0.05, 0.1))
        for name in ("ear", "mouth")
    )
    listener = Discovery(
        subscriber,
        pool,
        trust or FixedTrust("h1", "h2"),
        prober,
        lambda records, removed: harness.on_update(records, removed),
        clock=clock,
    )
    harness = DiscoveryHarness(listener, pool, prober, publisher, subscriber, clock)
    try:
        await listener.start()
        for nats_client in (subscriber, publisher):
            await nats_client.start()
            await asyncio.wait_for(nats_client.wait_connected(), WAIT_TIMEOUT)
        yield harness
    finally:
        await listener.stop()
        await subscriber.stop()
        await publisher.stop()


async def test_announce_verify_route() -> None:
    """An enrolled host that announces itself is challenged, then healthy."""
    async with Nats() as server, running_discovery(server) as harness:
        harness.publish(SimulatedHost(apps=("shop", "blog")), MessageKind.ANNOUNCE)
        await harness.until(lambda: harness.state() == HostState.HEALTHY)
        assert harness.table["h1"].apps == ("shop", "blog")
        assert harness.prober.calls == [
            ("h1", "http://10.0.0.1:8001", identity_of("h1").public_key),
        ]


async def test_a_heartbeat_acts_as_an_announcement() -> None:
    """A gateway that has just started fills its pool from heartbeats alone."""
    async with Nats() as server, running_discovery(server) as harness:
        harness.publish(SimulatedHost())
        await harness.until(lambda: harness.state() == HostState.HEALTHY)


async def test_leave() -> None:
    """A host that leaves is unhealthy at once; a forged leave removes nobody."""
    async with Nats() as server, running_discovery(server) as harness:
        speaker = SimulatedHost()
        async with harness.sending_heartbeats(speaker):
            await harness.until(lambda: harness.state() == HostState.HEALTHY)
            forger = SimulatedHost(signer="unenrolled", boot=speaker.boot, sequence=10_000)
            harness.publish(forger, MessageKind.LEAVE)
            await harness.until(lambda: harness.pool.counters["bad_signature"] == 1)
            assert harness.state() == HostState.HEALTHY
        harness.publish(speaker, MessageKind.LEAVE)
        await harness.until(lambda: harness.table["h1"].reason == "left")
        assert harness.state() == HostState.UNHEALTHY


async def test_two_processes_with_one_id() -> None:
    """The older process is reported while it sends messages, and forgotten when it stops."""
    async with Nats() as server, running_discovery(server) as harness:
        older = SimulatedHost(address="http://10.0.0.2:8001")
        newer = SimulatedHost(boot=101)

        def duplicates() -> list[tuple[str, str]]:
            found = harness.listener.duplicates.confirmed(harness.clock())
            return [(entry.serving, entry.waiting) for entry in found]

        async def ignored(times: int) -> None:
            harness.publish(newer)
            harness.publish(older)
            await harness.until(lambda: harness.pool.counters["superseded_boot"] == times)

        harness.publish(newer)
        await harness.until(lambda: harness.state() == HostState.HEALTHY)
        await ignored(1)
        assert duplicates() == []
        await harness.advance(MIN_OVERLAP_SECONDS)
        await ignored(2)
        assert duplicates() == [("10.0.0.1:8001", "10.0.0.2:8001")]
        await harness.advance(DUPLICATE_TTL)
        assert duplicates() == []


async def test_missed_heartbeats_and_return() -> None:
    """Three missed heartbeats make a host unhealthy; it returns only by a fresh proof."""
    async with Nats() as server, running_discovery(server) as harness:
        speaker = SimulatedHost()
        harness.publish(speaker)
        await harness.until(lambda: harness.state() == HostState.HEALTHY)
        await harness.advance(2)
        assert harness.state() == HostState.HEALTHY
        await harness.advance_until(lambda: harness.state() == HostState.UNHEALTHY)
        assert harness.table["h1"].reason == "lease_expired"
        await harness.advance(1)  # an address gets at most one challenge per second
        async with harness.sending_heartbeats(speaker):
            await harness.until(lambda: harness.state() == HostState.HEALTHY)
        assert len(harness.prober.calls) == 2


async def test_a_nats_outage_demotes_no_host() -> None:
    """No lease expires during a NATS outage or right after it."""
    async with Nats() as server, running_discovery(server) as harness:
        speakers = SimulatedHost("h1"), SimulatedHost("h2")
        async with harness.sending_heartbeats(*speakers):
            await harness.until(
                lambda: harness.state("h1") == harness.state("h2") == HostState.HEALTHY
            )
            history_length = len(harness.history)
            server.kill()
            await harness.until(lambda: not harness.subscriber.connected)
            await harness.advance(10)
            server.start()
            for nats_client in (harness.subscriber, harness.publisher):
                await asyncio.wait_for(nats_client.wait_connected(), WAIT_TIMEOUT)
            await harness.advance(5)
            assert harness.history[history_length:] == []
        # The outage was the cause: now that NATS is back, missed heartbeats count again.
        await harness.advance_until(
            lambda: harness.state("h1") == harness.state("h2") == HostState.UNHEALTHY
        )


@pytest.mark.parametrize("ping_timeout", [0.5, 5.0], ids=["no answer", "a late answer"])
async def test_a_frozen_nats_server_demotes_no_host(ping_timeout: float) -> None:
    """A frozen server counts as an outage, because heartbeats queue behind its late PONG."""
    async with Nats() as server, running_discovery(server, ping_timeout=ping_timeout) as harness:
        harness.publish(SimulatedHost())
        await harness.until(lambda: harness.state() == HostState.HEALTHY)
        await harness.advance(1)
        await harness.until(
            lambda: not harness.listener._tasks.running("discovery probe")
        )  # the first ping has completed
        server.freeze()
        await harness.advance_until(
            lambda: harness.listener._tasks.running("discovery probe")
        )  # the lease is due
        await asyncio.sleep(1.2 * SLOW_PING_SECONDS)
        server.thaw()
        await harness.until(lambda: not harness.listener._tasks.running("discovery probe"))
        await harness.advance(2)
        assert harness.state() == HostState.HEALTHY
        await harness.advance_until(lambda: harness.state() == HostState.UNHEALTHY)


async def test_a_gateway_stall_demotes_no_host() -> None:
    """After a 12 s stall, every lease is renewed for a full term."""
    async with Nats() as server, running_discovery(server) as harness:
        harness.publish(SimulatedHost())
        await harness.until(lambda: harness.state() == HostState.HEALTHY)
        await harness.stall()
        await harness.advance(2)
        assert harness.state() == HostState.HEALTHY
        await harness.advance_until(lambda: harness.state() == HostState.UNHEALTHY)


async def test_a_proof_that_fails_in_a_stall_is_repeated() -> None:
    """A response that was missed during a gateway stall does not count against the host."""
    async with Nats() as server, running_discovery(server) as harness:
        harness.prober.verdicts["h1"] = Verdict(Proof.TIMEOUT)
        harness.prober.proceed.clear()
        async with harness.sending_heartbeats(SimulatedHost()):
            await harness.until(lambda: harness.prober.in_flight)
            await harness.stall()
            harness.prober.proceed.set()
            await asyncio.sleep(0)
            harness.prober.verdicts.clear()
            await harness.until(lambda: harness.state() == HostState.HEALTHY)
        assert HostState.UNHEALTHY not in [state for _, state, _ in harness.history]


STALLED_PROGRAM = """
import asyncio, sys
from tests.integration.features.hosts.registry.test_discovery import FakeProber, FixedTrust
from smartgw_hosts.nats_client.client import NatsClient
from smartgw.features.hosts.registry.discovery import Discovery
from smartgw.features.hosts.registry.pool import Pool
from smartgw.features.hosts.registry.records import PoolSettings

SETTINGS = PoolSettings(heartbeat=0.5, missed=3)

async def main():
    def on_update(records, removed):
        for record in records:
            print(record.host_id, record.state, flush=True)
    bus = NatsClient([sys.argv[1]], name="stalled")
    pool = Pool("c1", SETTINGS)
    sys.modules[Discovery.__module__].TICK_SECONDS = 0.05
    listener = Discovery(bus, pool, FixedTrust("h1"), FakeProber(), on_update)
    await listener.start()
    await bus.start()
    await asyncio.Event().wait()

asyncio.run(main())
"""


async def test_an_unattempted_proof_changes_nothing() -> None:
    """Without a free port for the challenge, the host keeps its state and is retried."""
    not_tried = Verdict(Proof.NOT_TRIED, "no port")
    speakers = SimulatedHost(), SimulatedHost("h2")
    async with (
        Nats() as server,
        running_discovery(server) as harness,
        harness.sending_heartbeats(*speakers),
    ):
        harness.prober.verdicts["h2"] = not_tried
        await harness.until(lambda: harness.state() == HostState.HEALTHY)
        harness.prober.verdicts["h1"] = not_tried
        before = len(harness.prober.calls)
        harness.listener.suspect("h1")
        await harness.until(lambda: len(harness.prober.calls) >= before + 4)
        assert (harness.state(), harness.state("h2")) == (HostState.HEALTHY, HostState.PROVISIONAL)
        assert harness.listener.counters["proofs_failed"] == 0
        harness.prober.verdicts.clear()
        await harness.until(lambda: harness.state("h2") == HostState.HEALTHY)


@pytest.mark.extended
async def test_a_suspended_gateway_demotes_no_host() -> None:
    """A gateway that gets no CPU time for two lease terms keeps its hosts."""
    root = REPO
    async with (
        Nats() as server,
        running_discovery(server) as harness,
        harness.sending_heartbeats(SimulatedHost()),
    ):
        process = await asyncio.create_subprocess_exec(
            sys.executable, "-c", STALLED_PROGRAM, server.url, cwd=root, stdout=subprocess.PIPE
        )
        assert process.stdout is not None
        try:
            async with asyncio.timeout(WAIT_TIMEOUT):
                while (line := await process.stdout.readline()) != b"h1 healthy\n":
                    assert line, "the gateway has ended"
            process.send_signal(SIGSTOP)
            await asyncio.sleep(3)
            process.send_signal(SIGCONT)
            with pytest.raises(TimeoutError):
                async with asyncio.timeout(1):
                    pytest.fail((await process.stdout.readline()).decode())
        finally:
            process.send_signal(SIGKILL)
            await process.wait()


async def test_a_removed_enrollment_ends_routing() -> None:
    """Removing an enrollment stops routing within 2 s, and adding one starts it."""
    registry = EnrollmentRegistry(CLUSTER)
    records = StoredRecords(registry.apply)

    def enroll(host: str) -> None:
        records.replace(Enrollment(host, identity_of(host).public_key, CLUSTER, ("*",)))

    enroll("h1")
    async with (
        Nats() as server,
        running_discovery(server, registry) as harness,
        harness.sending_heartbeats(SimulatedHost("h1"), SimulatedHost("h2")),
    ):
        await harness.until(lambda: harness.state("h1") == HostState.HEALTHY)
        await harness.until(lambda: harness.state("h2") == HostState.PROVISIONAL)
        enroll("h2")
        await harness.until(lambda: harness.state("h1") == HostState.UNHEALTHY)
        assert harness.table["h1"].reason == "not_enrolled"
        await harness.until(lambda: harness.state("h2") == HostState.HEALTHY)


async def test_a_provisional_host_is_never_dialed() -> None:
    """A key that is not enrolled stays provisional and is never challenged."""
    async with Nats() as server, running_discovery(server) as harness:
        async with harness.sending_heartbeats(SimulatedHost("unenrolled"), SimulatedHost("h1")):
            await harness.until(lambda: harness.state("h1") == HostState.HEALTHY)
            await harness.advance(2)
        assert harness.state("unenrolled") == HostState.PROVISIONAL
        assert {host for host, _, _ in harness.prober.calls} == {"h1"}


async def test_rejected_messages_are_counted_and_do_not_affect_others() -> None:
    """Unsigned, badly signed, stale and replayed messages are counted and ignored."""
    async with Nats() as server, running_discovery(server) as harness:
        speaker = SimulatedHost()
        harness.publisher.publish(f"smartgw.{CLUSTER}.host.h1.heartbeat", b"{}")
        harness.publisher.publish(f"smartgw.{CLUSTER}.host.h1.dance", b"x" * 100)
        harness.publisher.publish(f"smartgw.{CLUSTER}.host.h1.leave", b"x" * 70_000)
        harness.publish(SimulatedHost(signer="unenrolled"))
        harness.publish(speaker, ago=60)
        harness.publish(speaker)
        speaker.sequence -= 1
        harness.publish(speaker)
        await harness.until(lambda: harness.state() == HostState.HEALTHY)
        counted = {reason: count for reason, count in harness.pool.counters.items() if count}
        assert counted == {
            "unsigned": 1,
            "bad_subject": 1,
            "oversize": 1,
            "unknown_key": 1,
            "stale": 1,
            "replayed": 1,
        }


async def test_prober_and_table_errors_do_not_stop_discovery(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """An exception for one host fails only that host's proof."""
    monkeypatch.setattr(listener_module, "RETRY_SECONDS", 0.05)
    async with Nats() as server, running_discovery(server) as harness:
        harness.prober.raises.add("h1")
        failures: list[int] = []

        def fail_once(records: Sequence[HostRecord], removed: Sequence[str]) -> None:
            if not failures:
                failures.append(1)
                raise RuntimeError("a table's fault")
            DiscoveryHarness.on_update(harness, records, removed)

        harness.on_update = fail_once  # type: ignore[method-assign]
        async with harness.sending_heartbeats(SimulatedHost("h1"), SimulatedHost("h2")):
            await harness.until(lambda: harness.state("h2") == HostState.HEALTHY)
            await harness.until(lambda: harness.state("h1") == HostState.UNHEALTHY)
            assert harness.table["h1"].reason == "verification: unreachable"
            harness.prober.raises.clear()
            await harness.advance_until(lambda: harness.state("h1") == HostState.HEALTHY)
    assert failures


async def test_a_hanging_proof_releases_its_slot(monkeypatch: pytest.MonkeyPatch) -> None:
    """A proof times out whatever the prober is waiting for."""
    monkeypatch.setattr(listener_module, "VERIFICATION_TIMEOUT", 0.2)
    async with (
        Nats() as server,
        running_discovery(server) as harness,
        harness.sending_heartbeats(SimulatedHost()),
    ):
        harness.prober.proceed.clear()
        await harness.until(lambda: harness.state() == HostState.UNHEALTHY)
        assert harness.table["h1"].reason == "verification: timeout"


async def test_suspect_is_challenged_at_once() -> None:
    """A host that the data path could not reach is challenged at once."""
    async with (
        Nats() as server,
        running_discovery(server) as harness,
        harness.sending_heartbeats(SimulatedHost()),
    ):
        await harness.until(lambda: harness.state() == HostState.HEALTHY)
        await harness.advance(1)  # an address gets at most one challenge per second
        harness.prober.verdicts["h1"] = Verdict(Proof.UNREACHABLE)
        harness.listener.suspect("h1")
        harness.listener.suspect("nobody")
        await harness.until(lambda: harness.state() == HostState.UNHEALTHY)


async def test_locally_dropped_heartbeats_do_not_count_as_missed() -> None:
    """Heartbeats that the gateway dropped do not count against the host."""
    async with Nats() as server, running_discovery(server) as harness:
        harness.publish(SimulatedHost())
        await harness.until(lambda: harness.state() == HostState.HEALTHY)
        for _ in range(12):
            harness.subscriber.counters["drops"] += 1
            await harness.advance(STEP_SECONDS)
        assert harness.state() == HostState.HEALTHY
        await harness.advance_until(lambda: harness.state() == HostState.UNHEALTHY)


@pytest.mark.extended
async def test_many_hosts_at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    """1,000 simultaneous hosts are verified 64 at a time, and changes arrive in batches."""
    names = [f"h{number}" for number in range(1000)]
    async with (
        Nats() as server,
        running_discovery(server, FixedTrust(*names), PoolSettings()) as harness,
    ):
        monkeypatch.setattr(listener_module, "VERIFICATION_TIMEOUT", WAIT_TIMEOUT)
        harness.prober.proceed.clear()
        said = [
            messages.encode(
                speaker.message(MessageKind.ANNOUNCE, time.time() - 1_800_000_000), CLUSTER, key
            )
            for speaker, key in ((SimulatedHost(name), identity_of(name)) for name in names)
        ]
        assert all([harness.publisher.publish(*message) for message in said])
        await harness.until(lambda: len(harness.pool.records()) == 1000)
        await harness.until(lambda: harness.prober.in_flight == 64)
        harness.prober.proceed.set()
        await harness.until(lambda: len(harness.table) == 1000)
        assert harness.prober.max_in_flight == 64
        assert len(harness.batches) < 800
        assert 1 < max(harness.batches) <= MAX_HOSTS_PER_BATCH


async def test_hosts_with_many_apps_are_applied_one_at_a_time() -> None:
    """Hosts with many apps are applied one at a time, and unenrolled hosts go first."""
    names = [f"h{number}" for number in range(10)]
    trust, apps = FixedTrust(*names), tuple(f"app-{number}" for number in range(MANY_APPS))
    async with Nats() as server, running_discovery(server, trust, PoolSettings()) as harness:
        for name in names:
            harness.publish(SimulatedHost(name, apps=apps))
        await harness.until(lambda: all(harness.state(name) == HostState.HEALTHY for name in names))
        harness.history.clear()
        renewed = FixedTrust(*names[:-1], apps=("app-*",))
        harness.listener._enroll(renewed.current, removed=names[-1:])
        await harness.until(lambda: len(harness.history) == len(names))
        assert harness.history[0] == (names[-1], HostState.UNHEALTHY, "not_enrolled")
        assert set(harness.batches) == {1}
        # A host cannot jump the queue by announcing an app that it may not serve.
        harness.history.clear()
        first, second = harness.listener._pool.records()[:2]
        greedy = replace(second, refused_apps=(("other", "not_granted"),))
        harness.listener._execute([Update(first), Update(greedy)])
        await harness.until(lambda: len(harness.history) == 2)
        assert harness.history[0][0] == first.host_id
