"""The events about domains and problems."""

import asyncio
import time
from collections.abc import AsyncIterator, Set
from functools import partial
from typing import Any

from smartgw.control.api.health import problem_json
from smartgw.control.api.services import problem_types
from smartgw.control.context import Context
from smartgw.control.event_source import EventSource, Observation
from smartgw.control.health.heartbeat import REPORT_SECONDS
from smartgw.control.health.tenant_problems import tenant_problems
from smartgw.control.live_status import LiveState, Status
from smartgw.features.domains.lifecycle import ClaimState
from smartgw.features.domains.records import DOMAINS, DomainClaim
from smartgw.features.webhooks.outbox import SUBJECTS_PER_SLICE


def domain_source(context: Context) -> EventSource:
    return EventSource(
        name="domain",
        states=tuple(state.value for state in LiveState),
        final_state="deleted",
        observe=partial(_observe_domains, context),
    )


async def _observe_domains(
    context: Context, _audiences: Set[str | None]
) -> AsyncIterator[Observation]:
    for count, claim in enumerate(context.state.listed_records(DOMAINS, DomainClaim)):
        if count % SUBJECTS_PER_SLICE == 0:
            await asyncio.sleep(0)
        if claim.state is ClaimState.RELEASED:
            continue
        tenant = context.apps.tenant(claim.app_id)
        status = context.statuses.hostname(claim.domain, claim.app_id)
        yield Observation(
            subject=f"{claim.domain} {claim.app_id}",
            state=None if status is None else status.state.value,
            reason="" if status is None else status.reason or "",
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
            yield Observation(
                subject=f"{problem.id} {problem.kind} {problem.name}",
                state="opened",
                reason=problem.severity.value,
                audience=(tenant,),
                identity={
                    "id": problem.id,
                    "subject": {"kind": problem.kind, "name": problem.name},
                },
                details=partial(problem_json, shared, time.time()),
            )
