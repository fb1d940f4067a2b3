"""The plugin `rate_limit`: a rate limit for some requests, counted in Redis or in this process."""

import asyncio
import hashlib
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Final

from smartgw.base.clock import SECOND
from smartgw.base.errors import Reason
from smartgw.base.wording import pluralize
from smartgw.proxy.limits.counter import monotonic_us
from smartgw.proxy.limits.span import Span
from smartgw.proxy.limits.table import TenantTables, WindowTable
from smartgw.proxy.limits.window import CHECK_FAILED
from smartgw.proxy.plugins.plugin import (
    Outcome,
    Plugin,
    PluginOperation,
    PluginRefusal,
    PluginSettings,
    ResultCallback,
)
from smartgw.routing.rules.plugin_entry import Admits
from smartgw.routing.rules.routed import Routed
from smartgw.transport.exchange import Exchange
from smartgw.transport.limit_headers import LimitHeaders, LimitPolicy

if TYPE_CHECKING:
    # The remote CLI reads rules, and has no Redis client.
    from smartgw.proxy.limits.shared_counters import SharedCounters

_MAX_REQUESTS: Final = 1_000_000
_MAX_WINDOW_SECONDS: Final = 3_600


class ChargeOperation(PluginOperation):
    """Charges a request to its caller's window.

    The result is the seconds until the next request is allowed, or 0 if this request is allowed.

    Attributes:
        key: identifies the window within the app.
        span: the window length.
    """

    def __init__(self, key: str, requests: int, span: Span) -> None:
        self.key = key
        self.requests = requests
        self.span = span


class RateLimitPlugin(Plugin):
    """Allows each caller up to `requests` requests in any `window` seconds.

    Routes of an app with identical entries share a counter, so callers cannot bypass the limit by
    spelling a path differently.
    """

    guard = True
    depends_on = "the caller's remaining rate limit"

    def __init__(self, settings: PluginSettings) -> None:
        super().__init__(settings)
        requests = settings.number("requests", 1, _MAX_REQUESTS)
        seconds = settings.number("window", 1, _MAX_WINDOW_SECONDS)
        key = hashlib.sha256(settings.entry.encode()).hexdigest()[:16]
        self._seconds = seconds
        self._charge = ChargeOperation(key, requests, Span.of(seconds))

    def admits(self) -> Admits | None:
        return None  # the limit is the same for every caller

    def request(self, exchange: Exchange, routed: Routed) -> Outcome:
        return self._charge

    def resume_request(self, exchange: Exchange, routed: Routed, result: object) -> Outcome:
        if result == 0:
            return None
        assert isinstance(result, int)
        limit, seconds = self._charge.requests, self._seconds
        exchange.retry_after = result
        exchange.limits = LimitHeaders(LimitPolicy("route", limit, seconds), limit, result)
        detail = (
            f"the rate limit for this route is {pluralize(limit, 'request')} in {seconds} s; retry "
            f"in {result} s"
        )
        return PluginRefusal(Reason.RATE_LIMITED, detail)


_MAX_WINDOWS: Final = 50_000
"""Maximum windows per tenant, across all window lengths.

They take about 16 MiB. One request can create 100 of them, and they last for up to three hours.
"""
_CLEANUP_INTERVAL_SECONDS: Final = 1.0


class PluginLimits:
    """The windows of all `rate_limit` plugins, keyed by app, entry and caller."""

    def __init__(self, store: Callable[[], SharedCounters | None]) -> None:
        """`store` returns the Redis counters, or None if counting is local."""
        self._store = store
        self._tables = TenantTables(_MAX_WINDOWS)
        self._timer: asyncio.TimerHandle | None = None

    def stop(self) -> None:
        """Stop removing unused windows."""
        if self._timer is not None:
            self._timer.cancel()

    def charge(
        self, exchange: Exchange, charge: ChargeOperation, callback: ResultCallback
    ) -> object:
        """Return the result of a charge, or None if `callback` will get it later."""
        span = charge.span
        key = _window_key(exchange, charge)
        now = monotonic_us()
        table = self._table(exchange, charge)
        store = self._store()
        if store is not None:
            if wait := _known_wait(table, key, charge, now):
                return wait
            check = f"{store.prefix}{' '.join(key)}", charge.requests, span.length, 1, 0
            if store.submit(
                (check,), self._on_reply, (exchange, charge, key, callback), exchange.tenant
            ):
                return None
        return -(-table.find(key, now).charge(now, 1, charge.requests, span) // SECOND)

    def peek(self, exchange: Exchange, charge: ChargeOperation) -> int | None:
        """Return the seconds to wait, or None if this process's own count is within the limit."""
        table = self._table(exchange, charge)
        return _known_wait(table, _window_key(exchange, charge), charge, monotonic_us()) or None

    def _on_reply(
        self,
        pending: tuple[Exchange, ChargeOperation, tuple[str, ...], ResultCallback],
        wait: int,
        results: Sequence[int],
    ) -> None:
        """Handle a Redis reply or failure."""
        exchange, charge, key, callback = pending
        if wait == 0 or wait == CHECK_FAILED:
            now = monotonic_us()
            window = self._table(exchange, charge).find(key, now)
            local_wait = window.charge(now, 1, charge.requests, charge.span)
            wait = local_wait if wait == CHECK_FAILED else 0
        callback(exchange, -(-wait // SECOND))

    def _table(self, exchange: Exchange, charge: ChargeOperation) -> WindowTable:
        assert exchange.vhost is not None
        if self._timer is None:
            self._clean_up()
        return self._tables.table(exchange.vhost.tenant, charge.span)

    def _clean_up(self) -> None:
        self._tables.evict_idle(monotonic_us())
        self._timer = asyncio.get_running_loop().call_later(
            _CLEANUP_INTERVAL_SECONDS, self._clean_up
        )


def _window_key(exchange: Exchange, charge: ChargeOperation) -> tuple[str, ...]:
    assert exchange.vhost is not None
    return "rule", exchange.vhost.app_id, charge.key, exchange.caller_key


def _known_wait(table: WindowTable, key: tuple[str, ...], charge: ChargeOperation, now: int) -> int:
    """Return the seconds to wait by the local count, which is a lower bound on the cluster's."""
    # Overflow windows are skipped because they also count other callers.
    window = table.exclusive(key)
    if window is None:
        return 0
    window.settle(now, charge.span)
    return -(-window.wait(now, 1, charge.requests, charge.span) // SECOND)
