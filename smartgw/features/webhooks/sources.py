"""The events about domains and problems."""

import asyncio
import math
import time
import zlib
from collections.abc import AsyncIterator, Callable, Set
from functools import partial
from typing import Any, Final

from smartgw.control.api.health import problem_json
from smartgw.control.api.services import problem_types
from smartgw.control.context import Context
from smartgw.control.event_source import EventSource, Observation
from smartgw.control.health.heartbeat import REPORT_SECONDS
from smartgw.control.health.tenant_problems import tenant_problems
from smartgw.control.live_status import HOST_REASONS, LiveState, Status, Transition
from smartgw.features.apps.domain_keys import DOMAINS
from smartgw.features.domains.lifecycle import ClaimState
from smartgw.features.domains.records import DomainClaim
from smartgw.features.webhooks.outbox import SUBJECTS_PER_SLICE

HOST_OUTAGE_SECONDS: Final = 30.0
"""How long an app must be without hosts before its domains report that. Otherwise, each restart of
a host or gateway would cause two events for each of thousands of domains."""


class DomainEvents:
    """The source of domain events, which is observed again only after a change."""

    def __init__(self, context: Context, clock: Callable[[], float] = time.time) -> None:
        self._context = context
        self._clock = clock
        self._changes = 0
        self._withheld_until = math.inf
        self.source = EventSource(
            name="domain",
            states=tuple(state.value for state in LiveState),
            final_state="deleted",
            observe=self._observe,
            version=self._version,
        )

    def on_transition(self, transition: Transition) -> None:
        if transition.kind == "domain":
            self._changes += 1

    def _version(self) -> object:
        if self._clock() >= self._withheld_until:
            self._withheld_until = math.inf
            self._changes += 1
        state = self._context.state
        return state.bucket, state.revision, state.total, self._changes

    def _reported_state(self, status: Status | None, app_id: str) -> tuple[str | None, str]:
        """Return the `state` and `reason` of a domain's observation."""
        if status is None:
            return None, ""
        if status.reason not in (*HOST_REASONS, "hosts_unknown"):
            return status.state.value, status.reason or ""
        # One outage goes through several reasons, and each restarts the `since` of a domain.
        app_status = self._context.extensions.statuses.app(app_id)
        if self._clock() < (due := app_status.since + HOST_OUTAGE_SECONDS):
            self._withheld_until = min(self._withheld_until, due)
            return None, ""
        return status.state.value, "hosts"

    async def _observe(self, _audiences: Set[str | None]) -> AsyncIterator[Observation]:
        context = self._context
        for count, claim in enumerate(context.state.listed_records(DOMAINS, DomainClaim)):
            if count % SUBJECTS_PER_SLICE == 0:
                await asyncio.sleep(0)
            if claim.state is ClaimState.RELEASED:
                continue
            tenant = context.apps.tenant(claim.app_id)
            status = context.extensions.statuses.hostname(claim.domain, claim.app_id)
            state, reason = self._reported_state(status, claim.app_id)
            yield Observation(
                subject=f"{claim.domain} {claim.app_id}",
                state=state,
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
    return {"status": status.view()}


def problem_source(context: Context) -> EventSource:
    def has_all_reports() -> bool:
        period = context.heartbeat.listening(time.monotonic())
        return period is not None and period.until - period.since >= REPORT_SECONDS

    return EventSource(
        name="problem",
        states=("opened",),
        final_state="resolved",
        observe=partial(_observe_problems, context),
        is_complete=has_all_reports,
    )


async def _observe_problems(
    context: Context, audiences: Set[str | None]
) -> AsyncIterator[Observation]:
    """Yield the active problems that the API lists for each audience."""
    active = [shared for shared in context.heartbeat.problems() if shared.problem.ended is None]
    types = {item.id: item for item in problem_types(context.features)}

    def owns(tenant: str, app_id: str) -> bool:
        return context.apps.tenant(app_id) == tenant

    for tenant in audiences:
        await asyncio.sleep(0)
        visible = active
        if tenant is not None:
            findings = context.monitor.tenant_findings
            visible = tenant_problems(active, types, partial(owns, tenant), findings)
        for shared in visible:
            problem = shared.problem
            # One problem can cover many apps, and the next app that it takes down is news.
            apps = zlib.crc32(" ".join(sorted(problem.tenant_apps)).encode())
            yield Observation(
                subject=f"{problem.id} {problem.kind} {problem.name}",
                state="opened",
                reason=f"{problem.severity.value} {apps:08x}",
                audience=(tenant,),
                identity={
                    "id": problem.id,
                    "subject": {"kind": problem.kind, "name": problem.name},
                },
                details=partial(problem_json, shared, time.time()),
            )
