"""The one decision whether a request may be sent again."""

import pytest

from smartgw.routing.clusters.retries import (
    MAX_TUNNEL_FAILURES,
    RULES,
    AttemptFailure,
    Replay,
    RequestKind,
    may_retry,
)

NOTHING_PROCESSED = {
    AttemptFailure.UNPROCESSED,
    AttemptFailure.NOT_SERVED,
    AttemptFailure.TUNNEL_REFUSED,
    AttemptFailure.CAP_REFUSED,
}


def retried(kind: RequestKind, replay: Replay, tunnel_failures: int = 1) -> set[AttemptFailure]:
    return {
        failure for failure in AttemptFailure if may_retry(failure, kind, replay, tunnel_failures)
    }


def test_a_write_is_sent_again_only_if_no_app_has_processed_it() -> None:
    assert retried(RequestKind.WRITE, Replay.READY) == NOTHING_PROCESSED


def test_a_read_is_sent_again_after_failures_of_tunnels_hosts_and_clusters() -> None:
    more = {
        AttemptFailure.TUNNEL_LOST,
        AttemptFailure.CLOSED,
        AttemptFailure.SILENT,
        AttemptFailure.STUCK,
        AttemptFailure.CLUSTER_FAILED,
    }
    assert retried(RequestKind.READ, Replay.READY) == NOTHING_PROCESSED | more


def test_an_inference_call_is_sent_again_only_if_its_server_has_stopped_working_on_it() -> None:
    more = {AttemptFailure.TUNNEL_LOST, AttemptFailure.MODEL_FAILED}
    assert retried(RequestKind.REPEATABLE, Replay.READY) == NOTHING_PROCESSED | more


@pytest.mark.parametrize("kind", RequestKind)
def test_a_retry_needs_the_whole_request(kind: RequestKind) -> None:
    assert retried(kind, Replay.IMPOSSIBLE) == set()
    assert retried(kind, Replay.UPLOADING) == {AttemptFailure.UNPROCESSED}


def test_repeated_tunnel_failures_end_only_the_retries_on_tunnels() -> None:
    before = retried(RequestKind.READ, Replay.READY, MAX_TUNNEL_FAILURES - 1)
    after = retried(RequestKind.READ, Replay.READY, MAX_TUNNEL_FAILURES)
    assert before - after == {AttemptFailure.TUNNEL_REFUSED, AttemptFailure.TUNNEL_LOST}


def test_only_a_request_that_may_have_been_processed_uses_the_retry_budget() -> None:
    budgeted = {failure for failure, rule in RULES.items() if rule.budgeted}
    assert budgeted == {
        AttemptFailure.TUNNEL_LOST,
        AttemptFailure.CLOSED,
        AttemptFailure.SILENT,
        AttemptFailure.STUCK,
        AttemptFailure.MODEL_FAILED,
    }
