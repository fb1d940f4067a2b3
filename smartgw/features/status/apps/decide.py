"""Decides an app's status from the outcomes of its requests, and from where they could go now.

`serving_status` asks `place` where a write would go, as the proxy does. `with_outcomes` has the
last word, and needs to know no cause.

Tenants read these texts, so they name no hosts, addresses or apps of other tenants.
"""

import shlex
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Final

from smartgw.base.errors import ERROR_SPECS, Reason
from smartgw.control.health.heartbeat import UpstreamGroup
from smartgw.control.live_status import (
    HOST_FAULTS,
    HOST_REASONS,
    MAINTENANCE_MESSAGE,
    Action,
    LiveState,
    Status,
    Wake,
)
from smartgw.features.apps.expansion import MissingPolicy
from smartgw.features.apps.placement import move_command
from smartgw.features.apps.queries import (
    bypasses_policy,
    create_policy_command,
    get_app,
    is_catalog_only,
    is_tenant_suspended,
    policy_problem,
)
from smartgw.features.apps.records import App
from smartgw.features.status.apps.routes import Hosts, RouteOrModel, Target, Url
from smartgw.routing.app_config import AppState
from smartgw.routing.clusters.placement import ANYWHERE, place
from smartgw.routing.clusters.view import ClusterView
from smartgw.routing.rules.document import StatusUpstream
from smartgw.state.config_state import ConfigState
from smartgw.state.quorum import FIX_MUST_WAIT, FOR_TENANTS
from smartgw.telemetry.app_outcomes import (
    ABANDONED,
    APP_ERROR,
    CAUSED_BY_URL,
    HOME_PAGE,
    Outcomes,
    RequestGroup,
)
from smartgw.telemetry.status_reasons import AppReason
from smartgw_hosts.protocol.ids import ANY_CLUSTER
from smartgw_hosts.shell import shell

HEALTHY: Final = "healthy"
REQUESTS_FAILING: Final = "requests_failing"
URL_FAILING: Final = "url_failing"
WINDOW_SECONDS: Final = 60.0
"""How long the outcome of a request counts."""
DEGRADED_RATE: Final = 0.05
_DOWN_RATE: Final = 0.9
MIN_FAILURES: Final = 5
SUSTAINED_SECONDS: Final = 15.0
"""How long failures must go on, and how long they must have stopped. It is longer than a restart,
and than two reports, in which the other gateways learn of the failures and add their successes."""
_SILENT_SECONDS: Final = 30.0
"""An app is down when its requests have done nothing but fail for this long."""
_ABANDONED_SECONDS: Final = 45.0
_COUNTING_SECONDS: Final = 3.0
"""How long a request can take to be counted."""
_FAILURES: Final = {
    ABANDONED: "clients gave up waiting for a response",
    APP_ERROR: "the app returned a 5xx status",
    **{
        reason.value: f"of the error {reason}. {spec.text.removesuffix('.')}"
        for reason, spec in ERROR_SPECS.items()
    },
    # The error's own text is for clients, who see it only if no part of the response was sent.
    Reason.UPSTREAM_RESET.value: "the connection to the app closed before a complete response",
}
_TEXTS: Final[dict[AppReason, tuple[str, str]]] = {
    "tenant_suspended": (
        'Tenant "{tenant}" is suspended.',
        "Resume the tenant: smartgw tenants resume {tenant}",
    ),
    "app_suspended": ('App "{app}" is suspended.', "Run: smartgw apps resume {quoted}"),
    "app_retired": ('App "{app}" is retired.', "Run: smartgw apps resume {quoted}"),
    "app_moving": (
        'Writes are paused while "{app}" moves to {cluster}.',
        "If the move is on hold or was interrupted, finish it once {cluster} is ready for writes: "
        "{finish}; or cancel it: smartgw apps move {quoted} --abort",
    ),
    "not_registered": (
        'App "{app}" is not registered.',
        "To see why its hosts have not registered it: smartgw hosts",
    ),
    "rules_loading": ("The app's rules are being loaded.", "Wait a few seconds."),
    "rules_unreadable": ("This gateway cannot read the app's rules.", "Upgrade the gateway."),
    "policy_missing": (
        'App "{app}" is not served, because its policy "{policy}" does not exist.',
        "Correct the name, or create the policy: {command}",
    ),
    "policy_rejected": (
        'App "{app}" is not served, because this gateway rejected its policy "{policy}".',
        "For the reason: smartgw gateways",
    ),
    "policy_unusable": (
        'App "{app}" is not served, because {problem}.',
        "Replace the policy or the app's rules.",
    ),
    "policy_bypassed": (
        'Requests from "{app}" to "{other}" are refused, because they would skip its policy.',
        "Run: smartgw apps set {quoted} --policy {policy}",
    ),
    "wake_failed": (
        'App "{app}" was asked to start, and has not started in time{where}.',
        "Check its log, and whatever starts it: its host's log, or the receiver of app.wanted in "
        "smartgw webhooks list. If it needs more time: smartgw apps set {quoted} --timeout 2m",
    ),
    "no_hosts": (
        'App "{app}" has no hosts{where}.',
        "Start its host, or add one: smartgw invite host --app {quoted}{option}",
    ),
    "app_unreachable": (
        'A host is connected{where}, but cannot reach "{app}".',
        "Start the app. If it is running, the host's log has the reason.",
    ),
    "app_unhealthy": (
        'App "{app}" fails its health check{where}.',
        "Read the app's log. The host's log has the result of the check.",
    ),
    "hosts_drained": (
        'The hosts of "{app}"{where} are drained.',
        "Undrain one of them. To list them: smartgw hosts list --state drained",
    ),
    "hosts_unreachable": (
        'The hosts of "{app}"{where} are unavailable.',
        "Check that the hosts are running. For each host's reason: smartgw hosts",
    ),
    "no_matching_hosts": (
        'No healthy host of "{app}"{where} has the required version, region, path or deployment.',
        "Start a matching host, or change the rules. For details: smartgw explain {quoted}",
    ),
    "some_hosts_down": (
        'Some hosts of "{app}" are unavailable, and the others serve its requests.',
        "For each host's reason: smartgw hosts",
    ),
    "owner_unreachable": (
        'Cluster {cluster}, which owns "{app}", is unreachable.',
        "Restore the cluster, or {move}",
    ),
    "owner_unlisted": (
        'App "{app}" is pinned to cluster {cluster}, which is not in the directory.',
        "To restore its writes, {move}",
    ),
    "hosts_unknown": (
        "Cluster {cluster} is reachable, but has not reported its hosts.",
        "Ask a gateway of {cluster} for the app's status.",
    ),
    "upstream_missing": (
        "The upstream does not exist, or this app may not use it.",
        "For details: smartgw explain {quoted}",
    ),
    "upstream_unreachable": (
        "The upstream URL is unreachable, or fails its health check.",
        "Check the upstream server. For details: smartgw explain {quoted}",
    ),
    "deployment_down": (
        "Its shared deployment is unavailable.",
        "Check the app that serves the deployment: smartgw explain {quoted}",
    ),
    "fixed_error": (
        "The app's rules answer with status {code}.",
        "To review them: smartgw apps rules show {quoted}",
    ),
    REQUESTS_FAILING: (
        'Requests to "{app}" are failing{detail}.',
        "For details: smartgw explain {example}",
    ),
    URL_FAILING: (
        'Requests to one URL of "{app}" are failing{detail}.',
        "For details: smartgw explain {example}",
    ),
}
"""The message and the next step for each reason."""
_PLATFORM_FAULT: Final = "The cause is on the platform's side, so contact support if this lasts."
_TENANT_STEPS: Final[Mapping[AppReason, str]] = {
    **dict.fromkeys(("tenant_suspended", "app_suspended"), "To have it resumed, contact support."),
    "app_moving": "Wait until the move has finished, and contact support if this lasts.",
    "hosts_drained": "The platform has drained them, so contact support if this lasts.",
    **dict.fromkeys(
        (
            "deployment_down",
            "hosts_unknown",
            "owner_unlisted",
            "owner_unreachable",
            "policy_rejected",
            "rules_unreadable",
        ),
        _PLATFORM_FAULT,
    ),
}
"""Replaces the next steps that only the operator can take."""
_STEPS_WITHOUT_QUORUM: Final[Mapping[str | None, str]] = {
    "owner_unreachable": (
        "The app cannot move while changes are blocked. For the ways to continue: smartgw status"
    ),
    **dict.fromkeys(
        ("no_hosts", "no_hosts_in_owner"),
        "Start its host. New hosts cannot join while changes are blocked.",
    ),
    **dict.fromkeys(
        (
            "app_moving",
            "app_retired",
            "app_suspended",
            "hosts_drained",
            "owner_unlisted",
            "policy_bypassed",
            "policy_missing",
            "policy_unusable",
        ),
        FIX_MUST_WAIT,
    ),
}
"""Replaces the next steps that change the shared state."""


def _live(message: str) -> Status:
    return Status(state=LiveState.LIVE, message=message, since=0)


SERVED: Final = _live("Requests reach the app.")


def fault(
    reason: AppReason, app_id: str, state: LiveState = LiveState.DOWN, **facts: object
) -> Status:
    """Return the status for a reason. As everywhere in this module, the caller sets `since`."""
    facts |= {"app": app_id, "quoted": shlex.quote(app_id)}
    message, next_step = (text.format_map(facts) for text in _TEXTS[reason])
    return Status(
        state=state,
        reason=reason,
        message=message,
        next_step=next_step,
        tenant_step=_TENANT_STEPS.get(reason),
        action=_action(reason, app_id, str(facts.get("tenant"))),
        since=0,
    )


def _action(reason: AppReason, app_id: str, tenant: str) -> Action | None:
    match reason:
        case "no_hosts":
            return Action("add_host", app_id)
        case "app_suspended" | "app_retired":
            return Action("resume_app", app_id, needs_operator=reason == "app_suspended")
        case "tenant_suspended":
            return Action("resume_tenant", tenant, needs_operator=True)
    return None


@dataclass(frozen=True, slots=True, kw_only=True)
class Facts:
    """What a gateway knows about the installation.

    Attributes:
        unreachable: The peer clusters in which no gateway responds.
        reported: The clusters whose hosts are known.
        groups: Returns the clusters and groups that list an app ID or URL key of a tenant.
        enrolled: The apps for which a host has enrolled, and has had time to connect.
        has_quorum: Whether the shared state can be changed.
        running: The unreachable clusters that are known to be running.
        targets: The cluster that should take over from each unreachable cluster.
        wakes: The sleeping apps that have been asked to start.
    """

    state: ConfigState
    view: ClusterView
    unreachable: Collection[str]
    reported: Collection[str]
    groups: Callable[[str, str], Iterable[tuple[str, UpstreamGroup]]]
    enrolled: Collection[str]
    has_quorum: bool = True
    running: Collection[str] = ()
    targets: Mapping[str, str | None] = field(default_factory=dict)
    wakes: Mapping[str, Wake] = field(default_factory=dict)


def serving_status(app: App, destinations: Sequence[RouteOrModel] | None, facts: Facts) -> Status:
    """Return whether an app serves the requests that reach a gateway.

    It is down if its default route fails or no upstream works, and degraded if another route fails.
    """
    status = _all_destinations(app, destinations, facts)
    if not facts.has_quorum and (step := _STEPS_WITHOUT_QUORUM.get(status.reason)):
        for_tenant = FOR_TENANTS.next if status.tenant_step else None
        return replace(status, next_step=step, tenant_step=for_tenant, action=None)
    return status


def _all_destinations(
    app: App, destinations: Sequence[RouteOrModel] | None, facts: Facts
) -> Status:
    if inactive := _inactive(app, facts):
        return inactive
    if destinations is None:
        return _unusable_rules(app, facts.state)
    # A redirect or a blocked path says nothing about whether the app behind the others works.
    relevant = [item for item in destinations if item.is_default or not _is_fixed(item)]
    results = [(item, _destination(app, item, facts)) for item in relevant or destinations]
    if not results:
        return fault("upstream_missing", app.app_id)
    proxied = [status for item, status in results if not _is_fixed(item)]
    failed = [status for _, status in results if not status.live]
    for item, status in results:
        if item.is_default and not status.live:
            return status
    if not failed:
        statuses = proxied or [results[0][1]]
        return min(statuses, key=lambda status: (not status.reason, not _is_sleeping(status)))
    if len(failed) == len(proxied or results):
        return failed[0]
    return replace(failed[0], state=LiveState.DEGRADED, is_maintenance=False)


def _is_sleeping(status: Status) -> bool:
    return status.state is LiveState.SLEEPING


def standbys(app: App, facts: Facts) -> list[str]:
    """Return the clusters that would serve an app's reads if the owner's hosts were unhealthy."""
    view = facts.view
    read = place(view, app.app_id, app.routing_config, is_write=False)
    if not view.failover or read is ANYWHERE:
        return []
    owner = read.peer or view.own_id
    groups = facts.groups(app.app_id, app.effective_tenant)
    healthy = {cluster for cluster, group in groups if group.condition == HEALTHY}
    return sorted(filter(view.lists, healthy - {owner, *facts.unreachable}))


def with_outcomes(
    app_id: str,
    serving: Status,
    outcomes: Outcomes,
    routable_seconds: float,
    standbys: Sequence[str] = (),
) -> Status | None:
    """Return the status of an app whose requests are failing, or None if `serving` stands.

    Args:
        serving: The result of `serving_status`, which explains the failures if it is not live.
        routable_seconds: How long `serving` has been live. Earlier failures had another cause.
        standbys: The clusters other than the owner in which the app has a healthy host.
    """
    served = outcomes.served
    by_reason = dict(outcomes.failed)
    # Anyone can abandon requests, so they count only if no client gets a response.
    abandoned = by_reason.get(ABANDONED, RequestGroup())
    if served.newest < WINDOW_SECONDS or abandoned.oldest < _ABANDONED_SECONDS:
        by_reason.pop(ABANDONED, None)
    failed = RequestGroup()
    for requests in by_reason.values():
        failed.add(requests)
    if serving.live and failed.newest > routable_seconds - _COUNTING_SECONDS:
        return None
    state, cause = _verdict(served, failed, by_reason.keys())
    if cause is None:
        return None
    if not serving.live:
        return serving if serving.is_outage else replace(serving, state=LiveState.DOWN)
    reason = max(by_reason, key=lambda reason: (by_reason[reason].count, reason))
    # A remote gateway's texts are not trusted.
    why = _FAILURES.get(reason) or f"of the error {_printable(reason)}"
    total = failed.count + served.count
    detail = f": {failed.count:,} of {total:,} in the last minute, mostly because {why}"
    example = _printable(by_reason[reason].request_id)
    status = fault(cause, app_id, state, detail=detail, example=example)
    if standbys and reason == APP_ERROR and cause == REQUESTS_FAILING:
        hint = (
            f"Reads fail over to {', '.join(standbys)} only when the app fails a health check. Run "
            "its hosts with --upstream-check and a path that tests its database, such as /healthz."
        )
        return replace(status, next_step=f"{hint} {status.next_step}")
    return status


def _verdict(
    served: RequestGroup, failed: RequestGroup, reasons: Collection[str]
) -> tuple[LiveState, AppReason | None]:
    """Return an app's state, and the reason unless it is live."""
    rate = failed.count / max(1, failed.count + served.count)
    is_sustained = failed.oldest - failed.newest >= SUSTAINED_SECONDS
    has_recovered = served.newest < failed.newest and failed.newest >= SUSTAINED_SECONDS
    if failed.count < MIN_FAILURES or rate < DEGRADED_RATE or has_recovered or not is_sustained:
        return LiveState.LIVE, None
    is_silent = served.newest - failed.newest >= _SILENT_SECONDS
    other_urls_work = not served.paths <= failed.paths
    if len(failed.paths) == 1 and CAUSED_BY_URL.issuperset(reasons):
        is_same_url = failed.paths <= served.paths
        if set(reasons) == {ABANDONED} and is_same_url and failed.seconds < served.seconds:
            return LiveState.LIVE, None  # the clients did not wait as long as a response takes
        # While its home page fails, nobody gets to an app's other URLs.
        if other_urls_work and not (is_silent and HOME_PAGE in failed.paths):
            # A URL that also succeeds is in real use, and may be all that an API has.
            matters = rate >= _DOWN_RATE or is_same_url
            return (LiveState.DEGRADED, URL_FAILING) if matters else (LiveState.LIVE, None)
    if is_silent or (rate >= _DOWN_RATE and not other_urls_work):
        return LiveState.DOWN, REQUESTS_FAILING
    return LiveState.DEGRADED, REQUESTS_FAILING


def _printable(text: str) -> str:
    return shlex.quote("".join(filter(str.isprintable, text[:200])))


def with_hostnames(serving: Status, hostnames: Mapping[str, Status]) -> Status:
    """Combine `serving_status` with an app's own hostnames, of which one must work."""
    faulty = [name for name, status in hostnames.items() if status.reason]
    if not serving.live or not faulty:
        return serving
    name = min(faulty, key=lambda name: hostnames[name].live)
    worst = replace(hostnames[name], message=f"{name}: {hostnames[name].message}")
    if not any(status.live for status in hostnames.values()):
        return worst
    return serving if serving.reason else replace(worst, state=LiveState.DEGRADED)


def _unusable_rules(app: App, state: ConfigState) -> Status:
    problem = policy_problem(state, app.app_id)
    if isinstance(problem, MissingPolicy):
        command = create_policy_command(app.effective_tenant, problem.name)
        return fault("policy_missing", app.app_id, policy=problem.name, command=command)
    if problem is not None:
        return fault("policy_unusable", app.app_id, problem=problem)
    return fault("rules_unreadable", app.app_id)


def _is_fixed(destination: RouteOrModel) -> bool:
    return {type(target) for target in destination.targets} == {StatusUpstream}


def _inactive(app: App, facts: Facts) -> Status | None:
    if is_tenant_suspended(facts.state, app.effective_tenant):
        return fault("tenant_suspended", app.app_id, tenant=app.effective_tenant)
    reason: AppReason = "app_retired" if app.state is AppState.RETIRED else "app_suspended"
    return None if app.state is AppState.ACTIVE else fault(reason, app.app_id)


def _destination(app: App, destination: RouteOrModel, facts: Facts) -> Status:
    # A fixed status is never a fallback for another upstream.
    proxied = [item for item in destination.targets if not isinstance(item, StatusUpstream)]
    best = min(
        (_target(app, target, facts) for target in proxied or destination.targets),
        key=lambda status: (not status.live, status.reason is not None),
        default=None,
    ) or fault("upstream_missing", app.app_id)
    if destination.is_maintenance:
        step = f"To end it, remove the respond plugin from the rules. {best.next_step}"
        best = replace(best, message=MAINTENANCE_MESSAGE, next_step=step, is_maintenance=True)
    # The default route stands for the whole app.
    if best.reason and destination.label and not destination.is_default:
        return replace(best, message=f"{best.message} This affects {destination.label}.")
    return best


def _target(app: App, target: Target, facts: Facts) -> Status:
    if isinstance(target, StatusUpstream):
        if target.status >= 500:
            return fault("fixed_error", app.app_id, code=target.status)
        return _live("The gateways answer from the app's rules.")
    if isinstance(target, Url):
        if any(facts.groups(target.key, app.effective_tenant)):
            return fault("upstream_unreachable", app.app_id)
        return _live("Requests go to an upstream URL, which has no recent failures.")
    other = get_app(facts.state, target.app_id)
    if other is None:
        return fault("upstream_missing", app.app_id)
    is_foreign = other.effective_tenant != app.effective_tenant
    is_deployed = is_catalog_only(facts.state, other.app_id)
    if other.app_id != app.app_id and not target.deployment and (is_foreign or is_deployed):
        return fault("upstream_missing", app.app_id)
    if bypasses_policy(app, other):
        reason: AppReason = "deployment_down" if is_foreign else "policy_bypassed"
        return fault(reason, app.app_id, other=other.app_id, policy=other.policy)
    status = _inactive(other, facts) or _hosts(other, target, facts, is_deployed=is_deployed)
    if is_foreign:
        return SERVED if status.live else fault("deployment_down", app.app_id)
    if other.app_id == app.app_id:
        return status
    if _is_sleeping(status):
        return SERVED
    return replace(status, is_indirect=True) if status.reason else status


def _hosts(app: App, target: Hosts, facts: Facts, *, is_deployed: bool) -> Status:
    view = facts.view
    listed = {view.own_id, *view.peers}
    conditions: dict[str, set[str]] = {}
    for cluster, group in facts.groups(app.app_id, app.effective_tenant):
        if _matches(group, target, is_deployed=is_deployed):
            conditions.setdefault(cluster, set()).add(group.condition)
        elif group.condition == HEALTHY:
            conditions.setdefault(cluster, set()).add("no_matching_hosts")
    serving = {name for name, found in conditions.items() if HEALTHY in found}
    serving.difference_update(facts.unreachable)
    is_model = is_deployed or bool(target.deployment)
    write = ANYWHERE if is_model else place(view, app.app_id, app.routing_config, is_write=True)
    if write.refusal is Reason.APP_MOVING:
        finish = move_command(app.app_id, None if app.unpinning else app.moving_to)
        return fault("app_moving", app.app_id, cluster=app.moving_to, finish=finish)
    if serving and listed.isdisjoint(conditions) and app.owner in (None, ANY_CLUSTER, *serving):
        return _live(f"Only the gateways of cluster {min(serving)} serve the app.")
    if write is ANYWHERE:
        clusters = listed if view.failover or not is_model else {view.own_id}
        status = _in_clusters(app, clusters.difference(facts.unreachable), conditions, facts)
        lost = clusters.intersection(facts.unreachable, conditions)
        return replace(status, lost_cluster=min(lost)) if lost and not status.live else status
    owner = write.peer or view.own_id
    candidates = sorted(filter(view.lists, serving))
    if write.refusal is not None and app.owner is not None:
        move = _move(app, candidates, view, preferred=None)
        status = fault("owner_unlisted", app.app_id, cluster=app.owner, move=move)
    elif write.refusal is not None and view.own_id in serving:
        return replace(
            fault("owner_unlisted", app.app_id, LiveState.READ_ONLY, cluster="", move=""),
            message=f'Writes to "{app.app_id}" fail, because its owner is unknown.',
            next_step="Restore the cluster directory.",
        )
    elif owner in facts.unreachable:
        status = _owner_unreachable(app, owner, candidates, facts)
    else:
        status = _in_clusters(app, {owner}, conditions, facts)
    if not status.live and view.failover and (others := sorted(serving & listed)):
        reads = f"Writes fail, and reads fail over to {', '.join(others)}."
        reason = "no_hosts_in_owner" if status.reason == "no_hosts" else status.reason
        message = f"{status.message} {reads}"
        if reason == "no_hosts_in_owner":
            move = f"Move the app to {min(others)} if its data is up to date there."
            stay = f"Otherwise, it needs a host in {owner}. {status.next_step}"
            status = replace(status, next_step=f"{move} {stay}", tenant_step=status.next_step)
        return replace(
            status,
            state=LiveState.READ_ONLY,
            reason=reason,
            message=message,
            standbys=tuple(others),
        )
    return status


def _owner_unreachable(app: App, owner: str, candidates: Sequence[str], facts: Facts) -> Status:
    move = _move(app, candidates, facts.view, preferred=facts.targets.get(owner))
    status = fault("owner_unreachable", app.app_id, cluster=owner, move=move)
    if owner in facts.running:
        # The owner still accepts writes, so promoting a database would create a second primary.
        own = facts.view.own_id
        status = replace(
            status,
            message=f'Cluster {owner}, which owns "{app.app_id}", is running, but this gateway of '
            f"cluster {own} cannot reach it.",
            next_step=f"Check the network path from {own} to {owner}.",
        )
    return replace(status, lost_cluster=owner)


def _move(app: App, candidates: Sequence[str], view: ClusterView, preferred: str | None) -> str:
    """Say how to move an app away from a lost owner. A move needs a healthy host in its target.

    All gateways that see the same hosts name the same target.
    """
    if not candidates:
        return shell(
            t"add a host in another cluster, to which the app can then move: smartgw invite "
            t"host --app {app.app_id} --cluster {preferred or view.own_id}"
        )
    target = preferred if preferred in candidates else candidates[0]
    command = move_command(app.app_id, target)
    return f"promote the app's database in {target} and then run: {command} --force"


def _in_clusters(
    app: App, clusters: set[str], conditions: Mapping[str, set[str]], facts: Facts
) -> Status:
    """Return whether any of these reachable clusters has a host for an app."""
    found = {condition for cluster in clusters for condition in conditions.get(cluster, ())}
    if HEALTHY in found:
        if found.isdisjoint(HOST_FAULTS):
            return SERVED
        return fault("some_hosts_down", app.app_id, LiveState.DEGRADED)
    if unknown := clusters.difference(facts.reported):
        return fault("hosts_unknown", app.app_id, LiveState.DEGRADED, cluster=min(unknown))
    reason: AppReason = next((reason for reason in HOST_REASONS if reason in found), "no_hosts")
    cluster = min(clusters) if facts.view.peers and len(clusters) == 1 else ""
    where = cluster and f" in cluster {cluster}"
    if app.sleep_after is not None and reason not in ("hosts_drained", "no_matching_hosts"):
        return _sleeping(app.app_id, facts.wakes.get(app.app_id), where)
    should_have_hosts = bool(found or app.registered_by) or app.app_id in facts.enrolled
    return fault(
        reason,
        app.app_id,
        LiveState.DOWN if should_have_hosts else LiveState.PENDING,
        where=where,
        option=cluster and f" --cluster {cluster}",
    )


def _sleeping(app_id: str, wake: Wake | None, where: str) -> Status:
    if wake is Wake.FAILED:
        return fault("wake_failed", app_id, where=where)
    doing = "is starting, because a request is waiting" if wake else "sleeps until its next request"
    return Status(state=LiveState.SLEEPING, message=f'App "{app_id}" {doing}.', since=0)


def _matches(group: UpstreamGroup, target: Hosts, *, is_deployed: bool) -> bool:
    if target.subset.group:
        if group.deployment != target.subset.group:
            return False
    # A model server's own status counts the hosts of all its deployments.
    elif group.deployment not in ("", target.deployment) and (target.deployment or not is_deployed):
        return False
    return target.subset.selects(group.version.encode(), group.region.encode())
