"""Renders component findings as the problems that operators see."""

from collections.abc import Iterable

from smartgw.base.telemetry.problem import Finding, Subject, SubjectKind, render_finding

GATEWAY = Subject(SubjectKind.GATEWAY, "east/gw-1")


def told(faults: Iterable[Finding]) -> list[str]:
    """Return one line per finding, with its problem ID, message and effect."""
    problems = (render_finding(fault, GATEWAY) for fault in faults)
    return [f"{problem.id}: {problem.message} {problem.effect}" for problem in problems]
