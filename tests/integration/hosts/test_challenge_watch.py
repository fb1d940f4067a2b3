"""Tests for the warning that a host logs when no gateway has challenged it."""

import asyncio
import logging

import pytest

from smartgw_hosts import agent
from smartgw_hosts import agent as agent_module
from smartgw_hosts.agent import WARNING_INTERVAL_SECONDS, ChallengeWatch
from tests.support.hosts.agents import make_agent
from tests.support.hosts.bus_messages import identity_of
from tests.support.hosts.enrollment import printed_enrollment
from tests.support.processes.servers import Nats, free_port


def warnings(
    until: float, *, bus: tuple[float, ...] = (0.0,), challenges: tuple[float, ...] = ()
) -> list[tuple[int, int]]:
    """Poll once per second, and return the time and reported silence of each warning.

    `bus` lists the times at which NATS alternately connects and disconnects.
    """
    watch, logged, now = ChallengeWatch(0.0), [], 0.0
    while now < until:
        now += 1.0
        before = [at for at in challenges if at <= now]
        if before:
            watch.record_challenge(before[-1])
        connected = sum(at <= now for at in bus) % 2 == 1
        silent = watch.overdue_seconds(now, connected=connected)
        if silent is not None:
            logged.append((round(now), round(silent)))
    return logged


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        ({"until": 9}, []),
        ({"until": 600}, [(11, 10)]),
        ({"until": 1300}, [(11, 10), (611, 610), (1211, 1210)]),
        # An enrolled host that is challenged every minute.
        ({"until": 3600, "challenges": tuple(range(1, 3600, 60))}, []),
        # A host that is no longer challenged after a while.
        ({"until": 400, "challenges": (1, 61)}, [(241, 180)]),
        # Without NATS at first. Connecting starts a new period of silence.
        ({"until": 100, "bus": ()}, [(10, 10)]),
        ({"until": 100, "bus": (30,)}, [(10, 10), (40, 10)]),
        # A flapping NATS connection does not cause a warning each time.
        ({"until": 500, "bus": tuple(range(0, 500, 12))}, [(11, 10), (12, 11)]),
    ],
)
def test_the_warning_is_logged_once_and_then_rarely(
    arguments: dict[str, object], expected: list[tuple[int, int]]
) -> None:
    """An unchallenged host logs a warning after 10 s and then every 10 minutes."""
    assert warnings(**arguments) == expected  # type: ignore[arg-type]


def test_recovery_is_logged_once() -> None:
    """A warning is followed by a message when the problem is resolved."""
    watch = ChallengeWatch(0.0)
    assert not watch.record_challenge(1.0)
    assert watch.overdue_seconds(200.0, connected=True) is not None
    assert not watch.record_challenge(1.0)
    assert watch.record_challenge(201.0)
    assert not watch.record_challenge(201.0)
    assert not watch.record_challenge(261.0)
    assert watch.overdue_seconds(201.0 + WARNING_INTERVAL_SECONDS, connected=True) is not None


async def test_an_unchallenged_host_lists_the_likely_causes(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The causes are a missing enrollment (entry included) or a wrong cluster or NATS."""
    monkeypatch.setattr(agent, "FIRST_CHALLENGE_SECONDS", 0.3)
    monkeypatch.setattr(agent_module, "WATCH_INTERVAL", 0.05)
    caplog.set_level(logging.INFO)

    async def warning(count: int) -> str:
        async with asyncio.timeout(20):
            while True:
                records = [r for r in caplog.records if "no gateway has challenged" in r.message]
                if len(records) == count:
                    return records[-1].message
                await asyncio.sleep(0.01)

    async with Nats() as nats:
        async with make_agent(nats.url.replace("nats://", "nats://user:hush@")):
            text = await warning(1)
            await asyncio.sleep(0.3)
            assert await warning(1) == text
        assert "cluster c1" in text
        assert f"do not use the NATS server {nats.url.removeprefix('nats://')}:" in text
        assert "hush" not in text
        entry = printed_enrollment(text)
        assert (entry.host_id, entry.cluster, entry.apps) == ("h1", "c1", ("shop", "blog"))
        assert entry.key == identity_of("h1").public_key
    async with make_agent(f"nats://127.0.0.1:{free_port()}"):
        assert "the host is not connected to NATS (127.0.0.1:" in await warning(2)
