"""What the parts of a gateway report as wrong, as operators read it."""

from collections.abc import Iterable

from smartgw.base.telemetry.problem import PartFault, Subject, SubjectKind, described

GATEWAY = Subject(SubjectKind.GATEWAY, "east/gw-1")


def told(faults: Iterable[PartFault]) -> list[str]:
    """The id, message and effect of each fault in a line."""
    problems = (described(fault, GATEWAY) for fault in faults)
    return [f"{problem.id}: {problem.message} {problem.effect}" for problem in problems]
