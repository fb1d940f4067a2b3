"""Queries the gateways of all clusters through a single gateway and formats the overview."""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any

from smartgw.cli import output
from smartgw.cli.client import ApiEndpoint, ask, ask_each, done

CLUSTER_HEADS = ("CLUSTER", "STATE", "GATEWAYS", "HOSTS", "APPS", "REQUESTS", "5XX")
GATEWAY_HEADS = ("GATEWAY", "STATE", "LAST SEEN", "RELEASE", "REDIS")
MAX_ROWS = 60
PATH = "/api/v3/installation"

Overview = Mapping[str, Any]
"""The body of `GET /api/v3/installation`."""


def read(endpoint: ApiEndpoint) -> Overview:
    """Fetch the installation overview from a gateway. Raises CommandError on failure."""
    answer = ask(endpoint, "GET", PATH)
    if answer.status != 404:
        overview: Overview = done(answer)
        return overview
    # Older gateways cannot query other gateways.
    return {"answered_by": "", "connected": False, "clusters": [], "gateways": []}


def name_of(gateway: Mapping[str, Any]) -> str:
    """Return the `cluster/gateway` name of an overview entry."""
    return f"{gateway['cluster']}/{gateway['gateway']}"


def merge(overviews: Sequence[Overview]) -> Overview:
    """Merge several overviews, keeping the most recent report for each gateway."""
    gateways: dict[str, Mapping[str, Any]] = {}
    rows = (gateway for overview in overviews for gateway in overview["gateways"])
    for gateway in sorted(rows, key=lambda one: (not one["stats"], one["last_seen_seconds"])):
        gateways.setdefault(name_of(gateway), gateway)
    clusters = {one["id"]: one for overview in overviews for one in overview["clusters"]}
    return {
        "connected": any(overview["connected"] for overview in overviews),
        "clusters": list(clusters.values()),
        "gateways": [gateways[name] for name in sorted(gateways)],
    }


def others(
    answered: Sequence[tuple[ApiEndpoint, Overview]], *, every_gateway: bool = False
) -> tuple[list[ApiEndpoint], list[str]]:
    """Find the gateways to query by relay, in addition to those that responded directly.

    Returns:
        One responsive gateway per remaining cluster (or all of them, with `every_gateway`), and the
        clusters in which no gateway responds.
    """
    direct = {overview["answered_by"] for _, overview in answered}
    covered = {name.partition("/")[0] for name in direct}
    relayed: dict[str, ApiEndpoint] = {}
    for endpoint, overview in answered:
        for gateway in sorted(overview["gateways"], key=lambda one: one["state"] != "ready"):
            name = name_of(gateway)
            wanted = every_gateway or gateway["cluster"] not in covered
            if wanted and gateway["stats"] and name not in direct:
                relayed.setdefault(name, replace(endpoint, relay_to=name, name=name))
                covered.add(gateway["cluster"])
    merged = merge([overview for _, overview in answered])
    clusters = {one["id"] for one in merged["clusters"] if one["state"] != "gone"}
    clusters |= {
        one["cluster"]
        for one in merged["gateways"]
        if one["state"] != "stopped" and not one["remote"]
    }
    return list(relayed.values()), sorted(clusters - covered)


def everywhere(
    endpoints: Sequence[ApiEndpoint], *, every_gateway: bool = False
) -> tuple[list[ApiEndpoint], list[str]]:
    """Return `endpoints` plus the relayed endpoints, and the clusters that cannot be queried."""
    if len(endpoints) > 1 and not every_gateway:
        # Several endpoints mean a demo, which already has one endpoint per cluster.
        return list(endpoints), []
    found = ask_each(endpoints, read)
    answered = [pair for pair in zip(endpoints, found, strict=True) if "error" not in pair[1]]
    relayed, missing = others(answered, every_gateway=every_gateway)
    direct = [
        replace(endpoint, name=overview.get("answered_by", ""))
        for endpoint, overview in zip(endpoints, found, strict=True)
    ]
    return [*direct, *relayed], missing


def warn_of_missing(command: str, clusters: Sequence[str]) -> None:
    """Print a warning that the output does not cover these clusters."""
    if clusters:
        output.complain(
            f"smartgw {command}",
            f"the output does not cover {', '.join(clusters)}, where no gateway responds over "
            "NATS; see smartgw status",
        )


def clusters_rows(
    overview: Overview, problems: Iterable[Mapping[str, Any]]
) -> Iterator[tuple[str, ...]]:
    """Yield a table row for each cluster, in the order of CLUSTER_COLUMNS."""
    states = {one["id"]: one["state"] for one in overview["clusters"]}
    for problem in problems:
        if problem["id"] == "cluster_unreachable" and problem["resolved_at"] is None:
            states[problem["subject"]["name"]] = "unreachable"
    for cluster, (gateways, total) in _by_cluster(overview).items():
        counted = _count(gateways, total, connected=overview["connected"])
        yield cluster, states.get(cluster, "alone"), counted, *_figures(gateways)


def _by_cluster(overview: Overview) -> dict[str, tuple[list[Mapping[str, Any]], int]]:
    """Return the gateways of each cluster, and how many the cluster should have."""
    listed = {one["id"]: one["addresses"] for one in overview["clusters"]}
    members: dict[str, list[Mapping[str, Any]]] = {cluster: [] for cluster in listed}
    for gateway in overview["gateways"]:
        # Remote gateways serve other clients, so they add no redundancy to their cluster.
        if gateway["stats"] or not gateway["remote"]:
            members.setdefault(gateway["cluster"], []).append(gateway)
    found = {}
    for cluster, gateways in members.items():
        running = sum(one["state"] != "stopped" for one in gateways)
        # A stopped gateway has usually been replaced, so count it only if the cluster would
        # otherwise lack redundancy.
        found[cluster] = gateways, max(running, min(2, len(gateways)), listed.get(cluster, 0))
    return found


def _count(gateways: Sequence[Mapping[str, Any]], total: int, *, connected: bool) -> str:
    if connected and total and not gateways:
        # The gateways may be down or use a different NATS. `cluster_unreachable` shows which.
        return "no reports"
    ready = sum(one["state"] == "ready" for one in gateways)
    unknown = 0 if connected else total - sum(one["state"] != "unknown" for one in gateways)
    if unknown:
        return f"{ready} ready, {unknown} unknown" if ready else "unknown"
    return f"{ready} of {total} ready"


def _figures(gateways: Sequence[Mapping[str, Any]]) -> tuple[str, str, str, str]:
    figures = [one["stats"] for one in gateways if one["stats"]]
    if not figures:
        return "-", "-", "-", "-"
    # Each gateway has its own view of the same hosts.
    fullest = max(figures, key=lambda one: (one["hosts"], one["healthy_hosts"]))
    return (
        f"{fullest['healthy_hosts']} of {fullest['hosts']} healthy",
        str(max(one["apps"] for one in figures)),
        f"{sum(one['requests'] for one in figures):,}",
        f"{sum(one['failed'] for one in figures):,}",
    )


def warnings(overview: Overview) -> Iterator[str]:
    """Yield a warning for each cluster that has gateways down or has lost its redundancy."""
    if not overview["connected"]:
        return
    for cluster, (gateways, total) in _by_cluster(overview).items():
        ready = [one["gateway"] for one in gateways if one["state"] == "ready"]
        down = [one["gateway"] for one in gateways if one["state"] in ("not_responding", "silent")]
        if down:
            more = f" and {len(down) - 5} more" if down[5:] else ""
            yield f"No response from {', '.join(down[:5])}{more} in cluster {cluster}."
        if total > 1 and len(ready) == 1:
            yield f"Cluster {cluster} has lost its gateway redundancy: only {ready[0]} is ready."
        elif gateways and not ready:
            yield f"Cluster {cluster} has no ready gateway."


def gateways_table(overview: Overview) -> Iterable[str]:
    """Return a table of gateways, starting with those that are not ready."""
    gateways = sorted(overview["gateways"], key=lambda one: one["state"] == "ready")
    rows = [
        (
            name_of(one),
            one["state"].replace("_", " ") + (" (remote)" if one["remote"] else ""),
            "now" if one["stats"] else f"{output.duration(one['last_seen_seconds'])} ago",
            one["release"] or "-",
            _redis(one["stats"] and one["stats"]["redis"]),
        )
        for one in gateways
    ]
    nothing = "This gateway is too old to list the gateways; upgrade it."
    return output.listing(GATEWAY_HEADS, rows, nothing, MAX_ROWS)


def _redis(redis: Mapping[str, Any] | None) -> str:
    if redis is None:
        return "-"
    if redis["kind"] == "memory":
        return "not used"
    return f"{'up' if redis['available'] else 'DOWN'} ({redis['servers'] or 'embedded'})"
