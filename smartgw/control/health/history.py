"""Identifies root causes among findings (17.3), and tracks those problems over time (17.4)."""

import heapq
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Final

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

RESOLVED_SECONDS: Final = 600.0
"""How long a resolved problem stays listed (17.4)."""


@dataclass(slots=True)
class Course:
    """A problem and its history. Times are Unix seconds.

    Attributes:
        times: The number of occurrences. A flapping problem remains a single entry.
        ended: When the problem was resolved, or None while it is active.
    """

    problem: Problem
    since: float
    times: int = 1
    ended: float | None = None


class ProblemHistory:
    """Tracks the active and recently resolved problems."""

    def __init__(self) -> None:
        self._courses: dict[tuple[str, Subject], Course] = {}
        self._new: dict[tuple[str, Subject], float] = {}

    @property
    def courses(self) -> Sequence[Course]:
        """All tracked problems in order of urgency, with resolved problems last."""
        return tuple(sorted(self._courses.values(), key=lambda one: one.ended is not None))

    def follow(self, problems: Sequence[Problem], now: float) -> tuple[list[Course], list[Course]]:
        """Record the current problems, and return those that started and those that ended.

        A problem must be present in two consecutive checks, because busy machines have many brief
        spikes.
        """
        before, self._courses = self._courses, {}
        new, self._new = self._new, {}
        begun, ended = [], []
        for problem in problems:
            course = before.get(problem.key)
            if course is None or course.ended is not None:
                since = new.get(problem.key)
                if since is None:
                    self._new[problem.key] = now
                    continue
                times = 1 if course is None else course.times + 1
                course = Course(problem, since, times)
                begun.append(course)
            before.pop(problem.key, None)
            course.problem = problem
            self._courses[problem.key] = course
        for key, course in before.items():
            if course.ended is None:
                course.ended = now
                ended.append(course)
            if now - course.ended < RESOLVED_SECONDS and len(self._courses) < MAX_PROBLEMS:
                self._courses[key] = course
        return begun, ended


def judge(faults: Iterable[PartFault], own: Subject) -> tuple[Problem, ...]:
    """Return the most urgent problems in order. `gateway` is the default subject.

    Findings caused by another finding are omitted, because the root cause already reports the
    impact.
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
    # Select before rendering, because rendering thousands of findings would stall requests.
    first = heapq.nsmallest(MAX_PROBLEMS, causes, key=_urgency)
    return tuple(described(fault, own) for _, fault in first)


def _urgency(cause: tuple[Subject, PartFault]) -> tuple[int | bool | str, ...]:
    subject, fault = cause
    severity = fault.severity or fault.type.severity
    first = urgency(severity, fault.requests, subject.kind)
    return *first, fault.type.id, subject.kind, subject.name
