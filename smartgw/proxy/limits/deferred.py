"""Admits requests without waiting for Redis, and reports them in batches.

A caller may exceed an app's limit by a tolerance of 2%. Three rules keep it within that bound:

1. Each busy process leases a share of the tolerance from Redis (`lease.lua`). It never has more
   unconfirmed requests of one caller than its share.
2. A caller that has used more than the tolerance is *heavy*. `window.lua` marks heavy callers in a
   bitmap, which arrives with each lease. A process admits a heavy caller only if Redis has just
   shown it to be far below its limit. Once a caller is at its limit, no share can be spent twice.
3. Every other request waits for Redis. Nothing is rejected here, so a full table, a bitmap
   collision or a missing lease only costs a round trip.

Times are monotonic microseconds unless noted otherwise.
"""

import asyncio
import secrets
from collections.abc import Sequence
from hashlib import sha1
from typing import Final

from smartgw.base.clock import SECOND
from smartgw.proxy.limits.counter import CallerKey, Charge, Counter, CounterOutcome, monotonic_us
from smartgw.proxy.limits.redis_counter import RedisCounter
from smartgw.proxy.limits.window import CHECK_FAILED, Window
from smartgw.telemetry.counters import Counters

# window.lua has the same three values.
MAX_EXACT_LIMIT: Final = 100
_TOLERANCE_DIVISOR: Final = 50
_BITMAP_BYTES: Final = 4_096

_ALL_SHARES: Final = 720_720
"""The sum of all shares. It is divisible by every number up to 16."""
_REPORT_INTERVAL: Final = SECOND // 4
_FRESHNESS: Final = SECOND - _REPORT_INTERVAL
"""How long a lease or a caller's usage is valid, so that no count lags by more than a second."""
_REPORT_BATCH: Final = 128
"""Reports are sent early when this many wait, so that they never hold up a synchronous check."""
_MAX_CALLERS: Final = 16_384


class CallerUsage:
    """What a process knows about a caller that it has served within the last second.

    Attributes:
        confirmed: the caller's requests in the window, apart from the unconfirmed ones.
        unconfirmed: requests admitted here that Redis has not confirmed yet.
        reset_at: when the caller's oldest request leaves the window.
        fresh_until: until when `confirmed` can be relied on to cover all gateways.
        report: the unsent report that the next request may be added to.
    """

    def __init__(self, redis_key: str, tenant: str) -> None:
        self.redis_key = redis_key
        self.tenant = tenant
        digest = sha1(redis_key.encode(), usedforsecurity=False).digest()
        self.bit = (digest[0] << 8 | digest[1]) % (8 * _BITMAP_BYTES)
        self.confirmed = 0
        self.unconfirmed = 0
        self.reset_at = 0
        self.fresh_until = 0
        self.report: _Report | None = None


class _Report:
    """A caller's requests within one cell of the window. `last_at` is in Redis's time."""

    def __init__(self, caller: CallerUsage, limit: int, cell: int) -> None:
        self.caller = caller
        self.limit = limit
        self.cell = cell
        self.units = 0
        self.last_at = 0


class DeferredCounter(Counter):
    """Counts the requests of callers that are far below their limit. It is idle without traffic.

    All other requests go to the exact counter.
    """

    def __init__(self, exact: RedisCounter, counters: Counters) -> None:
        self._exact = exact
        self._local = exact.local
        self._store = exact.store
        self._counters = counters
        self._id = secrets.randbits(48)
        self._callers: dict[CallerKey, CallerUsage] = {}
        self._reports: list[_Report] = []
        self._heavy = bytearray(_BITMAP_BYTES)
        self._share = 0
        self._leased_until = 0
        self._is_renewing = False
        self._lease_requested_at = 0
        self._clock_offset = 0
        self._timer: asyncio.TimerHandle | None = None
        exact.store.on_failure = self._drop_lease
        exact.on_usage = self.observe

    def charge(self, charge: Charge, now: int) -> CounterOutcome:
        exact = self._exact
        return (
            exact.reject_if_full(charge, now)
            or self._defer(charge, now)
            or exact.submit(charge, now)
        )

    def record(self, charge: Charge, now: int) -> None:
        self._exact.record(charge, now)

    def peek(self, charge: Charge, now: int) -> tuple[int, int]:
        return self._exact.peek(charge, now)

    def _defer(self, charge: Charge, now: int) -> CounterOutcome | None:
        table = self._local.table_of(charge)
        window = table.find(charge.key, now)
        if table.overflows and table.exclusive(charge.key) is None:
            # An overflow window would put other callers' requests into the headers.
            return None
        usage = self.admit(charge.key, charge.store_tenant, charge.limit, window, charge.units, now)
        if usage is None:
            return None
        used = usage.confirmed + usage.unconfirmed
        return charge.admit(used, max(1, usage.reset_at - now) if used else 0)

    def admit(
        self, key: CallerKey, tenant: str, limit: int, window: Window, units: int, now: int
    ) -> CallerUsage | None:
        """Admit a request if that is safe without asking Redis, and charge it to `window`.

        `window` holds the caller's requests to this process.

        Returns:
            The caller's usage, or None if Redis must decide.
        """
        if self._timer is None:
            self._timer = asyncio.get_running_loop().call_later(
                _REPORT_INTERVAL / SECOND, self._on_timer
            )
            if now + _REPORT_INTERVAL >= self._leased_until:
                self._renew()
        caller = self._callers.get(key)
        if caller is None:
            if len(self._callers) >= _MAX_CALLERS:
                return None
            caller = self._callers[key] = CallerUsage(self._store.prefix + " ".join(key), tenant)
        allowance = limit // _TOLERANCE_DIVISOR * self._share // _ALL_SHARES
        if (
            now >= self._leased_until
            or caller.unconfirmed >= allowance
            or not self._is_far_below(caller, limit, now)
            or window.charge(now, units, limit, self._local.span)
        ):
            if caller.report is not None:
                # Redis must count the earlier requests before it decides on this one.
                self._send_reports()
            return None
        if units:
            report = self._add_to_report(caller, limit, units, now)
            # Reporting at half the allowance lets the reply arrive before the rest is used.
            if 2 * report.units >= allowance or len(self._reports) >= _REPORT_BATCH:
                self._send_reports()
        if now >= caller.fresh_until:
            caller.confirmed = window.used - caller.unconfirmed
            caller.reset_at = window.due
        return caller

    def observe(self, key: CallerKey, limit: int, results: Sequence[int], now: int) -> None:
        """Record the usage and reset time from a synchronous check."""
        caller = self._callers.get(key)
        if caller is not None:
            self._update(caller, limit, results, now)

    async def stop(self) -> None:
        """Send the remaining reports, and wait for Redis to confirm them or time out."""
        if self._timer is not None:
            self._timer.cancel()
        self._send_reports()
        reported = asyncio.Event()
        if self._store.after_pending(reported.set):
            await reported.wait()

    def _is_far_below(self, caller: CallerUsage, limit: int, now: int) -> bool:
        if now < caller.fresh_until:
            return caller.confirmed + caller.unconfirmed < limit - limit // 10
        return not self._heavy[caller.bit // 8] & (1 << caller.bit % 8)

    def _update(self, caller: CallerUsage, limit: int, results: Sequence[int], now: int) -> None:
        caller.confirmed = results[0]
        caller.reset_at = now + (results[1] or self._local.span.length)
        caller.fresh_until = now + _FRESHNESS
        if caller.confirmed > limit // _TOLERANCE_DIVISOR:
            self._heavy[caller.bit // 8] |= 1 << caller.bit % 8

    def _on_timer(self) -> None:
        self._timer = None
        now = monotonic_us()
        self._callers = {
            key: caller
            for key, caller in self._callers.items()
            if caller.unconfirmed or now < caller.fresh_until
        }
        self._renew()

    # ---- reports ----

    def _add_to_report(self, caller: CallerUsage, limit: int, units: int, now: int) -> _Report:
        # Requests keep their own time, so that a late report does not make them count for longer.
        redis_time = now + self._clock_offset
        cell = redis_time // self._local.span.cell
        report = caller.report
        if report is None or report.cell != cell:
            report = caller.report = _Report(caller, limit, cell)
            self._reports.append(report)
        report.units += units
        report.last_at = redis_time
        caller.unconfirmed += units
        self._counters.rate_limit_deferred_requests += units
        return report

    def _send_reports(self) -> None:
        reports, self._reports = self._reports, []
        length = self._local.span.length
        for report in reports:
            caller = report.caller
            caller.report = None
            check = (caller.redis_key, report.limit, length, report.units, report.last_at)
            if not self._store.submit_in_background(
                check, self._on_reported, report, caller.tenant
            ):
                self._on_reported(report, CHECK_FAILED, ())

    def _on_reported(self, report: _Report, wait: int, results: Sequence[int]) -> None:
        report.caller.unconfirmed -= report.units
        if wait == CHECK_FAILED:
            # A retry could count the requests twice. They remain in this process's window.
            self._counters.rate_limit_local_fallbacks += report.units
        else:
            self._update(report.caller, report.limit, results, monotonic_us())

    # ---- the lease ----

    def _renew(self) -> None:
        """Renew the lease once Redis has counted everything that was admitted so far."""
        self._send_reports()
        if not self._is_renewing:
            self._is_renewing = self._store.after_pending(self._request_lease)

    def _request_lease(self) -> None:
        self._lease_requested_at = monotonic_us()
        arguments = (self._id, self._share, _ALL_SHARES, self._local.span.length)
        self._store.lease(arguments, self._on_lease)

    def _on_lease(self, redis_time: int, share: int, heavy: bytes) -> None:
        self._is_renewing = False
        if share > self._share:
            # The previous holder of this share may have just spent it on one of these callers.
            for caller in self._callers.values():
                caller.fresh_until = 0
        self._share = share
        self._heavy = bytearray(heavy.ljust(_BITMAP_BYTES, b"\0"))
        self._leased_until = self._lease_requested_at + _FRESHNESS
        # This errs on the late side, so that no request leaves the window early.
        self._clock_offset = redis_time - self._lease_requested_at

    def _drop_lease(self) -> None:
        self._is_renewing = False
        self._share = self._leased_until = 0
        # Without a connection, this records the unsent reports as lost.
        self._send_reports()
