"""Decides whether an installation is healthy, from the JSON values of the API."""

from collections.abc import Mapping
from typing import Any

type Overview = Mapping[str, Any]
"""The body of `GET /api/v3/gateways`, with only the gateways that have reported."""


def by_cluster(overview: Overview) -> dict[str, tuple[list[Mapping[str, Any]], int]]:
    """Return the gateways of each cluster, and how many it should have."""
    expected_counts = {entry["id"]: entry["addresses"] for entry in overview["clusters"]}
    members: dict[str, list[Mapping[str, Any]]] = {cluster: [] for cluster in expected_counts}
    for gateway in overview["gateways"]:
        # Remote gateways serve other clients, so they add no redundancy to their cluster.
        if gateway["stats"] or not gateway["remote"]:
            members.setdefault(gateway["cluster"], []).append(gateway)
    result = {}
    for cluster, gateways in members.items():
        running = sum(entry["state"] != "stopped" for entry in gateways)
        # A stopped gateway has usually been replaced, so count it only if the cluster would
        # otherwise lack redundancy.
        result[cluster] = (
            gateways,
            max(running, min(2, len(gateways)), expected_counts.get(cluster, 0)),
        )
    return result


def lacks_gateways(overview: Overview) -> bool:
    """Return whether a cluster that has reported has fewer ready gateways than it should have."""
    return any(
        gateways and sum(entry["state"] == "ready" for entry in gateways) < total
        for gateways, total in by_cluster(overview).values()
    )


def are_all_ready(status: Mapping[str, Any], overview: Overview) -> bool:
    """Return whether every gateway is ready. `status` is that of the gateway that answered."""
    machines = status.get("machines") or {"total": 0, "down": ()}
    ready = sum(item["state"] == "ready" and not item["remote"] for item in overview["gateways"])
    # A machine counts as up once its NATS server runs, which is before its gateway is ready.
    lacks_machines = bool(machines["down"]) or ready < machines["total"]
    return status["readiness"]["ready"] and not lacks_machines and not lacks_gateways(overview)
