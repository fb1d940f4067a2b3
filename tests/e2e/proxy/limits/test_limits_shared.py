"""Rate limits that several gateways share in a real Valkey, and the fallback when it is down."""

import json
import time
from collections.abc import Iterator

import pytest

from tests.support.clients.concurrent_requests import send_concurrently
from tests.support.gateways.gateway import Cluster, Gateway, wait_until
from tests.support.gateways.generations import metric
from tests.support.gateways.policy_gateway import PolicyGateway
from tests.support.limits.rate_limits import new_caller, rate_limit_values, send_gets, statuses
from tests.support.processes.servers import Valkey
from tests.support.services.relays import Relay

TRUSTED_PROXY_SETTINGS = {"proxy": {"trusted_proxies": ["127.0.0.1/32"]}}


@pytest.fixture(scope="module")
def valkey() -> Iterator[Valkey]:
    with Valkey() as server:
        yield server


@pytest.fixture(scope="module")
def relay(valkey: Valkey) -> Iterator[Relay]:
    with Relay(valkey.port) as relay:
        yield relay


@pytest.fixture(scope="module")
def limits_cluster() -> Iterator[Cluster]:
    cluster = Cluster("shared")
    try:
        yield cluster
    finally:
        cluster.stop()


LISTED_APP = "shared-listed"
EXACT_APP = "shared-exact"
"""An app with such a small limit that all of its requests wait for Redis."""


@pytest.fixture(scope="module")
def gateway_trio(limits_cluster: Cluster, relay: Relay) -> list[Gateway]:
    """Three gateways with default limits that share one Redis server."""
    changes = {
        "rate_limits": {"requests": 600, "unknown_hostname_requests": 100, "api_requests": 600},
        # Checks must not time out on a busy machine, because they would fall back to local
        # counting.
        "redis": {"servers": [f"valkey://127.0.0.1:{relay.port}"], "timeout": 1},
        **TRUSTED_PROXY_SETTINGS,
    }
    listed: dict[str, dict[str, object]] = {
        LISTED_APP: {"origins": ["https://b.example"], "limit": 100},
        EXACT_APP: {"limit": 100},
    }
    return limits_cluster.start(*(PolicyGateway(limits_cluster, listed, changes) for _ in range(3)))


@pytest.fixture(autouse=True)
def wait_for_redis(gateway_trio: list[Gateway]) -> None:
    """Wait before each test until all gateways are using Redis."""
    wait_until(lambda: all(metric(gateway, "smartgw_redis_up") for gateway in gateway_trio))


def local_fallback_count(gateways: list[Gateway]) -> float:
    """Return the number of rate limit decisions that the gateways made without Redis."""
    return sum(metric(gateway, "smartgw_rate_limit_local_fallbacks_total") for gateway in gateways)


@pytest.mark.parametrize("time", range(2))
def test_50_callers_over_3_processes(
    limits_cluster: Cluster, gateway_trio: list[Gateway], time: int
) -> None:
    """With 50 concurrent clients of one key on 3 processes and 600 requests remaining,
    600 are admitted, plus at most 2% (6.8) and one for each Redis timeout.
    """
    host = limits_cluster.host()
    before = local_fallback_count(gateway_trio)
    results = send_concurrently(gateway_trio, host, new_caller(), 50, 14)
    assert results.count(200) + results.count(429) == 700
    # Checks time out only if the machine stalls Redis for a full second.
    assert 600 <= results.count(200) <= 612 + local_fallback_count(gateway_trio) - before


def test_gateways_share_one_counter(limits_cluster: Cluster, gateway_trio: list[Gateway]) -> None:
    """All gateways share one counter, which is exact for a small limit, even in preflights."""
    host = limits_cluster.host(app=LISTED_APP)
    caller = new_caller()
    for number, gateway in enumerate(gateway_trio * 2):
        (answer,) = send_gets(gateway, host.hostname, caller)
        assert rate_limit_values(answer)[:2] == (100, 99 - number)
    preflight = (caller, "Origin: https://a.example", "Access-Control-Request-Method: PUT")
    for gateway in gateway_trio:
        answer = gateway.request(host.hostname, "/", "OPTIONS", *preflight)
        assert answer.status == 204
        assert rate_limit_values(answer)[:2] == (100, 94)


def test_ordinary_requests_do_not_wait_for_redis(
    limits_cluster: Cluster, gateway_trio: list[Gateway]
) -> None:
    """Requests are reported afterward, and the other gateways' headers catch up."""
    host = limits_cluster.host()
    first, second, _ = gateway_trio
    deferred = "smartgw_rate_limit_deferred_requests_total"
    before = metric(first, deferred)
    callers = (f"X-Forwarded-For: 10.1.{number // 256}.{number % 256}" for number in range(65_536))

    def defers() -> bool:
        for _ in range(20):
            assert statuses(send_gets(first, host.hostname, next(callers))) == [200]
        return metric(first, deferred) >= before + 20

    wait_until(defers)
    caller = new_caller()
    answers = send_gets(first, host.hostname, caller, count=50)
    assert [rate_limit_values(answer)[1] for answer in answers] == list(range(599, 549, -1))
    expected = iter(range(549, 0, -1))
    wait_until(
        lambda: rate_limit_values(send_gets(second, host.hostname, caller)[0])[1] == next(expected)
    )


def test_unknown_hostnames_share_a_cluster_wide_counter(gateway_trio: list[Gateway]) -> None:
    """The gateways share one counter for all unknown hostnames."""
    caller = new_caller()
    results = [
        send_gets(gateway_trio[number % 3], f"none-{number}.smart-app.test", caller)[0].status
        for number in range(103)
    ]
    assert results == [404] * 100 + [429] * 3


def test_flood_of_rejected_requests_never_reaches_redis(
    limits_cluster: Cluster, gateway_trio: list[Gateway]
) -> None:
    """A rejected caller is rejected locally until its retry time, without querying Redis."""
    host = limits_cluster.host()
    caller = new_caller()
    gateway = gateway_trio[0]
    assert statuses(send_gets(gateway, host.hostname, caller, count=601)) == [200] * 600 + [429]
    before = metric(gateway, "smartgw_redis_checks_total")
    assert set(statuses(send_gets(gateway, host.hostname, caller, count=200))) == {429}
    # The gateway may still renew its lease once.
    assert metric(gateway, "smartgw_redis_checks_total") <= before + 2


def test_apps_are_served_while_redis_is_down(
    limits_cluster: Cluster, gateway_trio: list[Gateway], valkey: Valkey
) -> None:
    """R46: while Redis is down, each process counts locally and no request waits. The outage is
    reported, and Redis is used again when it recovers.
    """
    host = limits_cluster.host()
    caller = new_caller()
    gateway = gateway_trio[0]
    assert rate_limit_values(send_gets(gateway, host.hostname, caller, count=3)[-1])[1] == 597
    valkey.kill()
    try:
        wait_until(lambda: metric(gateway, "smartgw_redis_up") == 0)
        fallbacks = metric(gateway, "smartgw_rate_limit_local_fallbacks_total")
        answers = send_gets(gateway, host.hostname, caller, count=100)
        assert statuses(answers) == [200] * 100
        # The gateway still counts the requests that it admitted earlier.
        assert rate_limit_values(answers[0])[1] == 596
        assert metric(gateway, "smartgw_rate_limit_local_fallbacks_total") == fallbacks + 100, (
            "none has waited"
        )
        wait_until(lambda: "redis_down" in gateway.problems())
        status, body = gateway.internal("/readyz")
        assert status == 200
        assert any("redis_down" in line for line in json.loads(body)["degraded"])
    finally:
        valkey.start()
    wait_until(lambda: metric(gateway, "smartgw_redis_up") == 1)
    # Redis has lost its data, but each gateway still counts the requests that it admitted.
    assert statuses(send_gets(gateway, host.hostname, caller, count=500)).count(200) == 497


def test_slow_redis_is_bypassed(
    limits_cluster: Cluster, gateway_trio: list[Gateway], relay: Relay
) -> None:
    """When Redis is too slow, a few requests wait for the timeout and later requests skip
    Redis.
    """
    host = limits_cluster.host()
    caller = new_caller()
    gateway = gateway_trio[0]
    relay.delay = 1.6
    try:
        send_gets(gateway, host.hostname, caller)
        wait_until(lambda: metric(gateway, "smartgw_redis_up") == 0)
        fallbacks = metric(gateway, "smartgw_rate_limit_local_fallbacks_total")
        assert statuses(send_gets(gateway, host.hostname, caller, count=50)) == [200] * 50
        assert metric(gateway, "smartgw_rate_limit_local_fallbacks_total") == fallbacks + 50, (
            "none has waited"
        )
        assert metric(gateway, 'smartgw_redis_errors_total{reason="timeout"}') >= 1
    finally:
        relay.delay = 0.0


def test_client_disconnect_during_redis_check(
    limits_cluster: Cluster, gateway_trio: list[Gateway], valkey: Valkey
) -> None:
    """A client that disconnects or sends garbage during the Redis check affects no other
    client.
    """
    host = limits_cluster.host(app=EXACT_APP)
    gateway = gateway_trio[0]
    request = f"POST / HTTP/1.1\r\nHost: {host.hostname}\r\nTransfer-Encoding: chunked\r\n\r\n"
    valkey.freeze()
    try:
        with gateway.downstream() as client:
            client.send(request.encode())
            client.reset()
        with gateway.downstream() as client:
            client.send(request.encode())
            time.sleep(0.02)
            client.send(b"nonsense\r\n")
            answer = client.read_response()
            assert answer.status == 400
            assert rate_limit_values(answer)[0] == 100
    finally:
        valkey.thaw()
    assert statuses(send_gets(gateway, host.hostname)) == [200]
    assert "Traceback" not in gateway.log()
