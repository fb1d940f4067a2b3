"""Finds out whether this gateway has missed a move, and tells the data planes to hold writes.

Only a NATS quorum can prove that no move was missed. Without one, the other gateways are the best
evidence, and they answer as soon as the network returns, long before NATS has reconnected.
Nobody is asked while the other gateways' reports arrive on time and show no newer change.
"""

import asyncio
import logging
import math
import random
import time
from typing import Final

from smartgw.control.context import Context
from smartgw.features.apps.records import app_key
from smartgw.proxy.worker.topics import MISSED_MOVES, RECENT_MOVES
from smartgw.routing.clusters.recent_moves import MissedMoves, MoveStep, RecentMoves, app_digest
from smartgw.routing.clusters.view import Mode
from smartgw.state.config_state import StateDiff
from smartgw.state.interface import StateUnavailable
from smartgw.state.placements import PLACED, PLACEMENTS
from smartgw.transport.upstream.peer_pool import PeerPool
from smartgw_hosts.ownership.clusters import GatewayAddress
from smartgw_hosts.tasks import Tasks
from smartgw_hosts.ticks import next_tick

ROUND_SECONDS: Final = 2.0
"""The interval between two queries of the other gateways, and the time that they have to answer."""
STARTUP_ROUNDS: Final = 4
"""After this many rounds without a quorum, a starting gateway trusts its saved state.

That is just before its first writes have waited for the default `upstream.restart_timeout`. Rounds
are counted instead of seconds, so that a process that was frozen does not give up without asking.
"""
_FIRST_ROUND_DELAY: Final = 0.5
"""A quorum usually answers within this many seconds, which saves the first round."""
_CHECK_SECONDS: Final = 1.0
_RETRY_SECONDS: Final = 0.1
_MAX_QUERIES: Final = 16
"""The gateways queried in a round after the start, because in a NATS outage, all gateways ask."""

_log = logging.getLogger(__name__)


class MoveWatcher:
    """Publishes the moves that this gateway has missed, and those that it can tell others about.

    Attributes:
        is_starting: Any app may have moved while the gateway was not running.
    """

    def __init__(self, context: Context) -> None:
        self.is_starting = False
        self._context = context
        self._applied = RecentMoves()
        self._reported = RecentMoves()
        """The latest moves in `_missed`, with the generations that other gateways ask by."""
        self._missed = MissedMoves()
        self._published = MissedMoves()
        self._is_confirmed = False
        """Whether a quorum has confirmed the state since the reports last gave cause for doubt."""
        self._confirmed_at = -math.inf

    def hold_writes(self) -> None:
        """Put every owner in doubt. Call it before the gateway accepts connections."""
        self.is_starting = self._has_other_clusters()
        self._publish()

    def start(self, tasks: Tasks) -> None:
        """Start checking in the background."""
        tasks.supervise(self._confirm_repeatedly, name="owner confirmation")
        tasks.supervise(self._query_repeatedly, name="missed moves")

    def update(self, changed: StateDiff) -> None:
        """Follow a change of the shared state."""
        state = self._context.state
        steps = []
        for app_id in changed.of(PLACED):
            placement = state.index(PLACEMENTS).get(app_id)
            stored = state.stored(app_key(app_id))
            if placement is not None and placement.epoch and stored is not None:
                generation = stored.revision + state.generation_offset
                steps.append(MoveStep(generation, app_digest(app_id), placement.epoch))
        if steps:
            self._applied = self._applied.with_steps(steps)
            self._publish_recent()

    def _publish_recent(self) -> None:
        # A reported move keeps its generation as it is passed on, so it is never repeated to a
        # gateway that has already applied it or been told about it.
        self._context.data_plane.publish(RECENT_MOVES, self._applied.merged_with(self._reported))

    def _has_other_clusters(self) -> bool:
        view = self._context.view
        return bool(view.peers) or view.mode is Mode.UNKNOWN

    def _needs_confirmation(self, now: float) -> bool:
        """Return whether a move may have been missed. Only a quorum can end that doubt."""
        if not self._context.heartbeat.is_in_step(self._context.view.peers, now):
            self._is_confirmed = False
        return not self._is_confirmed

    def _publish(self) -> None:
        missed = MissedMoves(is_incomplete=True) if self.is_starting else self._missed
        if missed != self._published:
            self._published = missed
            self._context.data_plane.publish(MISSED_MOVES, missed)

    # ---- NATS ----

    async def _confirm_repeatedly(self) -> None:
        while True:
            is_due = self._has_other_clusters() and self._needs_confirmation(time.monotonic())
            if is_due or not self._published.is_empty:
                await self._confirm()
            await next_tick(_CHECK_SECONDS if self._published.is_empty else _RETRY_SECONDS)

    async def _confirm(self) -> None:
        """End the doubts that exist now, if the shared state proves to be current."""
        context = self._context
        missed = self._missed
        if not (context.shared.loaded and context.shared.source.live):
            return
        if context.store is not None:
            try:
                await context.store.sync_with_quorum()
            except StateUnavailable:
                return
        self._is_confirmed = True
        self._confirmed_at = time.monotonic()
        if not self._published.is_empty:
            await context.data_plane.wait_applied()
            self.is_starting = False
            if self._missed == missed:
                self._missed = MissedMoves()
                self._reported = RecentMoves()
                self._publish_recent()
            self._publish()

    async def _has_quorum(self) -> bool:
        store = self._context.store
        return store is not None and await store.has_quorum()

    # ---- the other gateways ----

    async def _query_repeatedly(self) -> None:
        await asyncio.sleep(_FIRST_ROUND_DELAY)
        await self._query_while_starting()
        while True:
            now = time.monotonic()
            is_due = now >= self._confirmed_at + ROUND_SECONDS and self._needs_confirmation(now)
            if is_due and (gateways := self._gateways()):
                await self._run_round(random.sample(gateways, min(len(gateways), _MAX_QUERIES)))
            else:
                await next_tick(_CHECK_SECONDS)

    async def _query_while_starting(self) -> None:
        """Return once a quorum has confirmed the state, or no quorum is to be expected."""
        rounds = 0
        while self.is_starting:
            has_state = self._context.shared.known
            has_quorum, _ = await asyncio.gather(
                self._has_quorum(), self._run_round(self._gateways())
            )
            # Reading a large state from a quorum can take longer than all of the rounds.
            rounds += has_state and not has_quorum
            if self.is_starting and rounds >= STARTUP_ROUNDS:
                _log.warning("the apps' owners cannot be confirmed, so writes go to the saved ones")
                await self._context.data_plane.wait_applied()
                self.is_starting = False
                self._publish()

    def _gateways(self) -> list[tuple[PeerPool, GatewayAddress]]:
        """Return the gateways to query, including those of this cluster."""
        context = self._context
        listed = context.view.clusters
        if listed is None or not context.view.peers or not context.shared.known:
            return []
        return [
            (pool, gateway)
            for cluster in listed.clusters
            if (pool := context.data_plane.local.links.get(cluster.id)) is not None
            for gateway in cluster.gateways
        ]

    async def _run_round(self, gateways: list[tuple[PeerPool, GatewayAddress]]) -> None:
        queries = (self._query(pool, gateway) for pool, gateway in gateways)
        await asyncio.gather(asyncio.sleep(ROUND_SECONDS), *queries)

    async def _query(self, pool: PeerPool, gateway: GatewayAddress) -> None:
        generation = max(self._context.state.generation, self._missed.generation)
        try:
            async with asyncio.timeout(ROUND_SECONDS):
                missed = await pool.missed_moves(gateway, generation)
        except TimeoutError:
            return
        except Exception:  # an internal error must not end the queries
            _log.exception("failed to ask %s which apps have moved", gateway.url)
            return
        if missed is None or missed.is_empty:
            return
        is_first_report = self._missed.is_empty
        self._missed = self._missed.merged_with(missed)
        self._reported = self._reported.merged_with(RecentMoves.reported_in(missed))
        self._publish()
        self._publish_recent()
        if is_first_report:
            _log.warning(
                "%s reports that apps have moved; their writes wait until NATS delivers the change",
                gateway.url,
            )
