"""Tests that host messages on a real NATS server become routable hosts."""

import asyncio
import math
import subprocess
import sys
import time
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, field, replace
from pathlib import Path
from signal import SIGCONT, SIGKILL, SIGSTOP

import pytest

from smartgw.features.hosts.trust import EnrollmentRegistry
from smartgw_hosts.nats_client.client import NatsClient
from smartgw_hosts.protocol import messages
from smartgw_hosts.protocol.challenge import Proof, Verdict
from smartgw_hosts.protocol.enrollment import Enrollment
from smartgw_hosts.protocol.identity import PublicKey
from smartgw_hosts.protocol.messages import MessageKind
from smartgw_hosts.registry import discovery as listener_module
from smartgw_hosts.registry.anomalies import DUPLICATE_TTL, MIN_OVERLAP_SECONDS
from smartgw_hosts.registry.discovery import (
    MANY_APPS,
    MAX_HOSTS_PER_BATCH,
    SLOW_PING_SECONDS,
    Discovery,
    EnrollmentSource,
)
from smartgw_hosts.registry.pool import Pool
from smartgw_hosts.registry.records import HostRecord, HostState, PoolSettings, Update
from tests.support.hosts.bus_messages import CLUSTER, SimulatedHost, identity_of
from tests.support.paths import REPO
from tests.support.servers import PATIENCE, Nats

TICK = 0.02
SETTINGS = PoolSettings(heartbeat=1.0, missed=3)
"""A 3 s lease, far longer than a busy machine delays a heartbeat."""
STEP = 0.5
"""Seconds by which the clock advances per step, which is below the stall threshold."""


class FakeProber:
    """A fake prober with configurable verdicts and latency that records its calls."""

    def __init__(self) -> None:
        self.verdicts: dict[str, Verdict] = {}
        self.seconds = 0.0
        self.asked: list[tuple[str, str, PublicKey]] = []
        self.under_way = self.most = 0
        self.raises: set[str] = set()
        self.proceed = asyncio.Event()
        self.proceed.set()

    async def prove(self, host_id: str, address: str, key: PublicKey) -> Verdict:
        self.asked.append((host_id, address, key))
        self.under_way += 1
        self.most = max(self.most, self.under_way)
        try:
            await asyncio.sleep(self.seconds)
            await self.proceed.wait()
        finally:
            self.under_way -= 1
        if host_id in self.raises:
            raise RuntimeError("a prober's fault")
        return self.verdicts.get(host_id, Verdict(Proof.OK))


class FixedTrust:
    """An enrollment list that never changes."""

    def __init__(self, *hosts: str, apps: tuple[str, ...] = ("*",)) -> None:
        self.current = tuple(
            Enrollment(host, identity_of(host).public_key, CLUSTER, apps) for host in hosts
        )

    async def watch(self, changed: Callable[[tuple[Enrollment, ...]], None]) -> None:
        await asyncio.Event().wait()


class Clock:
    """A monotonic clock that tests can move forward."""

    def __init__(self) -> None:
        self.ahead = 0.0

    def __call__(self) -> float:
        return time.monotonic() + self.ahead


@dataclass
class Ear:
    """A gateway's host discovery, plus a NATS client for publishing host messages."""

    listener: Discovery
    pool: Pool
    prober: FakeProber
    speech: NatsClient
    hearing: NatsClient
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

    def say(
        self, speaker: SimulatedHost, kind: MessageKind = MessageKind.HEARTBEAT, *, ago: float = 0.0
    ) -> bool:
        message = speaker.message(kind, time.time() - ago - 1_800_000_000)
        return self.speech.publish(*messages.encode(message, CLUSTER, speaker.identity))

    def state(self, host_id: str = "h1") -> str:
        record = self.table.get(host_id)
        return "" if record is None else record.state

    async def until(self, condition: Callable[[], object]) -> None:
        deadline = time.monotonic() + PATIENCE
        while not condition():
            assert time.monotonic() < deadline, f"not in time: {self.history} {self.pool.counters}"
            await asyncio.sleep(0.01)

    async def later(self, seconds: float) -> None:
        """Advance the listener's clock by `seconds` while it keeps ticking."""
        for _ in range(math.ceil(seconds / STEP)):
            self.clock.ahead += STEP
            await asyncio.sleep(2 * TICK)

    async def in_the_end(self, condition: Callable[[], object]) -> None:
        """Advance the listener's clock until the condition holds."""
        deadline = time.monotonic() + PATIENCE
        while not condition():
            assert time.monotonic() < deadline, f"not in time: {self.history} {self.pool.counters}"
            await self.later(STEP)

    async def stall(self) -> None:
        """Simulate a 12 s stall of the listener."""
        before = self.listener.counters["stalls"]
        self.clock.ahead += 12
        await self.until(lambda: self.listener.counters["stalls"] > before)

    @asynccontextmanager
    async def beating(self, *speakers: SimulatedHost) -> AsyncIterator[None]:
        """Send heartbeats from these hosts for the duration of the context."""

        async def beat() -> None:
            while True:
                for speaker in speakers:
                    self.say(speaker)
                await asyncio.sleep(0.1)

        task = asyncio.create_task(beat())
        try:
            yield
        finally:
            task.cancel()
            await asyncio.gather(task, return_exceptions=True)


@asynccontextmanager
async def ear(
    server: Nats,
    trust: EnrollmentSource | None = None,
    settings: PoolSettings = SETTINGS,
    patience: float = 5.0,
) -> AsyncIterator[Ear]:
    pool, prober, clock = Pool(CLUSTER, settings), FakeProber(), Clock()
    hearing, speech = (
        NatsClient([server.url], name=name, timeout=patience, backoff=(0.05, 0.1))
        for name in ("ear", "mouth")
    )
    listener = Discovery(
        hearing,
        pool,
        trust or FixedTrust("h1", "h2"),
        prober,
        lambda records, removed: heard.on_update(records, removed),
        clock=clock,
        tick=TICK,
    )
    heard = Ear(listener, pool, prober, speech, hearing, clock)
    try:
        await listener.start()
        for bus in (hearing, speech):
            await bus.start()
            await asyncio.wait_for(bus.wait_connected(), PATIENCE)
        yield heard
    finally:
        await listener.stop()
        await hearing.stop()
        await speech.stop()


async def test_announce_verify_route() -> None:
    """1.5, 2.1: an enrolled host that announces itself is challenged, then healthy."""
    async with Nats() as server, ear(server) as heard:
        heard.say(SimulatedHost(apps=("shop", "blog")), MessageKind.ANNOUNCE)
        await heard.until(lambda: heard.state() == HostState.HEALTHY)
        assert heard.table["h1"].apps == ("shop", "blog")
        assert heard.prober.asked == [
            ("h1", "http://10.0.0.1:8001", identity_of("h1").public_key),
        ]


async def test_a_heartbeat_announces() -> None:
    """1.3: a gateway that has just started fills its pool from heartbeats alone."""
    async with Nats() as server, ear(server) as heard:
        heard.say(SimulatedHost())
        await heard.until(lambda: heard.state() == HostState.HEALTHY)


async def test_leave() -> None:
    """1.5: a host that leaves is unhealthy at once; a forged leave removes nobody (1.2)."""
    async with Nats() as server, ear(server) as heard:
        speaker = SimulatedHost()
        async with heard.beating(speaker):
            await heard.until(lambda: heard.state() == HostState.HEALTHY)
            forger = SimulatedHost(signer="stranger", boot=speaker.boot, sequence=10_000)
            heard.say(forger, MessageKind.LEAVE)
            await heard.until(lambda: heard.pool.counters["bad_signature"] == 1)
            assert heard.state() == HostState.HEALTHY
        heard.say(speaker, MessageKind.LEAVE)
        await heard.until(lambda: heard.table["h1"].reason == "left")
        assert heard.state() == HostState.UNHEALTHY


async def test_two_processes_with_one_id() -> None:
    """17.7: the older process is reported while it sends messages, and forgotten when it stops."""
    async with Nats() as server, ear(server) as heard:
        older = SimulatedHost(address="http://10.0.0.2:8001")

        def found() -> list[tuple[str, str]]:
            return list(heard.listener.duplicates.confirmed(heard.clock()))

        async def ignored(times: int) -> None:
            heard.say(older)
            await heard.until(lambda: heard.pool.counters["superseded_boot"] == times)

        heard.say(SimulatedHost(boot=101))
        await heard.until(lambda: heard.state() == HostState.HEALTHY)
        await ignored(1)
        assert found() == []
        await heard.later(MIN_OVERLAP_SECONDS)
        await ignored(2)
        assert found() == [("h1", older.address)]
        await heard.later(DUPLICATE_TTL)
        assert found() == []


async def test_missed_heartbeats_and_return() -> None:
    """1.6: three missed heartbeats make a host unhealthy; it returns only by a fresh proof."""
    async with Nats() as server, ear(server) as heard:
        speaker = SimulatedHost()
        heard.say(speaker)
        await heard.until(lambda: heard.state() == HostState.HEALTHY)
        await heard.later(2)
        assert heard.state() == HostState.HEALTHY
        await heard.in_the_end(lambda: heard.state() == HostState.UNHEALTHY)
        assert heard.table["h1"].reason == "lease_expired"
        await heard.later(1)  # an address gets at most one challenge per second
        async with heard.beating(speaker):
            await heard.until(lambda: heard.state() == HostState.HEALTHY)
        assert len(heard.prober.asked) == 2


async def test_the_bus_away_demotes_nobody() -> None:
    """1.7: no lease expires during a NATS outage or right after it."""
    async with Nats() as server, ear(server) as heard:
        speakers = SimulatedHost("h1"), SimulatedHost("h2")
        async with heard.beating(*speakers):
            await heard.until(lambda: heard.state("h1") == heard.state("h2") == HostState.HEALTHY)
            told = len(heard.history)
            server.kill()
            await heard.until(lambda: not heard.hearing.connected)
            await heard.later(10)
            server.start()
            for bus in (heard.hearing, heard.speech):
                await asyncio.wait_for(bus.wait_connected(), PATIENCE)
            await heard.later(5)
            assert heard.history[told:] == []
        # The outage was the cause: now that NATS is back, missed heartbeats count again.
        await heard.in_the_end(
            lambda: heard.state("h1") == heard.state("h2") == HostState.UNHEALTHY
        )


@pytest.mark.parametrize("patience", [0.5, 5.0], ids=["no answer", "a late answer"])
async def test_a_frozen_bus_demotes_nobody(patience: float) -> None:
    """1.7: a frozen server counts as an outage, because heartbeats queue behind its late PONG."""
    async with Nats() as server, ear(server, patience=patience) as heard:
        heard.say(SimulatedHost())
        await heard.until(lambda: heard.state() == HostState.HEALTHY)
        await heard.later(1)
        await heard.until(lambda: not heard.listener._probes)  # the first ping has completed
        server.freeze()
        await heard.in_the_end(lambda: heard.listener._probes)  # the lease is due
        await asyncio.sleep(1.2 * SLOW_PING_SECONDS)
        server.thaw()
        await heard.until(lambda: not heard.listener._probes)
        await heard.later(2)
        assert heard.state() == HostState.HEALTHY
        await heard.in_the_end(lambda: heard.state() == HostState.UNHEALTHY)


async def test_a_stall_of_our_clock_demotes_nobody() -> None:
    """1.7: after a 12 s stall, every lease is renewed for a full term."""
    async with Nats() as server, ear(server) as heard:
        heard.say(SimulatedHost())
        await heard.until(lambda: heard.state() == HostState.HEALTHY)
        await heard.stall()
        await heard.later(2)
        assert heard.state() == HostState.HEALTHY
        await heard.in_the_end(lambda: heard.state() == HostState.UNHEALTHY)


async def test_a_proof_that_fails_in_a_stall_is_repeated() -> None:
    """1.7: a response that was missed during a gateway stall does not count against the host."""
    async with Nats() as server, ear(server) as heard:
        heard.prober.verdicts["h1"] = Verdict(Proof.TIMEOUT)
        heard.prober.proceed.clear()
        async with heard.beating(SimulatedHost()):
            await heard.until(lambda: heard.prober.under_way)
            await heard.stall()
            heard.prober.proceed.set()
            await asyncio.sleep(0)
            heard.prober.verdicts.clear()
            await heard.until(lambda: heard.state() == HostState.HEALTHY)
        assert HostState.UNHEALTHY not in [state for _, state, _ in heard.history]


STALLED = """
import asyncio, sys
from tests.integration.hosts.test_discovery import FakeProber, FixedTrust
from smartgw_hosts.nats_client.client import NatsClient
from smartgw_hosts.registry.discovery import Discovery
from smartgw_hosts.registry.pool import Pool
from smartgw_hosts.registry.records import PoolSettings

SETTINGS = PoolSettings(heartbeat=0.5, missed=3)

async def main():
    def on_update(records, removed):
        for record in records:
            print(record.host_id, record.state, flush=True)
    bus = NatsClient([sys.argv[1]], name="stalled")
    pool = Pool("c1", SETTINGS)
    listener = Discovery(bus, pool, FixedTrust("h1"), FakeProber(), on_update, tick=0.05)
    await listener.start()
    await bus.start()
    await asyncio.Event().wait()

asyncio.run(main())
"""


async def test_a_proof_that_was_not_tried_says_nothing() -> None:
    """2.2: without a free port for the challenge, the host keeps its state and is retried."""
    lacking = Verdict(Proof.NOT_TRIED, "no port")
    speakers = SimulatedHost(), SimulatedHost("h2")
    async with Nats() as server, ear(server) as heard, heard.beating(*speakers):
        heard.prober.verdicts["h2"] = lacking
        await heard.until(lambda: heard.state() == HostState.HEALTHY)
        heard.prober.verdicts["h1"] = lacking
        before = len(heard.prober.asked)
        heard.listener.suspect("h1")
        await heard.until(lambda: len(heard.prober.asked) >= before + 4)
        assert (heard.state(), heard.state("h2")) == (HostState.HEALTHY, HostState.PROVISIONAL)
        assert heard.listener.counters["proofs_failed"] == 0
        heard.prober.verdicts.clear()
        await heard.until(lambda: heard.state("h2") == HostState.HEALTHY)


async def test_a_stopped_gateway_demotes_nobody() -> None:
    """1.7: a gateway that gets no CPU time for two lease terms keeps its hosts."""
    root = REPO
    async with Nats() as server, ear(server) as heard, heard.beating(SimulatedHost()):
        process = await asyncio.create_subprocess_exec(
            sys.executable, "-c", STALLED, server.url, cwd=root, stdout=subprocess.PIPE
        )
        assert process.stdout is not None
        try:
            async with asyncio.timeout(PATIENCE):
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


async def test_a_removed_enrollment_ends_routing(tmp_path: Path) -> None:
    """1.4: removing an enrollment stops routing within 2 s, and adding one starts it."""
    file = tmp_path / "hosts.toml"

    def enroll(*hosts: str) -> None:
        # Replace the file by renaming, as an editor does.
        (tmp_path / "new").write_text(
            "".join(
                f'[[host]]\nid = "{host}"\nkey = "{identity_of(host).public_key.text}"\n'
                f'cluster = "{CLUSTER}"\napps = ["*"]\n'
                for host in hosts
            )
        )
        (tmp_path / "new").replace(file)

    enroll("h1")
    async with (
        Nats() as server,
        ear(server, EnrollmentRegistry(file, "c1", lambda apps: None)) as heard,
        heard.beating(SimulatedHost("h1"), SimulatedHost("h2")),
    ):
        await heard.until(lambda: heard.state("h1") == HostState.HEALTHY)
        await heard.until(lambda: heard.state("h2") == HostState.PROVISIONAL)
        enroll("h2")
        await heard.until(lambda: heard.state("h1") == HostState.UNHEALTHY)
        assert heard.table["h1"].reason == "not_enrolled"
        await heard.until(lambda: heard.state("h2") == HostState.HEALTHY)


async def test_a_provisional_host_is_never_dialed() -> None:
    """1.4: a key that is not enrolled stays provisional and is never challenged."""
    async with Nats() as server, ear(server) as heard:
        async with heard.beating(SimulatedHost("stranger"), SimulatedHost("h1")):
            await heard.until(lambda: heard.state("h1") == HostState.HEALTHY)
            await heard.later(2)
        assert heard.state("stranger") == HostState.PROVISIONAL
        assert {host for host, _, _ in heard.prober.asked} == {"h1"}


async def test_refused_messages_are_counted_and_hurt_no_other() -> None:
    """1.2: unsigned, badly signed, stale and replayed messages are counted and ignored."""
    async with Nats() as server, ear(server) as heard:
        speaker = SimulatedHost()
        heard.speech.publish(f"smartgw.{CLUSTER}.host.h1.heartbeat", b"{}")
        heard.speech.publish(f"smartgw.{CLUSTER}.host.h1.dance", b"x" * 100)
        heard.speech.publish(f"smartgw.{CLUSTER}.host.h1.leave", b"x" * 70_000)
        heard.say(SimulatedHost(signer="stranger"))
        heard.say(speaker, ago=60)
        heard.say(speaker)
        speaker.sequence -= 1
        heard.say(speaker)
        await heard.until(lambda: heard.state() == HostState.HEALTHY)
        counted = {reason: count for reason, count in heard.pool.counters.items() if count}
        assert counted == {
            "unsigned": 1,
            "bad_subject": 1,
            "oversize": 1,
            "unknown_key": 1,
            "stale": 1,
            "replayed": 1,
        }


async def test_a_failing_prober_and_a_failing_table_end_nothing(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """1.8: an exception for one host fails only that host's proof."""
    monkeypatch.setattr(listener_module, "RETRY_SECONDS", 0.05)
    async with Nats() as server, ear(server) as heard:
        heard.prober.raises.add("h1")
        failures: list[int] = []

        def fail_once(records: Sequence[HostRecord], removed: Sequence[str]) -> None:
            if not failures:
                failures.append(1)
                raise RuntimeError("a table's fault")
            Ear.on_update(heard, records, removed)

        heard.on_update = fail_once  # type: ignore[method-assign]
        async with heard.beating(SimulatedHost("h1"), SimulatedHost("h2")):
            await heard.until(lambda: heard.state("h2") == HostState.HEALTHY)
            await heard.until(lambda: heard.state("h1") == HostState.UNHEALTHY)
            assert heard.table["h1"].reason == "verification: unreachable"
            heard.prober.raises.clear()
            await heard.in_the_end(lambda: heard.state("h1") == HostState.HEALTHY)
    assert failures


async def test_a_proof_that_never_ends_keeps_no_place(monkeypatch: pytest.MonkeyPatch) -> None:
    """2.1: a proof times out whatever the prober is waiting for."""
    monkeypatch.setattr(listener_module, "VERIFICATION_TIMEOUT", 0.2)
    async with Nats() as server, ear(server) as heard, heard.beating(SimulatedHost()):
        heard.prober.proceed.clear()
        await heard.until(lambda: heard.state() == HostState.UNHEALTHY)
        assert heard.table["h1"].reason == "verification: timeout"


async def test_suspect_is_challenged_at_once() -> None:
    """3.7: a host that the data path could not reach is challenged at once."""
    async with Nats() as server, ear(server) as heard, heard.beating(SimulatedHost()):
        await heard.until(lambda: heard.state() == HostState.HEALTHY)
        await heard.later(1)  # an address gets at most one challenge per second
        heard.prober.verdicts["h1"] = Verdict(Proof.UNREACHABLE)
        heard.listener.suspect("h1")
        heard.listener.suspect("nobody")
        await heard.until(lambda: heard.state() == HostState.UNHEALTHY)


async def test_drops_of_ours_count_against_nobody() -> None:
    """1.7: heartbeats that the gateway dropped do not count against the host."""
    async with Nats() as server, ear(server) as heard:
        heard.say(SimulatedHost())
        await heard.until(lambda: heard.state() == HostState.HEALTHY)
        for _ in range(12):
            heard.hearing.counters["drops"] += 1
            await heard.later(STEP)
        assert heard.state() == HostState.HEALTHY
        await heard.in_the_end(lambda: heard.state() == HostState.UNHEALTHY)


async def test_many_hosts_at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    """1.8: 1,000 simultaneous hosts are verified 64 at a time, and changes arrive in batches."""
    names = [f"h{number}" for number in range(1000)]
    async with Nats() as server, ear(server, FixedTrust(*names), PoolSettings()) as heard:
        monkeypatch.setattr(listener_module, "VERIFICATION_TIMEOUT", PATIENCE)
        heard.prober.proceed.clear()
        said = [
            messages.encode(
                speaker.message(MessageKind.ANNOUNCE, time.time() - 1_800_000_000), CLUSTER, key
            )
            for speaker, key in ((SimulatedHost(name), identity_of(name)) for name in names)
        ]
        assert all([heard.speech.publish(*message) for message in said])
        await heard.until(lambda: len(heard.pool.records()) == 1000)
        await heard.until(lambda: heard.prober.under_way == 64)
        heard.prober.proceed.set()
        await heard.until(lambda: len(heard.table) == 1000)
        assert heard.prober.most == 64
        assert len(heard.batches) < 800
        assert 1 < max(heard.batches) <= MAX_HOSTS_PER_BATCH


async def test_hosts_with_many_apps_come_one_by_one() -> None:
    """1.8, 1.4: each gets its own batch, and a host that loses its enrollment jumps the queue."""
    names = [f"h{number}" for number in range(10)]
    trust, apps = FixedTrust(*names), tuple(f"app-{number}" for number in range(MANY_APPS))
    async with Nats() as server, ear(server, trust, PoolSettings()) as heard:
        for name in names:
            heard.say(SimulatedHost(name, apps=apps))
        await heard.until(lambda: all(heard.state(name) == HostState.HEALTHY for name in names))
        heard.history.clear()
        renewed = FixedTrust(*names[:-1], apps=("app-*",))
        heard.listener._enroll(renewed.current)
        await heard.until(lambda: len(heard.history) == len(names))
        assert heard.history[0] == (names[-1], HostState.UNHEALTHY, "not_enrolled")
        assert set(heard.batches) == {1}
        # A host cannot jump the queue by announcing an app that it may not serve.
        heard.history.clear()
        first, second = heard.listener._pool.records()[:2]
        greedy = replace(second, refused_apps=(("other", "not_granted"),))
        heard.listener._execute([Update(first), Update(greedy)])
        await heard.until(lambda: len(heard.history) == 2)
        assert heard.history[0][0] == first.host_id
