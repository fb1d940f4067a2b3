"""The interfaces through which a feature takes part in the request path.

A feature adds a `Filter` to the filter table. If that filter attaches a `PricedCall` to an
exchange, the proxy passes its later events to that call's `CallHandler`.

This module is compiled, so implementations must be listed in `base/build/native.py` too.
"""

from collections.abc import Awaitable, Callable
from typing import Any, NamedTuple

from smartgw.base.errors import ERROR_SPECS, Reason
from smartgw.transport.exchange import Exchange
from smartgw.transport.exchange_handler import FilterAction


class ExplanationRecorder:
    """Collects the explanation of a hypothetical request.

    Attributes:
        result: the explanation, as JSON values.
        deferred: lookups that complete the result after the request has been routed.
    """

    def __init__(self) -> None:
        self.result: dict[str, Any] = {
            "outcome": "refused",
            "status": None,
            "reason": None,
            "detail": "",
            "depends_on": [],
            "hostname": None,
            "app_id": None,
            "policy": None,
            "route": None,
            "sticky": None,
            "limit": None,
            "cost": None,
            "cors": None,
            "attempts": [],
            "steps": [],
        }
        self.deferred: list[Callable[[], Awaitable[None]]] = []

    def step(self, name: str, text: str) -> None:
        """Record one step of the request."""
        self.result["steps"].append({"step": name, "result": text})

    def depend(self, name: str, condition: str) -> None:
        """Record a check that only a real request can decide. Later steps assume that it passes."""
        self.step(name, f"depends on {condition}")
        if condition not in self.result["depends_on"]:
            self.result["depends_on"].append(condition)

    def refuse(self, name: str, reason: Reason, detail: str = "") -> None:
        """Record the step at which the request is refused."""
        answer = ERROR_SPECS[reason]
        self.step(name, detail or answer.text)
        self.result.update(
            outcome="refused",
            status=answer.status,
            reason=reason.value,
            detail=detail or answer.text,
        )


class Filter(NamedTuple):
    """An entry of the filter table.

    Attributes:
        run: returns None to continue, a `Reason` to refuse the request, or a `FilterAction`.
        explain: records what `run` would do, without charging or counting anything, and returns
            whether the request continues. Without it, every outcome depends on this filter.
    """

    name: str
    run: Callable[[Exchange], Reason | FilterAction | None]
    explain: Callable[[ExplanationRecorder, Exchange], bool] | None = None
