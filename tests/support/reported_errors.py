"""Renders component findings as the problems that operators see."""

from collections.abc import Iterable

from smartgw.base.telemetry.problem import PartFault, Subject, SubjectKind, described

GATEWAY = Subject(SubjectKind.GATEWAY, "east/gw-1")


def told(faults: Iterable[PartFault]) -> list[str]:
    """Return one line per finding, with its problem ID, message and effect."""
    problems = (described(fault, GATEWAY) for fault in faults)
    return [f"{problem.id}: {problem.message} {problem.effect}" for problem in problems]
