"""Status sections and metrics for hosts and host discovery."""

from collections import Counter, defaultdict
from collections.abc import Collection, Iterator, Sequence
from typing import Any, Final

from smartgw.base.wording import summarize_names
from smartgw.control.health.problems import PYTHON_CHANGED
from smartgw.features.hosts.problems import HOSTS_OUTDATED
from smartgw.features.hosts.registry.discovery import Discovery
from smartgw.features.hosts.registry.records import HostRecord, HostState
from smartgw.telemetry.metrics import Family, by_label, counter
from smartgw.telemetry.problem import Finding, Subject, SubjectKind
from smartgw_hosts.protocol.messages import RejectionReason
from smartgw_hosts.protocol.release import is_outdated

MAX_APPS_IN_STATUS: Final = 1000


def host_sections(hosts: Sequence[HostRecord]) -> dict[str, Any]:
    """Return the sections `hosts` and `apps`, which count hosts by state."""
    states: Counter[str] = Counter()
    apps: defaultdict[str, list[str]] = defaultdict(list)
    revoked = 0
    for host in hosts:
        state = str(host.state)
        states[state] += 1
        revoked += (host.state, host.reason) == (HostState.UNHEALTHY, RejectionReason.NOT_ENROLLED)
        for app_id in host.apps:
            apps[app_id].append(state)
    listed_apps = sorted(apps)[:MAX_APPS_IN_STATUS]
    items = [{"app_id": app_id, "hosts": dict(Counter(apps[app_id]))} for app_id in listed_apps]
    return {
        "hosts": {"total": len(hosts), "by_state": dict(states), "revoked": revoked},
        "apps": {"total": len(apps), "items": items},
    }


def outdated_findings(
    hosts: Collection[HostRecord], cluster: str, release: str
) -> Iterator[Finding]:
    """Yield a finding for the hosts with a version before `release`, and one for a new Python."""
    if changed := sorted(host.host_id for host in hosts if host.python_changed):
        machines = f"{'host' if len(changed) == 1 else 'hosts'} {summarize_names(changed)}"
        yield Finding(PYTHON_CHANGED, {"machines": machines}, Subject(SubjectKind.CLUSTER, cluster))
    outdated = sorted(
        host.host_id
        for host in hosts
        if host.state is HostState.HEALTHY and is_outdated(host.release, release)
    )
    if outdated:
        facts = {"cluster": cluster, "release": release, "hosts": summarize_names(outdated)}
        yield Finding(HOSTS_OUTDATED, facts, Subject(SubjectKind.CLUSTER, cluster))


def hosts_by_state(hosts: Sequence[HostRecord]) -> Family:
    """Return the metric that counts hosts by state."""
    states = {"provisional": 0, "healthy": 0, "unhealthy": 0, "drained": 0}
    for host in hosts:
        states[str(host.state)] += 1
    return by_label("smartgw_hosts", "Hosts by state.", "state", states, kind="gauge")


def discovery_families(discovery: Discovery) -> Iterator[Family]:
    """Yield the metrics of host verification."""
    counts = discovery.counters
    yield counter(
        "smartgw_host_verifications_total", "Host identity verifications.", counts["proofs"]
    )
    yield counter(
        "smartgw_host_verification_failures_total",
        "Host identity verifications that failed.",
        counts["proofs_failed"],
    )
    yield counter(
        "smartgw_process_stalls_total",
        "Number of times this process has stalled.",
        counts["stalls"],
    )
