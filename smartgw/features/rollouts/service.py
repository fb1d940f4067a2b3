"""Runs rollouts on one gateway (contract 16.10 to 16.15).

Every gateway applies its part of each rollout and reports the result. The gateway that holds the
lease is also the leader, which decides and writes the next step.

Both tasks are idle when no rollout is in progress.
"""

import asyncio
import contextlib
import logging
import time
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from dataclasses import replace
from typing import Any, Final

from smartgw.base.readiness import Phase
from smartgw.base.secrets import SECRETS
from smartgw.base.telemetry.metrics import Family, by_label
from smartgw.base.telemetry.problem import PartFault, Subject
from smartgw.base.telemetry.traffic_counts import SideKey, TrafficCounts
from smartgw.control.context import Context
from smartgw.control.health.changes import ReportedChange
from smartgw.control.health.events import EventKind, named
from smartgw.control.health.heartbeat import GatewayReport, ReportedRollout
from smartgw.control.health.traffic import STEP
from smartgw.control.health.traffic_history import TrafficHistory
from smartgw.control.sync.applier import Acceptance
from smartgw.control.sync.nacks import NackReason
from smartgw.control.workers.data_plane import DataPlane
from smartgw.features.apps.queries import changed_apps, missing_plugin, routing_update
from smartgw.features.apps.records import PLATFORM, app_key, rules_key
from smartgw.features.domains.records import DOMAINS
from smartgw.features.rollouts.data.extension import TRIALS
from smartgw.features.rollouts.data.traffic import MISROUTED, SideCount, total
from smartgw.features.rollouts.lease import LeaderLease
from smartgw.features.rollouts.machine import RolloutMachine
from smartgw.features.rollouts.problems import ROLLOUT_STUCK
from smartgw.features.rollouts.records import (
    FIRST,
    HEAD,
    ROLLOUTS,
    Pinned,
    Rollout,
    RolloutState,
    generation_of,
    piece_key,
    rollout_in,
    stored_pieces,
    under_way,
)
from smartgw.features.rollouts.reports import Hearing, report_seconds
from smartgw.features.rollouts.settings import RolloutsConfig
from smartgw.features.rollouts.writes import (
    check_later_facts,
    check_pins,
    check_required,
    written_by,
)
from smartgw.features.tenants.entitlements import tenant_in
from smartgw.routing.canary import Trial
from smartgw.routing.table import AppUpdate, PlatformUpdate
from smartgw.state.desired import Desired, StateChange, StateDifference
from smartgw.state.interface import (
    AUTHORSHIP,
    Authorship,
    ChangeRefused,
    Conflict,
    DurableState,
    NameTaken,
    StateUnavailable,
)
from smartgw.state.kinds import key_of, subject_of
from smartgw.state.store import Store
from smartgw_hosts.protocol.rate_limited_log import RateLimitedLogger
from smartgw_hosts.tasks import end

_STEPS_BEFORE: Final = round(600 / STEP)
"""The ten-minute baseline before a rollout, in traffic history steps."""


class Participant:
    """Applies the active rollouts on this gateway and builds its reports."""

    def __init__(
        self, name: str, acceptance: Acceptance, plane: DataPlane, history: TrafficHistory
    ) -> None:
        self._name = name
        self._acceptance = acceptance
        self._plane = plane
        self._history = history
        self._trials: list[Trial] = []
        self._answers: dict[str, ReportedRollout] = {}
        self._counts: dict[SideKey, SideCount] = {}

    async def follow(self, desired: Desired) -> None:
        """Apply the rollouts in a state. Must not be called concurrently."""
        trials, answers = [], {}
        for rollout, pinned in under_way(desired):
            progress, refusal = rollout.progress, ""
            if progress.wave and not progress.state.undone:
                after = await asyncio.to_thread(_after, desired, pinned)
                if share := progress.share(self._name):
                    refusal = self._refusal(rollout, pinned, after)
                trials.append(trial_of(rollout, pinned, after, 0 if refusal else share))
            if progress.wave:
                before = self._before(rollout, pinned)
                answers[rollout.id] = ReportedRollout(
                    id=rollout.id, step=progress.step, refusal=refusal[:256], before=before
                )
        keys = [(one.rollout_id, one.step, new) for one in trials for new in (True, False)]
        self._counts = {key: self._counts.get(key, SideCount()) for key in keys}
        if trials != self._trials:
            # The routing table must have a completed rollout's records before its canary is
            # removed.
            await self._plane.in_force()
            await self._plane.publish_deferred(TRIALS, trials)
            await self._plane.in_force()
            self._trials = trials
        self._answers = answers

    def may_differ(self, desired: Desired) -> bool:
        """Return whether a report may be outdated because of a new plugin file or a crash."""
        crashed = self._acceptance.has_crashed
        return any(
            bool(one.refusal) != crashed(generation_of(desired, one.id, FIRST))
            for one in self._answers.values()
        )

    def count(self, traffic: TrafficCounts) -> None:
        """Add the requests from one reporting interval."""
        for key in traffic.sides.keys() & self._counts.keys():
            self._counts[key] = total((self._counts[key], SideCount(*traffic.sides[key])))

    def answers(self) -> tuple[ReportedRollout, ...]:
        """Return this gateway's report for each started rollout."""
        return tuple(
            one.model_copy(
                update={
                    side: tuple(self._counts.get((one.id, one.step, side == "new"), SideCount()))
                    for side in ("new", "old")
                }
            )
            for one in self._answers.values()
        )

    def _refusal(self, rollout: Rollout, pinned: Pinned, after: Desired) -> str:
        """Return why this gateway cannot apply the new rules, or "" if it can."""
        acceptance = self._acceptance
        for app_id in sorted(pinned.apps):
            if file := missing_plugin(after, app_id, acceptance.has_file):
                return f"{NackReason.MISSING_PLUGIN}: no file {file} in plugins.dir"
            for key in {app_key(app_id), rules_key(app_id)} - pinned.change.keys():
                if acceptance.holds_back(key):
                    return f"it rejected an earlier change ({subject_of(key)})"
        generation = generation_of(after, rollout.id, FIRST)
        running = {(one.rollout_id, one.step) for one in self._trials if one.share}
        if (rollout.id, rollout.progress.step) not in running:
            acceptance.try_out(generation)
        if acceptance.has_crashed(generation):
            return (
                f"{NackReason.CRASHED}: a process crashed twice shortly after the change was "
                "applied"
            )
        return ""

    def _before(self, rollout: Rollout, pinned: Pinned) -> tuple[int, int]:
        """Return the baseline traffic of a rollout's apps from before it started here."""
        if rollout.id in self._answers:
            return self._answers[rollout.id].before
        apps = None if PLATFORM in pinned.apps else pinned.apps
        return self._history.wrong(apps, _STEPS_BEFORE, MISROUTED)


def _after(desired: Desired, pinned: Pinned) -> Desired:
    return desired.after(pinned.over(desired))[0]


def trial_of(rollout: Rollout, pinned: Pinned, after: Desired, share: int) -> Trial:
    """Convert a rollout to a data plane canary. `after` is the state with its change applied."""
    updates = {app_id: routing_update(after, app_id) for app_id in sorted(pinned.apps)}
    known = [one for one in updates.values() if isinstance(one, AppUpdate | PlatformUpdate)]
    if not share:
        # Don't load potentially harmful rules on a gateway that is not in a wave yet.
        known = [replace(one, rules=None) for one in known]
    return Trial(
        rollout_id=rollout.id,
        step=rollout.progress.step,
        share=share,
        apps=tuple(one for one in known if isinstance(one, AppUpdate)),
        gone=tuple(app_id for app_id, one in updates.items() if one is None),
        platform=next((one for one in known if isinstance(one, PlatformUpdate)), None),
    )


RolloutEvents = Callable[[RolloutMachine, Rollout], None]
"""A callback that feeds events to a rollout's state machine."""


async def advance(durable: DurableState, rollout_id: str, events: RolloutEvents) -> Rollout | None:
    """Apply events to a rollout, store the result, and return it (None if it is missing).

    A rollout that is no longer authorized is rolled back instead of starting its next wave. The
    events are replayed if another gateway writes first. Raises StateUnavailable.
    """
    while True:
        desired = durable.desired
        rollout, stored = (
            rollout_in(desired, rollout_id),
            desired.stored(piece_key(rollout_id, HEAD)),
        )
        if rollout is None or stored is None:
            return None
        machine = _machine(desired, rollout)
        events(machine, rollout)
        if machine.progress.wave > rollout.progress.wave and (why := _refusal(durable, rollout)):
            machine = _machine(desired, rollout)
            machine.roll_back(why)
        if machine.progress == rollout.progress:
            return rollout
        rollout = rollout.model_copy(update={"progress": machine.progress})
        with contextlib.suppress(Conflict):
            await durable.write(rollout.piece(), stored.revision)
            return rollout
        await durable.look()


async def reauthorize(durable: DurableState, rollout_id: str) -> None:
    """Roll back a started rollout if its author could not make the change now.

    Raises StateUnavailable.
    """

    def check(machine: RolloutMachine, rollout: Rollout) -> None:
        progress = rollout.progress
        active = progress.wave and not progress.state.over and not progress.state.undone
        if active and (why := _refusal(durable, rollout)):
            machine.roll_back(why)

    await advance(durable, rollout_id, check)


async def finish(durable: DurableState, rollout: Rollout, pinned: Pinned, gateway: str) -> bool:
    """Store a completed rollout's records, and unpin the records of any finished rollout.

    Each write is idempotent, so a new leader can resume after a crash.

    Returns:
        Whether this call finished the rollout.

    Raises:
        StateUnavailable: The shared state cannot be written.
    """
    stored_as = 0
    if rollout.progress.state is RolloutState.COMPLETE:
        try:
            stored_as = await _store(durable, rollout, pinned, gateway)
        except (ChangeRefused, Conflict, NameTaken) as error:
            why = f"its records could not be stored: {error}"

            def undo(machine: RolloutMachine, present: Rollout) -> None:
                if present == rollout:
                    machine.roll_back(why)

            await advance(durable, rollout.id, undo)
            return False
    head = rollout.piece(stored_as=stored_as)

    def release(desired: Desired) -> StateChange:
        pieces = dict.fromkeys(map(key_of, stored_pieces(desired, rollout.id)))
        return {**pieces, key_of(head): head} if _stands(desired, rollout) else {}

    return bool((await durable.commit(release)).change)


async def _store(durable: DurableState, rollout: Rollout, pinned: Pinned, gateway: str) -> int:
    """Write the pinned records as one change by their author, and return its generation."""

    def plan(desired: Desired) -> StateChange:
        if not _stands(desired, rollout):
            return {}
        check_later_facts(desired, rollout.id, pinned)
        return pinned.over(desired)

    approvers = ", ".join(rollout.progress.approved_by)
    about = f"rollout {rollout.id}" + (f", approved by {approvers}" if approvers else "")
    note = f"{rollout.note} ({about})" if rollout.note else about
    with _as_author(rollout, gateway=gateway, note=note):
        done = await durable.commit(plan)
    # If nothing changed, a previous leader already stored the change. Its generation is that of its
    # last write.
    last = None if done.change else done.before.stored([*pinned.change][-1])
    return done.generation if last is None else last.revision + done.before.lift


def _machine(desired: Desired, rollout: Rollout) -> RolloutMachine:
    return RolloutMachine(rollout.strategy, rollout.progress, desired.generation, time.time())


def _refusal(durable: DurableState, rollout: Rollout) -> str:
    """Return why the records of a rollout may not take effect now, or an empty string."""
    desired = durable.desired
    pinned = next((found for one, found in under_way(desired) if one.id == rollout.id), None)
    if pinned is None:
        return ""
    for name in () if rollout.rights.sees(None) else rollout.tenants or ():
        if tenant_in(desired, name).suspended:
            return f"its tenant {name} is suspended"
    try:
        check_later_facts(desired, rollout.id, pinned)
        if not rollout.rights.sees(None):
            change = desired.differing(pinned.over(desired))
            with _as_author(rollout):
                for check in durable.checks:
                    check(desired, change)
    except (ChangeRefused, NameTaken) as error:
        return f"its change is no longer allowed: {error}"
    return ""


@contextlib.contextmanager
def _as_author(rollout: Rollout, *, gateway: str = "", note: str = "") -> Iterator[None]:
    """Authorize and attribute the writes in this block as the rollout's author."""
    by = Authorship(rollout.author, rollout.request_id, gateway, note, rights=rollout.rights)
    by.assigns_managers = True  # they were assigned when the rollout was created
    token = AUTHORSHIP.set(by)
    try:
        with written_by(rollout.id):
            yield
    finally:
        AUTHORSHIP.reset(token)


def _stands(desired: Desired, rollout: Rollout) -> bool:
    """Return whether a rollout is still pinned and no other leader has advanced it."""
    pins = generation_of(desired, rollout.id, FIRST) > 0
    return pins and rollout_in(desired, rollout.id) == rollout


LOOK_SECONDS: Final = 0.25
_STALLED_SECONDS: Final = 3.0
"""A sleep this long means that the process was suspended and has not read the reports yet."""
_log = logging.getLogger(__name__)


class Rollouts:
    """The rollout service. Create it in its event loop, and `stop` it on shutdown.

    Without a `store`, this gateway never becomes the leader. `audit` writes an audit log entry.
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
        """Stop the service. Another gateway becomes the leader when the lease expires."""
        await end(*self._tasks)

    def follow(self, desired: Desired, difference: StateDifference) -> None:
        """Handle a change to the applied state."""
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
        """Wait until all processes have applied the current rollouts."""
        async with self._following:
            if self._changed.is_set():
                self._changed.clear()
                await self._participant.follow(self._gateway.acceptance.desired)

    def faults(self) -> Iterator[PartFault]:
        """Yield a finding for each rollout that has failed or lacks traffic."""
        for rollout in self._known.values():
            why = _stuck(rollout)
            # A remote gateway does not see the traffic of the other gateways.
            if not why and self.lease is not None:
                why = self.hearing.why_not_promoted(rollout, time.time())
            if why:
                facts = {"rollout": rollout.id, "why": why}
                yield PartFault(ROLLOUT_STUCK, facts, Subject("rollout", rollout.id))

    def families(self) -> Iterator[Family]:
        """Yield the metric for rollouts in progress."""
        states = Counter(one.progress.state for one in self._known.values())
        counts = {state.value: states[state] for state in RolloutState if not state.over}
        yield by_label(
            "smartgw_rollouts", "Rollouts in progress, by state.", "state", counts, kind="gauge"
        )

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
            except Exception:  # the wave fails if this gateway does not report
                _log.exception("failed to apply a rollout")
            # After a handover, the new process reports for this gateway.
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
                self._warn(logging.WARNING, "leader", f"rollouts are stalled: {error}")
            except Exception as error:  # an internal error must not stop canary monitoring
                self._warn(logging.ERROR, "error", f"the rollout leader failed: {error!r}")

    async def _look(self, store: Store) -> None:
        await self._reauthorize_next(store)
        found = [*under_way(store.desired)]
        for rollout, _ in found:
            await advance(store, rollout.id, self._tell)
        for rollout, pinned in found:
            if rollout.progress.state.over and await finish(store, rollout, pinned, self._name):
                self._ended(rollout_in(store.desired, rollout.id) or rollout)

    async def _reauthorize_next(self, store: Store) -> None:
        """Reauthorize the least recently checked rollout if the state has changed.

        Only one is checked at a time, because a large change is expensive to check. Suspensions do
        not wait for this, because the data path applies them to both variants.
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
        """Audit a finished rollout. If it completed, also add it to the change history."""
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
        return "no remaining gateway is running the change"
    failed = [name for name, member in progress.members.items() if member.answer.failed]
    last = progress.state is RolloutState.RUNNING and progress.wave == progress.waves
    return f"it is waiting for {named(failed)}" if last and failed else ""


def _stage(rollout: Rollout) -> str:
    progress = rollout.progress
    text = f"{progress.state.replace('_', ' ')}, wave {progress.wave} of {progress.waves}"
    return f"{text}: {progress.why}" if progress.why else text


def _ending(rollout: Rollout) -> dict[str, Any]:
    """Return the audit log entry for a finished rollout (16.17)."""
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
