"""What the client of an explained request would get."""

from typing import Any

import pytest

from smartgw.control.live_status import LiveState, Status
from smartgw.features.traffic.verdict import Peer, peer_of, verdict_of

OWNER = {"role": "owner", "cluster": "west", "circuit_open": False, "hosts": []}
LOCAL = {"role": "local", "cluster": "east", "circuit_open": False, "hosts": [{"suspect": False}]}


def explanation(*attempts: dict[str, Any], **changes: Any) -> dict[str, Any]:
    fields = {"outcome": "forwarded", "reason": None, "depends_on": [], "cluster": "east"}
    return {**fields, "attempts": list(attempts), **changes}


@pytest.mark.parametrize(
    ("attempts", "west", "expected"),
    [
        ([OWNER], Peer.HAS_HOST, ("ok", None, "west")),
        ([OWNER], Peer.UNREACHABLE, ("fails", 502, None)),
        ([OWNER], Peer.HAS_NO_HOST, ("fails", 503, None)),
        ([OWNER], Peer.UNKNOWN, ("unknown", None, None)),
        ([OWNER, LOCAL], Peer.UNREACHABLE, ("at_risk", None, "east")),
        ([OWNER, LOCAL], Peer.HAS_NO_HOST, ("at_risk", None, "east")),
        ([LOCAL, OWNER], Peer.UNREACHABLE, ("ok", None, "east")),
        ([{**LOCAL, "hosts": [{"suspect": True}]}], Peer.UNKNOWN, ("at_risk", None, "east")),
    ],
)
def test_the_request_is_followed_into_other_clusters(
    attempts: list[dict[str, Any]], west: Peer, expected: tuple[Any, ...]
) -> None:
    verdict = verdict_of(explanation(*attempts), {"west": west}, None)
    assert (verdict.state, verdict.status, verdict.cluster) == expected


def test_a_request_that_waits_for_a_host_has_not_failed_yet() -> None:
    waiting = explanation(outcome="refused", reason="no_upstream", waits_for_host=True)
    verdicts = [
        verdict_of(waiting, {}, None),
        verdict_of(explanation(OWNER), {"west": peer_of(waiting)}, None),
        verdict_of(explanation(OWNER, waits_for_host=True), {"west": Peer.HAS_NO_HOST}, None),
    ]
    assert {(verdict.state, verdict.status) for verdict in verdicts} == {("depends", 503)}
    served = verdict_of(explanation(OWNER, waits_for_host=True), {"west": Peer.HAS_HOST}, None)
    assert served.state == "ok"


def test_a_password_does_not_hide_an_outage() -> None:
    guarded = explanation(OWNER, outcome="depends", depends_on=["the password"])
    assert verdict_of(guarded, {"west": Peer.HAS_HOST}, None).state == "depends"
    assert verdict_of(guarded, {"west": Peer.UNREACHABLE}, None).status == 502


def test_a_host_that_answers_with_errors_is_not_ok() -> None:
    failing = Status(state=LiveState.DOWN, reason="requests_failing", message="It fails.", since=0)
    verdict = verdict_of(explanation(LOCAL, outcome="served"), {}, failing)
    assert (verdict.state, verdict.message) == ("at_risk", "A host serves this request. It fails.")


def test_a_cluster_that_would_only_forward_has_no_host() -> None:
    assert peer_of(explanation(OWNER)) is Peer.HAS_NO_HOST
    assert peer_of(explanation(OWNER, LOCAL)) is Peer.HAS_HOST
    assert peer_of(explanation(outcome="refused", reason="rate_limited")) is Peer.UNKNOWN
