"""Keeps the writes of an app away from its hosts while its owner is in doubt.

Writes are not counted as they pass. When a move starts, one scan of the open connections finds the
app's writes, so requests cost nothing extra until an app moves.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Final

from smartgw.base.errors import Reason
from smartgw.proxy import upstreams
from smartgw.routing.clusters.placement import STEPS_PER_MOVE, is_behind
from smartgw.routing.clusters.recent_moves import MissedMoves
from smartgw.transport.exchange import SAFE_METHODS, Exchange, ExchangeHandler, Sent
from smartgw.transport.upgrade import UpgradeRelay

_KEEP_SECONDS: Final = 3600.0
"""How long after a move a request that began before its end is still routed again."""
_MAX_ABANDONED: Final = 10_000
_MIN_ABANDONED_SECONDS: Final = 2.0
"""The least time that a host gets to notice that a write was canceled."""


def is_write(exchange: Exchange) -> bool:
    """Return whether a request can change its app's data. A WebSocket can carry writes too."""
    unsafe = exchange.request.method not in SAFE_METHODS or exchange.upgrade is not None
    return unsafe and upstreams.is_owned(exchange)


class WriteFence:
    """Decides which writes must wait, and tracks the writes that a moving app's hosts already have.

    Times are those of the event loop.

    Attributes:
        is_active: False if `blocks` is false for every request, which saves the call.
        _cutoffs: When each recent move ended. A write that waited in a filter throughout a move
            would otherwise follow its outdated routing table to the old owner.
    """

    def __init__(
        self, handler: ExchangeHandler, clock: Callable[[], float], hold: Callable[[Exchange], None]
    ) -> None:
        """`hold` takes a write out of a connection queue, and lets it wait for its app's owner."""
        self.is_active = False
        self._handler = handler
        self._clock = clock
        self._hold = hold
        self._missed = MissedMoves()
        self._cutoffs: dict[str, float] = {}
        self._epochs: dict[str, int] = {}
        self._in_flight: dict[str, list[Exchange]] = {}
        self._abandoned: dict[str, float] = {}
        self._evicted_until = 0.0

    def blocks(self, exchange: Exchange) -> bool:
        """Return whether a request is a write that must not go where it was routed."""
        is_gateway_api = not exchange.app_id
        if is_gateway_api or not is_write(exchange):
            return False
        cutoff = self._cutoffs.get(exchange.app_id)
        rerouted_at = 0.0 if exchange.attempts is None else exchange.attempts.rerouted_at
        is_outdated = cutoff is not None and max(exchange.started, rerouted_at) <= cutoff
        return is_outdated or self.doubt(exchange) is not None

    def doubt(self, exchange: Exchange) -> Reason | None:
        """Return None if the owner of a write's app is certain, or else the error for giving up."""
        target = exchange.target
        token = exchange.forward_token
        assert target is not None
        config = target.config
        if token is not None and is_behind(config, token.owner_epoch):
            return Reason.NOT_READY
        if target.app_id in self._epochs or config.moving_to is not None:
            return Reason.APP_MOVING
        if exchange.attempts is not None and config.owner_epoch < exchange.attempts.min_epoch:
            return exchange.attempts.move_reason
        if config.owner_epoch < self._missed.epoch_of(target.app_id):
            return Reason.OWNER_MISMATCH
        return Reason.NOT_READY if self._missed.is_incomplete else None

    def set_missed(self, missed: MissedMoves, exchanges: Sequence[Exchange]) -> None:
        """Set the moves that the routing table lacks. `exchanges` are all requests in progress."""
        self._missed = missed
        self._update_active()
        self._hold_queued(exchanges)
        for exchange in exchanges:
            if _is_in_flight(exchange) and self._has_missed_whole_move(exchange):
                self.abandon(exchange)
                self._fail(exchange)

    def _has_missed_whole_move(self, exchange: Exchange) -> bool:
        """Return whether a move has ended since a write was sent. A mere pause lets it finish."""
        if exchange.target is None or not is_write(exchange):
            return False
        steps = self._missed.epoch_of(exchange.app_id) - exchange.target.config.owner_epoch
        return steps >= STEPS_PER_MOVE

    def is_paused(self, app_id: str) -> bool:
        """Return whether an app's writes are paused."""
        return app_id in self._epochs

    def pause(
        self,
        epochs: Mapping[str, int],
        exchanges: Iterable[Exchange],
        relays: Iterable[UpgradeRelay],
    ) -> None:
        """Stop the writes of apps, including those that are queued, and close their WebSockets.

        Args:
            epochs: The ownership epoch of each app.
            exchanges: All requests in progress.
            relays: All upgraded connections.
        """
        self._epochs.update(epochs)
        self._update_active()
        for app_id in epochs:
            self._in_flight[app_id] = []
        writes = [item for item in exchanges if item.app_id in epochs and is_write(item)]
        # Queued writes go first, so that none takes a connection that is freed below.
        self._hold_queued(writes)
        for exchange in filter(_is_in_flight, writes):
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
        del self._epochs[app_id]
        self._cutoffs[app_id] = self._clock()
        for exchange in self._in_flight.pop(app_id):
            if moved and _is_in_flight(exchange):
                self._fail(exchange)
        if moved:
            self._abandoned.pop(app_id, None)

    def pin(self, owners: Mapping[str, str], own_id: str, exchanges: Iterable[Exchange]) -> None:
        """Route the unsent writes of newly pinned apps again. Those at the owner may finish.

        Args:
            owners: The cluster that each app is pinned to.
            own_id: This gateway's cluster.
            exchanges: All requests in progress.
        """
        now = self._clock()
        for app_id in owners:
            self._cutoffs[app_id] = now
        self._update_active()
        writes = [item for item in exchanges if item.app_id in owners and is_write(item)]
        self._hold_queued(writes)
        for exchange in filter(_is_in_flight, writes):
            # A directory that was applied before the pin may have sent the write elsewhere.
            pool = exchange.pool
            if pool is None or (pool.cluster_id or own_id) != owners[exchange.app_id]:
                self._fail(exchange)

    def expire(self) -> None:
        """Forget old moves, so that requests no longer need to be checked."""
        oldest = self._clock() - _KEEP_SECONDS
        for app_id in [app_id for app_id, cutoff in self._cutoffs.items() if cutoff < oldest]:
            del self._cutoffs[app_id]
        self._update_active()

    def abandon(self, exchange: Exchange) -> None:
        """Record a request that is canceled before its response, because it may still be running.

        No response will tell when the host has finished a canceled write, so the write counts as
        in flight until its response deadline.
        """
        if exchange.sent is not Sent.FULL or exchange.status or exchange.to_peer is not None:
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
            writes = list(filter(_is_in_flight, self._in_flight[app_id]))
            self._in_flight[app_id] = writes
            if not writes and now >= max(self._abandoned.get(app_id, 0.0), self._evicted_until):
                found[app_id] = epoch
        return found

    def _update_active(self) -> None:
        self.is_active = bool(self._epochs or self._cutoffs) or not self._missed.is_empty

    def _hold_queued(self, exchanges: Iterable[Exchange]) -> None:
        # Any other unsent write is checked when its next attempt starts.
        for exchange in exchanges:
            is_queued = exchange.pool is not None and exchange.sent is Sent.NONE
            if is_queued and not exchange.stopped and self.blocks(exchange):
                self._handler.run(exchange, self._hold)

    def _fail(self, exchange: Exchange) -> None:
        self._handler.run(exchange, self._handler.fail, Reason.APP_MOVING)


def _is_in_flight(exchange: Exchange) -> bool:
    """Return whether a host or a peer has a write. One that they have refused is unsent again."""
    return not exchange.ended and exchange.sent is not Sent.NONE
