"""Counts requests for the plugin `limit`, in the cluster's store or in this process."""

import asyncio
import time
from collections.abc import Callable, Sequence
from typing import Final

from smartgw.base.clock import SECOND
from smartgw.proxy.limits.shared_counters import BROKEN, SharedCounters
from smartgw.proxy.limits.table import Table, TenantTables
from smartgw.proxy.plugins.limit import Charge
from smartgw.transport.exchange import Exchange

_MAX_WINDOWS: Final = 200_000
"""Windows of one tenant, over all window lengths."""
_TIDY_SECONDS: Final = 1.0
Then = Callable[[Exchange, object], None]


class PluginLimits:
    """The windows of all plugins `limit`. A window is that of an entry, an app and a caller."""

    def __init__(self, store: Callable[[], SharedCounters | None]) -> None:
        """`store` returns the shared counters, or None if this process counts alone."""
        self._store = store
        self._tables = TenantTables(_MAX_WINDOWS)
        self._timer: asyncio.TimerHandle | None = None

    def stop(self) -> None:
        """Stop removing unused windows."""
        if self._timer is not None:
            self._timer.cancel()

    def charge(self, exchange: Exchange, charge: Charge, then: Then) -> object:
        """Return the result of a charge, or None: then `then` gets it later."""
        assert exchange.vhost is not None
        span = charge.span
        key = "rule", exchange.vhost.app_id, charge.key, exchange.caller_word
        now = _now()
        table = self._table(exchange, charge)
        store = self._store()
        if store is not None:
            # What this process has admitted is a part of the cluster's count. An overflow window
            # also counts other callers, so it proves nothing.
            window = table.exclusive(key)
            if window is not None:
                window.settle(now, span)
                wait = window.wait(now, 1, charge.requests, span)
                if wait:
                    return -(-wait // SECOND)
            check = f"{store.prefix}{' '.join(key)}", charge.requests, span.length, 1, 0
            if store.ask((check,), self._told, (exchange, charge, key, then), exchange.tenant):
                return None
        return -(-table.find(key, now).charge(now, 1, charge.requests, span) // SECOND)

    def _told(
        self,
        asked: tuple[Exchange, Charge, tuple[str, ...], Then],
        wait: int,
        results: Sequence[int],
    ) -> None:
        """Handle the store's answer, or its absence."""
        exchange, charge, key, then = asked
        if wait == 0 or wait == BROKEN:
            now = _now()
            window = self._table(exchange, charge).find(key, now)
            local_wait = window.charge(now, 1, charge.requests, charge.span)
            wait = local_wait if wait == BROKEN else 0
        then(exchange, -(-wait // SECOND))

    def _table(self, exchange: Exchange, charge: Charge) -> Table:
        assert exchange.vhost is not None
        if self._timer is None:
            self._tidy()
        return self._tables.table(exchange.vhost.tenant, charge.span)

    def _tidy(self) -> None:
        self._tables.tidy(_now())
        self._timer = asyncio.get_running_loop().call_later(_TIDY_SECONDS, self._tidy)


def _now() -> int:
    return time.monotonic_ns() // 1000
