"""Problem types for peer clusters and the cluster directory."""

from collections.abc import Collection, Iterator
from dataclasses import dataclass
from itertools import chain

from smartgw.base.wording import summarize_names
from smartgw.control.health.heartbeat import gateway_subject
from smartgw.control.health.outages import Outage
from smartgw.control.health.problems import outage_key
from smartgw.control.health.report_table import ReportTable
from smartgw.control.live_status import LostApps
from smartgw.features.apps.placement import move_command
from smartgw.routing.clusters.view import ClusterView, Mode
from smartgw.state.quorum import LostQuorum
from smartgw.telemetry.problem import Finding, ProblemType, Severity
from smartgw_hosts.ownership.clusters import ClusterState
from smartgw_hosts.protocol.identity import PublicKey

CLUSTER_UNREACHABLE = ProblemType(
    id="cluster_unreachable",
    severity=Severity.CRITICAL,
    message="Cluster {cluster} {why}.",
    effect="{effect}",
    next="{next}",
)
DIRECTORY_ERROR = ProblemType(
    id="directory_error",
    severity=Severity.WARNING,
    message="The cluster directory {why}.",
    effect="{effect}",
    next="Repair the directory at {source}. smartgw status --gateways shows whether it is in use.",
)


@dataclass(frozen=True, slots=True, kw_only=True)
class OutageFacts:
    """What a gateway knows about a cluster in which no gateway responds.

    Attributes:
        reporter: This gateway and its cluster.
        machines: The IDs of the cluster's gateways.
        removal: The command that removes those machines, or "" in a manual setup.
    """

    cluster: str
    outage: Outage
    reporter: str
    machines: Collection[str]
    apps: LostApps
    lost_quorum: LostQuorum | None = None
    removal: str = ""


def is_drained(cluster: str, outage: Outage, reports: ReportTable, now: float) -> bool:
    """Return whether a cluster is unreachable on purpose. `now` is monotonic."""
    drained = sum(
        report.drained and is_current
        for report, is_current in reports.last(now)
        if report.cluster == cluster and not report.tenants
    )
    return drained >= len(outage.errors)


def outage_finding(facts: OutageFacts) -> Finding:
    """Return the one finding that describes a cluster's outage, with all of its effects."""
    errors = facts.outage.errors
    names = summarize_names(sorted(facts.machines)) or "its gateways"
    causes = ", ".join(sorted(set(errors.values())))
    addresses = summarize_names(url.partition("://")[2] for url in errors)
    effects = list(_app_effects(facts.apps))
    if facts.lost_quorum:
        effects.append("Changes are blocked.")
    elif not facts.outage.is_recent:
        effects.append("Changes still work.")
    if facts.outage.is_running:
        why = f"is running, but {facts.reporter} cannot reach {names} ({causes})"
        effects.insert(0, "Only the gateways that report this problem are affected.")
        step = (
            f"Check the firewall, the MTU and the network path to {addresses}. Don't promote a "
            f"database, because {facts.cluster} still accepts writes."
        )
    else:
        why = f"is unreachable: requests to {names} are failing ({causes})"
        check = f"Check that its machines ({addresses}) are running, and the network path to them."
        step = " ".join((check, *_recovery_steps(facts)))
    texts = {"cluster": facts.cluster, "why": why, "effect": " ".join(effects), "next": step}
    _, subject = outage_key(facts.cluster)
    # This problem hides the gateways' own problems, which is why it names them.
    gateways = frozenset(gateway_subject(facts.cluster, name) for name in facts.machines)
    return Finding(CLUSTER_UNREACHABLE, texts, subject, affects=gateways)


def _app_effects(apps: LostApps) -> Iterator[str]:
    if apps.read_only:
        standbys = sorted(set(chain.from_iterable(apps.read_only.values())))
        names = summarize_names(apps.read_only)
        yield f"Read-only apps: {names} (served from {', '.join(standbys)})."
    if apps.down:
        yield f"Apps that are down: {summarize_names(apps.down)}."
    if not (apps.read_only or apps.down):
        yield "No app is known to be down."


def _recovery_steps(facts: OutageFacts) -> Iterator[str]:
    """Yield the ways to continue without the cluster. They all lead to the same other cluster."""
    if facts.lost_quorum is not None:
        yield facts.lost_quorum.next
        return
    if facts.outage.is_recent:
        yield "If it is not back in 20 seconds, check again for the way to continue without it."
        return
    target = facts.apps.target
    if target is None:
        if facts.removal:
            yield f"Only if it is lost for good: {facts.removal}"
        return
    if facts.removal:
        yield (
            f"If it is lost for good, promote the databases in {target} and run `{facts.removal}`."
        )
    if others := [app for app, standbys in facts.apps.read_only.items() if target not in standbys]:
        yield (
            f"Some apps have no standby in {target}, so move them first, as `smartgw apps show` "
            f"advises: {summarize_names(others)}."
        )
    app_id = next(app for app, standbys in facts.apps.read_only.items() if target in standbys)
    yield (
        f"To restore one app's writes without waiting, promote its database in {target} and move "
        f"the app: {move_command(app_id, target)} --force"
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
        effect = "Owners are unknown, so writes fail for the apps that another cluster may own."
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
