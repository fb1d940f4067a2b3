"""The interface of all rate limit counters, and the counter in a process's own memory.

A window holds the units that one caller has used over the last `Span` of time. A request usually
costs one unit. Times are monotonic microseconds unless noted otherwise.
"""

import time
from abc import ABC, abstractmethod
from collections.abc import Callable
from enum import Enum, auto
from typing import Final

from smartgw.proxy.limits.span import Span
from smartgw.proxy.limits.table import TenantTables, WindowTable
from smartgw.transport.exchange import Exchange

_monotonic_ns: Final = time.monotonic_ns

type CallerKey = tuple[str, str, str]


def monotonic_us() -> int:
    """Return the time on the counters' clock."""
    return _monotonic_ns() // 1000


class WindowKind:
    """A type of window, with its name for headers and metrics, and a description."""

    __slots__ = ("description", "name")

    def __init__(self, name: str, description: str) -> None:
        self.name = name
        self.description = description


APP: Final = WindowKind("app", "this app")
UNKNOWN: Final = WindowKind("unknown", "unknown hostnames")
GATEWAY_WINDOW: Final = WindowKind("gateway", "the gateway's own hostnames")
# The same window, used for requests that the API charges itself.
API_CHARGED_WINDOW: Final = WindowKind(GATEWAY_WINDOW.name, GATEWAY_WINDOW.description)
# Limits the number of credential checks for an address that is over its rate limit.
CREDENTIAL_WINDOW: Final = WindowKind("signed", "authentication attempts from one address")
# Limits the uncharged requests that reach the API only because of CORS.
CORS_WINDOW: Final = WindowKind("cors", "cross-origin requests from one address")


class CounterOutcome(Enum):
    """A counter's answer to a `Charge`, which holds the figures."""

    ADMITTED = auto()
    REJECTED = auto()
    PENDING = auto()


class Charge:
    """A charge to one caller's window. Counters write their result into it, to save an allocation.

    Attributes:
        key: the kind's name, the app ID and the caller.
        units: the cost of the request.
        limit: the most units that the window may hold.
        tenant: the tenant whose memory holds the window.
        store_tenant: the tenant whose share of Redis the charge uses (see `Exchange.tenant`).
        exchange: the request that waits for the outcome, if any.
        used: the units in the window.
        reset: the time until the remaining quota increases.
        wait: the time until a rejected charge would fit, or `NEVER`.
        charged_at: the counter's timestamp for a refund, or 0 if there can be none.
        is_in_redis: whether Redis has admitted the charge.
    """

    __slots__ = (
        "charged_at",
        "exchange",
        "is_in_redis",
        "key",
        "kind",
        "limit",
        "reset",
        "store_tenant",
        "tenant",
        "units",
        "used",
        "wait",
    )

    def __init__(
        self, kind: WindowKind, app_id: str, caller: str, limit: int, tenant: str = ""
    ) -> None:
        self.kind = kind
        self.key = (kind.name, app_id, caller)
        self.limit = limit
        self.tenant = tenant
        self.store_tenant = ""
        self.units = 1
        self.exchange: Exchange | None = None
        self.used = 0
        self.reset = 0
        self.wait = 0
        self.charged_at = 0
        self.is_in_redis = False

    def admit(self, used: int, reset: int) -> CounterOutcome:
        """Record the usage after an admitted charge."""
        self.used = used
        self.reset = reset
        return CounterOutcome.ADMITTED

    def reject(self, wait: int, used: int, reset: int) -> CounterOutcome:
        """Record why the charge does not fit."""
        self.wait = wait
        self.used = used
        self.reset = reset
        return CounterOutcome.REJECTED


type OutcomeCallback = Callable[[Charge, CounterOutcome], None]
"""Receives the outcome of a pending charge. It is called again if that is still `PENDING`."""
type ErrorCallback = Callable[[Exchange, Exception], None]
"""Receives an unexpected error from deciding a pending charge or resuming its request."""


class Counter(ABC):
    """Counts requests in sliding windows."""

    @abstractmethod
    def charge(self, charge: Charge, now: int) -> CounterOutcome:
        """Count the units if they fit. After `PENDING`, the counter calls its `OutcomeCallback`."""

    @abstractmethod
    def record(self, charge: Charge, now: int) -> None:
        """Count the units if they fit, for a request that does not depend on the outcome."""

    @abstractmethod
    def peek(self, charge: Charge, now: int) -> tuple[int, int]:
        """Return the window's usage and the time until it falls, without asking Redis."""


class LocalCounter(Counter):
    """Counts the requests to this process. It always decides at once.

    Attributes:
        tables: the windows, in one table for each tenant and span.
        table: the gateway's own windows, and those of apps without a tenant.
    """

    def __init__(self, span: Span, max_callers: int) -> None:
        self.span = span
        self.tables = TenantTables(max_callers)
        self.table = self.tables.table("", span)

    def set_span(self, span: Span) -> None:
        """Change the length of the windows. Each length has its own counts."""
        self.span = span
        self.table = self.tables.table("", span)

    def table_of(self, charge: Charge) -> WindowTable:
        """Return the table that holds a charge's window."""
        return self.tables.table(charge.tenant, self.span) if charge.tenant else self.table

    def charge(self, charge: Charge, now: int) -> CounterOutcome:
        """Count the units if they fit in the caller's window, and store the figures in `charge`."""
        window = self.table_of(charge).find(charge.key, now)
        # `wait` is the time until the units would fit, so 0 means that they were counted.
        wait = window.charge(now, charge.units, charge.limit, self.span)
        if charge.kind is API_CHARGED_WINDOW:
            # This charge has no units, because the API charges the request later. Only check that
            # one more unit would fit.
            wait = window.wait(now, 1, charge.limit, self.span)
        elif not wait:
            charge.charged_at = now  # a refund needs this time
        if wait:
            return charge.reject(wait, window.used, window.reset(now, charge.limit, self.span))
        reset = window.due - now if window.used else 0  # `due` is when the oldest units expire
        return charge.admit(window.used, reset)

    def record(self, charge: Charge, now: int) -> None:
        window = self.table_of(charge).find(charge.key, now)
        window.charge(now, charge.units, charge.limit, self.span)

    def peek(self, charge: Charge, now: int) -> tuple[int, int]:
        """Return the window's usage and the time until it falls, without charging anything."""
        window = self.table_of(charge).peek(charge.key)
        if window is None:
            return 0, 0
        window.settle(now, self.span)  # drop the charges that have left the window
        return window.used, window.reset(now, charge.limit, self.span)

    def refund(self, charge: Charge, charged_at: int) -> None:
        """Give back the units of a charge that was admitted at the time `charged_at`."""
        now = monotonic_us()
        window = self.table_of(charge).find(charge.key, now)
        window.settle(now, self.span)  # drop the charges that have left the window
        window.refund(charged_at, charge.units, self.span)
