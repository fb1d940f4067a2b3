"""Merges the problems in all gateways' reports into one list, with each root cause linked."""

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace

from smartgw.control.health.heartbeat import GatewayReport, ReportedKey, ReportedProblem
from smartgw.telemetry.problem import SubjectKind, urgency


@dataclass(frozen=True, slots=True)
class SharedProblem:
    """A problem, together with the gateways that report it.

    Attributes:
        shown_under: The root cause, if that is listed too.
    """

    problem: ReportedProblem
    gateways: tuple[str, ...]
    shown_under: ReportedKey | None = None


def merge_problems(reports: Iterable[GatewayReport]) -> list[SharedProblem]:
    """Merge the problems of all gateways, most urgent first.

    Resolved problems come last. Reports with the same id and subject are one problem, even if the
    numbers in their messages differ. The most urgent report of each problem is used, because an app
    may be down in only one cluster.
    """
    groups: dict[ReportedKey, list[SharedProblem]] = {}
    totals = Counter[tuple[str, str]]()
    for report in reports:
        totals |= _overflow_totals(report.problems)
        for problem in report.problems:
            groups.setdefault(problem.key, []).append(SharedProblem(problem, (report.name,)))
    merged = _counting_apps_once(list(map(_combine, groups.values())), totals)
    active = {each.problem.key: each.problem for each in merged if each.problem.ended is None}
    linked = (replace(each, shown_under=_root_cause(each.problem, active)) for each in merged)
    return sorted(linked, key=_order)


def _overflow_totals(problems: Iterable[ReportedProblem]) -> Counter[tuple[str, str]]:
    """Count the apps with active problems, by problem ID and `overflow`."""
    totals = Counter[tuple[str, str]]()
    for problem in problems:
        if problem.overflow and problem.ended is None:
            totals[problem.id, problem.overflow] += problem.count
    return totals


def _counting_apps_once(
    merged: Sequence[SharedProblem], totals: Counter[tuple[str, str]]
) -> list[SharedProblem]:
    """Let each problem of many apps count only those that no gateway lists separately."""
    separate = (each.problem for each in merged if each.problem.kind != SubjectKind.APPS)
    unlisted = totals - _overflow_totals(separate)

    def recounted(shared: SharedProblem) -> SharedProblem:
        problem = shared.problem
        if problem.kind != SubjectKind.APPS or not problem.overflow or problem.ended is not None:
            return shared
        count = unlisted[problem.id, problem.overflow]
        return replace(shared, problem=problem.model_copy(update={"count": count}))

    return list(map(recounted, merged))


def merge_duplicates(problems: Iterable[SharedProblem]) -> list[SharedProblem]:
    """Show identical messages about different gateways once, because they share a cause.

    The result is only for display, because its subjects change as the gateways recover.
    """
    groups: dict[tuple[str, str, str], list[SharedProblem]] = {}
    for shared in problems:
        problem = shared.problem
        label = problem.message if problem.kind == SubjectKind.GATEWAY else problem.name
        groups.setdefault((problem.id, problem.kind, label), []).append(shared)
    return list(map(_combine, groups.values()))


def _combine(group: Sequence[SharedProblem]) -> SharedProblem:
    active = [each for each in group if each.problem.ended is None] or group
    first = min(active, key=lambda each: (each.problem.severity.rank, each.problem.since))
    gateways = sorted(gateway for each in active for gateway in each.gateways)
    return replace(first, gateways=tuple(gateways))


def _root_cause(
    problem: ReportedProblem, active: Mapping[ReportedKey, ReportedProblem]
) -> ReportedKey | None:
    """Follow a problem's causes, but never to a less urgent problem, which would hide it."""
    chain = [problem.key]
    while problem.ended is None and problem.cause is not None and problem.cause in active:
        cause = active[problem.cause]
        if cause.key in chain:
            return None  # gateways disagree about which is the cause
        if cause.severity.rank > problem.severity.rank:
            break
        chain.append(cause.key)
        problem = cause
    return chain[-1] if chain[1:] else None


def _order(shared: SharedProblem) -> tuple[bool, tuple[int, int, bool], float]:
    problem = shared.problem
    priority = urgency(problem.severity, problem.requests, problem.kind)
    return problem.ended is not None, priority, problem.since
