"""Counts requests exactly across gateways, with one Redis check for each request."""

import asyncio
from collections.abc import Callable, Sequence
from typing import Final

from smartgw.base.clock import SECOND
from smartgw.proxy.limits.counter import (
    API_CHARGED_WINDOW,
    GATEWAY_WINDOW,
    CallerKey,
    Charge,
    Counter,
    CounterOutcome,
    ErrorCallback,
    LocalCounter,
    OutcomeCallback,
    monotonic_us,
)
from smartgw.proxy.limits.meter import RawChargeResult, resolve_future
from smartgw.proxy.limits.shared_counters import Check, SharedCounters, ignore_reply
from smartgw.proxy.limits.window import CHECK_FAILED
from smartgw.telemetry.counters import Counters

_MAX_FULL_WINDOWS: Final = 16_384
"""The cache is only an optimization, so it is simply cleared when full."""


class RedisCounter(Counter):
    """Lets Redis decide on each request.

    Attributes:
        local: also counts the admitted requests, and decides while Redis is unavailable.
        on_usage: called with the key, the limit, the results and the time of each reply.
    """

    def __init__(
        self,
        store: SharedCounters,
        local: LocalCounter,
        counters: Counters,
        on_outcome: OutcomeCallback,
        on_error: ErrorCallback,
    ) -> None:
        self.store = store
        self.local = local
        self.on_usage: Callable[[CallerKey, int, Sequence[int], int], None] | None = None
        self._counters = counters
        self._on_outcome = on_outcome
        self._on_error = on_error
        self._full_windows: dict[CallerKey, tuple[int, int, int]] = {}

    def set_window(self, seconds: float) -> None:
        """Follow a change of the window length."""
        self.store.breaker.window = seconds
        self._full_windows.clear()

    def charge(self, charge: Charge, now: int) -> CounterOutcome:
        return self.reject_if_full(charge, now) or self.submit(charge, now)

    def record(self, charge: Charge, now: int) -> None:
        self.local.record(charge, now)
        check = self._check(charge, charge.units)
        self.store.submit((check,), ignore_reply, None, charge.store_tenant)

    def peek(self, charge: Charge, now: int) -> tuple[int, int]:
        return self.local.peek(charge, now)

    def refund(self, charge: Charge, charged_at: int) -> None:
        """Return the units of an earlier charge."""
        self.store.submit((self._check(charge, -charge.units, charged_at),), ignore_reply, None)

    async def read(self, charge: Charge) -> tuple[int, int]:
        """Like `peek`, but ask Redis. The window appears empty if Redis is unavailable."""
        future: asyncio.Future[RawChargeResult] = asyncio.get_running_loop().create_future()
        if self.store.submit((self._check(charge, 0),), resolve_future, future):
            wait, results = await future
            if wait != CHECK_FAILED:
                return results[0], results[1]
        return 0, 0

    def reject_if_full(self, charge: Charge, now: int) -> CounterOutcome | None:
        """Reject a charge if its window is known to be full, so that a flood spares Redis."""
        if not charge.units:
            return None
        cached = self._full_windows.get(charge.key)
        if cached is not None:
            used, reset_at, limit = cached
            # A full window cannot change before the reset time that Redis reported.
            if now < reset_at and limit == charge.limit:
                return charge.reject(reset_at - now, used, reset_at - now)
            del self._full_windows[charge.key]
        if now < self.store.breaker.doubted_until * SECOND:
            # Only this process knows about requests admitted during the Redis outage. Overflow
            # windows are skipped because they also count other callers.
            window = self.local.table_of(charge).exclusive(charge.key)
            if window is not None:
                span = self.local.span
                window.settle(now, span)
                wait = window.wait(now, charge.units, charge.limit, span)
                if wait:
                    return charge.reject(wait, window.used, window.reset(now, charge.limit, span))
        return None

    def submit(self, charge: Charge, now: int) -> CounterOutcome:
        """Send a charge to Redis, or decide locally if Redis is unavailable."""
        check = self._check(charge, charge.units)
        if self.store.submit((check,), self._on_reply, charge, charge.store_tenant):
            return CounterOutcome.PENDING
        return self._fall_back(charge, now)

    def _fall_back(self, charge: Charge, now: int) -> CounterOutcome:
        self._counters.rate_limit_local_fallbacks += 1
        outcome = self.local.charge(charge, now)
        # A refund would go to Redis, which has not counted the request.
        charge.charged_at = 0
        return outcome

    def _on_reply(self, charge: Charge, wait: int, results: Sequence[int]) -> None:
        try:
            self._on_outcome(charge, self._apply_reply(charge, wait, results))
        except Exception as error:
            assert charge.exchange is not None
            self._on_error(charge.exchange, error)

    def _apply_reply(self, charge: Charge, wait: int, results: Sequence[int]) -> CounterOutcome:
        now = monotonic_us()
        if wait == CHECK_FAILED:
            return self._fall_back(charge, now)
        if self.on_usage is not None:
            self.on_usage(charge.key, charge.limit, results, now)
        used, reset = results
        if wait:
            # Gateway API windows are not cached, because refunds can free them early.
            if wait > 0 and charge.kind is not GATEWAY_WINDOW:
                if len(self._full_windows) >= _MAX_FULL_WINDOWS:
                    self._full_windows.clear()
                self._full_windows[charge.key] = (used, now + wait, charge.limit)
            return charge.reject(wait, used, reset)
        if charge.kind is not API_CHARGED_WINDOW:
            charge.charged_at = self.store.now
        elif used >= charge.limit:
            return charge.reject(reset, used, reset)
        if charge.units:
            self.local.record(charge, now)
        charge.is_in_redis = True
        return charge.admit(used, reset)

    def _check(self, charge: Charge, units: int, charged_at: int = 0) -> Check:
        # Callers and kinds contain no spaces, so an app ID cannot collide with another key.
        key = self.store.prefix + " ".join(charge.key)
        return key, charge.limit, self.local.span.length, units, charged_at
