"""Selects and rewords the problems that a tenant may see."""

import shlex
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import replace

from smartgw.control.health.heartbeat import ReportedProblem
from smartgw.control.health.history import TrackedProblem
from smartgw.control.health.shared_problems import SharedProblem
from smartgw.telemetry.problem import (
    MAX_PROBLEMS,
    Finding,
    ProblemType,
    Subject,
    SubjectKind,
    TenantText,
    render_finding,
)


def tenant_problems(
    problems: Iterable[SharedProblem],
    types: Mapping[str, ProblemType],
    is_own_app: Callable[[str], bool],
    tenant_findings: Iterable[Callable[[Callable[[str], bool]], Iterable[Finding]]] = (),
    failing_apps: Mapping[str, Sequence[str]] | None = None,
) -> list[SharedProblem]:
    """Return one problem for each affected app of a tenant, in the order of `problems`.

    Problem types without a `tenant_text` are omitted, including those of newer gateways, unless
    one of `tenant_findings` restates the problem for the tenant's apps.

    Args:
        failing_apps: The tenant's apps by problem ID, because a problem of very many apps has room
            for only some of their names.
    """
    restated = {
        (finding.type.id, finding.subject): finding
        for source in tenant_findings
        for finding in source(is_own_app)
    }
    found: dict[tuple[str, str, str], SharedProblem] = {}
    for shared in problems:
        problem = shared.problem
        subject = Subject(problem.kind, problem.name)
        if problem.ended is None and (finding := restated.get((problem.id, subject))):
            own = ReportedProblem.of(
                TrackedProblem(render_finding(finding, subject), problem.since)
            )
            found[own.id, own.kind, own.name] = SharedProblem(own, gateways=())
        text = types[problem.id].tenant_text if problem.id in types else None
        if text is None:
            continue
        apps = (problem.name,) if problem.kind == SubjectKind.APP else problem.tenant_apps
        if failing_apps and problem.kind == SubjectKind.APPS and problem.ended is None:
            apps = (*apps, *failing_apps.get(problem.id, ()))
        for app_id in filter(is_own_app, apps):
            own = _reword(problem, text, app_id)
            found.setdefault((own.id, own.kind, own.name), SharedProblem(own, gateways=()))
    return list(found.values())


def shortened(problems: Sequence[SharedProblem]) -> list[SharedProblem]:
    """Limit a tenant's list. The last listed problem of each type counts those that do not fit."""
    unlisted = Counter[str]()
    listed: list[SharedProblem] = []
    last: dict[str, int] = {}
    for shared in problems:
        problem = shared.problem
        if len(listed) < MAX_PROBLEMS or (problem.ended is None and problem.id not in last):
            last[problem.id] = len(listed)
            listed.append(shared)
        elif problem.ended is None:
            unlisted[problem.id] += 1
    for problem_id, count in unlisted.items():
        shared = listed[last[problem_id]]
        counted = shared.problem.model_copy(update={"count": 1 + count})
        listed[last[problem_id]] = replace(shared, problem=counted)
    return listed


def _reword(problem: ReportedProblem, text: TenantText, app_id: str) -> ReportedProblem:
    is_own_subject = problem.kind in (SubjectKind.APP, SubjectKind.DOMAIN)
    facts = {"app": app_id, "quoted": shlex.quote(app_id)}

    def choose(replacement: str | None, original: str) -> str:
        return original if replacement is None else replacement.format_map(facts)

    return problem.model_copy(
        update={
            "kind": problem.kind if is_own_subject else SubjectKind.APP.value,
            "name": problem.name if is_own_subject else app_id,
            "message": choose(text.message, problem.message),
            "effect": choose(text.effect, problem.effect),
            "next": choose(text.next, problem.next),
            "requests": problem.requests if is_own_subject else 0,
            "tenant_apps": (),
            "count": 1,
        }
    )
