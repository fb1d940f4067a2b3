"""Rate limits for requests that one cluster forwards to another (contract 6.2, 6.5)."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.federation import Federation
from tests.support.gateway import wait_until
from tests.support.rate_limits import rate_limit_values, send_gets, statuses

LIMIT = 12


@pytest.fixture(scope="module")
def three(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Federation]:
    folder: Path = tmp_path_factory.mktemp("limits")
    settings = {"rate_limits": {"requests": LIMIT}, "proxy": {"trusted_proxies": ["127.0.0.1/32"]}}
    with Federation(folder, settings=settings) as three:
        yield three


def test_a_caller_is_charged_where_it_is_served(three: Federation) -> None:
    """6.5: a caller has one window in the serving cluster, whichever gateway it connects to."""
    app = three.app("c2")
    three.host("c2", app)
    hostname = three.hostname(app)
    caller = "X-Forwarded-For: 192.0.2.1"
    answers = [
        answer
        for at in ("c1", "c2", "c3")
        for answer in send_gets(three.gateways[at], hostname, caller, count=4)
    ]
    assert statuses(answers) == [200] * LIMIT
    assert [rate_limit_values(answer)[:2] for answer in answers] == [
        (LIMIT, left) for left in range(LIMIT - 1, -1, -1)
    ]
    for at in ("c1", "c2", "c3"):
        (refused,) = send_gets(three.gateways[at], hostname, caller)
        assert refused.status == 429
        assert rate_limit_values(refused)[:2] == (LIMIT, 0)
        assert int(refused.header("retry-after")) <= 60
    # A different caller on the same gateways has its own window.
    assert statuses(send_gets(three.gateways["c1"], hostname, "X-Forwarded-For: 192.0.2.2")) == [
        200
    ]


def test_clients_of_a_cluster_off_the_list_are_themselves(three: Federation) -> None:
    """4.5, 6.5: clients are never identified by their gateway's address, even on an existing peer
    connection. The app sees each client's address, and each client has its own window.
    """
    app = three.app("c2")
    hosts = [three.host(one, app) for one in ("c1", "c2")]
    gateway, hostname = three.gateways["c1"], three.hostname(app)
    callers = [f"198.51.100.{n}" for n in range(3 * LIMIT)]
    assert gateway.request(hostname).status == 200  # opens a peer connection
    try:
        three.follow("c1")
        for caller in callers:
            (answer,) = send_gets(gateway, hostname, f"X-Forwarded-For: {caller}")
            assert answer.status == 200
            assert rate_limit_values(answer)[:2] == (LIMIT, LIMIT - 1)
    finally:
        three.follow()
    told = {r.one("x-forwarded-for") for host in hosts for r in host.upstream.requests}
    assert told == {"127.0.0.1", *callers}


def test_no_gateway_is_a_free_amplifier(three: Federation) -> None:
    """6.5: the entry gateway also counts forwarded requests, and rejects those over the limit."""
    app = three.app("c2")
    host = three.host("c2", app)
    caller = "X-Forwarded-For: 192.0.2.3"
    gateway = three.gateways["c3"]
    answers = send_gets(gateway, three.hostname(app), caller, count=LIMIT + 5)
    assert statuses(answers) == [200] * LIMIT + [429] * 5
    assert len(host.upstream.requests) == LIMIT
    received = three.metric("c2", "smartgw_forward_tokens_accepted_total")
    send_gets(gateway, three.hostname(app), caller, count=5)
    assert three.metric("c2", "smartgw_forward_tokens_accepted_total") == received
    wait_until(
        lambda: three.metric("c3", 'smartgw_rate_limited_requests_total{window="app"}') >= 10
    )
