"""Rollouts while the leader is killed, NATS is down, or many other writes occur."""

import asyncio
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor

import nats
import pytest

from smartgw.features.rollouts.records import HEAD_PIECE, piece_key, rollout_in
from smartgw.state.config_state import ConfigState
from smartgw.state.kinds import decode
from tests.support.gateways.gateway import Cluster, Gateway, Publisher, wait_until
from tests.support.gateways.rollout_gateways import (
    RolloutDriver,
    call,
    gateway_name,
    marked_rules,
    reason,
    register,
    served_markers,
    wait_for_all_reports,
)
from tests.support.processes.servers import Nats
from tests.support.state.shared_state import read_history

pytestmark = pytest.mark.slow

WAVES = {"waves": [{"gateways": 1, "callers": 50}, {"gateways": 2}]}
Outage = Callable[[Sequence[Gateway], RolloutDriver, str], None]


def kill_leader(gateways: Sequence[Gateway], rollout: RolloutDriver, leader: str) -> None:
    """Kill the leader and wait until another gateway takes over."""
    (victim,) = (gateway for gateway in gateways if gateway_name(gateway) == leader)
    rollout.gateway = next(gateway for gateway in gateways if gateway is not victim)
    victim.kill()

    def has_new_leader() -> bool:
        rollout_status = rollout.fetch()
        return rollout_status["leader"] not in (leader, None) or rollout_status["state"] in (
            "complete",
            "rolled_back",
        )

    wait_until(has_new_leader, 60)
    victim.start()


def restart_nats(gateways: Sequence[Gateway], rollout: RolloutDriver, leader: str) -> None:
    """Restart NATS and wait until all gateways can write again."""
    cluster = gateways[0].cluster
    cluster.nats.kill()
    assert rollout.act("abort") == "state_unavailable"
    cluster.nats.start()
    cluster.publisher.close()
    cluster.publisher = Publisher(cluster.nats.port)
    wait_for_all_reports(gateways)


async def keep_history(url: str) -> None:
    """Configure the bucket to keep every version of a rollout's head record."""
    async with await nats.connect(url) as client:
        config = (await client.jetstream().stream_info("KV_smartgw")).config
        await client.jetstream().update_stream(config, max_msgs_per_subject=64)


def contradictions(nats_port: int, rollout_id: str, names: Sequence[str]) -> int:
    """Count the stored steps that changed a gateway's assignment or moved backward."""
    key, found = piece_key(rollout_id, HEAD_PIECE), 0
    shares_by_step: dict[int, list[int]] = {}
    for value in read_history(nats_port, "smartgw", key):
        state, _ = ConfigState().with_change({key: decode(key, value)})
        rollout = rollout_in(state, rollout_id)
        assert rollout is not None
        step, shares = rollout.progress.step, [*map(rollout.progress.share, names)]
        found += shares_by_step.setdefault(step, shares) != shares or step < max(shares_by_step)
    assert sorted(shares_by_step) == [0, 1, 2, 3], shares_by_step
    return found


@pytest.fixture(scope="module")
def gateways() -> Iterator[list[Gateway]]:
    with Nats(jetstream=True) as server:
        cluster = Cluster(nats=server)
        try:
            gateways = cluster.start(*(Gateway(cluster) for _ in range(3)))
            wait_for_all_reports(gateways)
            asyncio.run(keep_history(server.url))
            yield gateways
        finally:
            cluster.stop()


@pytest.mark.parametrize("outage", [kill_leader, restart_nats])
@pytest.mark.parametrize("interrupted_step", [0, 1])
@pytest.mark.parametrize(
    ("last_action", "final_state", "expected_marker"),
    [("promote", "complete", "new"), ("abort", "rolled_back", "old")],
)
def test_an_accepted_action_survives_an_outage(
    gateways: Sequence[Gateway],
    outage: Outage,
    interrupted_step: int,
    last_action: str,
    final_state: str,
    expected_marker: str,
) -> None:
    """The rollout ends as requested, and no stored step contradicts an earlier one."""
    app = gateways[0].cluster.host().app
    wait_for_all_reports(gateways)
    register(gateways[0], app)
    rollout = RolloutDriver(gateways[0], WAVES, rules={app: marked_rules("new")})
    rollout.wait_for_state("paused", "start")
    for index, (action, state) in enumerate((("promote", "paused"), (last_action, final_state))):
        wait_until(lambda: rollout.fetch()["leader"])
        leader = rollout.fetch()["leader"]
        assert rollout.act(action) is None
        if index == interrupted_step:
            outage(gateways, rollout, leader)
        rollout.wait_for_state(state)
    wait_until(lambda: served_markers(gateways, app) == [{expected_marker}] * len(gateways))
    stored = call(rollout.gateway, "GET", f"apps/{app}/rules")
    nats_port, names = gateways[0].cluster.nats.port, [*map(gateway_name, gateways)]
    assert f"'{expected_marker}'" in str(stored)
    assert contradictions(nats_port, rollout.id, names) == 0


def test_rollouts_complete_during_other_writes(gateways: Sequence[Gateway]) -> None:
    def roll(number: int) -> None:
        rollout = RolloutDriver(gateways[number], WAVES, apps={f"rolled-{number}": {"limit": 9}})
        rollout.act("start")

        def is_complete() -> bool:
            rollout.act("promote")  # rejected unless the rollout is paused
            return bool(rollout.fetch()["state"] == "complete")

        wait_until(is_complete, 120, rollout.fetch)

    with ThreadPoolExecutor() as pool:
        rollouts = [pool.submit(roll, number) for number in range(2)]
        writes = 0
        while not all(future.done() for future in rollouts):
            writes += 1
            answer = call(
                gateways[writes % 3], "PUT", f"apps/plain-{writes % 50}", {"limit": writes}
            )
            assert reason(answer) is None
    for future in rollouts:
        future.result()
