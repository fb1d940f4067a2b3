"""Keeps the writes of an app away from its hosts while the app is moving.

Writes are not counted as they pass. When a move starts, one scan of the open connections finds the
app's writes, so requests cost nothing extra until an app moves.
"""

from collections.abc import Callable, Iterable, Mapping
from typing import Final

from smartgw.base.errors import Reason
from smartgw.proxy import upstreams
from smartgw.transport.exchange import SAFE_METHODS, Exchange, ExchangeHandler, Sent
from smartgw.transport.upgrade import UpgradeRelay

_PAUSED: Final = float("inf")
_KEEP_SECONDS: Final = 3600.0
"""How long after a move a request that began before its end is still rejected."""
_MAX_ABANDONED: Final = 10_000
_MIN_ABANDONED_SECONDS: Final = 2.0
"""The least time that a host gets to notice that a write was canceled."""


def is_write(exchange: Exchange) -> bool:
    """Return whether a request can change its app's data. A WebSocket can carry writes too."""
    unsafe = exchange.request.method not in SAFE_METHODS or exchange.upgrade is not None
    return unsafe and upstreams.is_owned(exchange)


def _has_current_epoch(exchange: Exchange) -> bool:
    """Return whether a peer forwarded a write after it had applied the end of the move."""
    token, target = exchange.forward_token, exchange.target
    if token is None or target is None or target.policy.moving_to is not None:
        return False
    return token.owner_epoch == target.policy.owner_epoch


class WriteFence:
    """Rejects the writes of moving apps, and tracks the writes that their hosts already have.

    Times are those of the event loop.

    Attributes:
        cutoffs: For each app that is moving or has recently moved, the time up to which a write
            must have started to be rejected. A write that waited in a filter throughout a move
            would otherwise follow its outdated routing table to the old owner.
    """

    def __init__(self, handler: ExchangeHandler, clock: Callable[[], float]) -> None:
        self.cutoffs: dict[str, float] = {}
        self._handler = handler
        self._clock = clock
        self._epochs: dict[str, int] = {}
        self._in_flight: dict[str, list[Exchange]] = {}
        self._abandoned: dict[str, float] = {}
        self._evicted_until = 0.0

    def blocks(self, exchange: Exchange) -> bool:
        """Return whether a routed request must be rejected because of a move."""
        cutoff = self.cutoffs.get(exchange.app_id)
        if cutoff is None or exchange.started > cutoff or not is_write(exchange):
            return False
        return cutoff == _PAUSED or not _has_current_epoch(exchange)

    def is_paused(self, app_id: str) -> bool:
        """Return whether an app's writes are paused."""
        return app_id in self._epochs

    def pause(
        self,
        epochs: Mapping[str, int],
        exchanges: Iterable[Exchange],
        relays: Iterable[UpgradeRelay],
    ) -> None:
        """Stop the writes of apps, reject those that are queued, and close their WebSockets.

        Args:
            epochs: The ownership epoch of each app.
            exchanges: All requests in progress.
            relays: All upgraded connections.
        """
        self._epochs.update(epochs)
        for app_id in epochs:
            self.cutoffs[app_id] = _PAUSED
            self._in_flight[app_id] = []
        writes = [item for item in exchanges if item.app_id in epochs and is_write(item)]
        # Queued writes go first, so that none takes a connection that is freed below.
        for exchange in writes:
            if exchange.sent is Sent.NONE and not exchange.status:
                self._fail(exchange)
        for exchange in writes:
            if exchange.upgrade is not None and exchange.request.method in SAFE_METHODS:
                self._fail(exchange)
            self._in_flight[exchange.app_id].append(exchange)
        for relay in [relay for relay in relays if relay.app_id in epochs]:
            relay.go_away()
            relay.close()

    def resume(self, app_id: str, *, moved: bool) -> None:
        """Accept an app's writes again.

        Args:
            moved: The owner has changed, so any write that the old owner still has is aborted.
                Only a forced move leaves such writes.
        """
        now = self._clock()
        del self._epochs[app_id]
        self.cutoffs[app_id] = now
        for exchange in self._in_flight.pop(app_id):
            if moved:
                self._fail(exchange)
        if moved:
            self._abandoned.pop(app_id, None)

    def expire(self) -> None:
        """Forget old moves, so that requests no longer need a lookup in `cutoffs`."""
        oldest = self._clock() - _KEEP_SECONDS
        for app_id in [app_id for app_id, cutoff in self.cutoffs.items() if cutoff < oldest]:
            del self.cutoffs[app_id]

    def abandon(self, exchange: Exchange) -> None:
        """Record a request that is canceled before its response, because it may still be running.

        No response will tell when the host has finished a canceled write, so the write counts as
        in flight until its response deadline.
        """
        if exchange.sent is not Sent.FULL or exchange.status or exchange.forward is not None:
            return
        if not is_write(exchange) or (exchange.call is not None and exchange.call.repeatable):
            return
        until = max(exchange.response_deadline, self._clock() + _MIN_ABANDONED_SECONDS)
        self._abandoned[exchange.app_id] = max(until, self._abandoned.pop(exchange.app_id, 0.0))
        if len(self._abandoned) > _MAX_ABANDONED:
            evicted = self._abandoned.pop(next(iter(self._abandoned)))
            self._evicted_until = max(self._evicted_until, evicted)

    def drained(self) -> dict[str, int]:
        """Return the ownership epoch of each paused app that has no write in flight."""
        now = self._clock()
        found: dict[str, int] = {}
        for app_id, epoch in self._epochs.items():
            writes = [exchange for exchange in self._in_flight[app_id] if not exchange.ended]
            self._in_flight[app_id] = writes
            if not writes and now >= max(self._abandoned.get(app_id, 0.0), self._evicted_until):
                found[app_id] = epoch
        return found

    def _fail(self, exchange: Exchange) -> None:
        if not exchange.ended:
            self._handler.run(exchange, self._handler.fail, Reason.APP_MOVING)
