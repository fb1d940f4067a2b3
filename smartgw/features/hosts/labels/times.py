"""Decides how the labels `sleep-after`, `expire-after` and `expires-at` change an app.

The newest container chooses. The app remembers that choice, and a field follows its label only when
the label changes. An operator's change therefore lasts, and clusters that see different containers
never undo each other's writes.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator
from typing import Final

from smartgw.features.apps.deleted import CONTROLLER_PREFIXES
from smartgw.features.apps.labeled_times import LABELED_TIMES, labeled_times, with_times
from smartgw.features.apps.queries import get_app, is_tenant_suspended
from smartgw.features.apps.records import MAX_LABELS, App
from smartgw.features.hosts.labels.plan import Agent, ContainerWrite, LabelPlan
from smartgw.routing.grants import host_grant
from smartgw.state.config_state import ConfigState
from smartgw_hosts.shell import shell
from smartgw_hosts.tunnel.inventory import AppTimes, ContainerEntry, ContainerProblem


def changed_times(
    agents: Iterable[Agent], state: ConfigState, plan: LabelPlan
) -> Iterator[tuple[App, App, ContainerWrite]]:
    """Yield each app to change and its next record, and add rejected labels to `plan.problems`."""
    by_app = defaultdict[str, list[tuple[ContainerEntry, Agent]]](list)
    for agent in agents:
        for entry in agent.containers:
            by_app[entry.app].append((entry, agent))
    for app_id, containers in by_app.items():
        app = get_app(state, app_id)
        if app is None or app_id.startswith(CONTROLLER_PREFIXES):
            continue
        applied, applied_created = labeled_times(app)
        if all(entry.times == applied for entry, _ in containers):
            continue
        allowed = [each for each in containers if _may_choose(each[1], app, state)]
        if not allowed:
            continue
        # A container without these labels removes them only if no other one has them.
        entry, agent = max(allowed, key=lambda each: (any(each[0].times), each[0].created))
        times, error = _allowed_times(entry.times, applied, app, agent.grantor)
        if times != applied and entry.created <= applied_created:
            error = _OLDER if any(times) else ""
        elif times != applied:
            changed = with_times(app, times, entry.created)
            if len(changed.labels) <= MAX_LABELS:
                yield app, changed, ContainerWrite(agent.agent_id, agent.grantor, entry.source)
            else:
                error = f"{app_id} has no room for the label {LABELED_TIMES}; remove another one"
        if error:
            problem = ContainerProblem(entry.source, error)
            plan.problems.setdefault(agent.agent_id, []).append(problem)


_OLDER: Final = (
    "the idle time and the expiry of a newer container or file apply; recreate or save this one"
)


def _may_choose(agent: Agent, app: App, state: ConfigState) -> bool:
    tenant = app.effective_tenant
    is_covered = host_grant(agent.granted).covers(app.app_id, tenant)
    return is_covered and not is_tenant_suspended(state, tenant)


def _allowed_times(
    times: AppTimes, applied: AppTimes, app: App, grantor: str
) -> tuple[AppTimes, str]:
    """Return the labels that may be applied, and why the others may not.

    An expiry deletes the app, and a token that only serves an app must not be able to do that.
    """
    if app.registered_by == grantor:
        return times, ""
    expiry = times.expire_after, times.expires_at
    is_in_effect = expiry == (app.expire_after or 0, app.expires_at or 0)
    allowed = applied._replace(sleep_after=times.sleep_after)
    if is_in_effect or not any(expiry):
        return allowed, ""
    command = shell(t"smartgw apps set {app.app_id} --expire-after DURATION")
    return allowed, (
        "a label can set the expiry only of an app that its agent's join token has registered; "
        f"remove the label, and run: {command}"
    )
