"""Tests for counters that are shared through a real Valkey, including its failure modes (6.6)."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Sequence

import pytest

from smartgw.base.telemetry.counters import StoreFault
from smartgw.proxy.limits import shared_counters
from smartgw.proxy.limits.redis_connection import RedisBreaker
from smartgw.proxy.limits.redis_discovery import RedisAddress, RedisTarget
from smartgw.proxy.limits.shared_counters import CHECK_FAILED
from tests.support.relays import Relay
from tests.support.servers import Valkey, free_port
from tests.support.shared_counters import MINUTE, asking, at, through
from tests.support.state_stores import until


async def test_600_are_admitted_and_no_more() -> None:
    """6.1: Redis admits 600 requests and then returns a wait time. Each caller has its
    own window.
    """
    with Valkey() as server:
        async with asking(at(server)) as asker:
            for _ in range(601):
                assert asker.ask("app x 192.0.2.1")
            assert asker.ask("app x 192.0.2.2")
            *admitted, refused, other = await asker.answers(602)
            assert [used for _, (used, _) in admitted] == list(range(1, 601))
            assert 59_000_000 < refused[0] <= MINUTE
            assert other == (0, [1, MINUTE])


async def test_checks_of_one_turn_travel_together() -> None:
    """6.6: all checks from one loop iteration share one round trip."""
    with Valkey() as server:
        async with asking(at(server)) as asker:
            for number in range(200):
                asker.ask(f"app x {number}")
            await asker.answers(200)
            assert asker.counters.redis_checks == 200
            assert asker.counters.redis_round_trips == 1


async def test_50_callers_of_one_key_over_3_processes() -> None:
    """R13: 50 concurrent callers on 3 connections get exactly 600 admissions in 20 of 20 runs."""
    with Valkey() as server:
        async with asking(at(server)) as a, asking(at(server)) as b, asking(at(server)) as c:
            for number in range(20):
                for _ in range(50):
                    for asker in (a, b, c):
                        for _ in range(5):
                            assert asker.ask(f"app x {number}")
                    await asyncio.sleep(0)
                verdicts = [v for asker in (a, b, c) for v in await asker.answers(250)]
                assert sum(wait == 0 for wait, _ in verdicts) == 600


async def test_nobody_waits_for_a_store_that_is_frozen() -> None:
    """6.6: a check falls back locally after 50 ms, and later checks fall back immediately.

    A charge that timed out still counts as charged.
    """
    with Valkey() as server:
        async with asking(at(server)) as patient, asking(at(server), budget=0.05) as asker:
            patient.ask("app x frozen")
            await patient.answers(1)
            server.freeze()
            start = time.monotonic()
            asker.ask("app x frozen", units=5)
            ((wait, _),) = await asker.answers(1)
            assert wait == CHECK_FAILED
            assert time.monotonic() - start >= 0.05
            assert not asker.ask("app x frozen")
            assert asker.shared.breaker.fault is StoreFault.TIMEOUT
            assert asker.counters.redis_disconnected == 1
            server.thaw()
            await until(lambda: asker.up)
            patient.ask("app x frozen", units=0)
            assert (await patient.answers(1))[0][1][0] == 6
            assert asker.shared.breaker.doubted_until > time.monotonic()


def test_a_store_that_is_back_is_noticed_within_2_s() -> None:
    """6.6: the next probe comes soon enough, however long the outage lasted."""
    breaker = RedisBreaker(60.0)
    longest = max(breaker.delay() for _ in range(1_000))
    # Allow for jitter and for a failing probe that is in flight when Redis returns.
    assert 1.2 * longest + shared_counters._CONNECT_TIMEOUT < 2


async def test_a_killed_store_is_used_again_when_it_is_back() -> None:
    """6.6: when Redis is killed under load, checks in flight fall back locally."""
    with Valkey() as server:
        async with asking(at(server)) as asker:
            for _ in range(10):
                asker.ask("app x 1")
            server.kill()
            verdicts = await asker.answers(10)
            assert all(wait in (0, CHECK_FAILED) for wait, _ in verdicts)
            await until(lambda: asker.counters.redis_errors[StoreFault.REFUSED] >= 2)
            assert not asker.ask("app x 1")
            server.start()
            await until(lambda: asker.up)
            asker.ask("app x 1")
            assert await asker.answers(1) == [(0, [1, MINUTE])]


async def test_a_store_that_forgot_the_script_is_told_it_again() -> None:
    """6.6: nothing was charged on NOSCRIPT, so the check is retried with the script."""
    with Valkey() as server:
        async with asking(at(server)) as asker:
            server.request("SCRIPT", "FLUSH")
            asker.ask("app x 1")
            asker.ask("app x 1")
            assert [used for _, (used, _) in await asker.answers(2)] == [1, 2]
            assert asker.up


@pytest.mark.parametrize(
    ("break_it", "mend_it", "fault"),
    [
        (("REPLICAOF", "127.0.0.1", "1"), ("REPLICAOF", "NO", "ONE"), StoreFault.READONLY),
        (
            ("CONFIG", "SET", "maxmemory", "1"),
            ("CONFIG", "SET", "maxmemory", "0"),
            StoreFault.OUT_OF_MEMORY,
        ),
        (
            ("ACL", "SETUSER", "default", "-evalsha", "-eval"),
            ("ACL", "SETUSER", "default", "+@all"),
            StoreFault.AUTH,
        ),
    ],
    ids=["replica", "out-of-memory", "forbidden"],
)
async def test_a_store_that_refuses(
    break_it: Sequence[str], mend_it: Sequence[str], fault: StoreFault
) -> None:
    """6.6: this covers a server that has become a replica or is out of memory."""
    with Valkey() as server:
        async with asking(at(server)) as asker:
            server.request(*break_it)
            asker.ask("app x 1")
            assert (await asker.answers(1))[0][0] == CHECK_FAILED
            assert not asker.ask("app x 1")
            assert asker.shared.breaker.fault is fault
            await until(lambda: asker.counters.redis_errors[fault] > 2)
            assert not asker.up
            server.request(*mend_it)
            await until(lambda: asker.up)


async def test_a_store_that_loads_is_waited_for() -> None:
    """6.6: after a LOADING error, Redis is not queried until it has finished."""
    with Valkey("--key-load-delay", "1000", "--loading-process-events-interval-bytes", "1024") as s:
        for start in range(0, 2_000, 100):
            pairs = " ".join(f"key-{number} value" for number in range(start, start + 100))
            s.request(f"MSET {pairs}")
        s.request("SAVE")
        s.kill()
        s.spawn()
        async with asking(at(s), up=False) as asker:
            await until(lambda: asker.shared.breaker.fault is StoreFault.LOADING)
            assert not asker.ask("app x 1")
            await until(lambda: asker.up)


async def test_a_store_that_wants_a_password() -> None:
    """6.6: the client logs in with a user and password. A wrong password is reported, not shown."""
    with Valkey("--requirepass", "right") as server:
        async with asking(at(server, password="right")) as asker:
            asker.ask("app x 1")
            assert (await asker.answers(1))[0][0] == 0
        for password in (None, "wrong"):
            async with asking(at(server, password=password), up=False) as asker:
                await until(lambda: asker.shared.breaker.fault is StoreFault.AUTH)


async def test_a_slow_store_is_left_alone_until_it_is_quick() -> None:
    """6.6: with 100 ms of latency, requests do not wait for Redis."""
    with Valkey() as server, Relay(server.port) as relay:
        async with asking(through(relay), budget=0.05) as asker:
            relay.delay = 0.1
            asker.ask("app x 1")
            assert (await asker.answers(1))[0][0] == CHECK_FAILED
            await until(lambda: asker.counters.redis_errors[StoreFault.TIMEOUT] > 2)
            assert not asker.up
            relay.delay = 0.0
            await until(lambda: asker.up)


@pytest.mark.parametrize(
    "answer",
    [
        *(b"HTTP/1.1 400 Bad Request\r\n\r\n", b"+OK\r\n", b":1\r\n", b"*0\r\n", b"$-1\r\n"),
        *(b"*1\r\n$1\r\nx\r\n", b":1\r\n:2\r\n:3\r\n", b"*2\r\n:1\r\n:0\r\n", b"-ERR what\r\n"),
        b"*4\r\n$1\r\nx\r\n:0\r\n:1\r\n:1\r\n",
        b"$2000000\r\n" + b"x" * 1_500_000,
    ],
    ids=range(11),
)
async def test_an_answer_of_the_wrong_kind(answer: bytes) -> None:
    """6.6: a server that sends an unexpected reply is not used."""
    with Valkey() as server, Relay(server.port) as relay:
        async with asking(through(relay)) as asker:
            relay.answer = answer
            asker.ask("app x 1")
            assert (await asker.answers(1))[0][0] == CHECK_FAILED
            await until(lambda: asker.shared.breaker.fault is StoreFault.BAD_REPLY)
            relay.answer = None
            await until(lambda: asker.up)


async def test_a_store_that_is_not_there() -> None:
    """6.6: the reason distinguishes a refused connection from an unresolvable name."""
    for host, fault in (
        ("127.0.0.1", StoreFault.REFUSED),
        ("no-such-name.invalid", StoreFault.DNS),
    ):
        places = RedisTarget("standalone", (RedisAddress(host, free_port()),))
        async with asking(places, up=False) as asker:
            await until(lambda: asker.shared.breaker.fault is not None)
            assert asker.shared.breaker.fault in (fault, StoreFault.TIMEOUT)
            assert not asker.ask("app x 1")


async def test_a_store_whose_clock_was_set_forward_is_doubted() -> None:
    """6.6: a clock jump empties the windows in Redis, so local counts are enforced as well."""
    with Valkey() as server, Relay(server.port) as relay:
        async with asking(through(relay)) as asker:
            for _ in range(2):
                asker.ask("app x 1")
                await asker.answers(1)
            assert asker.shared.breaker.doubted_until == 0
            relay.answer = b"*4\r\n:99999999999999999\r\n:0\r\n:1\r\n:60000000\r\n"
            asker.ask("app x 1")
            await asker.answers(1)
            assert asker.shared.breaker.doubted_until > time.monotonic()
            assert asker.counters.redis_errors[StoreFault.CLOCK_JUMP] == 1


async def test_too_many_waiting_are_decided_without_the_store() -> None:
    """6.7: the queue is bounded, and a check that finds it full does not wait."""
    with Valkey() as server:
        async with asking(at(server)) as asker:
            took = [asker.ask("app x 1", limit=10**6) for _ in range(10_000)]
            assert took.count(False) == 10_000 - 8_192
            answers = await asker.answers(8_192)
            assert all(wait in (0, CHECK_FAILED) for wait, _ in answers)
