"""Which NATS servers and replicas are reported as unhealthy."""

from typing import Any

import pytest

from smartgw.control.health.nats import (
    BucketStatus,
    Observation,
    evaluate_servers,
    isolated,
    replica_findings,
)


def observation(name: str, missing: str = "", error: str = "") -> Observation:
    return Observation(name, f"{name}:4222", error, frozenset(missing))


@pytest.mark.parametrize(
    ("observations", "states", "to_leave"),
    [
        ([observation("a"), observation("b"), observation("c")], "up up up", ""),
        (
            [observation("a", "bc"), observation("b", "a"), observation("c", "a")],
            "partitioned up up",
            "a",
        ),
        (
            [observation("a", "b"), observation("b", "a"), observation("c")],
            "partitioned partitioned up",
            "",
        ),
        (
            [observation("a", error="no response"), observation("b", "a"), observation("c", "a")],
            "unreachable up up",
            "",
        ),
        ([observation("a", error="no response"), observation("a"), observation("b")], "up up", ""),
    ],
    ids=["healthy", "isolated", "one route", "frozen", "second address"],
)
def test_server_states(observations: list[Observation], states: str, to_leave: str) -> None:
    servers = evaluate_servers(observations)
    assert [server.state for server in servers] == states.split()
    assert isolated(servers) == set(to_leave)


@pytest.mark.parametrize(
    ("peer", "state"),
    [
        ({"current": True, "active": 10**8}, "current"),
        ({"current": False, "active": 10**8, "lag": 900}, "behind"),
        ({"current": True, "active": 5 * 10**9}, "offline"),
        ({"current": False, "active": 0}, "offline"),
        ({"current": False, "active": 10**8, "offline": True}, "offline"),
    ],
)
def test_replica_states(peer: dict[str, Any], state: str) -> None:
    cluster = {"leader": "a", "replicas": [{"name": "b", **peer}]}
    bucket = BucketStatus.parse("smartgw", {"config": {"num_replicas": 2}, "cluster": cluster}, "a")
    assert [replica.state for replica in bucket.replicas] == ["leader", state]
    assert bucket.degraded == (state == "offline")
    expected = [] if state == "current" else [("b", f"has no current replica of smartgw ({state})")]
    assert [
        (name, finding.facts["why"]) for name, finding in replica_findings([bucket])
    ] == expected
