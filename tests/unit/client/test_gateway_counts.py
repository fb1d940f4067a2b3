"""How `smartgw status` counts the gateways of a cluster."""

import pytest

from smartgw.client.installation import cluster_rows, gateways_table
from smartgw.telemetry.installation_health import lacks_gateways


@pytest.mark.parametrize(
    ("states", "addresses", "connected", "cell", "lacking"),
    [
        (["ready", "ready"], 1, True, "2 of 2 ready", False),
        (["ready", "stopped"], 1, True, "1 of 2 ready", True),
        (["ready", "ready", "stopped"], 1, True, "2 of 2 ready", False),
        (["ready", "ready", "silent"], 1, True, "2 of 3 ready", True),
        (["ready"], 2, True, "1 of 2 ready", True),
        (["drained"], 1, True, "0 of 1 ready", True),
        (["ready", "unknown"], 1, False, "1 ready, 1 unknown", True),
        ([], 1, False, "unknown", False),
        ([], 1, True, "no reports", False),
    ],
)
def test_gateways_of_a_cluster(
    states: list[str], addresses: int, connected: bool, cell: str, lacking: bool
) -> None:
    gateways = [
        {"cluster": "east", "gateway": f"g{n}", "state": state, "remote": False, "stats": None}
        for n, state in enumerate(states)
    ]
    clusters = [{"id": "east", "state": "active", "addresses": addresses}]
    overview = {"connected": connected, "clusters": clusters, "gateways": gateways}
    assert [row[2] for row in cluster_rows(overview, ())] == [cell]
    assert lacks_gateways(overview) == lacking


def test_a_gateway_that_is_not_ready_says_why() -> None:
    gateway = {"cluster": "east", "gateway": "g1", "state": "not_ready", "remote": False}
    gateways = [
        gateway | {"release": "1", "stats": {"missing": ["nats: not connected"], "redis": None}}
    ]
    clusters = [{"id": "east", "state": "active", "addresses": 1}]
    overview = {"connected": True, "clusters": clusters, "gateways": gateways}
    assert "g1 is not ready (nats: not connected)." in gateways_table(overview)
