"""Tracks whether the routing table is complete and the gateway ready."""

import asyncio
import contextlib
import logging
import time
from collections.abc import Callable, Collection, Iterable, Sequence

from smartgw.base import startup
from smartgw.base.os import memory
from smartgw.control.health import history
from smartgw.control.health.heartbeat import gateway_subject
from smartgw.control.services import Services
from smartgw.state.config_state import StateDiff
from smartgw.telemetry.problem import GATEWAY_SUBJECTS, Finding, Problem
from smartgw.telemetry.readiness import (
    FILL_SECONDS,
    InitialTableWait,
    Readiness,
    evaluate_readiness,
)
from smartgw_hosts.ticks import next_tick

_SETTLE_MARGIN = 1.0
_LARGE_STATE_RECORDS = 2_000
_HOLD_SECONDS, _HOLD_RECORDS_PER_SECOND = 30.0, 4_000
"""Once the routing table has all apps, background work waits for readiness for the former, plus the
time for all records at the latter. It would starve a first read of that many certificates.
"""
_CATCH_UP_SECONDS, _CATCH_UP_RECORDS_PER_SECOND = 60.0, 1_000
"""The postponed work is over after the former, plus the time for all records at the latter."""
_FREEZE_SECONDS = 0.2
_POLL_SECONDS = 0.05
_log = logging.getLogger("smartgw.app")


class ReadinessTracker:
    """Decides whether the gateway is ready, and notifies the data plane when its table is complete.

    Attributes:
        discovery_complete: NATS has been connected for a full heartbeat interval, so every live
            host has announced itself.
    """

    def __init__(self, context: Services, findings: Callable[[], Iterable[Finding]]) -> None:
        self.discovery_complete = False
        self._context = context
        self._findings = findings
        self._initial_wait = InitialTableWait()
        self._connected_at: float | None = None
        self._timer: asyncio.TimerHandle | None = None
        self._has_hurried = False

    @property
    def complete(self) -> bool:
        """Whether all hosts and the shared state are known."""
        shared = self._context.shared
        return self.discovery_complete and (shared.loaded)

    def on_first_state(self, records: int) -> None:
        """Postpone all other work until a large state is served. Call this before applying it."""
        if records >= _LARGE_STATE_RECORDS and not self._has_hurried:
            self._has_hurried = True
            held = contextlib.ExitStack()
            held.enter_context(startup.starting())
            task = self._context.tasks.once(self._start_large(held, records), name="large start")
            task.add_done_callback(lambda _: held.close())

    async def _start_large(self, held: contextlib.ExitStack, records: int) -> None:
        await self._wait_until_served(_HOLD_SECONDS + records / _HOLD_RECORDS_PER_SECOND)
        held.close()
        # The postponed work builds large tables, which one collection would take 0.2 s to visit.
        deadline = time.monotonic() + _CATCH_UP_SECONDS + records / _CATCH_UP_RECORDS_PER_SECOND
        while time.monotonic() < deadline:
            await next_tick(_FREEZE_SECONDS)
            memory.freeze_growth()

    async def _wait_until_served(self, max_hold: float) -> None:
        with memory.loading():
            while not self._context.data_plane.loaded:  # noqa: ASYNC110 - no event
                await asyncio.sleep(_POLL_SECONDS)
        deadline = time.monotonic() + max_hold
        while not self.ready and time.monotonic() < deadline:  # noqa: ASYNC110 - no event
            await asyncio.sleep(_POLL_SECONDS)

    def on_nats_state(self, connected: bool) -> None:
        """Restart the heartbeat interval, because heartbeats sent during an outage are lost."""
        self._connected_at = asyncio.get_running_loop().time() if connected else None
        self.configure()

    def configure(self) -> None:
        """Schedule the end of the heartbeat interval according to the current settings."""
        if self._timer is not None:
            self._timer.cancel()
        if self._connected_at is not None and not self.discovery_complete:
            delay = self._context.settings.discovery.heartbeat_interval + _SETTLE_MARGIN
            loop = asyncio.get_running_loop()
            self._timer = loop.call_at(self._connected_at + delay, self._interval_ended)

    def stop(self) -> None:
        """Stop waiting for anything."""
        if self._timer is not None:
            self._timer.cancel()

    def _interval_ended(self) -> None:
        self.discovery_complete = True
        self.update()

    def update(self) -> None:
        """Update the routing table after all hosts or the shared state have become known."""
        shared = self._context.shared
        if shared.known:
            # An empty state produces no change, but the data plane waits for an initial update.
            self._context.applier.apply(shared.source.state, StateDiff())
        self._context.data_plane.set_complete(self.complete)

    def check(self) -> Readiness:
        """Return the unmet readiness conditions and this gateway's problems."""
        context = self._context
        subject = gateway_subject(context.settings.cluster, context.settings.gateway)
        problems = history.root_causes(self._findings(), subject)
        return self._evaluate([item for item in problems if item.subject.kind in GATEWAY_SUBJECTS])

    @property
    def ready(self) -> bool:
        """Whether the gateway is ready. Cheaper than `check`, because it ignores problems."""
        return self._evaluate(()).ready

    def _evaluate(self, problems: Sequence[Problem]) -> Readiness:
        context = self._context
        workers = context.data_plane.slots
        known = self.discovery_complete or context.hosts.can_serve()
        pending = self._pending()
        if known and not pending:
            pending = self._initial_wait.missing(context.data_plane.filling, time.monotonic())
        return evaluate_readiness(
            phase=context.drain.phase,
            ending=context.drain.final,
            known=known,
            connected=context.nats_client.connected,
            serving=not workers or any(worker.serving.is_set() for worker in workers),
            without_table=context.hosts.missing(),
            undecided=pending,
            full=context.recovery.missing(),
            problems=problems,
            state=context.shared.summary() | {"settled": self._is_state_settled()},
        )

    def _is_state_settled(self) -> bool:
        """Return whether every process has caught up with the state that the gateway has read."""
        report, state = self._context.applier.report, self._context.shared.source.state
        return report is not None and report.answered >= state.generation

    def _pending(self) -> Sequence[str]:
        context = self._context
        if missing := context.shared.missing() or context.staleness.missing():
            return missing
        if not context.data_plane.loaded:
            return ("state: still loading the registered apps",)
        return [reason for feature in context.features for reason in feature.missing()]

    async def wait_for(self, hosts: Collection[str]) -> None:
        """Wait until the routing table is complete and includes the previous process's hosts.

        Waits at most one lease, because hosts still missing after that are gone. The wait is
        extended while the table is filling, since the previous process keeps serving.
        """
        loop = asyncio.get_running_loop()
        started = loop.time()
        plane = self._context.data_plane
        while plane.filling or not plane.settled or not self._has_hosts(hosts):
            # The shared settings may arrive during the wait.
            discovery = self._context.settings.discovery
            lease = discovery.heartbeat_interval * discovery.max_missed_heartbeats
            deadline = started + lease + _SETTLE_MARGIN
            if loop.time() > deadline + (FILL_SECONDS if hosts and plane.filling else 0):
                _log.warning(
                    "accepting connections before all hosts of the previous process have been "
                    "discovered"
                )
                return
            await asyncio.sleep(0.05)

    def _has_hosts(self, hosts: Collection[str]) -> bool:
        if not hosts and self._context.hosts.can_serve():
            return True
        return (
            self.complete
            and all(feature.is_ready_for_handover() for feature in self._context.features)
            and set(hosts) <= set(self._context.hosts.routed())
        )
