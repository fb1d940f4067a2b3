"""Applies rate limits and budgets to a request, in Redis or in memory.

A window belongs to an app, to unknown hostnames, or to the gateway's own hostnames. While Redis is
unavailable, rate limits fall back to local counts, and metered calls are rejected because their
budgets cannot be charged.

The workers of a cluster's only gateway keep the windows of apps and unknown hostnames in a
`SharedTable`, and use Redis for the rest. With several gateways, a `DeferredCounter` admits most
requests to apps without waiting for Redis.
"""

import asyncio
import math
import time
from collections.abc import Hashable, Sequence
from hashlib import sha256
from typing import TYPE_CHECKING, Any, Final

from smartgw.base.client_ip import client_ip_key
from smartgw.base.clock import SECOND
from smartgw.base.errors import ERROR_SPECS, Reason, pluralize
from smartgw.proxy.limits.budget_counters import BudgetCounters
from smartgw.proxy.limits.budgets import Budget, ChargeOutcome, MemoryBudgets, Unavailable, outcome
from smartgw.proxy.limits.deferred import MAX_EXACT_LIMIT, DeferredCounter
from smartgw.proxy.limits.shared_counters import Check, CheckCallback, SharedCounters
from smartgw.proxy.limits.shared_table import LOCKED, SPILLED, SharedTable, Usage
from smartgw.proxy.limits.span import Span
from smartgw.proxy.limits.table import Table, TenantTables
from smartgw.proxy.limits.window import CHECK_FAILED
from smartgw.routing.snapshot import VirtualHost
from smartgw.telemetry.counters import Counters
from smartgw.transport.exchange import Exchange, ExchangeHandler, FilterAction
from smartgw.transport.headers import first_value
from smartgw.transport.limit_headers import LimitHeaders, LimitPolicy

_monotonic_ns: Final = time.monotonic_ns
_time_ns: Final = time.time_ns
_FLOOR_DAYS: Final = 1_024  # see window.lua

RawChargeResult = tuple[int, Sequence[int]]
"""A raw `(wait, results)` pair for `outcome`. `wait` is `CHECK_FAILED` if the check failed."""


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

    def set_table(self, table: Table) -> None:
        """Replace the windows of the default length."""
        self._memory.set_table(table)

    async def charge(self, budgets: Sequence[Budget], *, for_app: bool = False) -> ChargeOutcome:
        """Charge all of these budgets, or none. Their keys must differ."""
        store = self.app_store if for_app else self.store
        future: asyncio.Future[RawChargeResult] = asyncio.get_running_loop().create_future()
        wait, results = self._begin(store, budgets, _resolve_future, future) or await future
        return Unavailable() if wait == CHECK_FAILED else outcome(budgets, wait, results)

    def begin(
        self, budgets: Sequence[Budget], callback: CheckCallback, context: Any
    ) -> RawChargeResult | None:
        """Charge an app's budgets without creating a task or result objects.

        Returns:
            The raw result, or None if it will be passed to `callback` with `context` later.
        """
        return self._begin(self.app_store, budgets, callback, context)

    def _begin(
        self,
        store: SharedCounters | None,
        budgets: Sequence[Budget],
        callback: CheckCallback,
        context: Any,
    ) -> RawChargeResult | None:
        result: RawChargeResult | None = None
        if store is None:
            now, self._wall = _now()
            result = self._memory.charge_raw(budgets, now, self._wall)
        else:
            checks = [to_redis_check(budget, store.prefix) for budget in budgets]
            if store.submit(checks, self._on_reply, (callback, context), _tenant_of(budgets)):
                return None
        if result is None:
            result = CHECK_FAILED, ()
        self._count(result[0])
        return result

    def settle(self, budgets: Sequence[Budget], change: int, charged_at: int) -> None:
        """Add `change` units to an earlier charge, or refund them if negative.

        `charged_at` is the value of `now` after the original charge.
        """
        adjustments = [budget.with_units(change) for budget in budgets]
        if self.app_store is None:
            self._memory.settle(adjustments, charged_at, *_now())
        else:
            checks = [
                to_redis_check(budget, self.app_store.prefix, charged_at) for budget in adjustments
            ]
            self.app_store.correct(checks, _tenant_of(budgets))

    def retract_refusal(self) -> None:
        """Undo the count of the last rejection, because the call is retried with fewer units."""
        self._counters.rate_limited_requests["metered"] -= 1

    @property
    def now(self) -> int:
        """The time of the last charge in Unix microseconds, by Redis's clock if it is used."""
        return self._wall if self.app_store is None else self.app_store.now

    async def charge_with_fallback(self, budgets: Sequence[Budget]) -> ChargeOutcome:
        """Like `charge`, but fall back to local counts if Redis is unavailable."""
        store = self.store
        if store is None:
            return await self.charge(budgets)
        future: asyncio.Future[RawChargeResult] = asyncio.get_running_loop().create_future()
        checks = [to_redis_check(budget, store.prefix) for budget in budgets]
        if store.submit(checks, _resolve_future, future, _tenant_of(budgets)):
            wait, results = await future
            if wait != CHECK_FAILED:
                self._count(wait)
                return outcome(budgets, wait, results)
        return self._memory.charge(budgets, *_now())

    def _on_reply(
        self, pending: tuple[CheckCallback, Any], wait: int, results: Sequence[int]
    ) -> None:
        """Handle a Redis reply or failure."""
        callback, context = pending
        self._count(wait)
        callback(context, wait, results)

    def _count(self, wait: int) -> None:
        if wait == CHECK_FAILED:
            self._counters.budget_check_failures += 1
        elif wait:
            self._counters.rate_limited_requests["metered"] += 1


def to_redis_check(budget: Budget, prefix: str, charged_at: int = 0) -> Check:
    """Convert a budget to a Redis `Check`."""
    if budget.floor:
        # Sharing an argument spares every rate limit check the cost of two more.
        charged_at = -(budget.floor * _FLOOR_DAYS + budget.floor_day % _FLOOR_DAYS)
    return prefix + " ".join(budget.key), budget.limit, budget.span, budget.units, charged_at


def _tenant_of(budgets: Sequence[Budget]) -> str:
    return budgets[0].tenant if budgets else ""


def _resolve_future(
    future: "asyncio.Future[RawChargeResult]", wait: int, results: Sequence[int]
) -> None:
    if not future.done():
        future.set_result((wait, results))


def _now() -> tuple[int, int]:
    return _monotonic_ns() // 1000, _time_ns() // 1000


if TYPE_CHECKING:
    from smartgw.settings.core import Settings

# These caches are only optimizations, so they are simply cleared when full.
_MAX_CALLERS: Final = 16_384
_MAX_FULL_WINDOWS: Final = 16_384
_MAX_POLICIES: Final = 1_024
_CLEANUP_INTERVAL_SECONDS: Final = 1.0
_FIRST_LOCK_DELAY: Final = 0.001
_MAX_LOCK_DELAY: Final = 1.0
"""The seconds between attempts to lock a shared window double up to this value. After that, the
lock's holder is considered frozen.
"""
_ns: Final = time.monotonic_ns

RATE_LIMIT_EXEMPT_REASONS = frozenset(
    (
        Reason.NOT_READY,
        Reason.NO_UPSTREAM,
        *(reason for reason, answer in ERROR_SPECS.items() if answer.close),
    )
)
"""Errors that take precedence over rate limiting. A malformed request gets its own error, and a
hostname that has not loaded yet must not appear unknown.
"""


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


class CallerWindow:
    """Identifies the window that a request is charged to, by caller and kind."""

    __slots__ = ("caller", "key", "kind", "limit", "tenant")

    def __init__(
        self, kind: WindowKind, app_id: str, caller: str, limit: int, tenant: str = ""
    ) -> None:
        self.kind = kind
        self.tenant = tenant
        self.caller = caller
        self.key = (kind.name, app_id, caller)
        self.limit = limit


class TableCharge:
    """A charge to the shared table, which is repeated while another process holds the lock.

    Attributes:
        exchange: the request to resume, or None if it does not wait for the result.
        used_in_redis: the caller's usage if Redis has already admitted the request, otherwise -1.
        delay: seconds until the next attempt.
    """

    __slots__ = ("caller_window", "delay", "exchange", "units", "used_in_redis")

    def __init__(
        self,
        exchange: Exchange | None,
        caller_window: CallerWindow,
        units: int,
        used_in_redis: int = -1,
    ) -> None:
        self.exchange = exchange
        self.caller_window = caller_window
        self.units = units
        self.used_in_redis = used_in_redis
        self.delay = _FIRST_LOCK_DELAY


class Limits:
    """Applies rate limits. A request may have to wait for Redis.

    Attributes:
        store: the Redis counters, or None if counting is local.
        meter: charges several budgets atomically.
        api_tokens: the ID of each API token, by the hex SHA-256 of its secret.
    """

    def __init__(self, settings: "Settings", handler: ExchangeHandler) -> None:
        """`handler` resumes requests that waited for Redis."""
        rates = settings.rate_limits
        self.store: SharedCounters | None = None
        self._redis: SharedCounters | None = None
        self._is_alone = False
        self._has_siblings = False
        self._deferred: DeferredCounter | None = None
        self._shared: SharedTable | None = None
        self._reports_shared_callers = False
        self._frozen_buckets: set[int] = set()
        self._has_workers = settings.processes.workers > 1
        self._handler = handler
        self._span = Span.of(rates.window)
        self._seconds = math.ceil(rates.window)
        counters = self._counters = handler.counters
        self._tables = TenantTables(rates.max_callers)
        # For the gateway's own windows, and for apps without a tenant.
        self._table = self._tables.table("", self._span)
        self.meter = Meter(self._table, counters)
        self.api_tokens: dict[str, str] = {}
        self._callers: dict[str, str] = {}
        self._policies: dict[tuple[str, int], LimitPolicy] = {}
        self._full_windows: dict[Hashable, tuple[int, int, int]] = {}
        self._timer: asyncio.TimerHandle | None = None
        self._unknown_limit = self._gateway_limit = self._app_limit = self._credential_limit = 0

    def configure(self, settings: "Settings") -> None:
        """Apply new limits, keeping the existing counts unless the window changes."""
        rates = settings.rate_limits
        if Span.of(rates.window).length != self._span.length:
            self._set_window(rates.window)
        self._app_limit = rates.requests
        self._unknown_limit = rates.unknown_hostname_requests
        self._gateway_limit = rates.api_requests
        self._credential_limit = rates.service_requests

    def _set_window(self, seconds: float) -> None:
        self._span = Span.of(seconds)
        self._seconds = math.ceil(seconds)
        self._table = self._tables.table("", self._span)
        self._policies.clear()
        self._full_windows.clear()
        self.meter.set_table(self._table)
        if self._shared is not None:
            self._shared.set_span(self._span)
        if self._redis is not None:
            self._redis.breaker.window = seconds
        if self._deferred is not None:
            self._deferred.span = self._span

    def start(self, store: SharedCounters | None) -> None:
        """Connect to Redis, if configured, and start evicting idle callers' windows."""
        self._redis = store
        self.store = self.meter.store = None if self._is_alone else store
        if store is not None:
            store.start()
            self.meter.app_store = BudgetCounters(store)
            self._deferred = DeferredCounter(store, self._span, self._counters)
        self._clean_up()

    def share(self, table: SharedTable, *, reports_callers: bool) -> None:
        """Use a table that the gateway's processes share. `stop` closes it.

        `reports_callers` must be true in only one process, because their gauges are summed.
        """
        self._shared = table
        self._reports_shared_callers = reports_callers

    def set_alone(self, is_alone: bool) -> None:
        """Count rate limits in memory while no other gateway shares them.

        With workers, this applies to all processes, and does nothing without a shared table. App
        budgets stay in Redis, where they survive a restart of the gateway.
        """
        if self._shared is not None:
            self._shared.set_alone(is_alone)
        if self._has_workers:
            return
        if self._is_alone and not is_alone and self._redis is not None:
            self._redis.breaker.enforce_local_counts(asyncio.get_running_loop().time())
        self._is_alone = is_alone
        self.store = self.meter.store = None if is_alone else self._redis

    def set_has_siblings(self, has_siblings: bool) -> None:
        """Set whether the cluster has other gateways. If not, counting is exact."""
        self._has_siblings = has_siblings

    def take_over(self) -> None:
        """Keep enforcing what the previous gateway process counted in Redis during our startup."""
        if self._shared is not None:
            self._shared.restart_switch()

    async def wait_for_first_connect(self) -> None:
        """Wait up to one second for the first Redis connection attempt to finish."""
        if self._redis is not None:
            await self._redis.tried.wait()

    async def stop(self) -> None:
        """Disconnect from Redis, and close the shared table."""
        if self._shared is not None:
            self._shared.close()
            self._shared = None
        if self._timer is not None:
            self._timer.cancel()
        if self._deferred is not None:
            await self._deferred.stop()
        if self._redis is not None:
            await self._redis.stop()
        if self.meter.app_store is not None:
            await self.meter.app_store.stop()

    def _clean_up(self) -> None:
        now = _ns() // 1000
        self._tables.evict_idle(now)
        callers = len(self._tables)
        if self._reports_shared_callers and self._shared and self._shared.is_active(now):
            callers += self._shared.count_callers()
        self._counters.rate_limit_callers = callers
        self._counters.rate_limit_overflows = self._tables.overflows
        self._timer = asyncio.get_running_loop().call_later(
            _CLEANUP_INTERVAL_SECONDS, self._clean_up
        )

    # ---- filter interface ----

    def charge(self, exchange: Exchange, units: int = 1) -> Reason | FilterAction | None:
        """Charge a request to its window.

        With `units=0` the request is free, but its response still reports the remaining quota.

        Returns:
            None to continue, RATE_LIMITED, or WAIT if `ExchangeHandler.resume` will be called
            later.
        """
        caller_window = self._window_for(exchange.vhost, exchange.client)
        if not caller_window.limit:
            return None
        now = _ns() // 1000
        table = self._shared_table_for(caller_window, now)
        if table is not None:
            if not table.is_switching(now) or self.store is None or not self.store.breaker.closed:
                return self._charge_shared(table, TableCharge(exchange, caller_window, units))
            # Both must admit the request. The table is charged when Redis has replied.
            wait, used, reset = table.peek(caller_window.key, units, caller_window.limit)
            if wait and wait != SPILLED:
                return self._reject(exchange, caller_window, used, wait, reset)
        return self._charge_unshared(exchange, caller_window, units, now)

    def _charge_unshared(
        self, exchange: Exchange, caller_window: CallerWindow, units: int, now: int
    ) -> Reason | FilterAction | None:
        """Charge a request without the shared table."""
        if self.store is None:
            return self._charge_locally(exchange, caller_window, units, now)
        return self._charge_in_redis(self.store, exchange, caller_window, units, now)

    def precheck(self, exchange: Exchange) -> Reason | FilterAction | None:
        """Check the limit without charging it, because the API charges these requests itself.

        The request is rejected if the quota is used up, so that a flood does not reach the API. The
        return value is the same as for `charge`.
        """
        gateway_window = self._window_for(exchange.vhost, exchange.client)
        caller_window = CallerWindow(
            API_CHARGED_WINDOW, "", gateway_window.caller, gateway_window.limit
        )
        return self._charge_unshared(exchange, caller_window, 0, _ns() // 1000)

    def charge_unenforced(self, exchange: Exchange) -> None:
        """Charge a request that gets the same response whether or not it is over the limit."""
        caller_window = self._window_for(exchange.vhost, exchange.client)
        if not caller_window.limit:
            return
        now = _ns() // 1000
        table = self._shared_table_for(caller_window, now)
        is_counted = False
        if table is not None:
            wait = self._try_charge(table, TableCharge(None, caller_window, 1))[0]
            is_counted = wait != SPILLED and not table.is_switching(now)
        if not is_counted:
            self._table_of(caller_window).find(caller_window.key, now).charge(
                now, 1, caller_window.limit, self._span
            )
            if self.store is not None:
                self.store.submit(
                    (self._check(caller_window, 1),), _ignore_reply, None, exchange.tenant
                )
        exchange.limits = self._local_headers(caller_window, now)

    def headers_for(self, exchange: Exchange) -> LimitHeaders:
        """Return rate limit headers for an uncharged request, from local counts."""
        return self._local_headers(self._window_for(exchange.vhost, exchange.client), _ns() // 1000)

    def headers_for_client(self, client: str) -> LimitHeaders:
        """Return rate limit headers for a client that has not sent a valid request."""
        return self._local_headers(self._window_for(None, client), _ns() // 1000)

    def handle_api_response(self, exchange: Exchange, caller: bytes | None) -> Reason | None:
        """Apply the rate limit after the gateway's API has responded.

        `caller` is the caller type reported by the API. A service has its own API window, so the
        unit charged to its address is refunded. Other callers are rejected if their window was
        full, because credentials alone do not lift the limit.
        """
        if caller == b"service":
            if exchange.charged:
                self._refund(exchange)
        elif exchange.retry_after:
            self._counters.rate_limited_requests[GATEWAY_WINDOW.name] += 1
            return Reason.RATE_LIMITED
        if caller is not None:
            # The API sets its own rate limit headers for the windows that it charged.
            exchange.limits = None
        return None

    def _refund(self, exchange: Exchange) -> None:
        caller_window = self._window_for(exchange.vhost, exchange.client)
        if self.store is None:
            now = _ns() // 1000
            window = self._table_of(caller_window).find(caller_window.key, now)
            window.settle(now, self._span)
            window.refund(exchange.charged, 1, self._span)
        else:
            self.store.submit(
                (self._check(caller_window, -1, exchange.charged),), _ignore_reply, None
            )

    def peek(self, vhost: VirtualHost | None, client: str) -> tuple[int, int, float]:
        """Return a caller's limit, usage and seconds until reset, without charging."""
        caller_window = self._window_for(vhost, client)
        used, reset = self._local_usage(caller_window, _ns() // 1000)
        return caller_window.limit, used, reset / SECOND

    async def peek_cluster(self, vhost: VirtualHost | None, client: str) -> tuple[int, int, float]:
        """Like `peek`, but include the requests to other gateways if Redis is available."""
        limit, used, seconds = self.peek(vhost, client)
        if self.store is None or not limit:
            return limit, used, seconds
        check = self._check(self._window_for(vhost, client), 0)
        future: asyncio.Future[RawChargeResult] = asyncio.get_running_loop().create_future()
        if self.store.submit((check,), _resolve_future, future):
            wait, results = await future
            if wait != CHECK_FAILED and results[0] > used:
                return limit, results[0], results[1] / SECOND
        return limit, used, seconds

    def detail(self, vhost: VirtualHost | None, client: str, wait: int) -> str:
        """Return the text of a 429 response. The next request is allowed in `wait` seconds."""
        return self._describe_limit(self._window_for(vhost, client), wait)

    def _describe_limit(self, caller_window: CallerWindow, wait: int) -> str:
        return (
            f"the rate limit for {caller_window.kind.description} is "
            f"{pluralize(caller_window.limit, 'request')} in "
            f"{self._seconds} s; retry in {wait} s"
        )

    # ---- local counting ----

    def _charge_locally(
        self, exchange: Exchange, caller_window: CallerWindow, units: int, now: int
    ) -> Reason | None:
        window = self._table_of(caller_window).find(caller_window.key, now)
        limit = caller_window.limit
        wait = window.charge(now, units, limit, self._span)
        if caller_window.kind is API_CHARGED_WINDOW:
            wait = window.wait(now, 1, limit, self._span)
        if wait:
            reset = window.reset(now, limit, self._span)
            return self._reject(exchange, caller_window, window.used, wait, reset)
        used = window.used
        exchange.limits = self._build_headers(caller_window, used, window.due - now if used else 0)
        if self.store is None and caller_window.kind is not API_CHARGED_WINDOW:
            exchange.charged = now
        return None

    def _local_headers(self, caller_window: CallerWindow, now: int) -> LimitHeaders:
        used, reset = self._local_usage(caller_window, now)
        return self._build_headers(caller_window, used, reset)

    def _local_usage(self, caller_window: CallerWindow, now: int) -> tuple[int, int]:
        """Return a caller's usage and the microseconds until it falls, without asking Redis."""
        table = self._shared_table_for(caller_window, now)
        if table is not None:
            wait, used, reset = table.peek(caller_window.key, 0, caller_window.limit)
            if wait != SPILLED:
                return used, reset
        window = self._table_of(caller_window).peek(caller_window.key)
        if window is None:
            return 0, 0
        window.settle(now, self._span)
        return window.used, window.reset(now, caller_window.limit, self._span)

    def _reject(
        self, exchange: Exchange, caller_window: CallerWindow, used: int, wait: int, reset: int
    ) -> Reason | None:
        """Reject a request that would be allowed in `wait` microseconds.

        A negative `wait` means that the limit is 0. A request with credentials continues, because
        it may come from a service (see `handle_api_response`).
        """
        if wait < 0:
            wait = self._span.length
        exchange.limits = self._build_headers(caller_window, used, reset)
        exchange.retry_after = -(-wait // SECOND)
        exchange.detail = self._describe_limit(caller_window, exchange.retry_after)
        if caller_window.kind is GATEWAY_WINDOW and self._has_credentials(exchange):
            return None
        if caller_window.kind is API_CHARGED_WINDOW and self._has_credentials(exchange):
            # Let the API reject it, so that the response covers every exhausted budget.
            exchange.retry_after = 0
            return None
        self._counters.rate_limited_requests[caller_window.kind.name] += 1
        return Reason.RATE_LIMITED

    def _has_credentials(self, exchange: Exchange) -> bool:
        """Return whether a request has credentials and is allowed another check.

        Credential checks are rate limited because each one costs a signature verification. Each
        API token has its own limit, so that others at the same address cannot lock it out.
        """
        authorization = first_value(exchange.request.lines, b"authorization")
        if authorization is None:
            return False
        token_id = self.api_tokens.get(sha256(authorization.partition(b" ")[2]).hexdigest())
        caller = token_id or self._window_for(exchange.vhost, exchange.client).caller
        now = _ns() // 1000
        window = self._table.find((CREDENTIAL_WINDOW.name, "", caller), now)
        return window.charge(now, 1, self._credential_limit, self._span) == 0

    # ---- shared counting in memory ----

    def _shared_table_for(self, caller_window: CallerWindow, now: int) -> SharedTable | None:
        """Return the shared table if a window counts in it.

        The gateway's own windows never do, because the API charges and refunds them in Redis.
        """
        table = self._shared
        if table is None or (caller_window.kind is not APP and caller_window.kind is not UNKNOWN):
            return None
        return table if table.is_active(now) else None

    def _charge_shared(
        self, table: SharedTable, charge: TableCharge
    ) -> Reason | FilterAction | None:
        """Charge a request to the table, or to Redis if the table cannot decide."""
        wait, used, reset = self._try_charge(table, charge)
        exchange = charge.exchange
        if exchange is None:
            return None
        if wait == LOCKED:
            return FilterAction.WAIT
        caller_window = charge.caller_window
        if wait == SPILLED:
            if charge.used_in_redis >= 0:
                return None
            return self._charge_unshared(exchange, caller_window, charge.units, _ns() // 1000)
        if wait:
            return self._reject(exchange, caller_window, used, wait, reset)
        if used > charge.used_in_redis:
            exchange.limits = self._build_headers(caller_window, used, reset)
        return None

    def _try_charge(self, table: SharedTable, charge: TableCharge) -> Usage:
        """Charge the table. If the result is `LOCKED`, another attempt has been scheduled.

        The keys behind a frozen process's lock are `SPILLED` until that process is replaced.
        """
        key = charge.caller_window.key
        limit = charge.caller_window.limit
        wait, used, reset = table.charge(key, charge.units, limit)
        if wait != LOCKED:
            if self._frozen_buckets and charge.units:
                self._frozen_buckets.discard(table.bucket_of(key))
            return wait, used, reset
        bucket = table.bucket_of(key)
        if charge.delay <= _MAX_LOCK_DELAY and bucket not in self._frozen_buckets:
            asyncio.get_running_loop().call_later(charge.delay, self._retry, charge)
            charge.delay *= 2
            return LOCKED, 0, 0
        self._frozen_buckets.add(bucket)
        if charge.used_in_redis < 0:
            self._counters.rate_limit_local_fallbacks += 1
        # The requests that the table has already counted can still fill the window.
        wait, used, reset = table.peek(key, charge.units, limit)
        return wait or SPILLED, used, reset

    def _retry(self, charge: TableCharge) -> None:
        table = self._shared
        exchange = charge.exchange
        if table is None:
            return
        if exchange is None:
            self._try_charge(table, charge)
        elif not exchange.stopped:
            try:
                result = self._charge_shared(table, charge)
                if not isinstance(result, FilterAction):
                    self._handler.resume(exchange, result)
            except Exception as error:
                self._handler.crashed(exchange, error)

    # ---- shared counting in Redis ----

    def _charge_in_redis(
        self,
        store: SharedCounters,
        exchange: Exchange,
        caller_window: CallerWindow,
        units: int,
        now: int,
    ) -> Reason | FilterAction | None:
        if units:
            full = self._known_full(store, caller_window, units, now)
            if full is not None:
                return self._reject(exchange, caller_window, *full)
        if self._admit_deferred(exchange, caller_window, units, now):
            return None
        check = self._check(caller_window, units)
        if store.submit(
            (check,), self._on_reply, (exchange, caller_window, units), exchange.tenant
        ):
            return FilterAction.WAIT
        self._counters.rate_limit_local_fallbacks += 1
        return self._charge_locally(exchange, caller_window, units, now)

    def _admit_deferred(
        self, exchange: Exchange, caller_window: CallerWindow, units: int, now: int
    ) -> bool:
        """Admit a request without waiting for Redis, or return False if Redis must decide."""
        key, limit = caller_window.key, caller_window.limit
        if (
            self._deferred is None
            or not self._has_siblings
            or caller_window.kind is not APP
            or limit <= MAX_EXACT_LIMIT
            or self._shared_table_for(caller_window, now) is not None
        ):
            return False
        table = self._table_of(caller_window)
        window = table.find(key, now)
        if table.overflows and table.exclusive(key) is None:
            # An overflow window would put other callers' requests into the headers.
            return False
        usage = self._deferred.admit(key, exchange.tenant, limit, window, units, now)
        if usage is None:
            return False
        used = usage.confirmed + usage.unconfirmed
        reset = max(1, usage.reset_at - now) if used else 0
        exchange.limits = self._build_headers(caller_window, used, reset)
        return True

    def _known_full(
        self, store: SharedCounters, caller_window: CallerWindow, units: int, now: int
    ) -> tuple[int, int, int] | None:
        """Return `(used, wait, reset)` if the window is known to be full, otherwise None.

        This keeps a flood of rejected requests from reaching Redis.
        """
        cached = self._full_windows.get(caller_window.key)
        if cached is not None:
            used, reset_at, limit = cached
            # A full window cannot change before the reset time that Redis reported.
            if now < reset_at and limit == caller_window.limit:
                return used, reset_at - now, reset_at - now
            del self._full_windows[caller_window.key]
        if now < store.breaker.doubted_until * SECOND:
            # Only this process knows about requests admitted during the Redis outage. Overflow
            # windows are skipped because they also count other callers.
            window = self._table_of(caller_window).exclusive(caller_window.key)
            if window is None:
                return None
            window.settle(now, self._span)
            wait = window.wait(now, units, caller_window.limit, self._span)
            if wait:
                return window.used, wait, window.reset(now, caller_window.limit, self._span)
        return None

    def _on_reply(
        self, pending: tuple[Exchange, CallerWindow, int], wait: int, results: Sequence[int]
    ) -> None:
        """Handle a Redis reply or failure."""
        try:
            self._apply_reply(
                exchange=pending[0],
                caller_window=pending[1],
                units=pending[2],
                wait=wait,
                results=results,
            )
        except Exception as error:
            self._handler.crashed(pending[0], error)

    def _apply_reply(
        self,
        exchange: Exchange,
        caller_window: CallerWindow,
        units: int,
        wait: int,
        results: Sequence[int],
    ) -> None:
        store = self._redis
        assert store is not None
        now = _ns() // 1000
        reason: Reason | None = None
        if wait != CHECK_FAILED and self._deferred is not None:
            self._deferred.observe(caller_window.key, caller_window.limit, results, now)
        if wait == CHECK_FAILED:
            self._counters.rate_limit_local_fallbacks += 1
            reason = self._charge_locally(exchange, caller_window, units, now)
        elif wait:
            used, reset = results
            # Gateway API windows are not cached, because refunds can free them early.
            if wait > 0 and caller_window.kind is not GATEWAY_WINDOW:
                if len(self._full_windows) >= _MAX_FULL_WINDOWS:
                    self._full_windows.clear()
                self._full_windows[caller_window.key] = (used, now + wait, caller_window.limit)
            reason = self._reject(exchange, caller_window, used, wait, reset)
        else:
            used, reset = results
            if units:
                # Also count locally, as a fallback for when Redis is unavailable.
                self._table_of(caller_window).find(caller_window.key, now).charge(
                    now, units, caller_window.limit, self._span
                )
            exchange.limits = self._build_headers(caller_window, used, reset)
            exchange.charged = store.now
            if caller_window.kind is API_CHARGED_WINDOW:
                exchange.charged = 0
                if used >= caller_window.limit:
                    reason = self._reject(exchange, caller_window, used, reset, reset)
            table = self._shared_table_for(caller_window, now)
            if table is not None:
                # For a spilled key, this extends its stay in Redis to cover a late reply.
                charge = TableCharge(exchange, caller_window, units, used_in_redis=used)
                result = self._charge_shared(table, charge)
                if isinstance(result, FilterAction):
                    return
                reason = result
        if not exchange.stopped:
            self._handler.resume(exchange, reason)

    def _check(self, caller_window: CallerWindow, units: int, charged_at: int = 0) -> Check:
        assert self.store is not None
        # Callers and kinds contain no spaces, so an app ID cannot collide with another key.
        name = " ".join(caller_window.key)
        return (
            f"{self.store.prefix}{name}",
            caller_window.limit,
            self._span.length,
            units,
            charged_at,
        )

    # ---- helpers ----

    def _window_for(self, vhost: VirtualHost | None, client: str) -> CallerWindow:
        caller = client if ":" not in client else self._caller(client)
        if vhost is None:
            return CallerWindow(UNKNOWN, "", caller, self._unknown_limit)
        if not vhost.app_id:
            return CallerWindow(GATEWAY_WINDOW, "", caller, self._gateway_limit)
        limit = vhost.policy.limit
        if limit is None:
            limit = self._app_limit
        return CallerWindow(APP, vhost.app_id, caller, limit, vhost.tenant)

    def _table_of(self, caller_window: CallerWindow) -> Table:
        return (
            self._tables.table(caller_window.tenant, self._span)
            if caller_window.tenant
            else self._table
        )

    def _caller(self, client: str) -> str:
        caller = self._callers.get(client)
        if caller is None:
            if len(self._callers) >= _MAX_CALLERS:
                self._callers.clear()
            caller = self._callers[client] = client_ip_key(client)
        return caller

    def _build_headers(self, caller_window: CallerWindow, used: int, reset: int) -> LimitHeaders:
        """Return the rate limit headers. `reset` is microseconds until the quota increases."""
        key = caller_window.kind.name, caller_window.limit
        policy = self._policies.get(key)
        if policy is None:
            if len(self._policies) >= _MAX_POLICIES:
                self._policies.clear()
            policy = self._policies[key] = LimitPolicy(*key, self._seconds)
        seconds = -(-reset // SECOND)
        # Clamp the value from Redis to the window length.
        if not 0 <= seconds <= self._seconds:
            seconds = self._seconds
        return LimitHeaders(policy, used, seconds)


def _ignore_reply(pending: object, wait: int, results: Sequence[int]) -> None:
    """Ignore the Redis reply."""
