"""Runs the rollouts at one gateway: it takes part in all, and leads them while it has the lease.

Without a rollout, both of its tasks sleep.
"""

import asyncio
import contextlib
import logging
import time
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from typing import Any, Final

from smartgw.base.readiness import Phase
from smartgw.base.secrets import SECRETS
from smartgw.base.telemetry.metrics import Family, by_label
from smartgw.base.telemetry.problem import PartFault, Subject
from smartgw.control.context import Context
from smartgw.control.health.changes import ReportedChange
from smartgw.control.health.events import EventKind, named
from smartgw.control.health.heartbeat import GatewayReport
from smartgw.control.workers.data_plane import DataPlane
from smartgw.features.apps.queries import changed_apps
from smartgw.features.domains.records import DOMAINS
from smartgw.features.rollouts.leader import advance, finish, reauthorize
from smartgw.features.rollouts.lease import LeaderLease
from smartgw.features.rollouts.machine import RolloutMachine
from smartgw.features.rollouts.participant import Participant
from smartgw.features.rollouts.problems import ROLLOUT_STUCK
from smartgw.features.rollouts.progress import RolloutState
from smartgw.features.rollouts.records import ROLLOUTS
from smartgw.features.rollouts.reports import Hearing, report_seconds
from smartgw.features.rollouts.rollout import Rollout, rollout_in, under_way
from smartgw.features.rollouts.settings import RolloutsConfig
from smartgw.features.rollouts.writes import check_pins, check_required
from smartgw.state.desired import Desired, StateChange, StateDifference
from smartgw.state.interface import ChangeRefused, StateUnavailable
from smartgw.state.kinds import subject_of
from smartgw.state.store import Store
from smartgw_hosts.protocol.rate_limited_log import RateLimitedLogger
from smartgw_hosts.tasks import end

LOOK_SECONDS: Final = 0.25
_STALLED_SECONDS: Final = 3.0
"""A process that has slept for so long was suspended, and has not read the reports yet."""
_log = logging.getLogger(__name__)


class Rollouts:
    """Create it in its loop, let it `follow` the state in force, and `stop` it.

    Without a `store`, this gateway never leads. `audit` writes a line to the audit log.
    """

    def __init__(
        self,
        gateway: Context,
        plane: DataPlane,
        store: Store | None,
        audit: Callable[[str, Mapping[str, Any]], None],
    ) -> None:
        settings = gateway.settings
        self._gateway = gateway
        self._audit = audit
        self._name = f"{settings.cluster}/{settings.gateway}"
        self.hearing = Hearing(self._name, time.monotonic())
        self.lease: LeaderLease | None = None
        self._participant = Participant(
            self._name, gateway.acceptance, plane, gateway.monitor.traffic.history
        )
        self._known: dict[str, Rollout] = {}
        self._apps: frozenset[str] = frozenset()
        self._authorized_at: dict[str, int] = {}
        self._changed = asyncio.Event()
        self._active = asyncio.Event()
        self._following = asyncio.Lock()
        self._warn = RateLimitedLogger(60.0, _log)
        self._tasks = [asyncio.create_task(self._take_part(), name="rollouts")]
        gateway.heartbeat.on_report.append(self._heard)
        gateway.monitor.on_traffic.append(self._participant.count)
        gateway.heartbeat.reporters.append(self._reported)
        if store is not None:
            state = settings.state
            self.lease = LeaderLease(store.requests, state.bucket, state.replicas, self._name)
            store.checks += (check_pins, self._check_required)
            self._tasks.append(asyncio.create_task(self._lead(store, self.lease), name="leader"))

    async def stop(self) -> None:
        """Stop. Another gateway leads once the lease has run out."""
        await end(*self._tasks)

    def follow(self, desired: Desired, difference: StateDifference) -> None:
        """Take a change of the state in force."""
        if difference.of(ROLLOUTS):
            found = [*under_way(desired)]
            before, self._known = self._known, {rollout.id: rollout for rollout, _ in found}
            self._apps = frozenset(app for _, pinned in found for app in pinned.apps)
            for rollout_id in before | self._known:
                self._note(before.get(rollout_id), rollout_in(desired, rollout_id))
            (self._active.set if found else self._active.clear)()
        if (
            difference.of(ROLLOUTS)
            or (self._known and (difference.of(SECRETS) or difference.of(DOMAINS)))
            or not self._apps.isdisjoint(changed_apps(difference))
        ):
            self._changed.set()

    async def in_force(self) -> None:
        """Wait until all processes have the rollouts of the state in force."""
        async with self._following:
            if self._changed.is_set():
                self._changed.clear()
                await self._participant.follow(self._gateway.acceptance.desired)

    def faults(self) -> Iterator[PartFault]:
        """Yield a fault for each rollout that needs an operator: it has failed or lacks traffic."""
        for rollout in self._known.values():
            why = _stuck(rollout)
            # A remote gateway does not see the traffic of the other gateways.
            if not why and self.lease is not None:
                why = self.hearing.why_not_promoted(rollout, time.time())
            if why:
                facts = {"rollout": rollout.id, "why": why}
                yield PartFault(ROLLOUT_STUCK, facts, Subject("rollout", rollout.id))

    def families(self) -> Iterator[Family]:
        """Yield the metric of the rollouts under way."""
        states = Counter(one.progress.state for one in self._known.values())
        counts = {state.value: states[state] for state in RolloutState if not state.over}
        yield by_label("smartgw_rollouts", "Rollouts under way.", "state", counts, kind="gauge")

    def _check_required(self, desired: Desired, change: StateChange) -> None:
        check_required(
            desired, change, self._gateway.settings.section(RolloutsConfig).require_rollout
        )

    def _note(self, before: Rollout | None, rollout: Rollout | None) -> None:
        if rollout is not None and (before is None or _stage(before) != _stage(rollout)):
            self._gateway.changes.events.note(EventKind.ROLLOUT, rollout.id, _stage(rollout))

    # ---- every gateway ----

    def _heard(self, report: GatewayReport) -> None:
        if self._gateway.heartbeat.shares_state(report):
            self.hearing.take(report, time.monotonic())

    def _reported(self) -> dict[str, Any]:
        leaving = self._gateway.leaving
        return {
            "rollouts": self._participant.answers(),
            "leads": self.lease is not None and self.lease.held,
            "drained": leaving.phase is not Phase.SERVING and not leaving.final,
        }

    async def _take_part(self) -> None:
        while True:
            sizes = [len(one.progress.members) for one in self._known.values() if one.progress.wave]
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(report_seconds(max(sizes)) if sizes else None):
                    await self._changed.wait()
            if self._participant.may_differ(self._gateway.acceptance.desired):
                self._changed.set()
            try:
                await self.in_force()
            except Exception:  # without an answer, the wave fails
                _log.exception("a rollout could not be put in force")
            # After a handover, the next process speaks for this gateway.
            if not self._gateway.leaving.final:
                self._gateway.heartbeat.report_now()

    # ---- the leader ----

    async def _lead(self, store: Store, lease: LeaderLease) -> None:
        while True:
            await self._active.wait()
            slept_at = time.monotonic()
            await asyncio.sleep(LOOK_SECONDS)
            hears = store.live and self._gateway.heartbeat.connected
            if not hears or time.monotonic() > slept_at + _STALLED_SECONDS:
                self.hearing.interrupt(time.monotonic())
                continue
            try:
                if not self._gateway.leaving.final and await lease.claim():
                    await self._look(store)
            except (StateUnavailable, ChangeRefused) as error:
                self.hearing.interrupt(time.monotonic())
                self._warn(logging.WARNING, "leader", f"rollouts stand still: {error}")
            except Exception as error:  # an error of ours must not end the watch over a canary
                self._warn(logging.ERROR, "error", f"rollouts could not be led: {error!r}")

    async def _look(self, store: Store) -> None:
        await self._reauthorize_next(store)
        found = [*under_way(store.desired)]
        for rollout, _ in found:
            await advance(store, rollout.id, self._tell)
        for rollout, pinned in found:
            if rollout.progress.state.over and await finish(store, rollout, pinned, self._name):
                self._ended(rollout_in(store.desired, rollout.id) or rollout)

    async def _reauthorize_next(self, store: Store) -> None:
        """Authorize the started rollout whose last check is oldest, if the state has changed.

        One at a time, because a large change is expensive to check. Suspensions do not wait for
        this, because the data path applies them to both sides.
        """
        generation = store.desired.generation
        self._authorized_at = checked = {
            rollout.id: self._authorized_at.get(rollout.id, 0)
            for rollout, _ in under_way(store.desired)
            if rollout.progress.wave
        }
        oldest = min(checked, key=checked.__getitem__, default=None)
        if oldest is not None and checked[oldest] != generation:
            await reauthorize(store, oldest)
            checked[oldest] = generation

    def _ended(self, rollout: Rollout) -> None:
        """Tell the audit log. A complete rollout is a change too, whose generation undoes it."""
        action, settings = f"rollout.{rollout.progress.state}", self._gateway.settings
        self._audit(action, _ending(rollout))
        if rollout.stored_as:
            change = ReportedChange(
                gateway=settings.gateway,
                cluster=settings.cluster,
                time=time.time(),
                request_id=rollout.request_id[:256],
                author=rollout.author,
                action=action,
                subject=f"{rollout.id}: {named(map(subject_of, rollout.keys))}"[:1000],
                generation=rollout.stored_as,
                note=rollout.note,
            )
            self._gateway.changes.note(change)

    def _tell(self, machine: RolloutMachine, rollout: Rollout) -> None:
        self.hearing.tell(machine, rollout, time.monotonic())


def _stuck(rollout: Rollout) -> str:
    progress = rollout.progress
    if progress.state is RolloutState.STOPPED:
        return progress.why
    if progress.untried:
        return "no gateway is left that tries it"
    failed = [name for name, member in progress.members.items() if member.answer.failed]
    last = progress.state is RolloutState.RUNNING and progress.wave == progress.waves
    return f"it needs {named(failed)}" if last and failed else ""


def _stage(rollout: Rollout) -> str:
    progress = rollout.progress
    text = f"{progress.state.replace('_', ' ')}, wave {progress.wave} of {progress.waves}"
    return f"{text}: {progress.why}" if progress.why else text


def _ending(rollout: Rollout) -> dict[str, Any]:
    """Return the end of a rollout for the audit log (16.17)."""
    progress = rollout.progress
    return {
        "rollout": rollout.id,
        "generation": rollout.stored_as or progress.generation,
        "subject": rollout.author,
        "request_id": rollout.request_id,
        "note": rollout.note,
        "approvals": progress.approved_by,
        "why": progress.why,
        "gateways": {name: member.answer for name, member in progress.members.items()},
    }
