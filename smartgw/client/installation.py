"""Queries the gateways of all clusters through a single gateway and formats the overview."""

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, cast

from smartgw.client import output
from smartgw.client.client import ApiEndpoint, response_body, send_api_request
from smartgw.client.errors import CommandError
from smartgw.telemetry.installation_health import by_cluster

if TYPE_CHECKING:
    from smartgw.client.api_types import Gateway, GatewayList, ListedProblem, RedisUse

CLUSTER_COLUMNS = (
    "CLUSTER",
    "STATE",
    "GATEWAYS",
    "HOSTS",
    "HOSTED APPS",
    "REQUESTS SINCE START",
    "5XX",
)
GATEWAY_COLUMNS = ("GATEWAY", "STATE", "LAST SEEN", "RELEASE", "REDIS")
PATH = "/api/v3/gateways"

TENANT_TOKEN = "tenant_token"
"""The reason of the error that `fetch_overview` raises for a tenant-scoped token."""


def fetch_overview(endpoint: ApiEndpoint) -> GatewayList:
    """Fetch the clusters, and the gateways that have reported. Raises CommandError on failure."""
    overview: GatewayList = response_body(send_api_request(endpoint, "GET", PATH))
    if overview["answered_by"] is None:
        raise CommandError(
            "a tenant-scoped token cannot list the platform's gateways", reason=TENANT_TOKEN
        )
    return {**overview, "gateways": [row for row in overview["gateways"] if row["last_seen"]]}


def qualified_name(gateway: Gateway) -> str:
    """Return the `cluster/gateway` name of an overview entry."""
    return f"{gateway['cluster']}/{gateway['gateway']}"


def relayed_endpoints(
    endpoint: ApiEndpoint, overview: GatewayList, *, every_gateway: bool = False
) -> tuple[list[ApiEndpoint], list[str]]:
    """Find the gateways to query by relay, through the gateway that returned `overview`.

    Returns:
        One responsive gateway per remaining cluster (or all of them, with `every_gateway`), and the
        clusters in which no gateway responds.
    """
    direct = overview["answered_by"] or ""
    covered: set[str | None] = {direct.partition("/")[0]}
    relayed = []
    for gateway in sorted(overview["gateways"], key=lambda entry: entry["state"] != "ready"):
        name = qualified_name(gateway)
        wanted = every_gateway or gateway["cluster"] not in covered
        if wanted and gateway["stats"] and name != direct:
            relayed.append(replace(endpoint, relay_to=name, name=name))
            covered.add(gateway["cluster"])
    clusters = {entry["id"] for entry in overview["clusters"] if entry["state"] != "gone"}
    clusters |= {
        entry["cluster"]
        for entry in overview["gateways"]
        if entry["cluster"] and entry["state"] != "stopped" and not entry["remote"]
    }
    return relayed, sorted(clusters - covered)


def all_endpoints(
    endpoint: ApiEndpoint, *, every_gateway: bool = False
) -> tuple[list[ApiEndpoint], list[str]]:
    """Return `endpoint` plus the relayed endpoints, and the clusters that cannot be queried."""
    try:
        overview = fetch_overview(endpoint)
    except CommandError:  # a tenant may not read it, and the next query reports other errors
        return [endpoint], []
    relayed, missing = relayed_endpoints(endpoint, overview, every_gateway=every_gateway)
    return [replace(endpoint, name=overview["answered_by"] or ""), *relayed], missing


def warn_about_missing_clusters(command: str, clusters: Sequence[str]) -> None:
    """Print a warning that the output does not cover these clusters."""
    if clusters:
        output.print_error(
            f"smartgw {command}",
            f"the output does not cover {', '.join(clusters)}, where no gateway responds over "
            "NATS; see smartgw status",
        )


def cluster_rows(
    overview: GatewayList, problems: Iterable[ListedProblem]
) -> Iterator[tuple[str, ...]]:
    """Yield a table row for each cluster, in the order of CLUSTER_COLUMNS."""
    states = {entry["id"]: entry["state"] for entry in overview["clusters"]}
    for problem in problems:
        if problem["id"] == "cluster_unreachable" and problem["resolved_at"] is None:
            states[problem["subject"]["name"]] = "unreachable"
    for cluster, (members, total) in by_cluster(overview).items():
        gateways = cast("list[Gateway]", members)
        ready_count = _format_ready_count(gateways, total, connected=overview["connected"])
        yield cluster, states.get(cluster, "alone"), ready_count, *_stats_cells(gateways)


def _format_ready_count(gateways: Sequence[Gateway], total: int, *, connected: bool) -> str:
    if connected and total and not gateways:
        # The gateways may be down or connected to a different NATS. The `cluster_unreachable`
        # problem distinguishes the two cases.
        return "no reports"
    ready = sum(entry["state"] == "ready" for entry in gateways)
    unknown = 0 if connected else total - sum(entry["state"] != "unknown" for entry in gateways)
    if unknown:
        return f"{ready} ready, {unknown} unknown" if ready else "unknown"
    return f"{ready} of {total} ready"


def _stats_cells(gateways: Sequence[Gateway]) -> tuple[str, str, str, str]:
    stats = [entry["stats"] for entry in gateways if entry["stats"]]
    if not stats:
        return "-", "-", "-", "-"
    # Each gateway has its own view of the same hosts.
    most_complete = max(stats, key=lambda entry: (entry["hosts"], entry["healthy_hosts"]))
    return (
        f"{most_complete['healthy_hosts']} of {most_complete['hosts']} healthy",
        str(max(entry["apps"] for entry in stats)),
        f"{sum(entry['requests'] for entry in stats):,}",
        f"{sum(entry['failed'] for entry in stats):,}",
    )


def gateways_table(overview: GatewayList) -> Iterable[str]:
    """Yield a table of gateways, starting with those that are not ready."""
    gateways = sorted(overview["gateways"], key=lambda entry: entry["state"] == "ready")
    rows = [
        (
            qualified_name(entry),
            entry["state"].replace("_", " ") + (" (remote)" if entry["remote"] else ""),
            "now" if entry["stats"] else f"{output.duration(entry['last_seen_seconds'] or 0)} ago",
            entry["release"] or "-",
            _format_redis(entry["stats"]["redis"] if entry["stats"] else None),
        )
        for entry in gateways
    ]
    yield from output.listing(GATEWAY_COLUMNS, rows, "No gateways have reported.")
    for entry in gateways:
        if entry["state"] == "not_ready" and entry["stats"] and entry["stats"]["missing"]:
            yield f"{entry['gateway']} is not ready ({entry['stats']['missing'][0]})."


def _format_redis(redis: RedisUse | None) -> str:
    if redis is None:
        return "-"
    if redis["kind"] == "memory":
        return "not used"
    return f"{'up' if redis['available'] else 'DOWN'} ({redis['servers']})"
