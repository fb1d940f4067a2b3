"""Keeps the writes of an app away from its hosts while its owner is in doubt.

Writes are not counted as they pass. When a move starts, one scan of the open connections finds the
app's writes, so requests cost nothing extra until an app moves.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final

from smartgw.base.errors import Reason
from smartgw.proxy import upstreams
from smartgw.routing.clusters.placement import DRAIN_SECONDS, STEPS_PER_MOVE, DrainedApp, is_behind
from smartgw.routing.clusters.recent_moves import MissedMoves
from smartgw.transport.exchange import SAFE_METHODS, Exchange, Sent
from smartgw.transport.exchange_handler import ExchangeHandler
from smartgw.transport.upgrade import UpgradeRelay

_KEEP_SECONDS: Final = 3600.0
"""How long after a move a request that began before its end is still routed again."""
_MAX_ABANDONED: Final = 10_000
_SENDER_SECONDS: Final = 1.0
"""The extra time in which a forwarded write's sender can end it, so that it is counted once."""


def may_write(exchange: Exchange) -> bool:
    """Return whether a request can change its app's data. A WebSocket can carry writes too."""
    return exchange.request.method not in SAFE_METHODS or exchange.upgrade is not None


def is_owned_write(exchange: Exchange) -> bool:
    """Return whether a request is a write to an app that can have an owner."""
    return may_write(exchange) and upstreams.is_owned(exchange)


@dataclass(slots=True)
class _Pause:
    """The write pause of a moving app.

    Attributes:
        drain_ends: When the writes that are still in flight are ended.
        ended_writes: How many writes have been ended in that way.
    """

    owner_epoch: int
    drain_ends: float
    in_flight: list[Exchange] = field(default_factory=list)
    ended_writes: int = 0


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
        self._pauses: dict[str, _Pause] = {}
        self._abandoned: dict[str, float] = {}
        self._evicted_until = 0.0

    def blocks(self, exchange: Exchange) -> bool:
        """Return whether a request is a write that must not go where it was routed."""
        is_gateway_api = not exchange.app_id
        if is_gateway_api or not is_owned_write(exchange):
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
        if target.app_id in self._pauses or config.moving_to is not None:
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
        if exchange.target is None or not is_owned_write(exchange):
            return False
        steps = self._missed.epoch_of(exchange.app_id) - exchange.target.config.owner_epoch
        return steps >= STEPS_PER_MOVE

    def is_paused(self, app_id: str) -> bool:
        """Return whether an app's writes are paused."""
        return app_id in self._pauses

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
        drain_ends = self._clock() + DRAIN_SECONDS
        for app_id, epoch in epochs.items():
            self._pauses[app_id] = _Pause(epoch, drain_ends)
        self._update_active()
        writes = [item for item in exchanges if item.app_id in epochs and is_owned_write(item)]
        # Queued writes go first, so that none takes a connection that is freed below.
        self._hold_queued(writes)
        for exchange in filter(_is_in_flight, writes):
            if exchange.upgrade is not None and exchange.request.method in SAFE_METHODS:
                self._fail(exchange)
            self._pauses[exchange.app_id].in_flight.append(exchange)
        for relay in [relay for relay in relays if relay.app_id in epochs]:
            relay.go_away()
            relay.close()

    def resume(self, app_id: str, *, moved: bool) -> None:
        """Accept an app's writes again.

        Args:
            moved: The owner has changed, so any write that the old owner still has is aborted.
                Only a forced move leaves such writes.
        """
        pause = self._pauses.pop(app_id)
        self._cutoffs[app_id] = self._clock()
        for exchange in pause.in_flight:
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
        writes = [item for item in exchanges if item.app_id in owners and is_owned_write(item)]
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
        in flight for as long as a drain lasts.
        """
        if exchange.sent is not Sent.FULL or exchange.status or exchange.to_peer is not None:
            return
        if not is_owned_write(exchange) or (exchange.call is not None and exchange.call.repeatable):
            return
        self._abandoned.pop(exchange.app_id, None)  # keeps the table in order of time
        self._abandoned[exchange.app_id] = self._clock() + DRAIN_SECONDS
        if len(self._abandoned) > _MAX_ABANDONED:
            self._evicted_until = self._abandoned.pop(next(iter(self._abandoned)))

    def drain(self) -> dict[str, DrainedApp]:
        """End the writes that have outlasted a drain, and return the apps that have none left.

        The control plane polls this method for as long as an app is draining.
        """
        now = self._clock()
        drained: dict[str, DrainedApp] = {}
        for app_id, pause in self._pauses.items():
            self._end_overdue_writes(pause, now)
            abandoned_until = self._abandoned.get(app_id, self._evicted_until)
            awaits_canceled_write = now < min(abandoned_until, pause.drain_ends)
            if not pause.in_flight and not awaits_canceled_write:
                drained[app_id] = DrainedApp(pause.owner_epoch, pause.ended_writes)
        return drained

    def _end_overdue_writes(self, pause: _Pause, now: float) -> None:
        running: list[Exchange] = []
        for exchange in filter(_is_in_flight, pause.in_flight):
            extra_seconds = 0.0 if exchange.forward_token is None else _SENDER_SECONDS
            if now < pause.drain_ends + extra_seconds:
                running.append(exchange)
            else:
                self._fail(exchange)
                pause.ended_writes += 1
        pause.in_flight = running

    def _update_active(self) -> None:
        self.is_active = bool(self._pauses or self._cutoffs) or not self._missed.is_empty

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
