"""Renders component findings as the problems that operators see."""

from collections.abc import Iterable

from smartgw.telemetry.problem import Finding, Subject, SubjectKind, render_finding

GATEWAY = Subject(SubjectKind.GATEWAY, "east/gw-1")


def problem_lines(findings: Iterable[Finding]) -> list[str]:
    """Return one line per finding, with its problem ID, message and effect."""
    problems = (render_finding(finding, GATEWAY) for finding in findings)
    return [f"{problem.id}: {problem.message} {problem.effect}" for problem in problems]
