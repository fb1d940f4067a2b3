"""Identifies root causes among findings, and tracks those problems over time."""

import heapq
import math
from collections import Counter
from collections.abc import Container, Iterable, Iterator, Mapping, Sequence, Set
from dataclasses import dataclass, replace
from typing import Final

from smartgw.control.health.problems import GATEWAY_NOT_REPORTING
from smartgw.state.quorum import FIX_MUST_WAIT
from smartgw.telemetry.problem import (
    MAX_PROBLEMS,
    Finding,
    Problem,
    ProblemKey,
    ProblemType,
    Subject,
    SubjectKind,
    render_finding,
    urgency,
)
from smartgw.telemetry.runtime import Runtime

RESOLVED_SECONDS: Final = 600.0
"""How long a resolved problem stays listed."""
RESUME_SECONDS: Final = 90.0
"""How long a new process may take to find a problem of the previous one again."""


@dataclass(slots=True)
class TrackedProblem:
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
    """Tracks the active and recently resolved problems.

    Attributes:
        version: Changes whenever a problem begins, ends or is dropped.
        is_restored: Whether it includes what the previous process knew.
    """

    def __init__(self) -> None:
        self.version = 0
        self.is_restored = False
        self._tracked: dict[ProblemKey, TrackedProblem] = {}
        self._new: dict[ProblemKey, float] = {}
        self._interrupted: dict[ProblemKey, TrackedProblem] = {}
        """The previous process's active problems that have not been found again. They are not
        listed, because the restart may have been their fix."""
        self._restored_at = 0.0
        self._resume_until = math.inf

    @property
    def tracked(self) -> Sequence[TrackedProblem]:
        """All tracked problems in order of urgency, with resolved problems last."""
        return tuple(sorted(self._tracked.values(), key=lambda item: item.ended is not None))

    @property
    def active(self) -> set[ProblemKey]:
        """The problems that have begun and are not resolved."""
        return {key for key, entry in self._tracked.items() if entry.ended is None}

    def dump(self) -> list[TrackedProblem]:
        """Return a copy of everything that the next process should `restore`."""
        return [replace(entry) for entry in (self._tracked | self._interrupted).values()]

    def restore(self, earlier: Iterable[TrackedProblem], now: float) -> None:
        """Add the problems of the previous process, so that those that last keep their age."""
        self.is_restored = True
        self.version += 1
        self._restored_at = now
        self._resume_until = now + RESUME_SECONDS
        for entry in earlier:
            key = entry.problem.key
            if (own := self._tracked.get(key)) is None:
                (self._interrupted if entry.ended is None else self._tracked)[key] = entry
            elif entry.ended is None:
                own.since = min(own.since, entry.since)
                own.times = max(own.times, entry.times)

    def forget_apps(self, app_ids: Set[str]) -> None:
        """Drop what is known about some apps, so that the next app with that ID inherits none."""
        self.version += 1
        for entries in (self._tracked, self._interrupted):
            for key, entry in list(entries.items()):
                problem = entry.problem
                if problem.subject.kind == SubjectKind.APP and problem.subject.name in app_ids:
                    del entries[key]
                elif not app_ids.isdisjoint(problem.tenant_apps):
                    others = [app_id for app_id in problem.tenant_apps if app_id not in app_ids]
                    entry.problem = replace(problem, tenant_apps=others)

    def update(
        self, problems: Sequence[Problem], now: float, *, is_complete: bool = True
    ) -> tuple[list[TrackedProblem], list[TrackedProblem]]:
        """Record the current problems, and return those that started and those that ended.

        A problem must be present in two consecutive checks, because busy machines have many brief
        spikes. `is_complete` is False while the gateway cannot look for all problems.
        """
        if not is_complete:
            self._resume_until = now + RESUME_SECONDS
        elif self._interrupted and now >= self._resume_until:
            self._resolve_interrupted()
        before, self._tracked = self._tracked, {}
        new, self._new = self._new, {}
        started, ended = [], []
        for problem in problems:
            entry = before.get(problem.key)
            if entry is None or entry.ended is not None:
                since = new.get(problem.key)
                if since is None:
                    self._new[problem.key] = now
                    continue
                times = 1 if entry is None else entry.times + 1
                resumed = self._interrupted.pop(problem.key, None)
                entry = resumed or TrackedProblem(problem, since, times)
                started.append(entry)
            before.pop(problem.key, None)
            entry.problem = problem
            self._tracked[problem.key] = entry
        for key, entry in before.items():
            if entry.ended is None:
                entry.ended = now
                ended.append(entry)
            if now - entry.ended < RESOLVED_SECONDS and len(self._tracked) < MAX_PROBLEMS:
                self._tracked[key] = entry
        if started or ended:
            self.version += 1
        return started, ended

    def _resolve_interrupted(self) -> None:
        for key, entry in self._interrupted.items():
            # A new process has never heard from a gateway that is still silent.
            if entry.problem.id != GATEWAY_NOT_REPORTING.id:
                self._tracked[key] = replace(entry, ended=self._restored_at)
        self._interrupted = {}
        self.version += 1


def root_causes(
    findings: Iterable[Finding],
    gateway: Subject,
    runtime: Runtime | None = None,
    *,
    has_quorum: bool = True,
    active: Container[ProblemKey] = (),
) -> tuple[Problem, ...]:
    """Return the most urgent problems in order, rendered as by `render_finding`.

    A symptom of another finding is omitted, because the root cause already reports the impact.
    An `active` one stays, because it would otherwise appear to be resolved. If the gateway itself
    has one problem for several reasons, the message lists them all, and the most severe one decides
    the effect and the next step.
    """
    unique: dict[tuple[ProblemType, Subject], Finding] = {}
    others: dict[tuple[ProblemType, Subject], list[Finding]] = {}
    for finding in findings:
        key = finding.type, finding.subject or gateway
        if (first := unique.setdefault(key, finding)) != finding and key[1] == gateway:
            unique[key], other = sorted((first, finding), key=_severity_rank)
            others.setdefault(key, []).append(other)
    causes = list(_without_new_symptoms(unique, active))
    # Select before rendering, because rendering thousands of findings would stall requests.
    most_urgent = heapq.nsmallest(MAX_PROBLEMS, causes, key=_urgency)
    if len(causes) > MAX_PROBLEMS:
        most_urgent = _counting_the_rest(most_urgent, causes)
    return tuple(
        _render(finding, others.get((finding.type, subject), ()), gateway, runtime, has_quorum)
        for subject, finding in most_urgent
    )


def _counting_the_rest(
    listed: Sequence[tuple[Subject, Finding]], causes: Iterable[tuple[Subject, Finding]]
) -> list[tuple[Subject, Finding]]:
    """Let the last listed finding of each type stand for those of its type that do not fit."""
    unlisted = Counter[ProblemType]()
    for _, finding in causes:
        unlisted[finding.type] += finding.count
    for _, finding in listed:
        unlisted[finding.type] -= finding.count
    counted = [
        (subject, replace(finding, count=finding.count + unlisted.pop(finding.type, 0)))
        for subject, finding in reversed(listed)
    ]
    return counted[::-1]


def _without_new_symptoms(
    findings: Mapping[tuple[ProblemType, Subject], Finding], active: Container[ProblemKey]
) -> Iterator[tuple[Subject, Finding]]:
    by_type = {kind: (kind.id, subject) for kind, subject in findings}
    by_affected = {
        affected: (kind.id, subject)
        for (kind, subject), finding in findings.items()
        for affected in finding.affects
    }
    for (kind, subject), finding in findings.items():
        causes = [] if finding.independent else list(filter(None, map(by_type.get, kind.caused_by)))
        if kind.symptom and subject in by_affected:
            causes.append(by_affected[subject])
        if not (causes or finding.repeats_cause):
            yield subject, finding
        elif (kind.id, subject) in active:
            yield subject, replace(finding, cause=finding.cause or causes[0])


def _render(
    finding: Finding,
    others: Sequence[Finding],
    gateway: Subject,
    runtime: Runtime | None,
    has_quorum: bool,
) -> Problem:
    problem = render_finding(finding, gateway, runtime)
    if finding.type.needs_quorum and not has_quorum:
        problem = replace(problem, next=FIX_MUST_WAIT)
    messages = (render_finding(other, gateway, runtime).message for other in others)
    return replace(problem, message=" Also: ".join((problem.message, *messages)))


def _severity_rank(finding: Finding) -> int:
    return (finding.severity or finding.type.severity).rank


def _urgency(cause: tuple[Subject, Finding]) -> tuple[int | bool | str, ...]:
    subject, finding = cause
    severity = finding.severity or finding.type.severity
    priority = urgency(severity, finding.requests, subject.kind)
    return *priority, finding.type.id, subject.kind, subject.name
