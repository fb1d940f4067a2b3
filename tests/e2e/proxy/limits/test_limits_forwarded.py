"""Rate limits for requests that one cluster forwards to another."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.clusters.federation import Federation
from tests.support.gateways.gateway import wait_until
from tests.support.limits.rate_limits import rate_limit_values, send_gets, statuses

LIMIT = 12


@pytest.fixture(scope="module")
def federation(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Federation]:
    folder: Path = tmp_path_factory.mktemp("limits")
    settings = {"rate_limits": {"requests": LIMIT}, "proxy": {"trusted_proxies": ["127.0.0.1/32"]}}
    with Federation(folder, settings=settings) as federation:
        yield federation


def test_a_caller_is_charged_where_it_is_served(federation: Federation) -> None:
    """A caller has one window in the serving cluster, whichever gateway it connects to."""
    app = federation.app("c2")
    federation.host("c2", app)
    hostname = federation.hostname(app)
    caller = "X-Forwarded-For: 192.0.2.1"
    answers = [
        answer
        for entry_cluster in ("c1", "c2", "c3")
        for answer in send_gets(federation.gateways[entry_cluster], hostname, caller, count=4)
    ]
    assert statuses(answers) == [200] * LIMIT
    assert [rate_limit_values(answer)[:2] for answer in answers] == [
        (LIMIT, remaining) for remaining in range(LIMIT - 1, -1, -1)
    ]
    for entry_cluster in ("c1", "c2", "c3"):
        (refused,) = send_gets(federation.gateways[entry_cluster], hostname, caller)
        assert refused.status == 429
        assert rate_limit_values(refused)[:2] == (LIMIT, 0)
        assert int(refused.header("retry-after")) <= 60
    # A different caller on the same gateways has its own window.
    assert statuses(
        send_gets(federation.gateways["c1"], hostname, "X-Forwarded-For: 192.0.2.2")
    ) == [200]


def test_clients_of_unlisted_cluster_keep_their_own_address(federation: Federation) -> None:
    """Clients are never identified by their gateway's address, even on an existing peer
    connection. The app sees each client's address, and each client has its own window.
    """
    app = federation.app("c2")
    hosts = [federation.host(cluster_id, app) for cluster_id in ("c1", "c2")]
    gateway, hostname = federation.gateways["c1"], federation.hostname(app)
    callers = [f"198.51.100.{n}" for n in range(3 * LIMIT)]
    assert gateway.request(hostname).status == 200  # opens a peer connection
    try:
        federation.update_directory("c1")
        for caller in callers:
            (answer,) = send_gets(gateway, hostname, f"X-Forwarded-For: {caller}")
            assert answer.status == 200
            assert rate_limit_values(answer)[:2] == (LIMIT, LIMIT - 1)
    finally:
        federation.update_directory()
    forwarded_for = {r.header("x-forwarded-for") for host in hosts for r in host.upstream.requests}
    assert forwarded_for == {"127.0.0.1", *callers}


def test_entry_gateway_limits_forwarded_requests(federation: Federation) -> None:
    """The entry gateway also counts forwarded requests, and rejects those over the limit."""
    app = federation.app("c2")
    host = federation.host("c2", app)
    caller = "X-Forwarded-For: 192.0.2.3"
    gateway = federation.gateways["c3"]
    answers = send_gets(gateway, federation.hostname(app), caller, count=LIMIT + 5)
    assert statuses(answers) == [200] * LIMIT + [429] * 5
    assert len(host.upstream.requests) == LIMIT
    received = federation.metric("c2", "smartgw_forward_tokens_accepted_total")
    send_gets(gateway, federation.hostname(app), caller, count=5)
    assert federation.metric("c2", "smartgw_forward_tokens_accepted_total") == received
    wait_until(
        lambda: federation.metric("c3", 'smartgw_rate_limited_requests_total{window="app"}') >= 10
    )
