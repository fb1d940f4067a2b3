"""How a gateway drains a moving app's writes, and learns of the moves that it has missed."""

import asyncio
import os
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, patch

import pytest

from smartgw.features.apps.moves import doubt, service
from smartgw.features.apps.moves.confirmations import draining_digests
from smartgw.proxy.worker import topics
from smartgw.routing.clusters.placement import DrainedApp
from smartgw.state.interface import StateUnavailable
from tests.support.in_process.local_plane import until
from tests.support.in_process.wired_gateways import WiredGateway, wired_gateways

DRAINED = {"shop": DrainedApp(owner_epoch=1, ended_writes=2)}


@pytest.fixture(autouse=True)
def short_intervals(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(service, "_POLL_SECONDS", 0.002)
    monkeypatch.setattr(doubt, "ROUND_SECONDS", 0.05)
    for name in ("_FIRST_ROUND_DELAY", "_CHECK_SECONDS", "_RETRY_SECONDS"):
        monkeypatch.setattr(doubt, name, 0.01)


@pytest.fixture
async def gateway(tmp_path: Path) -> AsyncIterator[WiredGateway]:
    async with wired_gateways(tmp_path, "c1") as (gateway,):
        yield gateway


def report(gateway: WiredGateway) -> dict[str, Any]:
    return {k: v for fields in gateway.context.heartbeat.reporters for k, v in fields().items()}


async def is_confirmed(gateway: WiredGateway, answers: list[Any] | None = None) -> bool:
    """Return whether a few polls of the processes confirm the pause. `answers` replaces theirs."""
    ask = gateway.plane.call_all
    poll = AsyncMock(side_effect=ask if answers is None else lambda *_: list(answers))
    with patch.object(gateway.plane, "call_all", poll):
        await until(lambda: poll.await_count > 2 or not report(gateway)["draining"])
    return not report(gateway)["draining"]


async def test_a_pause_is_confirmed_once_its_writes_have_ended(gateway: WiredGateway) -> None:
    host = await gateway.add_host()
    write = asyncio.create_task(gateway.send("POST", "/slow"))
    await until(lambda: host.requests)
    await gateway.place("c1", 1, "c2")
    assert not await is_confirmed(gateway)
    assert report(gateway)["draining"] == draining_digests(["shop"])
    gateway.context.heartbeat.report_now.assert_not_called()
    host.release.set()
    assert (await write).status == 200
    assert await is_confirmed(gateway)
    gateway.context.heartbeat.report_now.assert_called_once()


async def test_a_canceled_write_delays_the_confirmation(gateway: WiredGateway) -> None:
    host = await gateway.add_host()
    write = asyncio.create_task(gateway.send("POST", "/slow"))
    await until(lambda: host.requests)
    write.cancel()
    await until(lambda: not list(gateway.plane.worker.listeners.server.exchanges()))
    await gateway.place("c1", 1, "c2")
    assert not await is_confirmed(gateway)


async def test_every_process_must_have_drained_the_current_pause(gateway: WiredGateway) -> None:
    with patch.object(gateway.plane, "call_all", AsyncMock(return_value=[None])):
        await gateway.place("c1", 1, "c2")
    for other in (None, {}, {"shop": DrainedApp(3, 0)}, {"blog": DrainedApp(1, 0)}):
        assert not await is_confirmed(gateway, [DRAINED, other]), other
    assert await is_confirmed(gateway, [DRAINED, DRAINED])
    assert list(report(gateway)["ended_writes"].values()) == [4]
    with patch.object(gateway.plane, "call_all", AsyncMock(return_value=[None])):
        await gateway.place("c1", 3, "c2")
    assert not await is_confirmed(gateway, [DRAINED])


@pytest.mark.parametrize("cause", ["crash", "predecessor", "unknown predecessor"])
async def test_another_process_may_still_have_writes(gateway: WiredGateway, cause: str) -> None:
    if cause == "crash":
        gateway.plane.handlers.notify(topics.WORKER_EXITED, "replica")
    else:
        state = gateway.moves.handover_state() if cause == "predecessor" else {}
        assert not state or state["processes"][0][0] == os.getpid()
        await gateway.moves.accept_handover(AsyncMock(state=state))
    await gateway.place("c1", 1, "c2")
    assert not await is_confirmed(gateway)


async def test_a_gateway_without_nats_learns_of_a_move_from_a_peer(tmp_path: Path) -> None:
    async with wired_gateways(tmp_path, "c1", "c2") as (stale, current):
        host = await stale.add_host()
        await current.add_host()
        for gateway in (stale, current):
            await gateway.place("c1", 2)
        fence = stale.plane.worker.proxy.targets.fence
        published: list[Any] = []
        stale.plane.worker.handlers.subscribe(topics.MISSED_MOVES, published.append)
        stale.context.heartbeat.is_in_step.return_value = False
        stale.context.store.has_quorum.return_value = False
        stale.context.store.sync_with_quorum.side_effect = StateUnavailable("no quorum")

        await stale.moves.start()
        await stale.plane.wait_applied()
        assert published[-1].is_incomplete
        assert not stale.moves.is_ready_for_handover()
        stale.moves.started()
        await until(stale.moves.is_ready_for_handover)
        assert stale.context.store.has_quorum.await_count == doubt.STARTUP_ROUNDS
        assert (await stale.send("POST")).source == "c1"

        await current.place("c2", 4)
        await until(lambda: published[-1].epoch_of("shop") == 4)
        assert fence.is_active
        assert (await stale.send("POST")).source == "owner_mismatch"
        assert len(host.requests) == 1
        assert (await stale.send("GET")).status == 200

        await stale.place("c2", 4)
        assert (await stale.send("POST")).source == "c2"
        assert not published[-1].is_empty
        stale.context.store.sync_with_quorum.side_effect = None
        await until(lambda: published[-1].is_empty)
