"""How `smartgw status` counts the gateways of a cluster."""

import pytest

from smartgw.client.installation import cluster_rows, warnings


@pytest.mark.parametrize(
    ("states", "addresses", "connected", "cell", "warning"),
    [
        (["ready", "ready"], 1, True, "2 of 2 ready", ""),
        (["ready", "stopped"], 1, True, "1 of 2 ready", "lost its gateway redundancy"),
        (["ready", "ready", "stopped"], 1, True, "2 of 2 ready", ""),
        (["ready", "ready", "silent"], 1, True, "2 of 3 ready", "No response from g2"),
        (["ready"], 2, True, "1 of 2 ready", "lost its gateway redundancy"),
        (["drained"], 1, True, "0 of 1 ready", "no ready gateway"),
        (["ready", "unknown"], 1, False, "1 ready, 1 unknown", ""),
        ([], 1, False, "unknown", ""),
        ([], 1, True, "no reports", ""),
    ],
)
def test_gateways_of_a_cluster(
    states: list[str], addresses: int, connected: bool, cell: str, warning: str
) -> None:
    gateways = [
        {"cluster": "east", "gateway": f"g{n}", "state": state, "remote": False, "stats": None}
        for n, state in enumerate(states)
    ]
    clusters = [{"id": "east", "state": "active", "addresses": addresses}]
    overview = {"connected": connected, "clusters": clusters, "gateways": gateways}
    assert [row[2] for row in cluster_rows(overview, ())] == [cell]
    text = " ".join(warnings(overview))
    assert warning in text if warning else not text


def test_a_gateway_that_is_not_ready_says_why() -> None:
    gateway = {"cluster": "east", "gateway": "g1", "state": "not_ready", "remote": False}
    gateways = [gateway | {"stats": {"missing": ["nats: not connected"]}}]
    clusters = [{"id": "east", "state": "active", "addresses": 1}]
    overview = {"connected": True, "clusters": clusters, "gateways": gateways}
    assert "g1 is not ready (nats: not connected)." in warnings(overview)
