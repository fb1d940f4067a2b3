"""Problems of other clusters and of the cluster directory."""

from collections.abc import Iterator

from smartgw.base.telemetry.problem import PartFault, ProblemType, Severity
from smartgw.routing.clusters.view import ClusterView, Mode
from smartgw_hosts.ownership.clusters import ClusterState
from smartgw_hosts.protocol.identity import PublicKey

CLUSTER_UNREACHABLE = ProblemType(
    id="cluster_unreachable",
    severity=Severity.CRITICAL,
    message="{cluster} does not answer: {gateways} ({why}).",
    effect="Writes to {apps} get 502 or 504. Reads go to other clusters' hosts.{counts}",
    next="On its machines ({addresses}): systemctl status 'smartgw@*'",
)
DIRECTORY_DOWN = ProblemType(
    id="directory_down",
    severity=Severity.WARNING,
    message="The directory of clusters cannot be read: {why}.",
    effect="{effect}",
    next="Make {source} readable again; smartgw status --gateways shows the mode.",
)
DIRECTORY_MISMATCH = ProblemType(
    id="directory_mismatch",
    severity=Severity.WARNING,
    message="The directory of clusters does not match this cluster: {why}.",
    effect="Peers refuse requests from here, or send none.",
    next="Correct the entry of {cluster} in the directory.",
)


def directory_faults(
    view: ClusterView, own_key: PublicKey | None, source: str, why: str
) -> Iterator[PartFault]:
    """Yield what is wrong with the directory.

    Args:
        own_key: the key of this cluster, which the directory should list.
        source: the name of the source in use, or of a failing one.
        why: why that one fails, or empty.
    """
    if view.mode is Mode.NONE:
        return
    if view.clusters is None or view.mode is Mode.UNKNOWN:
        why = why or "its list of clusters is empty"
        effect = "No owner is known, so every cluster serves all apps itself."
        facts = {"why": why, "effect": effect, "source": source}
        yield PartFault(DIRECTORY_DOWN, facts, severity=Severity.CRITICAL)
        return
    if why:
        grace = view.mode is Mode.GRACE
        effect = (
            "Nothing fails yet: the last good list is in force."
            if grace
            else "Nothing: another source gives the list."
        )
        facts = {"why": why, "effect": effect, "source": source}
        yield PartFault(DIRECTORY_DOWN, facts)
    own = view.clusters.get(view.own_id)
    if own is None:
        fault = f"it does not list {view.own_id}"
    elif own.state is ClusterState.GONE:
        fault = f"it lists {view.own_id} as gone"
    elif own_key is not None and own_key not in own.keys:
        fault = f"it does not list our key, {own_key.text}, for {view.own_id}"
    else:
        return
    yield PartFault(DIRECTORY_MISMATCH, {"why": fault, "cluster": view.own_id})
