"""Collects the result for each object."""

from typing import Any, Final

from smartgw.kubernetes.model import Source

GUARD_LOST: Final = "GuardLost"
"""The reason for an object that would be served without something that protects it today."""
USE_POLICY: Final = "create a policy with `smartgw policies create`, and name it in smartgw.policy"


class Findings:
    """The problems of each object. A problem with a reason fails the check."""

    def __init__(self) -> None:
        self._problems: dict[Source, dict[str, str | None]] = {}

    def __contains__(self, source: Source) -> bool:
        return source in self._problems

    def include(self, source: Source) -> None:
        """List an object even if it has no problems."""
        self._problems.setdefault(source, {})

    def add(self, source: Source, message: str, reason: str | None = None) -> None:
        problems = self._problems.setdefault(source, {})
        problems[message] = problems.get(message) or reason

    def results(self) -> list[dict[str, Any]]:
        return [self._result(source) for source in sorted(self._problems, key=str)]

    def _result(self, source: Source) -> dict[str, Any]:
        reasons = self._problems[source]
        problems = [
            {"result": "rejected" if reasons[message] else "warning", "message": message}
            for message in sorted(reasons, key=lambda message: not reasons[message])
        ]
        return {
            "kind": source.kind,
            "namespace": source.namespace,
            "name": source.name,
            "result": problems[0]["result"] if problems else "served",
            "reason": next(filter(None, reasons.values()), None),
            "problems": problems,
        }
