"""Applies rate limits and budgets to a request, in Redis or in memory (contract 6, 8.5).

A window belongs to an app, to unknown hostnames, or to the gateway's own hostnames (contract 6.1,
6.2, 6.4). While Redis is unavailable, rate limits fall back to local counts (6.6), and metered
calls are rejected because their budgets cannot be charged.
"""

import asyncio
import math
import time
from collections.abc import Hashable, Sequence
from typing import TYPE_CHECKING, Any, Final

from smartgw.base.client_ip import caller_of
from smartgw.base.clock import SECOND
from smartgw.base.errors import ANSWERS, Reason, counted
from smartgw.base.telemetry.counters import Counters
from smartgw.proxy.limits.budget_counters import BudgetCounters
from smartgw.proxy.limits.budgets import Budget, ChargeOutcome, MemoryBudgets, Unavailable, outcome
from smartgw.proxy.limits.shared_counters import BROKEN, Check, SharedCounters, Then
from smartgw.proxy.limits.span import Span
from smartgw.proxy.limits.table import Table, TenantTables
from smartgw.routing.snapshot import VirtualHost
from smartgw.transport.exchange import Exchange, ExchangeHandler, FilterAction
from smartgw.transport.headers import first_value
from smartgw.transport.limit_headers import LimitFields, LimitPolicy

_monotonic_ns: Final = time.monotonic_ns
_time_ns: Final = time.time_ns

Told = tuple[int, Sequence[int]]
"""A raw `(wait, results)` pair for `outcome`. `wait` is `BROKEN` if the check failed."""


class Meter:
    """Charges budgets.

    Attributes:
        store: the Redis counters, or None if counting is local.
        app_store: the Redis counters for app budgets, which use a longer timeout.
    """

    def __init__(self, table: Table, counters: Counters) -> None:
        """`table` holds the windows of the default length."""
        self.store: SharedCounters | None = None
        self.app_store: BudgetCounters | None = None
        self._memory = MemoryBudgets(table)
        self._counters = counters
        self._wall = 0

    async def charge(self, budgets: Sequence[Budget], *, of_app: bool = False) -> ChargeOutcome:
        """Charge all of these budgets, or none. Their keys must differ."""
        store = self.app_store if of_app else self.store
        future: asyncio.Future[Told] = asyncio.get_running_loop().create_future()
        wait, results = self._begin(store, budgets, _answered, future) or await future
        return Unavailable() if wait == BROKEN else outcome(budgets, wait, results)

    def begin(self, budgets: Sequence[Budget], then: Then, context: Any) -> Told | None:
        """Charge an app's budgets without creating a task or result objects.

        Returns:
            The raw result, or None if it will be passed to `callback` with `context` later.
        """
        return self._begin(self.app_store, budgets, then, context)

    def _begin(
        self, store: SharedCounters | None, budgets: Sequence[Budget], then: Then, context: Any
    ) -> Told | None:
        told: Told | None = None
        if store is None:
            now, self._wall = _now()
            told = self._memory.ask(budgets, now, self._wall)
        else:
            checks = [check_of(budget, store.prefix) for budget in budgets]
            if store.ask(checks, self._told, (then, context), _tenant_of(budgets)):
                return None
        if told is None:
            told = BROKEN, ()
        self._count(told[0])
        return told

    def settle(self, budgets: Sequence[Budget], change: int, taken: int) -> None:
        """Add `change` units to an earlier charge, or refund them if negative (14.16).

        `charged_at` is the value of `now` after the original charge.
        """
        changed = [budget.costing(change) for budget in budgets]
        if self.app_store is None:
            self._memory.settle(changed, taken, *_now())
        else:
            checks = [check_of(budget, self.app_store.prefix, taken) for budget in changed]
            self.app_store.correct(checks, _tenant_of(budgets))

    def retract_refusal(self) -> None:
        """Uncount the last rejection, because the call is being retried for fewer units."""
        self._counters.rate_limited_requests["metered"] -= 1

    @property
    def now(self) -> int:
        """The time of the last charge in Unix microseconds, by Redis's clock if it is used."""
        return self._wall if self.app_store is None else self.app_store.now

    async def charge_with_fallback(self, budgets: Sequence[Budget]) -> ChargeOutcome:
        """Like `charge`, but fall back to local counts if Redis is unavailable (6.6)."""
        store = self.store
        if store is None:
            return await self.charge(budgets)
        future: asyncio.Future[Told] = asyncio.get_running_loop().create_future()
        checks = [check_of(budget, store.prefix) for budget in budgets]
        if store.ask(checks, _answered, future, _tenant_of(budgets)):
            wait, results = await future
            if wait != BROKEN:
                self._count(wait)
                return outcome(budgets, wait, results)
        return self._memory.charge(budgets, *_now())

    def _told(self, asked: tuple[Then, Any], wait: int, results: Sequence[int]) -> None:
        """Handle a Redis reply or failure."""
        then, context = asked
        self._count(wait)
        then(context, wait, results)

    def _count(self, wait: int) -> None:
        if wait == BROKEN:
            self._counters.budget_check_failures += 1
        elif wait:
            self._counters.rate_limited_requests["metered"] += 1


def check_of(budget: Budget, prefix: str, taken: int = 0) -> Check:
    """Convert a budget to a Redis `Check`."""
    return prefix + " ".join(budget.key), budget.limit, budget.span, budget.units, taken


def _tenant_of(budgets: Sequence[Budget]) -> str:
    return budgets[0].tenant if budgets else ""


def _answered(future: "asyncio.Future[Told]", wait: int, results: Sequence[int]) -> None:
    if not future.done():
        future.set_result((wait, results))


def _now() -> tuple[int, int]:
    return _monotonic_ns() // 1000, _time_ns() // 1000


if TYPE_CHECKING:
    from smartgw.base.settings.core import Settings

# These caches are only optimizations, so they are simply cleared when full.
_MOST_CALLERS: Final = 16_384
_MOST_REFUSED: Final = 16_384
_MOST_POLICIES: Final = 1_024
_TIDY_SECONDS: Final = 1.0
_ns: Final = time.monotonic_ns

UNLIMITED = frozenset(
    (
        Reason.NOT_READY,
        Reason.NO_UPSTREAM,
        *(reason for reason, answer in ANSWERS.items() if answer.close),
    )
)
"""Errors that take precedence over rate limiting. A malformed request gets its own error (6.2), and
a hostname that has not loaded yet must not appear unknown (11.2).
"""


class Kind:
    """A type of window, with its name for headers and metrics, and a description."""

    __slots__ = ("name", "of_what")

    def __init__(self, name: str, of_what: str) -> None:
        self.name = name
        self.of_what = of_what


APP: Final = Kind("app", "this app")
UNKNOWN: Final = Kind("unknown", "unknown hostnames")
OWN: Final = Kind("gateway", "the gateway's own hostnames")
# The same window, used for requests that the API charges itself (8.5).
LATER: Final = Kind(OWN.name, OWN.of_what)
# Limits how many credentials are still verified for an address that is over its limit.
SIGNED: Final = Kind("signed", "credentials of an address")


class CallerWindow:
    """Identifies the window that a request is charged to, by caller and kind."""

    __slots__ = ("caller", "key", "kind", "limit", "tenant")

    def __init__(self, kind: Kind, app_id: str, caller: str, limit: int, tenant: str = "") -> None:
        self.kind = kind
        self.tenant = tenant
        self.caller = caller
        self.key = (kind.name, app_id, caller)
        self.limit = limit


class Limits:
    """Applies rate limits. If Redis is configured, requests wait for its reply.

    Attributes:
        store: the Redis counters, or None if counting is local.
        meter: charges several budgets atomically.
    """

    def __init__(self, settings: "Settings", handler: ExchangeHandler) -> None:
        """`handler` resumes requests that waited for Redis."""
        rates = settings.rate_limits
        self.store: SharedCounters | None = None
        self._handler = handler
        self._span = Span.of(rates.window)
        self._seconds = math.ceil(rates.window)
        counters = self._counters = handler.counters
        self._tables = TenantTables(rates.max_callers)
        # For the gateway's own windows, and for apps without a tenant.
        self._table = self._tables.table("", self._span)
        self.meter = Meter(self._table, counters)
        self._callers: dict[str, str] = {}
        self._policies: dict[tuple[str, int], LimitPolicy] = {}
        self._refused: dict[Hashable, tuple[int, int, int]] = {}
        self._timer: asyncio.TimerHandle | None = None
        self._unknown = self._own = self._app = self._proofs = 0

    def configure(self, settings: "Settings") -> None:
        """Apply new limits, keeping the existing counts."""
        rates = settings.rate_limits
        self._app = rates.requests
        self._unknown = rates.unknown_hostname_requests
        self._own = rates.api_requests
        self._proofs = rates.service_requests

    def start(self, store: SharedCounters | None) -> None:
        """Connect to Redis, if configured, and start evicting idle callers' windows."""
        self.store = self.meter.store = store
        if store is not None:
            store.start()
            self.meter.app_store = BudgetCounters(store)
        self._tidy()

    async def store_tried(self) -> None:
        """Wait up to one second for the first Redis connection attempt to finish."""
        if self.store is not None:
            await self.store.tried.wait()

    async def stop(self) -> None:
        """Disconnect from Redis."""
        if self._timer is not None:
            self._timer.cancel()
        if self.store is not None:
            await self.store.stop()
        if self.meter.app_store is not None:
            await self.meter.app_store.stop()

    def _tidy(self) -> None:
        self._tables.tidy(_ns() // 1000)
        self._counters.rate_limit_callers = len(self._tables)
        self._counters.rate_limit_overflows = self._tables.squeezed
        self._timer = asyncio.get_running_loop().call_later(_TIDY_SECONDS, self._tidy)

    # ---- filter interface ----

    def charge(self, exchange: Exchange, units: int = 1) -> Reason | FilterAction | None:
        """Charge a request to its window.

        With `units=0` the request is free, but its response still reports the remaining quota.

        Returns:
            None to continue, RATE_LIMITED, or WAIT if `ExchangeHandler.resume` will be called
            later.
        """
        place = self._place(exchange.vhost, exchange.client)
        now = _ns() // 1000
        if self.store is None:
            return self._alone(exchange, place, units, now)
        return self._ask(self.store, exchange, place, units, now)

    def foresee(self, exchange: Exchange) -> Reason | FilterAction | None:
        """Check the limit without charging it, because the API charges these requests itself.

        The request is rejected if the quota is used up, so that a flood does not reach the API. The
        return value is the same as for `charge`.
        """
        own = self._place(exchange.vhost, exchange.client)
        place = CallerWindow(LATER, "", own.caller, own.limit)
        now = _ns() // 1000
        if self.store is None:
            return self._alone(exchange, place, 0, now)
        return self._ask(self.store, exchange, place, 0, now)

    def note(self, exchange: Exchange) -> None:
        """Charge a request that gets the same response whether or not it is over the limit
        (6.2).
        """
        place = self._place(exchange.vhost, exchange.client)
        now = _ns() // 1000
        self._table_of(place).find(place.key, now).charge(now, 1, place.limit, self._span)
        exchange.limits = self._known(place, now)
        if self.store is not None:
            self.store.ask((self._check(place, 1),), _nobody, None, exchange.tenant)

    def fields(self, exchange: Exchange) -> LimitFields:
        """Return rate limit headers for an uncharged request, from local counts (6.2)."""
        return self._known(self._place(exchange.vhost, exchange.client), _ns() // 1000)

    def of_stranger(self, client: str) -> LimitFields:
        """Return rate limit headers for a client that has not sent a valid request."""
        return self._known(self._place(None, client), _ns() // 1000)

    def api_answered(self, exchange: Exchange, caller: bytes | None) -> Reason | None:
        """Apply the rate limit after the gateway's API has responded.

        `caller` is the caller type reported by the API. A service has its own API window (6.2), so
        the unit charged to its address is refunded. Other callers are rejected if their window was
        full, because credentials alone do not lift the limit.
        """
        if caller == b"service":
            if exchange.charged:
                self._refund(exchange)
        elif exchange.wait:
            self._counters.rate_limited_requests[OWN.name] += 1
            return Reason.RATE_LIMITED
        if caller is not None:
            # The API sets its own rate limit headers for the windows that it charged.
            exchange.limits = None
        return None

    def _refund(self, exchange: Exchange) -> None:
        place = self._place(exchange.vhost, exchange.client)
        if self.store is None:
            now = _ns() // 1000
            window = self._table_of(place).find(place.key, now)
            window.settle(now, self._span)
            window.refund(exchange.charged, 1, self._span)
        else:
            self.store.ask((self._check(place, -1, exchange.charged),), _nobody, None)

    def look(self, vhost: VirtualHost | None, client: str) -> tuple[int, int, float]:
        """Return a caller's limit, usage and seconds until reset, without charging."""
        place = self._place(vhost, client)
        window = self._table_of(place).known(place.key)
        if window is None:
            return place.limit, 0, 0.0
        now = _ns() // 1000
        window.settle(now, self._span)
        return place.limit, window.used, window.reset(now, place.limit, self._span) / SECOND

    def detail(self, vhost: VirtualHost | None, client: str, wait: int) -> str:
        """Return the text of a 429 response. The next request is allowed in `wait` seconds."""
        return self._told_of(self._place(vhost, client), wait)

    def _told_of(self, place: CallerWindow, wait: int) -> str:
        return (
            f"the rate limit for {place.kind.of_what} is {counted(place.limit, 'request')} in "
            f"{self._seconds} s; retry in {wait} s"
        )

    # ---- local counting ----

    def _alone(
        self, exchange: Exchange, place: CallerWindow, units: int, now: int
    ) -> Reason | None:
        window = self._table_of(place).find(place.key, now)
        limit = place.limit
        wait = window.charge(now, units, limit, self._span)
        if place.kind is LATER:
            wait = window.wait(now, 1, limit, self._span)
        if wait:
            reset = window.reset(now, limit, self._span)
            return self._over(exchange, place, window.used, wait, reset)
        used = window.used
        exchange.limits = self._fields(place, used, window.due - now if used else 0)
        if self.store is None and place.kind is not LATER:
            exchange.charged = now
        return None

    def _known(self, place: CallerWindow, now: int) -> LimitFields:
        window = self._table_of(place).known(place.key)
        if window is None:
            return self._fields(place, 0, 0)
        window.settle(now, self._span)
        return self._fields(place, window.used, window.reset(now, place.limit, self._span))

    def _over(
        self, exchange: Exchange, place: CallerWindow, used: int, wait: int, reset: int
    ) -> Reason | None:
        """Reject a request that would be allowed in `wait` microseconds.

        A negative `wait` means that the limit is 0. A request with credentials continues, because
        it may come from a service (see `handle_api_response`).
        """
        if wait < 0:
            wait = self._span.length
        exchange.limits = self._fields(place, used, reset)
        exchange.wait = -(-wait // SECOND)
        exchange.detail = self._told_of(place, exchange.wait)
        if place.kind is OWN and self._has_credentials(exchange):
            return None
        if place.kind is LATER and self._has_credentials(exchange):
            # Let the API reject it, so that the response covers every exhausted budget.
            exchange.wait = 0
            return None
        self._counters.rate_limited_requests[place.kind.name] += 1
        return Reason.RATE_LIMITED

    def _has_credentials(self, exchange: Exchange) -> bool:
        """Return whether a request has credentials and its address may have them verified.

        Verification is rate limited because each one costs a signature check.
        """
        if first_value(exchange.request.lines, b"authorization") is None:
            return False
        caller = self._place(exchange.vhost, exchange.client).caller
        now = _ns() // 1000
        window = self._table.find((SIGNED.name, "", caller), now)
        return window.charge(now, 1, self._proofs, self._span) == 0

    # ---- shared counting in Redis ----

    def _ask(
        self, store: SharedCounters, exchange: Exchange, place: CallerWindow, units: int, now: int
    ) -> Reason | FilterAction | None:
        if units:
            full = self._known_full(store, place, units, now)
            if full is not None:
                return self._over(exchange, place, *full)
        check = self._check(place, units)
        if store.ask((check,), self._told, (exchange, place, units), exchange.tenant):
            return FilterAction.WAIT
        self._counters.rate_limit_local_fallbacks += 1
        return self._alone(exchange, place, units, now)

    def _known_full(
        self, store: SharedCounters, place: CallerWindow, units: int, now: int
    ) -> tuple[int, int, int] | None:
        """Return `(used, wait, reset)` if the window is known to be full, otherwise None.

        This keeps a flood of rejected requests from reaching Redis.
        """
        known = self._refused.get(place.key)
        if known is not None:
            used, until, limit = known
            # A full window cannot change before the reset time that Redis reported.
            if now < until and limit == place.limit:
                return used, until - now, until - now
            del self._refused[place.key]
        if now < store.breaker.doubted_until * SECOND:
            # Only this process knows about requests admitted during the Redis outage. Overflow
            # windows are skipped because they also count other callers.
            window = self._table_of(place).exclusive(place.key)
            if window is None:
                return None
            window.settle(now, self._span)
            wait = window.wait(now, units, place.limit, self._span)
            if wait:
                return window.used, wait, window.reset(now, place.limit, self._span)
        return None

    def _told(
        self, asked: tuple[Exchange, CallerWindow, int], wait: int, results: Sequence[int]
    ) -> None:
        """Handle a Redis reply or failure."""
        try:
            self._go_on(
                exchange=asked[0], place=asked[1], units=asked[2], wait=wait, results=results
            )
        except Exception as error:
            self._handler.crashed(asked[0], error)

    def _go_on(
        self, exchange: Exchange, place: CallerWindow, units: int, wait: int, results: Sequence[int]
    ) -> None:
        store = self.store
        assert store is not None
        now = _ns() // 1000
        reason: Reason | None = None
        if wait == BROKEN:
            self._counters.rate_limit_local_fallbacks += 1
            reason = self._alone(exchange, place, units, now)
        elif wait:
            used, reset = results
            # Gateway API windows are not cached, because refunds can free them early.
            if wait > 0 and place.kind is not OWN:
                if len(self._refused) >= _MOST_REFUSED:
                    self._refused.clear()
                self._refused[place.key] = (used, now + wait, place.limit)
            reason = self._over(exchange, place, used, wait, reset)
        else:
            used, reset = results
            if units:
                # Also count locally, as a fallback for when Redis is unavailable.
                self._table_of(place).find(place.key, now).charge(
                    now, units, place.limit, self._span
                )
            exchange.limits = self._fields(place, used, reset)
            exchange.charged = store.now
            if place.kind is LATER:
                exchange.charged = 0
                if used >= place.limit:
                    reason = self._over(exchange, place, used, reset, reset)
        if not exchange.stopped:
            self._handler.resume(exchange, reason)

    def _check(self, place: CallerWindow, units: int, taken: int = 0) -> Check:
        assert self.store is not None
        # Callers and kinds contain no spaces, so an app ID cannot collide with another key.
        name = " ".join(place.key)
        return f"{self.store.prefix}{name}", place.limit, self._span.length, units, taken

    # ---- helpers ----

    def _place(self, vhost: VirtualHost | None, client: str) -> CallerWindow:
        caller = client if ":" not in client else self._caller(client)
        if vhost is None:
            return CallerWindow(UNKNOWN, "", caller, self._unknown)
        if not vhost.app_id:
            return CallerWindow(OWN, "", caller, self._own)
        limit = vhost.policy.limit
        if limit is None:
            limit = self._app
        return CallerWindow(APP, vhost.app_id, caller, limit, vhost.tenant)

    def _table_of(self, place: CallerWindow) -> Table:
        return self._tables.table(place.tenant, self._span) if place.tenant else self._table

    def _caller(self, client: str) -> str:
        caller = self._callers.get(client)
        if caller is None:
            if len(self._callers) >= _MOST_CALLERS:
                self._callers.clear()
            caller = self._callers[client] = caller_of(client)
        return caller

    def _fields(self, place: CallerWindow, used: int, reset: int) -> LimitFields:
        """Return the rate limit headers. `reset` is microseconds until the quota increases."""
        key = place.kind.name, place.limit
        policy = self._policies.get(key)
        if policy is None:
            if len(self._policies) >= _MOST_POLICIES:
                self._policies.clear()
            policy = self._policies[key] = LimitPolicy(*key, self._seconds)
        seconds = -(-reset // SECOND)
        # Clamp the value from Redis to the window length.
        if not 0 <= seconds <= self._seconds:
            seconds = self._seconds
        return LimitFields(policy, used, seconds)


def _nobody(asked: object, wait: int, results: Sequence[int]) -> None:
    """Ignore the Redis reply."""
