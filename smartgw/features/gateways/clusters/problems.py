"""Problem types for peer clusters and the cluster directory."""

from collections.abc import Iterator, Mapping

from smartgw.control.health.events import summarize_names
from smartgw.control.health.heartbeat import ReportTable
from smartgw.routing.clusters.view import ClusterView, Mode
from smartgw.telemetry.problem import Finding, ProblemType, Severity, Subject, SubjectKind
from smartgw_hosts.ownership.clusters import ClusterState
from smartgw_hosts.protocol.identity import PublicKey

CLUSTER_UNREACHABLE = ProblemType(
    id="cluster_unreachable",
    severity=Severity.CRITICAL,
    message="Cluster {cluster} is unreachable: requests to {gateways} are failing ({why}).",
    effect="Writes to its apps get 502 or 504. Reads go to other clusters' hosts.",
    next="Check that its machines ({addresses}) are running, and the network path to them.",
)
DIRECTORY_ERROR = ProblemType(
    id="directory_error",
    severity=Severity.WARNING,
    message="The cluster directory {why}.",
    effect="{effect}",
    next="Repair the directory at {source}. smartgw status --gateways shows whether it is in use.",
)


def unreachable_findings(
    unreachable: Mapping[str, Mapping[str, str]], reports: ReportTable, now: float
) -> Iterator[Finding]:
    """Yield a finding for each cluster in which no gateway responds. `now` is monotonic."""
    for cluster, errors in unreachable.items():
        drained = sum(
            report.drained and is_current
            for report, is_current in reports.last(now)
            if report.cluster == cluster and not report.tenants
        )
        if drained >= len(errors):
            continue  # This is intentional, and `app_down` reports any app that the cluster owns.
        # This problem hides the gateways' own problems, so it must name them.
        gateways = frozenset(reports.gateways(cluster))
        names = sorted(gateway.name.partition("/")[2] for gateway in gateways)
        facts = {
            "cluster": cluster,
            "gateways": summarize_names(names) or "its gateways",
            "why": ", ".join(sorted(set(errors.values()))),
            "addresses": summarize_names(url.partition("://")[2] for url in errors),
        }
        subject = Subject(SubjectKind.CLUSTER, cluster)
        yield Finding(CLUSTER_UNREACHABLE, facts, subject, affects=gateways)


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
        mismatch = f"it lists {view.own_id} as gone, so that cluster's gateways should be stopped"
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
