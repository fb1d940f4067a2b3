"""Decides which faults are problems of their own, and which follow from another one (17.3)."""

import heapq
from collections.abc import Iterable
from typing import Final

from smartgw.base.telemetry.problem import (
    MAX_PROBLEMS,
    PartFault,
    Problem,
    ProblemId,
    Subject,
    SubjectKind,
    urgency,
)
from smartgw.control.health.texts import USUAL, described

EXPLAINS: Final[dict[ProblemId, frozenset[ProblemId]]] = {
    # The state lies on the bus, and reports come over it.
    ProblemId.BUS_DOWN: frozenset(
        {
            ProblemId.STATE_DOWN,
            ProblemId.STATE_UNREPLICATED,
            ProblemId.GATEWAY_SILENT,
            ProblemId.CERTIFICATE_MISSING,
            ProblemId.HOSTS_UNHEARD,
            ProblemId.NATS_DEGRADED,
        }
    ),
    ProblemId.GATEWAY_OVERLOADED: frozenset({ProblemId.APP_SLOW}),
}
"""The problems that one explains whatever their subject is."""

MAY_FOLLOW: Final = frozenset(
    {
        ProblemId.APP_DOWN,
        ProblemId.APP_FAILING,
        ProblemId.APP_SLOW,
        ProblemId.GATEWAY_SILENT,
    }
)
"""The problems that one explains if it affects their subject."""


def judge(faults: Iterable[PartFault], own: Subject) -> tuple[Problem, ...]:
    """Return the most urgent problems, in this order. `own` is the gateway itself.

    A fault that follows from another one is left out: its cause has its effects as numbers.
    """
    found: dict[tuple[ProblemId, Subject], PartFault] = {}
    for fault in faults:
        found.setdefault((fault.id, fault.subject or own), fault)
    explained = {one for fault in found.values() for one in EXPLAINS.get(fault.id, ())}
    affected = {one for fault in found.values() for one in fault.affects}
    apps = {subject.name for _, subject in found if subject.kind is SubjectKind.APP}
    for fault in found.values():
        affected.update(Subject(SubjectKind.APP, app_id) for app_id in apps & fault.apps)
    causes = (
        (subject, fault)
        for (kind, subject), fault in found.items()
        if (fault.alone or kind not in explained)
        and not (kind in MAY_FOLLOW and subject in affected)
    )
    # Chosen first: to describe thousands would hold up requests.
    first = heapq.nsmallest(MAX_PROBLEMS, causes, key=_urgency)
    return tuple(described(fault, own) for _, fault in first)


def _urgency(cause: tuple[Subject, PartFault]) -> tuple[int | bool | str, ...]:
    subject, fault = cause
    severity = fault.severity or USUAL[fault.id]
    first = urgency(severity, fault.requests, subject.kind)
    return *first, fault.id, subject.kind, subject.name
