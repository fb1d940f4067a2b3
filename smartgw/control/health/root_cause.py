"""Decides which faults are problems of their own, and which follow from another one (17.3)."""

import heapq
from collections.abc import Iterable

from smartgw.base.telemetry.problem import (
    MAX_PROBLEMS,
    PartFault,
    Problem,
    ProblemType,
    Subject,
    SubjectKind,
    described,
    urgency,
)


def judge(faults: Iterable[PartFault], own: Subject) -> tuple[Problem, ...]:
    """Return the most urgent problems, in this order. `own` is the gateway itself.

    A fault that follows from another one is left out: its cause has its effects as numbers.
    """
    found: dict[tuple[ProblemType, Subject], PartFault] = {}
    for fault in faults:
        found.setdefault((fault.type, fault.subject or own), fault)
    present = {kind for kind, _ in found}
    affected = {one for fault in found.values() for one in fault.affects}
    apps = {subject.name for _, subject in found if subject.kind == SubjectKind.APP}
    for fault in found.values():
        affected.update(Subject(SubjectKind.APP, app_id) for app_id in apps & fault.apps)
    causes = (
        (subject, fault)
        for (kind, subject), fault in found.items()
        if (fault.alone or present.isdisjoint(kind.caused_by))
        and not (kind.symptom and subject in affected)
    )
    # Chosen first: to describe thousands would hold up requests.
    first = heapq.nsmallest(MAX_PROBLEMS, causes, key=_urgency)
    return tuple(described(fault, own) for _, fault in first)


def _urgency(cause: tuple[Subject, PartFault]) -> tuple[int | bool | str, ...]:
    subject, fault = cause
    severity = fault.severity or fault.type.severity
    first = urgency(severity, fault.requests, subject.kind)
    return *first, fault.type.id, subject.kind, subject.name
