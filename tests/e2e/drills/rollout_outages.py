"""Runs rollouts while the leader is killed, NATS is down, or many other writes occur.

`python -m tests.e2e.drills.rollout_outages [TIMES]` reads the bucket's history to see what each
step assigned to each gateway. It reports how many rollouts ended in the state that their events
imply.
"""

import asyncio
import random
import sys
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor

import nats

from smartgw.app import load_kinds
from smartgw.features.rollouts.records import HEAD_PIECE, piece_key, rollout_in
from smartgw.state.config_state import ConfigState
from smartgw.state.kinds import decode
from tests.support.gateway import Cluster, Gateway, Publisher, wait_until
from tests.support.rollout_gateways import (
    RolloutDriver,
    call,
    gateway_name,
    marked_rules,
    reason,
    register,
    served_markers,
    wait_for_all_reports,
)
from tests.support.servers import Nats

load_kinds()

WAVES = {"waves": [{"gateways": 1, "callers": 50}, {"gateways": 2}]}
Outage = Callable[[Sequence[Gateway], RolloutDriver, str], float]


def kill_leader(gateways: Sequence[Gateway], rollout: RolloutDriver, leader: str) -> float:
    """Kill the leader and return the seconds until another gateway takes over."""
    (victim,) = (gateway for gateway in gateways if gateway_name(gateway) == leader)
    rollout.gateway = next(gateway for gateway in gateways if gateway is not victim)
    victim.kill()
    begun = time.monotonic()

    def has_new_leader() -> bool:
        rollout_status = rollout.fetch()
        return rollout_status["leader"] not in (leader, None) or rollout_status["state"] in (
            "complete",
            "rolled_back",
        )

    wait_until(has_new_leader, 60)
    seconds = time.monotonic() - begun
    victim.start()
    return seconds


def kill_state(gateways: Sequence[Gateway], rollout: RolloutDriver, leader: str) -> float:
    """Restart NATS and return the seconds until all gateways can write again."""
    cluster = gateways[0].cluster
    cluster.nats.kill()
    time.sleep(random.uniform(0.5, 2))
    assert rollout.act("abort") == "state_unavailable"
    cluster.nats.start()
    cluster.publisher = Publisher(cluster.nats.port)
    begun = time.monotonic()
    wait_for_all_reports(gateways)
    return time.monotonic() - begun


async def keep_history(url: str) -> None:
    """Configure the bucket to keep every version of a rollout's head record."""
    async with await nats.connect(url) as client:
        config = (await client.jetstream().stream_info("KV_smartgw")).config
        await client.jetstream().update_stream(config, max_msgs_per_subject=64)


async def contradictions(url: str, rollout_id: str, names: Sequence[str]) -> int:
    """Count the stored steps that changed a gateway's assignment or moved backward."""
    key, found = piece_key(rollout_id, HEAD_PIECE), 0
    shares_by_step: dict[int, list[int]] = {}
    async with await nats.connect(url) as client:
        for entry in await (await client.jetstream().key_value("smartgw")).history(key):
            state, _ = ConfigState().with_change({key: decode(key, entry.value or b"")})
            rollout = rollout_in(state, rollout_id)
            assert rollout is not None
            step, shares = rollout.progress.step, [*map(rollout.progress.share, names)]
            found += shares_by_step.setdefault(step, shares) != shares or step < max(shares_by_step)
    assert sorted(shares_by_step) == [0, 1, 2, 3], shares_by_step
    return found


def run_with_outage(
    gateways: Sequence[Gateway], app: str, outage: Outage, number: int
) -> tuple[bool, float]:
    """Trigger an outage after one action. Return the outcome's correctness and recovery time."""
    wait_for_all_reports(gateways)
    register(gateways[0], app)
    rollout = RolloutDriver(gateways[0], WAVES, rules={app: marked_rules("new")})
    last, expected_marker = (
        (("promote", "complete"), "new") if number % 2 else (("abort", "rolled_back"), "old")
    )
    rollout.wait_for_state("paused", "start")
    seconds = 0.0
    for index, (action, state) in enumerate((("promote", "paused"), last)):
        wait_until(lambda: rollout.fetch()["leader"])
        leader = rollout.fetch()["leader"]
        assert rollout.act(action) is None
        if index == number // 2 % 2:
            time.sleep(random.uniform(0, 0.4))
            seconds = outage(gateways, rollout, leader)
        rollout.wait_for_state(state)
    wait_until(lambda: served_markers(gateways, app) == [{expected_marker}] * len(gateways))
    stored = call(rollout.gateway, "GET", f"apps/{app}/rules")
    url, names = gateways[0].cluster.nats.url, [*map(gateway_name, gateways)]
    conflicts = asyncio.run(contradictions(url, rollout.id, names))
    return f"'{expected_marker}'" in str(stored) and not conflicts, seconds


def run_with_concurrent_writes(gateways: Sequence[Gateway]) -> bool:
    """Return whether two rollouts complete during at least 1,000 ordinary writes."""

    def roll(number: int) -> float:
        begun = time.monotonic()
        rollout = RolloutDriver(gateways[number], WAVES, apps={f"rolled-{number}": {"limit": 9}})
        rollout.act("start")

        def is_complete() -> bool:
            rollout.act("promote")  # rejected unless the rollout is paused
            return bool(rollout.fetch()["state"] == "complete")

        wait_until(is_complete, 120, rollout.fetch)
        return time.monotonic() - begun

    times: list[float] = []
    refused = 0
    with ThreadPoolExecutor() as pool:
        rolls = [pool.submit(roll, number) for number in range(2)]
        while len(times) < 1000 or not all(future.done() for future in rolls):
            begun, number = time.monotonic(), len(times)
            answer = call(
                gateways[number % 3], "PUT", f"apps/plain-{number % 50}", {"limit": number + 1}
            )
            refused += reason(answer) is not None
            times.append(time.monotonic() - begun)
    print(
        f"two rollouts took {max(future.result() for future in rolls):.1f} s beside "
        f"{len(times):,} plain "
        f"writes: {refused} refused, the slowest {max(times) * 1000:.0f} ms",
        flush=True,
    )
    return not refused


def main(times: int = 20) -> int:
    """Return 1 if a rollout ended incorrectly or had no leader for 10 s."""
    with Nats(jetstream=True) as server:
        cluster = Cluster(nats=server)
        try:
            gateways = cluster.start(*(Gateway(cluster) for _ in range(3)))
            app = cluster.host().app
            wait_for_all_reports(gateways)
            asyncio.run(keep_history(server.url))
            concurrent_ok = run_with_concurrent_writes(gateways)
            killed = [
                run_with_outage(gateways, app, kill_leader, number) for number in range(times)
            ]
            state_outages = [
                run_with_outage(gateways, app, kill_state, number) for number in range(times)
            ]
        finally:
            cluster.stop()
    correct, longest = (
        sum(good for good, _ in killed + state_outages),
        max(seconds_taken for _, seconds_taken in killed),
    )
    print(f"{correct} of {2 * times} rollouts ended rightly; another led within {longest:.1f} s")
    return int(correct < 2 * times or longest > 10 or not concurrent_ok)


if __name__ == "__main__":
    sys.exit(main(*map(int, sys.argv[1:])))
