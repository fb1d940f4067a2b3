"""NATS follows the membership on real servers, under writes, without losing any of them."""

import asyncio
import os
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from smartgw.features.gateways import nats_plan
from smartgw.features.gateways.local.nats_health import NatsHealth
from smartgw.machine.supervisor.nats import move, step
from smartgw.machine.supervisor.nats.admin import NatsAdmin
from smartgw.state.buckets import BucketKind
from smartgw.state.keyvalue import NatsRequester
from tests.support.processes.servers import WAIT_TIMEOUT
from tests.support.state.nats_machines import NatsInstallation, NatsMachine

pytestmark = pytest.mark.extended


@pytest.fixture
async def site(tmp_path: Path) -> AsyncIterator[NatsInstallation]:
    installation = NatsInstallation(tmp_path)
    yield installation
    await installation.close()


@pytest.fixture
async def first(site: NatsInstallation) -> NatsMachine:
    return await site.join("a")


async def test_grows_to_three_machines(site: NatsInstallation, first: NatsMachine) -> None:
    await site.check(first, replicas=1)
    await site.join("b")
    await site.check(await site.join("c"), replicas=3)


@pytest.mark.slow
async def test_every_bucket_survives_growing_and_shrinking_to_the_last_machine(
    site: NatsInstallation, first: NatsMachine
) -> None:
    await site.check(first, replicas=1)
    certificates = {f"cert.{number}": os.urandom(60_000) for number in range(20)}
    await first.bucket(BucketKind.CERTS).create(1)
    for key, value in certificates.items():
        await first.bucket(BucketKind.CERTS).put(key, value)
    await first.bucket(BucketKind.WEBHOOKS).create(1)
    await first.bucket(BucketKind.LEASES).create(1)
    await first.bucket(BucketKind.LEASES).put("dns", b"a")

    second = await site.join("b")
    await site.check(second, replicas=2)
    await second.bucket(BucketKind.USAGE).create(1)  # as a gateway does on first use
    third = await site.join("c")
    await site.check(third, replicas=3)
    assert [(await third.bucket(kind).info()).replicas for kind in BucketKind] == [3] * 5

    site.change("a", state="leaving")
    await site.settle()
    await first.kill()
    await site.check(third, replicas=2)
    site.change("b", state="leaving")
    await site.settle()
    await site.check(third, replicas=1)
    await site.wait_until(lambda: second.health.excluded)
    await site.wait_until(lambda: third.health == NatsHealth())
    for key, value in certificates.items():
        entry = await third.bucket(BucketKind.CERTS).get(key)
        assert entry is not None
        assert entry.value == value


@pytest.mark.slow
async def test_a_move_waits_for_the_other_servers_subscription(
    site: NatsInstallation, first: NatsMachine, monkeypatch: pytest.MonkeyPatch
) -> None:
    request = NatsRequester.request
    known: set[str] = set()

    async def miss_first_chunk(requester: Any, subject: str, *args: Any, **options: Any) -> Any:
        if subject.startswith("$JS.SNAPSHOT.RESTORE.") and subject not in known:
            known.add(subject)
            subject = "nobody.listens"
        return await request(requester, subject, *args, **options)

    monkeypatch.setattr(NatsRequester, "request", miss_first_chunk)
    await site.join("b")
    assert known


@pytest.mark.slow
async def test_a_move_waits_until_both_servers_store_every_record(
    site: NatsInstallation, first: NatsMachine, monkeypatch: pytest.MonkeyPatch
) -> None:
    """NATS calls a replica current while it is still copying, which sometimes takes seconds."""
    stored_streams = NatsAdmin.stored_streams
    incomplete_reports = {"a": 5, "b": 5}

    async def lag(admin: NatsAdmin, server: str) -> dict[str, dict[str, Any]]:
        stored = await stored_streams(admin, server)
        if incomplete_reports[server[0]]:
            incomplete_reports[server[0]] -= 1
            stored["KV_smartgw"]["messages"] -= 1
        return stored

    # A bucket that has nothing left to copy must not hold up the move.
    leases = first.bucket(BucketKind.LEASES)
    await leases.create(1)
    await leases.put("dns", b"a")
    await leases.update(await leases.describe(), max_age=10**9, duplicate_window=10**9)
    while await leases.keys():  # noqa: ASYNC110 - NATS does not announce the expiry
        await asyncio.sleep(0.1)

    monkeypatch.setattr(NatsAdmin, "stored_streams", lag)
    await site.join("b")
    assert incomplete_reports == {"a": 0, "b": 0}
    assert not first.failure


def pause_after(
    monkeypatch: pytest.MonkeyPatch, method: str
) -> tuple[asyncio.Event, asyncio.Event]:
    """Pause the next call of a `NatsAdmin` method. Return the events `reached` and `resume`."""
    reached = asyncio.Event()
    resume = asyncio.Event()
    original = getattr(NatsAdmin, method)

    async def paused(*args: Any) -> Any:
        result = await original(*args)
        if not reached.is_set():
            reached.set()
            await resume.wait()
        return result

    monkeypatch.setattr(NatsAdmin, method, paused)
    return reached, resume


@pytest.mark.slow
@pytest.mark.parametrize("stage", ["snapshot", "restore"])
async def test_moves_continue_after_the_moving_machine_is_killed(
    site: NatsInstallation, first: NatsMachine, monkeypatch: pytest.MonkeyPatch, stage: str
) -> None:
    async def kill_during_the_move() -> None:
        reached, _ = pause_after(monkeypatch, stage)
        await site.wait_until(reached.is_set)
        await first.kill()
        await first.start()
        await site.settle()

    await first.bucket(BucketKind.CERTS).create(1)  # so that one bucket is missing at the kill
    await first.bucket(BucketKind.CERTS).put("cert", b"value")
    await site.add("b").start()
    await kill_during_the_move()
    await site.check(first, replicas=2)
    site.change("b", state="leaving")
    await kill_during_the_move()
    await site.check(first, replicas=1)
    assert await first.bucket(BucketKind.CERTS).keys() == ["cert"]


@pytest.mark.slow
async def test_a_joiner_that_fails_leaves_the_first_machine_standalone(
    site: NatsInstallation, first: NatsMachine, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(move, "STAGE_TIMEOUT", 20.0)
    monkeypatch.setattr(nats_plan, "ABANDON_SECONDS", 5.0)
    monkeypatch.setattr(step, "GROW_RETRY_SECONDS", 1.0)
    monkeypatch.setattr(step, "MAX_GROW_ATTEMPTS", 5)

    # It never starts, which does not even interrupt the gateway's connection.
    second = site.add("b")
    await site.wait_until(lambda: first.membership.machine("b"))
    for _ in range(5):
        await site.check(first, replicas=1)
    assert first.client.counters["generations"] == 1

    # It dies before the move is complete.
    reached, resume = pause_after(monkeypatch, "snapshot")
    await second.start()
    await site.wait_until(reached.is_set)
    await second.kill()
    resume.set()
    await site.wait_until(lambda: "a cluster with b" in first.failure)
    await site.check(first, replicas=1)

    # It dies after the move, but before it has become active.
    await second.start()
    await site.wait_until(lambda: nats_plan.membership_settled(site.membership))
    await second.kill()
    await site.check(first, replicas=1)

    await second.start()
    await site.wait_until(lambda: first.health.servers == 2)
    await site.check(second, replicas=2)


@pytest.mark.slow
async def test_dead_machines_are_removed_and_cannot_come_back(
    site: NatsInstallation, first: NatsMachine
) -> None:
    second = await site.join("b")
    third = await site.join("c")
    first.freeze()
    await site.check(second, replicas=3)
    await site.wait_until(lambda: second.health == NatsHealth(servers=3, down=("a",)))
    site.change("a", state="removed")
    await site.settle()
    await site.check(second, replicas=2)
    await first.kill()
    await first.start()
    await site.wait_until(lambda: first.health.excluded)
    await first.kill()

    no_quorum = NatsHealth(servers=2, down=("b",), quorum=False)
    second.freeze()
    await site.wait_until(lambda: third.health == no_quorum)
    await third.kill()  # a restarted survivor has the hardest time
    await third.start()
    third.remove_locally("b")
    await site.check(third, replicas=1)
    site.change("b", state="removed")
    await site.settle()
    await second.kill()
    await second.start()
    await site.wait_until(lambda: second.health.excluded)
    await site.check(third, replicas=1)

    await second.kill()
    await site.check(await site.join("b"), replicas=2)  # with its old directory


@pytest.mark.slow
async def test_five_machines_survive_the_loss_of_two(
    site: NatsInstallation, first: NatsMachine
) -> None:
    machines = [first, *[await site.join(name) for name in "bcd"]]
    await site.check(machines[-1], replicas=3)
    machines.append(await site.join("e"))
    await site.check(machines[-1], replicas=5)
    await machines[0].kill()
    await machines[1].kill()
    await site.check(machines[-1], replicas=5)
    site.change("a", state="removed")
    site.change("b", state="removed")
    await site.settle()
    await site.check(machines[-1], replicas=3)


@pytest.mark.slow
async def test_a_replica_moves_to_a_new_cluster(site: NatsInstallation, first: NatsMachine) -> None:
    await site.join("b")
    await site.join("c")
    west = await site.join("d", "west")
    await site.wait_until(lambda: west.health.replicas == (("a", "b", "d"),))
    await first.kill()
    await site.check(west, replicas=3)


async def test_silent_routes_are_closed(site: NatsInstallation, first: NatsMachine) -> None:
    """A dead route does not linger for 90 seconds and block its replacement."""
    second = await site.join("b")
    second.freeze()
    log = first.directory.root / "nats.log"
    async with asyncio.timeout(WAIT_TIMEOUT):
        await site.wait_until(lambda: "Router connection closed: Stale" in log.read_text())


@pytest.mark.parametrize("size", [1, pytest.param(2, marks=pytest.mark.slow)])
async def test_recovers_from_a_write_error(
    site: NatsInstallation, first: NatsMachine, size: int
) -> None:
    if size == 2:
        await site.join("b")
    await site.check(first, replicas=size)
    server = first.fail_writes()
    await site.wait_until(lambda: server.poll() is not None)
    await site.check(first, replicas=size)
