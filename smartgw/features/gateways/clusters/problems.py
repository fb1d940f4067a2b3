"""Problem types for peer clusters and the cluster directory."""

from collections.abc import Iterator

from smartgw.routing.clusters.view import ClusterView, Mode
from smartgw.telemetry.problem import Finding, ProblemType, Severity
from smartgw_hosts.ownership.clusters import ClusterState
from smartgw_hosts.protocol.identity import PublicKey

CLUSTER_UNREACHABLE = ProblemType(
    id="cluster_unreachable",
    severity=Severity.CRITICAL,
    message="Cluster {cluster} is unreachable: {gateways} ({why}).",
    effect="Writes to {apps} get 502 or 504. Reads go to other clusters' hosts.{counts}",
    next="On its machines ({addresses}): smartgw status",
)
DIRECTORY_ERROR = ProblemType(
    id="directory_error",
    severity=Severity.WARNING,
    message="The cluster directory {why}.",
    effect="{effect}",
    next="Repair the directory at {source}. smartgw status --gateways shows whether it is in use.",
)


def directory_findings(
    view: ClusterView, own_key: PublicKey | None, source: str, error: str
) -> Iterator[Finding]:
    """Yield findings about the cluster directory.

    Args:
        own_key: This cluster's key, which the directory should list.
        source: The name of the source in use, or of a failing source.
        error: The failing source's error, or "" if no source is failing.
    """
    if view.mode is Mode.NONE:
        return
    if view.clusters is None or view.mode is Mode.UNKNOWN:
        error = error or "its list of clusters is empty"
        effect = "Owners are unknown, so every cluster serves all apps itself."
        facts = {"why": f"cannot be read: {error}", "effect": effect, "source": source}
        yield Finding(DIRECTORY_ERROR, facts, severity=Severity.CRITICAL)
        return
    if error:
        grace = view.mode is Mode.GRACE
        effect = (
            "No requests are affected yet, because the last good list is still in use."
            if grace
            else "No requests are affected, because another source provides the list."
        )
        facts = {"why": f"cannot be read: {error}", "effect": effect, "source": source}
        yield Finding(DIRECTORY_ERROR, facts)
    own_entry = view.clusters.get(view.own_id)
    if own_entry is None:
        mismatch = f"it does not list {view.own_id}"
    elif own_entry.state is ClusterState.GONE:
        mismatch = f"it lists {view.own_id} as gone"
    elif own_key is not None and own_key not in own_entry.keys:
        mismatch = f"it does not list our key, {own_key.text}, for {view.own_id}"
    else:
        return
    facts = {
        "why": f"does not match this cluster: {mismatch}",
        "effect": "Peers reject requests from this cluster, or do not forward any to it.",
        "source": source,
    }
    yield Finding(DIRECTORY_ERROR, facts)
