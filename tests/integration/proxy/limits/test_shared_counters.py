"""Tests for counters that are shared through a real Valkey, including its failure modes."""

import asyncio
import time
from collections.abc import Sequence

import pytest

from smartgw.proxy.limits import shared_counters
from smartgw.proxy.limits.redis_connection import RedisBreaker
from smartgw.proxy.limits.redis_discovery import RedisAddress, RedisTarget
from smartgw.proxy.limits.shared_counters import SharedCounters
from smartgw.proxy.limits.window import CHECK_FAILED
from smartgw.telemetry.counters import Counters, StoreFault
from tests.support.gateways.gateway import wait_until
from tests.support.limits.shared_counters import (
    MINUTE,
    counters_client,
    direct_endpoints,
    relayed_endpoints,
)
from tests.support.processes.servers import Valkey, free_port
from tests.support.services.relays import Relay
from tests.support.state.state_stores import until


async def test_600_are_admitted_and_no_more() -> None:
    """Redis admits 600 requests and then returns a wait time. Each caller has its
    own window.
    """
    with Valkey() as server:
        async with counters_client(direct_endpoints(server)) as client:
            for _ in range(601):
                assert client.submit("app x 192.0.2.1")
            assert client.submit("app x 192.0.2.2")
            *admitted, rejected, other = await client.take_verdicts(602)
            assert [used for _, (used, _) in admitted] == list(range(1, 601))
            assert 59_000_000 < rejected[0] <= MINUTE
            assert other == (0, [1, MINUTE])


async def test_checks_are_batched_per_loop_iteration() -> None:
    """All checks from one loop iteration share one round trip."""
    with Valkey() as server:
        async with counters_client(direct_endpoints(server)) as client:
            for number in range(200):
                client.submit(f"app x {number}")
            await client.take_verdicts(200)
            assert client.counters.redis_checks == 200
            assert client.counters.redis_round_trips == 1


async def test_50_callers_of_one_key_over_3_processes() -> None:
    """R13: 50 concurrent callers on 3 connections get exactly 600 admissions in 20 of 20 runs."""
    with Valkey() as server:
        async with (
            counters_client(direct_endpoints(server)) as a,
            counters_client(direct_endpoints(server)) as b,
            counters_client(direct_endpoints(server)) as c,
        ):
            for number in range(20):
                for _ in range(50):
                    for client in (a, b, c):
                        for _ in range(5):
                            assert client.submit(f"app x {number}")
                    await asyncio.sleep(0)
                verdicts = [v for client in (a, b, c) for v in await client.take_verdicts(250)]
                assert sum(wait == 0 for wait, _ in verdicts) == 600


async def test_requests_do_not_wait_for_a_frozen_redis() -> None:
    """A check falls back locally after its timeout, and later checks fall back immediately.

    A charge that timed out still counts as charged.
    """
    with Valkey() as server:
        async with (
            counters_client(direct_endpoints(server)) as slow_client,
            counters_client(direct_endpoints(server), timeout=0.05) as client,
        ):
            slow_client.submit("app x frozen")
            await slow_client.take_verdicts(1)
            server.freeze()
            start = time.monotonic()
            client.submit("app x frozen", units=5)
            ((wait, _),) = await client.take_verdicts(1)
            assert wait == CHECK_FAILED
            assert time.monotonic() - start >= 0.05
            assert not client.submit("app x frozen")
            assert client.shared.breaker.fault is StoreFault.TIMEOUT
            assert client.counters.redis_disconnected == 1
            server.thaw()
            await until(lambda: client.up)
            slow_client.submit("app x frozen", units=0)
            assert (await slow_client.take_verdicts(1))[0][1][0] == 6
            assert client.shared.breaker.doubted_until > time.monotonic()


async def test_an_idle_process_notices_a_frozen_redis(monkeypatch: pytest.MonkeyPatch) -> None:
    """Redis is reported as down even if no request needs it."""
    monkeypatch.setattr(shared_counters, "_PING_INTERVAL", 0.05)
    with Valkey() as server:
        async with counters_client(direct_endpoints(server)) as client:
            server.freeze()
            await until(lambda: client.counters.redis_disconnected == 1)
            server.thaw()
            await until(lambda: client.counters.redis_disconnected == 0)


async def test_a_stalled_process_reads_its_reply_before_timing_out() -> None:
    with Valkey() as server:
        async with counters_client(direct_endpoints(server)) as client:
            client.submit("app x stalled")
            client.shared._flush()
            wait_until(lambda: server.request("KEYS", "*stalled").startswith("*1"))
            server.request("PING")  # Valkey has sent its earlier replies by now.
            # After a stall, uvloop runs the overdue timers before it reads from sockets.
            client.shared._deadline = 0
            client.shared._check_timeout()
            assert (await client.take_verdicts(1))[0][0] == 0


async def test_the_timeout_applies_only_while_a_request_waits(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """A slow report neither opens the breaker nor extends the wait of a request behind it."""
    monkeypatch.setattr(shared_counters, "_BACKGROUND_TIMEOUT", 600)
    with Valkey() as server:
        async with counters_client(direct_endpoints(server), timeout=0.05) as client:
            server.freeze()
            assert client.shared.after_pending(lambda: None)
            await asyncio.sleep(0.2)
            assert client.submit("app x 1")
            assert (await client.take_verdicts(1))[0][0] == CHECK_FAILED
            server.thaw()


def test_redis_recovery_is_detected_within_2_seconds() -> None:
    """The next probe comes soon enough, however long the outage lasted."""
    breaker = RedisBreaker(60.0)
    longest = max(breaker.delay() for _ in range(1_000))
    # Allow for jitter and for a failing probe that is in flight when Redis returns.
    assert 1.2 * longest + shared_counters._CONNECT_TIMEOUT < 2


async def test_redis_is_used_again_after_a_restart() -> None:
    """When Redis is killed under load, checks in flight fall back locally."""
    with Valkey() as server:
        async with counters_client(direct_endpoints(server)) as client:
            for _ in range(10):
                client.submit("app x 1")
            server.kill()
            verdicts = await client.take_verdicts(10)
            assert all(wait in (0, CHECK_FAILED) for wait, _ in verdicts)
            await until(lambda: client.counters.redis_errors[StoreFault.REFUSED] >= 2)
            assert not client.submit("app x 1")
            server.start()
            await until(lambda: client.up)
            client.submit("app x 1")
            assert await client.take_verdicts(1) == [(0, [1, MINUTE])]


async def test_the_script_is_resent_after_noscript() -> None:
    """Nothing was charged on NOSCRIPT, so the check is retried with the script."""
    with Valkey() as server:
        async with counters_client(direct_endpoints(server)) as client:
            server.request("SCRIPT", "FLUSH")
            client.submit("app x 1")
            client.submit("app x 1")
            assert [used for _, (used, _) in await client.take_verdicts(2)] == [1, 2]
            assert client.up


@pytest.mark.parametrize(
    ("break_command", "repair_command", "expected_error"),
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
async def test_a_redis_that_rejects_writes_counts_as_unavailable(
    break_command: Sequence[str], repair_command: Sequence[str], expected_error: StoreFault
) -> None:
    """A Redis that is a replica or out of memory counts as unavailable."""
    with Valkey() as server:
        async with counters_client(direct_endpoints(server)) as client:
            server.request(*break_command)
            client.submit("app x 1")
            assert (await client.take_verdicts(1))[0][0] == CHECK_FAILED
            assert not client.submit("app x 1")
            assert client.shared.breaker.fault is expected_error
            await until(lambda: client.counters.redis_errors[expected_error] > 2)
            assert not client.up
            server.request(*repair_command)
            await until(lambda: client.up)


async def test_redis_is_not_used_while_loading() -> None:
    """After a LOADING error, Redis is not queried until it has finished."""
    with Valkey("--key-load-delay", "1000", "--loading-process-events-interval-bytes", "1024") as s:
        for start in range(0, 2_000, 100):
            pairs = " ".join(f"key-{number} value" for number in range(start, start + 100))
            s.request(f"MSET {pairs}")
        s.request("SAVE")
        s.kill()
        s.spawn()
        async with counters_client(direct_endpoints(s), up=False) as client:
            await until(lambda: client.shared.breaker.fault is StoreFault.LOADING)
            assert not client.submit("app x 1")
            await until(lambda: client.up)


async def test_redis_authentication() -> None:
    """The client logs in with a user and password. A wrong password is reported, not shown."""
    with Valkey("--requirepass", "right") as server:
        async with counters_client(direct_endpoints(server, password="right")) as client:
            client.submit("app x 1")
            assert (await client.take_verdicts(1))[0][0] == 0
        for password in (None, "wrong"):
            async with counters_client(
                direct_endpoints(server, password=password), up=False
            ) as client:
                await until(lambda: client.shared.breaker.fault is StoreFault.AUTH)


async def test_a_slow_redis_is_bypassed_until_it_recovers() -> None:
    """With 100 ms of latency, requests do not wait for Redis."""
    with Valkey() as server, Relay(server.port) as relay:
        async with counters_client(relayed_endpoints(relay), timeout=0.05) as client:
            relay.delay = 0.1
            client.submit("app x 1")
            assert (await client.take_verdicts(1))[0][0] == CHECK_FAILED
            await until(lambda: client.counters.redis_errors[StoreFault.TIMEOUT] > 2)
            assert not client.up
            relay.delay = 0.0
            await until(lambda: client.up)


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
async def test_a_reply_of_the_wrong_type(answer: bytes) -> None:
    """A server that sends an unexpected reply is not used."""
    with Valkey() as server, Relay(server.port) as relay:
        async with counters_client(relayed_endpoints(relay)) as client:
            relay.canned_response = answer
            client.submit("app x 1")
            assert (await client.take_verdicts(1))[0][0] == CHECK_FAILED
            await until(lambda: client.shared.breaker.fault is StoreFault.BAD_REPLY)
            relay.canned_response = None
            await until(lambda: client.up)


async def test_an_unreachable_redis_is_reported() -> None:
    """The reason distinguishes a refused connection from an unresolvable name."""
    for host, expected_error in (
        ("127.0.0.1", StoreFault.REFUSED),
        ("no-such-name.invalid", StoreFault.DNS),
    ):
        endpoints = RedisTarget("standalone", (RedisAddress(host, free_port()),))
        async with counters_client(endpoints, up=False) as client:
            await until(lambda: client.shared.breaker.fault is not None)
            assert client.shared.breaker.fault in (expected_error, StoreFault.TIMEOUT)
            assert not client.submit("app x 1")


async def test_local_counts_apply_after_a_redis_clock_jump() -> None:
    """A clock jump empties the windows in Redis, so local counts are enforced as well."""
    with Valkey() as server, Relay(server.port) as relay:
        async with counters_client(relayed_endpoints(relay)) as client:
            for _ in range(2):
                client.submit("app x 1")
                await client.take_verdicts(1)
            assert client.shared.breaker.doubted_until == 0
            relay.canned_response = b"*4\r\n:99999999999999999\r\n:0\r\n:1\r\n:60000000\r\n"
            client.submit("app x 1")
            await client.take_verdicts(1)
            assert client.shared.breaker.doubted_until > time.monotonic()
            assert client.counters.redis_errors[StoreFault.CLOCK_JUMP] == 1


async def test_checks_fall_back_locally_when_the_queue_is_full() -> None:
    """The queue is bounded, and a check that finds it full does not wait."""
    with Valkey() as server:
        async with counters_client(direct_endpoints(server)) as client:
            accepted = [client.submit("app x 1", limit=10**6) for _ in range(10_000)]
            assert accepted.count(False) == 10_000 - 8_192
            answers = await client.take_verdicts(8_192)
            assert all(wait in (0, CHECK_FAILED) for wait, _ in answers)


async def test_only_repeated_timeouts_at_startup_are_logged(
    caplog: pytest.LogCaptureFixture,
) -> None:
    with Valkey() as server:
        counters = Counters()
        # No probe can meet a negative timeout.
        redis = SharedCounters(direct_endpoints(server), "east", -1.0, 60.0, counters)
        redis.start()
        try:
            await redis.tried.wait()
            assert "cannot connect" not in caplog.text
            await until(lambda: counters.redis_errors[StoreFault.TIMEOUT] >= 4)
            assert caplog.text.count("cannot connect") == 1
        finally:
            await redis.stop()
