"""The interfaces through which a feature takes part in the request path.

A feature adds a `Filter` to the filter table. If that filter attaches a `PricedCall` to an
exchange, the proxy passes its later events to the `CallHandler`. Other requests never reach it.

This module is compiled, so implementations must be listed in `base/build/native.py` too.
"""

from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable
from typing import Any, NamedTuple

from smartgw.base.errors import ERROR_SPECS, Reason
from smartgw.transport.exchange import Exchange, FilterAction
from smartgw_hosts.http.heads import RequestHead, ResponseHead


class Recorder:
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
    explain: Callable[[Recorder, Exchange], bool] | None = None


class CallHandler(ABC):
    """Receives the events of each exchange with a `PricedCall`, in the order of these methods."""

    @abstractmethod
    def request_body(self, exchange: Exchange, payload: bytes) -> bool:
        """Inspect a part of the request body. Return True if the proxy must not send it."""

    @abstractmethod
    def request_end(self, exchange: Exchange) -> None:
        """Continue a call that has been `holding` its body."""

    @abstractmethod
    def reserve(self, exchange: Exchange) -> bool:
        """Charge the call before a host of this cluster gets it.

        Returns:
            False if the call was refused, or if `Router.dispatch` will be called later.
        """

    @abstractmethod
    def for_host(
        self, exchange: Exchange, request: RequestHead, pending: list[bytes] | None
    ) -> tuple[RequestHead, list[bytes] | None]:
        """Return the request head and buffered body to send to a local host."""

    @abstractmethod
    def response(self, exchange: Exchange, head: ResponseHead, payload: bytes, done: bool) -> None:
        """Retry the call, or pass its final response to `Proxy.deliver`."""

    @abstractmethod
    def sanitize(self, exchange: Exchange, head: ResponseHead) -> None:
        """Remove the response headers that neither plugins nor the client may see."""

    @abstractmethod
    def response_start(
        self, exchange: Exchange, head: ResponseHead, payload: bytes, done: bool
    ) -> bytes:
        """Adjust the head that the client gets, and return the first bytes of its body."""

    @abstractmethod
    def response_body(self, exchange: Exchange, payload: bytes) -> bytes:
        """Read more of the response body, and return the bytes that the client gets now."""

    @abstractmethod
    def response_end(self, exchange: Exchange) -> bytes | None:
        """Return the last bytes for the client, or None if the response was held back."""

    @abstractmethod
    def settle(self, exchange: Exchange) -> None:
        """Charge the final cost, and release the resources of the call."""
