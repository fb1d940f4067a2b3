"""The events about domains and problems."""

import math
import time
import zlib
from collections.abc import AsyncIterator, Callable, Set
from functools import partial
from itertools import filterfalse
from typing import Any, Final

from smartgw.base import slices
from smartgw.control.api.health import problem_json
from smartgw.control.api.services import problem_types
from smartgw.control.context import Context
from smartgw.control.event_source import EventSource, Observation
from smartgw.control.health.heartbeat import REPORT_SECONDS, ReportedKey
from smartgw.control.health.shared_problems import SharedProblem
from smartgw.control.health.tenant_problems import tenant_problems
from smartgw.control.live_status import HOST_REASONS, LiveState, Reader, Status, Transition
from smartgw.features.apps.domain_keys import DOMAINS, claim_of_key, domain_key
from smartgw.features.apps.records import APPS, app_of_key
from smartgw.features.domains.lifecycle import ClaimState
from smartgw.features.domains.records import DomainClaim
from smartgw.state.config_state import ConfigState, StateDiff
from smartgw.state.lookups import BY_APP, Keys
from smartgw.telemetry.problem import SubjectKind

HOST_OUTAGE_SECONDS: Final = 30.0
"""How long an app must be without hosts before its domains report that. Otherwise, each restart of
a host or gateway would cause two events for each of thousands of domains."""
READY_TO_SWITCH: Final = "ready_to_switch"
"""Reported instead of `pending` for a domain that lacks only its DNS change."""
REDETECTION_SECONDS: Final = 30.0
"""How long a problem may be missing without having been resolved, as while its gateway restarts."""
_HOST_REASONS: Final = (*HOST_REASONS, "hosts_unknown")
_MAX_STALE: Final = 100
"""If more domains than this have changed, all of them are observed again, in slices."""


class DomainEvents:
    """The source of domain events, where only the domains that change are observed again."""

    def __init__(self, context: Context, clock: Callable[[], float] = time.time) -> None:
        self._context = context
        self._clock = clock
        self._changes = 0
        self._stale: set[str] | None = None
        """The keys of the claims to observe again, or None for all."""
        self._withheld_until = math.inf
        self.source = EventSource(
            name="domain",
            states=(*(s.value for s in LiveState if s is not LiveState.SLEEPING), READY_TO_SWITCH),
            final_state="deleted",
            observe=self._observe,
            version=self._version,
            changes=self._take_changes,
        )

    def apply(self, state: ConfigState, changed: StateDiff) -> None:
        """Note the domains that a change of the shared state affects."""
        self._note(changed.of(DOMAINS))
        for key in changed.of(APPS) if self._stale is not None else ():
            self._note(state.find_keys(DOMAINS, BY_APP, app_of_key(key) or ""))

    def on_transition(self, transition: Transition) -> None:
        if transition.kind == "domain":
            self._note([domain_key(transition.name, transition.app_id or "")])
        elif transition.kind == "app" and self._stale is not None:
            self._note(self._context.state.find_keys(DOMAINS, BY_APP, transition.name))

    def _note(self, keys: Keys) -> None:
        self._changes += len(keys)
        if self._stale is None or len(self._stale) + len(keys) > _MAX_STALE:
            self._stale = None
        else:
            self._stale.update(keys)

    def _version(self) -> object:
        if self._clock() >= self._withheld_until:
            self._withheld_until = math.inf
            self._changes += 1
            self._stale = None
        return self._changes

    def _take_changes(self) -> dict[str, Observation | None] | None:
        stale, self._stale = self._stale, set()
        if stale is None:
            return None
        state = self._context.state
        return {
            " ".join(names): self._observation(state.get(key, DomainClaim))
            for key in stale
            if (names := claim_of_key(key))
        }

    def _reported_state(self, status: Status | None, app_id: str) -> tuple[str | None, str]:
        """Return the `state` and `reason` of a domain's observation."""
        if status is None:
            return None, ""
        is_pending = status.state is LiveState.PENDING
        if is_pending and status.is_ready_to_switch and status.reason != "probe_pending":
            return READY_TO_SWITCH, ""
        lacks_hosts = status.reason in _HOST_REASONS
        # A domain that still points to its old server is not ready while its hosts restart.
        may_await_hosts = is_pending and status.reason == "wrong_address"
        if lacks_hosts or may_await_hosts:
            # One outage goes through several reasons, and each restarts the `since` of a domain.
            app_status = self._context.extensions.statuses.app(app_id)
            due = app_status.since + HOST_OUTAGE_SECONDS
            if (lacks_hosts or app_status.reason in _HOST_REASONS) and self._clock() < due:
                self._withheld_until = min(self._withheld_until, due)
                return None, ""
        return status.state.value, "hosts" if lacks_hosts else status.reason or ""

    async def _observe(self, _audiences: Set[str | None]) -> AsyncIterator[Observation]:
        async for claim in slices.sliced(self._context.state.listed_records(DOMAINS, DomainClaim)):
            if (observation := self._observation(claim)) is not None:
                yield observation

    def _observation(self, claim: DomainClaim | None) -> Observation | None:
        if claim is None or claim.state is ClaimState.RELEASED:
            return None
        tenant = self._context.apps.tenant(claim.app_id)
        status = self._context.extensions.statuses.hostname(claim.domain, claim.app_id)
        state, reason = self._reported_state(status, claim.app_id)
        return Observation(
            subject=f"{claim.domain} {claim.app_id}",
            state=state,
            broader_state=LiveState.PENDING.value if state == READY_TO_SWITCH else "",
            reason=reason,
            audience=(None, tenant),
            identity={
                "domain": claim.domain,
                "app_id": claim.app_id,
                "tenant": tenant,
                "labels": dict(claim.labels),
            },
            details=dict if status is None else partial(_status_json, status),
        )


def _status_json(status: Status) -> dict[str, Any]:
    return {
        "status": status.view(Reader.DOMAIN_OWNER),
        "ready_to_switch": status.is_ready_to_switch,
    }


class ProblemEvents:
    """The source of problem events. A problem that is merely unknown is not resolved."""

    def __init__(self, context: Context, clock: Callable[[], float] = time.monotonic) -> None:
        self._context = context
        self._clock = clock
        self._resolved: set[str] = set()
        self._unconfirmed: set[str] = set()
        self._crowded: set[str] = set()
        """The types of problem that have too many apps to report each one separately."""
        self._missing_since: dict[str, float] = {}
        self.source = EventSource(
            name="problem",
            states=("opened",),
            final_state="resolved",
            observe=self._observe,
            is_over=self._is_over,
        )

    def _is_over(self, subject: str) -> bool:
        now = self._clock()
        period = self._context.heartbeat.listening(now)
        has_all_reports = period is not None and period.until - period.since >= REPORT_SECONDS
        problem_id, kind, name = subject.split(" ", 2)
        # After a restart, an app can be part of the problem that the apps of a crowd share.
        is_crowded = kind == SubjectKind.APP and problem_id in self._crowded
        may_be_in_crowd = is_crowded and not self._is_app_well((problem_id, kind, name))
        if not has_all_reports or may_be_in_crowd or subject in self._unconfirmed:
            self._missing_since.pop(subject, None)
            return False
        missing_since = self._missing_since.setdefault(subject, now)
        return subject in self._resolved or now - missing_since >= REDETECTION_SECONDS

    def _is_app_well(self, key: ReportedKey) -> bool:
        """Return whether a problem is about an app that is live now, or is not meant to be."""
        _, kind, app_id = key
        if kind != SubjectKind.APP:
            return False
        if not self._context.apps.is_active(app_id):
            return True
        state = self._context.extensions.statuses.app(app_id).state
        return state in (LiveState.LIVE, LiveState.SLEEPING)

    async def _observe(self, audiences: Set[str | None]) -> AsyncIterator[Observation]:
        """Yield the active problems that each audience may see."""
        context = self._context
        problems = context.heartbeat.problems()
        active = [shared for shared in problems if shared.problem.ended is None]
        ended = [shared for shared in problems if shared.problem.ended is not None]
        self._resolved = {" ".join(shared.problem.key) for shared in ended}
        last_known = filterfalse(self._is_app_well, context.heartbeat.last_known_problems())
        self._unconfirmed = set(map(" ".join, last_known))
        self._crowded = {shared.problem.id for shared in active if shared.problem.kind == "apps"}
        # The outboxes have long acted on older entries.
        oldest = self._clock() - 4 * REDETECTION_SECONDS
        self._missing_since = {key: at for key, at in self._missing_since.items() if at > oldest}
        types = {item.id: item for item in problem_types(context.features)}

        def owns(tenant: str, app_id: str) -> bool:
            return context.apps.tenant(app_id) == tenant

        async for tenant in slices.sliced(audiences):
            visible = active
            if tenant is not None:
                findings = context.monitor.tenant_findings
                visible = tenant_problems(active, types, partial(owns, tenant), findings)
            for shared in visible:
                observation = _problem_observation(shared, tenant)
                self._missing_since.pop(observation.subject, None)
                yield observation


def _problem_observation(shared: SharedProblem, tenant: str | None) -> Observation:
    problem = shared.problem
    # One problem can cover many apps, and the next app that it takes down is news.
    apps = zlib.crc32(" ".join(sorted(problem.tenant_apps)).encode())
    return Observation(
        subject=" ".join(problem.key),
        state="opened",
        reason=f"{problem.severity.value} {apps:08x}",
        audience=(tenant,),
        identity={"id": problem.id, "subject": {"kind": problem.kind, "name": problem.name}},
        details=partial(problem_json, shared, time.time()),
    )
