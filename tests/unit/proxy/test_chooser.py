"""Tests where the chooser sends a request that is in the middle of its first attempt."""

import pytest

from smartgw.base.errors import Reason
from smartgw.proxy.chooser import MAX_HOSTS_TRIED
from smartgw.routing.clusters.failover import AttemptOutcome
from smartgw.routing.clusters.retries import AttemptFailure
from smartgw.transport.exchange import Sent
from tests.support.in_process.scripted_router import Scenario, Script, ScriptedPool


def current_and_other(script: Script) -> tuple[ScriptedPool, ScriptedPool]:
    """Return the host that has the request, and the second host."""
    first, second = script.hosts
    return (first, second) if script.exchange.pool is first else (second, first)


def test_each_host_is_chosen_once_up_to_a_limit() -> None:
    script = Script(Scenario(b"POST", hosts=MAX_HOSTS_TRIED + 2))
    tried = script.exchange.track_attempts().tried = set()
    while (pool := script.targets.chooser.next_pool(script.exchange, None)) is not None:
        assert pool not in tried
        tried.add(pool)
    assert len(tried) == MAX_HOSTS_TRIED


@pytest.mark.parametrize(("suspect", "siblings", "cluster"), [(0, 1, ""), (1, 0, ""), (1, 1, "c1")])
def test_a_sibling_replaces_only_a_suspect_host(suspect: int, siblings: int, cluster: str) -> None:
    script = Script(Scenario(b"GET", hosts=1, tunneled=True, siblings=siblings))
    script.hosts[0].suspect = bool(suspect)
    pool = script.targets.chooser.next_pool(script.exchange, None)
    assert pool is not None
    assert pool.cluster_id == cluster


def test_a_lost_tunnel_keeps_its_host_while_another_tunnel_is_expected() -> None:
    script = Script(Scenario(b"GET", tunneled=True))
    chooser, (current, other) = script.targets.chooser, current_and_other(script)
    assert chooser.retry_pool(script.exchange, AttemptFailure.TUNNEL_LOST) is current
    current.ejected = current.reconnecting = True
    assert chooser.retry_pool(script.exchange, AttemptFailure.TUNNEL_LOST) is current
    current.reconnecting = False
    assert chooser.retry_pool(script.exchange, AttemptFailure.TUNNEL_LOST) is other
    other.ejected = True
    assert chooser.retry_pool(script.exchange, AttemptFailure.TUNNEL_LOST) is None


def test_a_silent_host_is_replaced_only_by_one_that_has_responded_recently() -> None:
    script = Script(Scenario(b"GET"))
    _, other = current_and_other(script)
    assert script.targets.chooser.retry_pool(script.exchange, AttemptFailure.SILENT) is other
    other.last_response = -60
    assert script.targets.chooser.retry_pool(script.exchange, AttemptFailure.SILENT) is None


@pytest.mark.parametrize("forwarded", [False, True])
def test_a_request_travels_only_one_hop(forwarded: bool) -> None:
    script = Script(Scenario(b"GET", tunneled=True, siblings=1, forwarded=forwarded))
    chooser, exchange = script.targets.chooser, script.exchange
    assert (chooser.retry_sibling(exchange) is None) == forwarded
    assert chooser.has_next_cluster(exchange, script.now) != forwarded


@pytest.mark.parametrize(
    ("method", "outcome", "moves_on"),
    [
        (b"GET", AttemptOutcome.REFUSED, True),
        (b"GET", AttemptOutcome.SUSPENDED, False),
        (b"GET", None, False),
        (b"POST", AttemptOutcome.REFUSED, False),
    ],
)
def test_the_outcome_and_not_the_error_decides_on_failover(
    method: bytes, outcome: AttemptOutcome | None, moves_on: bool
) -> None:
    script = Script(Scenario(method))
    attempt = script.targets.chooser.next_cluster(
        script.exchange, outcome, Reason.PEER_UNREACHABLE, peer_replied=False
    )
    assert (attempt is not None) == moves_on


@pytest.mark.parametrize(("sent", "moves_on"), [(Sent.NONE, True), (Sent.FULL, False)])
def test_only_a_read_that_was_sent_needs_retry_budget(sent: Sent, moves_on: bool) -> None:
    script = Script(Scenario(b"GET"))
    chooser = script.targets.chooser
    while chooser.failover.budget("shop").take(script.now):
        pass
    script.exchange.sent = sent
    attempt = chooser.next_cluster(
        script.exchange, AttemptOutcome.REFUSED, Reason.PEER_UNREACHABLE, peer_replied=False
    )
    assert (attempt is not None) == moves_on
