"""Runs rollouts on one gateway.

Every gateway applies its part of each rollout and reports the result. The gateway that holds the
lease is also the leader, which decides and writes the next step.

Both tasks are idle when no rollout is in progress.
"""

import asyncio
import contextlib
import logging
import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import replace
from functools import partial
from typing import Any, Final, NamedTuple

from smartgw.base.hostnames import is_wildcard, split_hostname_key
from smartgw.base.permissions import UNRESTRICTED
from smartgw.base.secrets import SECRETS
from smartgw.base.wording import summarize_names
from smartgw.control.context import Context
from smartgw.control.extensions import RecentTraffic
from smartgw.control.health.changes import ReportedChange
from smartgw.control.health.events import EventKind
from smartgw.control.health.heartbeat import GatewayReport, ReportedRollout
from smartgw.control.sync.applier import ChangeApplier
from smartgw.control.sync.nacks import NackReason
from smartgw.control.tenants.records import tenant_in
from smartgw.control.workers.data_plane import DataPlane
from smartgw.features.apps.domain_keys import DOMAINS, without_claims
from smartgw.features.apps.queries import (
    apps_of_keys,
    changed_apps,
    missing_plugin,
    policy_keys_of,
    referenced_apps,
    routing_update,
)
from smartgw.features.apps.records import PLATFORM, app_key, rules_key
from smartgw.features.rollouts.data.extension import CANARIES
from smartgw.features.rollouts.data.traffic import VariantCount, total
from smartgw.features.rollouts.edits import edit_piece
from smartgw.features.rollouts.going_back import remains_of
from smartgw.features.rollouts.machine import RolloutMachine
from smartgw.features.rollouts.problems import ROLLOUT_STUCK
from smartgw.features.rollouts.records import (
    ABORTED_BY,
    FIRST_PINNED_PIECE,
    HEAD_PIECE,
    REVOCATIONS,
    ROLLOUTS,
    Pinned,
    Rollout,
    RolloutPiece,
    RolloutState,
    active_rollouts,
    generation_of,
    piece_key,
    rollout_in,
    stored_pieces,
)
from smartgw.features.rollouts.reports import ReportTracker, report_seconds
from smartgw.features.rollouts.writes import check_later_facts
from smartgw.routing.canary import Canary
from smartgw.routing.table import AppUpdate, PlatformUpdate
from smartgw.state.config_state import ConfigState, StateChange, StateDiff
from smartgw.state.interface import (
    BY_GATEWAY,
    Authorship,
    ChangeOwners,
    ChangeRefused,
    Conflict,
    Intent,
    NameTaken,
    RecordVersions,
    StateStore,
    StateUnavailable,
)
from smartgw.state.kinds import claims_of, describe_key, key_of, kind_at
from smartgw.state.lease import LeaderLease
from smartgw.state.store import JetStreamStore
from smartgw.telemetry.metrics import Family, by_label
from smartgw.telemetry.problem import Finding, Subject
from smartgw.telemetry.readiness import Phase
from smartgw.telemetry.traffic_counts import TrafficCounts, VariantKey
from smartgw_hosts.backoff import backoff_delay
from smartgw_hosts.protocol.rate_limited_log import RateLimitedLogger
from smartgw_hosts.tasks import Tasks, wait_at_most

_BASELINE_SECONDS: Final = 600.0
_AUTOMATIC_AUTHOR: Final = "gateway"


class Participant:
    """Applies the active rollouts on this gateway and builds its reports."""

    def __init__(
        self, name: str, acceptance: ChangeApplier, plane: DataPlane, traffic: RecentTraffic
    ) -> None:
        self._name = name
        self._acceptance = acceptance
        self._plane = plane
        self._traffic = traffic
        self._canaries: list[Canary] = []
        self._reports: dict[str, ReportedRollout] = {}
        self._counts: dict[VariantKey, VariantCount] = {}

    async def apply(self, desired: ConfigState) -> None:
        """Apply the rollouts in a state. Must not be called concurrently."""
        canaries, reports = [], {}
        staged_states = []
        for rollout, pinned in active_rollouts(desired):
            progress, refusal = rollout.progress, ""
            if progress.wave and not progress.state.is_reverted:
                after = await asyncio.to_thread(_state_after, desired, pinned)
                staged_states.append(after)
                if share := progress.share(self._name):
                    refusal = self._rejection_reason(rollout, pinned, after)
                canaries.append(build_canary(rollout, pinned, after, 0 if refusal else share))
            if progress.wave:
                before = self._baseline_traffic(rollout, pinned)
                reports[rollout.id] = ReportedRollout(
                    id=rollout.id, step=progress.step, refusal=refusal[:256], before=before
                )
        self._acceptance.staged_states = staged_states
        keys = [(item.rollout_id, item.step, new) for item in canaries for new in (True, False)]
        self._counts = {key: self._counts.get(key, VariantCount()) for key in keys}
        if canaries != self._canaries:
            # The routing table must have a completed rollout's records before its canary is
            # removed.
            await self._plane.wait_applied()
            self._plane.publish(CANARIES, canaries)
            await self._plane.wait_applied()
            self._canaries = canaries
        self._reports = reports

    def needs_recheck(self, desired: ConfigState) -> bool:
        """Return whether a report may be outdated because of a new plugin file or a crash."""
        crashed = self._acceptance.has_crashed
        return any(
            bool(item.refusal) != crashed(generation_of(desired, item.id, FIRST_PINNED_PIECE))
            for item in self._reports.values()
        )

    def count(self, traffic: TrafficCounts) -> None:
        """Add the requests from one reporting interval."""
        for key in traffic.variants.keys() & self._counts.keys():
            self._counts[key] = total((self._counts[key], VariantCount(*traffic.variants[key])))

    def reports(self) -> tuple[ReportedRollout, ...]:
        """Return this gateway's report for each started rollout."""
        return tuple(
            item.model_copy(
                update={
                    variant: tuple(
                        self._counts.get((item.id, item.step, variant == "new"), VariantCount())
                    )
                    for variant in ("new", "old")
                }
            )
            for item in self._reports.values()
        )

    def _rejection_reason(self, rollout: Rollout, pinned: Pinned, after: ConfigState) -> str:
        """Return why this gateway cannot apply the new rules, or "" if it can."""
        acceptance = self._acceptance
        for app_id in sorted(pinned.affected_apps(after)):
            if file := missing_plugin(after, app_id, acceptance.has_file):
                return f"{NackReason.MISSING_PLUGIN}: no file {file} in plugins.dir"
            keys = {app_key(app_id), rules_key(app_id), *policy_keys_of(after, app_id)}
            for key in keys - pinned.change.keys():
                if acceptance.holds_back(key):
                    return f"it rejected an earlier change ({describe_key(key)})"
        generation = generation_of(after, rollout.id, FIRST_PINNED_PIECE)
        running = {(item.rollout_id, item.step) for item in self._canaries if item.share}
        if (rollout.id, rollout.progress.step) not in running:
            acceptance.start_probation(generation)
        if acceptance.has_crashed(generation):
            return (
                f"{NackReason.CRASHED}: a process crashed twice shortly after the change was "
                "applied"
            )
        return ""

    def _baseline_traffic(self, rollout: Rollout, pinned: Pinned) -> tuple[int, int]:
        """Return the baseline traffic of a rollout's apps from before it started here."""
        if rollout.id in self._reports:
            return self._reports[rollout.id].before
        apps = (
            None if PLATFORM in pinned.apps else pinned.affected_apps(self._acceptance.active_state)
        )
        return self._traffic(apps, _BASELINE_SECONDS)


def _state_after(desired: ConfigState, pinned: Pinned) -> ConfigState:
    return desired.with_change(pinned.merged_with(desired))[0]


def build_canary(rollout: Rollout, pinned: Pinned, after: ConfigState, share: int) -> Canary:
    """Convert a rollout to a data plane canary. `after` is the state with its change applied."""
    updates = {
        app_id: routing_update(after, app_id) for app_id in sorted(pinned.affected_apps(after))
    }
    valid_updates = [
        item for item in updates.values() if isinstance(item, AppUpdate | PlatformUpdate)
    ]
    if not share:
        # Don't load potentially harmful rules on a gateway that is not in a wave yet.
        valid_updates = [replace(item, rules=None) for item in valid_updates]
    return Canary(
        rollout_id=rollout.id,
        step=rollout.progress.step,
        share=share,
        apps=tuple(item for item in valid_updates if isinstance(item, AppUpdate)),
        deleted=tuple(app_id for app_id, item in updates.items() if item is None),
        platform=next((item for item in valid_updates if isinstance(item, PlatformUpdate)), None),
    )


type RolloutEvents = Callable[[RolloutMachine, Rollout], None]
"""A callback that feeds events to a rollout's state machine."""


async def advance(
    durable: StateStore, rollout_id: str, events: RolloutEvents, intent: Intent
) -> Rollout | None:
    """Apply events to a rollout, store the result, and return it (None if it is missing).

    A rollout that is no longer authorized is rolled back instead of starting its next wave. The
    events are replayed if another gateway writes first. Raises StateUnavailable.
    """
    while True:
        desired = durable.state
        rollout, stored = (
            rollout_in(desired, rollout_id),
            desired.stored(piece_key(rollout_id, HEAD_PIECE)),
        )
        if rollout is None or stored is None:
            return None
        machine = _machine(desired, rollout)
        events(machine, rollout)
        if machine.progress.wave > rollout.progress.wave and (
            reason := _rejection_reason(durable, rollout)
        ):
            machine = _machine(desired, rollout)
            machine.roll_back(reason)
        if machine.progress == rollout.progress:
            return rollout
        rollout = rollout.model_copy(update={"progress": machine.progress})
        with contextlib.suppress(Conflict):
            await durable.write(rollout.piece(), stored.revision, intent=intent)
            return rollout
        await durable.sync()


async def reauthorize(durable: StateStore, rollout_id: str) -> None:
    """Roll back a started rollout if its author is no longer allowed to make the change.

    Raises StateUnavailable.
    """

    def check(machine: RolloutMachine, rollout: Rollout) -> None:
        progress = rollout.progress
        active = progress.wave and not progress.state.is_terminal and not progress.state.is_reverted
        if active and (reason := _rejection_reason(durable, rollout)):
            machine.roll_back(reason)

    await advance(durable, rollout_id, check, BY_GATEWAY)


def _may_lose_permission(
    rollout: Rollout, pinned: Pinned, before: ConfigState, after: ConfigState
) -> bool:
    """Return whether the records that changed between two states concern a running rollout.

    Those of other tenants do only if requests go between their apps and the rollout's, or if they
    hold a wildcard, which reserves hostnames. If they use up the gateways' memory, that shows when
    the rollout is checked for its next wave.
    """
    tenants = {*(rollout.tenants or ()), *(rollout.permissions.tenants or ())}
    for key in after.records.changed_keys(before.records):
        owners = {name for state in (before, after) for name in state.tenants_of(state.record(key))}
        is_shared_setting = not owners and kind_at(key).versioned
        if (
            is_shared_setting
            or owners & tenants
            or apps_of_keys((key,)) & pinned.required_apps
            or referenced_apps(after, key) & pinned.apps
            or any(
                is_wildcard(split_hostname_key(name)[0]) for name in claims_of(after.record(key))
            )
        ):
            return True
    return False


async def finish(durable: StateStore, rollout: Rollout, pinned: Pinned, gateway: str) -> bool:
    """Store what remains of a rollout that has ended, and unpin its records.

    Each write is idempotent, so a new leader can resume after a crash.

    Returns:
        Whether this call finished the rollout.

    Raises:
        StateUnavailable: The shared state cannot be written.
    """
    if rollout.progress.state.is_reverted:
        edit = await asyncio.to_thread(edit_piece, durable.state, rollout, pinned)
        stored_as, remarks = await _keep_revocations(durable, rollout, pinned, gateway)
        return await _unpin(durable, rollout, stored_as, remarks, edit)
    try:
        stored_as = await _store(durable, rollout, pinned, gateway)
    except (ChangeRefused, Conflict, NameTaken) as error:
        await _abandon_storing(durable, rollout, RolloutMachine.roll_back, str(error))
        return False
    return await _unpin(durable, rollout, stored_as)


async def give_up(durable: StateStore, rollout: Rollout, pinned: Pinned, cause: str) -> bool:
    """Stop a completed rollout that cannot be stored, or end one that was rolled back as it is.

    Returns whether this call finished the rollout. Raises StateUnavailable.
    """
    await durable.sync()  # a write that timed out may have been stored
    if rollout.progress.state.is_reverted:
        remark = f"{REVOCATIONS}may have been restored: {cause}"
        return await _unpin(durable, rollout, 0, [remark])
    if durable.state.effective_change(pinned.merged_with(durable.state)):
        await _abandon_storing(durable, rollout, RolloutMachine.stop, cause)
    return False


async def _abandon_storing(
    durable: StateStore, rollout: Rollout, event: Callable[[RolloutMachine, str], None], cause: str
) -> None:
    def events(machine: RolloutMachine, current: Rollout) -> None:
        if current == rollout:
            event(machine, f"its records could not be stored: {cause}")

    await advance(durable, rollout.id, events, BY_GATEWAY)


async def _unpin(
    durable: StateStore,
    rollout: Rollout,
    stored_as: int,
    remarks: Iterable[str] = (),
    edit: RolloutPiece | None = None,
) -> bool:
    head = rollout.piece(stored_as=stored_as, progress=rollout.progress.with_remarks(*remarks))

    def release(desired: ConfigState) -> StateChange:
        pieces = dict.fromkeys(map(key_of, stored_pieces(desired, rollout.id)))
        kept = {} if edit is None else {key_of(edit): edit}
        return {**pieces, **kept, key_of(head): head} if _is_unchanged(desired, rollout) else {}

    return bool((await durable.commit(release, BY_GATEWAY)).change)


async def _store(durable: StateStore, rollout: Rollout, pinned: Pinned, gateway: str) -> int:
    """Write the pinned records as one change by their author, and return its generation."""

    def plan(desired: ConfigState) -> StateChange:
        if not _is_unchanged(desired, rollout):
            return {}
        check_later_facts(desired, rollout.id, pinned)
        return {**without_claims(desired, pinned.change), **pinned.merged_with(desired)}

    # A tenant can read the note of its own change, and the approvers may be operators.
    approvers = "" if rollout.author_tenants else ", ".join(rollout.progress.approved_by)
    summary = f"rollout {rollout.id}" + (f", approved by {approvers}" if approvers else "")
    note = f"{rollout.note} ({summary})" if rollout.note else summary
    committed = await durable.commit(plan, _as_author(rollout, gateway=gateway, note=note))
    # If nothing changed, a previous leader already stored the change, so use the generation of the
    # last record written.
    last = None if committed.change else committed.before.stored([*pinned.change][-1])
    return (
        committed.generation if last is None else last.revision + committed.before.generation_offset
    )


async def _keep_revocations(
    durable: StateStore, rollout: Rollout, pinned: Pinned, gateway: str
) -> tuple[int, Iterable[str]]:
    """Store the removed users and changed passwords of a rollout that was rolled back.

    Returns:
        The generation of that change or 0, and remarks on what was kept and dropped.
    """
    if not rollout.progress.wave:
        return 0, ()  # it may never have been approved
    before = durable.state
    # Its records have been open to other writes since its head was last written.
    since = generation_of(before, rollout.id) - before.generation_offset
    remains = await asyncio.to_thread(remains_of, before, pinned.merged_with(before), since)
    if not remains.change:
        return 0, [remains.dropped]

    def plan(desired: ConfigState) -> StateChange:
        if any(desired.record(key) != before.record(key) for key in remains.change):
            raise StateUnavailable("its records were changed at the same time")
        return remains.change if _is_unchanged(desired, rollout) else {}

    note = f"the revocations of rollout {rollout.id}, which was rolled back"
    try:
        committed = await durable.commit(plan, _as_author(rollout, gateway=gateway, note=note))
    except (ChangeRefused, Conflict, NameTaken) as error:
        # Its author may have lost the permission to change these records.
        return 0, [remains.dropped, f"{REVOCATIONS}were restored: {error}"]
    return committed.generation if committed.change else 0, [remains.dropped, remains.kept]


def _machine(desired: ConfigState, rollout: Rollout) -> RolloutMachine:
    return RolloutMachine(rollout.strategy, rollout.progress, desired.generation, time.time())


def _rejection_reason(durable: StateStore, rollout: Rollout) -> str:
    """Return why the records of a rollout may not take effect now, or an empty string."""
    desired = durable.state
    pinned = next(
        (candidate for item, candidate in active_rollouts(desired) if item.id == rollout.id), None
    )
    if pinned is None:
        return ""
    for name in () if rollout.permissions.can_access(None) else rollout.tenants or ():
        if tenant_in(desired, name).suspended:
            return f"its tenant {name} is suspended"
    try:
        check_later_facts(desired, rollout.id, pinned)
        if not rollout.permissions.can_access(None):
            change = desired.effective_change(pinned.merged_with(desired))
            durable.rules.check(desired, change, _as_author(rollout))
    except (ChangeRefused, NameTaken) as error:
        return f"its change is no longer allowed: {error}"
    return ""


def _as_author(rollout: Rollout, *, gateway: str = "", note: str = "") -> Intent:
    """Return the intent that authorizes and attributes a change as the rollout's author."""
    author = Authorship(
        rollout.author, rollout.request_id, gateway, note, permissions=rollout.permissions
    )
    # Managers were assigned when the rollout was created. The grants of deleted apps were
    # revoked then too, unless it is a rollback.
    return Intent(author, assigns_managers=True, keeps_access=lambda _: True, rollout=rollout.id)


def _is_unchanged(desired: ConfigState, rollout: Rollout) -> bool:
    """Return whether a rollout is still pinned and no other leader has advanced it."""
    pins = generation_of(desired, rollout.id, FIRST_PINNED_PIECE) > 0
    return pins and rollout_in(desired, rollout.id) == rollout


LEADER_POLL_SECONDS: Final = 0.25
_STALLED_SECONDS: Final = 3.0
"""If a sleep takes this long, the process was suspended and may have unread reports."""
_RETRY_SECONDS: Final = (0.5, 30.0)
"""The first and the longest delay before the leader repeats a step that has failed."""
_MAX_ATTEMPTS: Final = 5
_NEVER: Final = ConfigState()
"""Stands for the state of the last check if there was none. Every record differs from it."""
_log = logging.getLogger(__name__)


class _Failures(NamedTuple):
    """The consecutive failures of the leader's step for a rollout. `retry_at` is monotonic."""

    attempts: int = 0
    retry_at: float = 0.0
    cause: str = ""


class Rollouts:
    """The rollout service. Create it in its event loop, and `stop` it on shutdown.

    Without a `store`, this gateway never becomes the leader. `audit` writes an audit log entry.
    """

    def __init__(
        self,
        gateway: Context,
        plane: DataPlane,
        store: JetStreamStore | None,
        audit: Callable[[str, Mapping[str, Any]], None],
        traffic: RecentTraffic,
    ) -> None:
        settings = gateway.settings
        self._gateway = gateway
        self._audit = audit
        self._name = f"{settings.cluster}/{settings.gateway}"
        self.tracker = ReportTracker(self._name, time.monotonic(), self._is_member)
        self.lease: LeaderLease | None = None
        self._participant = Participant(self._name, gateway.applier, plane, traffic)
        self._rollouts: dict[str, Rollout] = {}
        self._authorized_at: dict[str, ConfigState] = {}
        self._failures: dict[tuple[str, RolloutState], _Failures] = {}
        self._changed = asyncio.Event()
        self._active = asyncio.Event()
        self._apply_lock = asyncio.Lock()
        self._warn = RateLimitedLogger(60.0, _log)
        self._tasks = Tasks()
        self._tasks.supervise(self._run_participant, name="rollouts")
        gateway.heartbeat.on_report.append(self._on_report)
        gateway.monitor.on_traffic.append(self._participant.count)
        gateway.heartbeat.reporters.append(self._report_fields)
        if store is not None:
            state = settings.state
            self.lease = LeaderLease(
                store.requests, state.bucket, state.replicas, self._name, key="rollouts"
            )
            self._tasks.supervise(partial(self._lead, store, self.lease), name="rollout leader")

    async def stop(self) -> None:
        """Stop the service. Another gateway becomes the leader when the lease expires."""
        await self._tasks.stop()

    def apply(self, desired: ConfigState, difference: StateDiff) -> None:
        """Handle a change to the applied state."""
        if difference.of(ROLLOUTS):
            in_progress = [*active_rollouts(desired)]
            before, self._rollouts = (
                self._rollouts,
                {rollout.id: rollout for rollout, _ in in_progress},
            )
            for rollout_id in before | self._rollouts:
                self._record_stage_change(before.get(rollout_id), rollout_in(desired, rollout_id))
            (self._active.set if in_progress else self._active.clear)()
        if (
            difference.of(ROLLOUTS)
            or (self._rollouts and (difference.of(SECRETS) or difference.of(DOMAINS)))
            or (self._rollouts and changed_apps(difference))
        ):
            self._changed.set()

    async def wait_applied(self) -> None:
        """Wait until all processes have applied the current rollouts."""
        async with self._apply_lock:
            if self._changed.is_set():
                self._changed.clear()
                await self._participant.apply(self._gateway.applier.active_state)

    def faults(self) -> Iterator[Finding]:
        """Yield a finding for each rollout that has failed or lacks traffic."""
        for rollout in self._rollouts.values():
            reason = _stuck_reason(rollout)
            failures = self._failures.get((rollout.id, rollout.progress.state), _Failures())
            if failures.attempts > 1 and self.lease is not None and self.lease.held:
                reason = f"its next step has failed {failures.attempts} times: {failures.cause}"
            # A remote gateway does not see the traffic of the other gateways.
            if not reason and self.lease is not None:
                reason = self.tracker.why_not_promoted(rollout, time.time())
            if reason:
                facts = {"rollout": rollout.id, "why": reason}
                yield Finding(ROLLOUT_STUCK, facts, Subject("rollout", rollout.id))

    def families(self) -> Iterator[Family]:
        """Yield the metric for rollouts in progress."""
        states = Counter(item.progress.state for item in self._rollouts.values())
        counts = {state.value: states[state] for state in RolloutState if not state.is_terminal}
        yield by_label(
            "smartgw_rollouts", "Rollouts in progress, by state.", "state", counts, kind="gauge"
        )

    def _record_stage_change(self, before: Rollout | None, rollout: Rollout | None) -> None:
        if rollout is not None and (before is None or _stage(before) != _stage(rollout)):
            self._gateway.changes.events.record(EventKind.ROLLOUT, rollout.id, _stage(rollout))

    # ---- every gateway ----

    def _on_report(self, report: GatewayReport) -> None:
        if self._gateway.heartbeat.shares_state(report):
            self.tracker.record(report, time.monotonic())

    def _report_fields(self) -> dict[str, Any]:
        drain = self._gateway.drain
        return {
            "rollouts": self._participant.reports(),
            "leads": self.lease is not None and self.lease.held,
            "drained": drain.phase is not Phase.SERVING and not drain.final,
        }

    async def _run_participant(self) -> None:
        while True:
            sizes = [
                len(item.progress.members) for item in self._rollouts.values() if item.progress.wave
            ]
            await wait_at_most(self._changed, report_seconds(max(sizes)) if sizes else None)
            if self._participant.needs_recheck(self._gateway.applier.active_state):
                self._changed.set()
            # If this gateway stopped reporting, the wave would fail.
            with self._tasks.guard("rollouts"):
                await self.wait_applied()
            # After a handover, the new process reports for this gateway.
            if not self._gateway.drain.final:
                self._gateway.heartbeat.report_now()

    # ---- the leader ----

    async def _lead(self, store: JetStreamStore, lease: LeaderLease) -> None:
        while True:
            await self._active.wait()
            slept_at = time.monotonic()
            await asyncio.sleep(LEADER_POLL_SECONDS)
            is_connected = store.live and self._gateway.heartbeat.connected
            if not is_connected or time.monotonic() > slept_at + _STALLED_SECONDS:
                self.tracker.interrupt(time.monotonic())
                continue
            with self._tasks.guard("rollout leader"):  # canaries cannot wait for a backoff
                try:
                    if not self._gateway.drain.final and await lease.claim():
                        await self._advance_rollouts(store)
                except (StateUnavailable, ChangeRefused) as error:
                    self.tracker.interrupt(time.monotonic())
                    self._warn(logging.WARNING, "leader", f"rollouts are stalled: {error}")

    async def _advance_rollouts(self, store: JetStreamStore) -> None:
        """Take one step for each rollout. One that fails waits, and holds up no other."""
        in_progress = {
            (rollout.id, rollout.progress.state): (rollout, pinned)
            for rollout, pinned in active_rollouts(store.state)
        }
        self._failures = {key: item for key, item in self._failures.items() if key in in_progress}
        due = [
            (key, rollout, pinned)
            for key, (rollout, pinned) in in_progress.items()
            if self._failures.get(key, _Failures()).retry_at <= time.monotonic()
        ]
        # Only one is reauthorized at a time, because a large change is expensive to check.
        # Suspensions do not wait for this, because the data path applies them to both variants.
        self._authorized_at = checked = {
            rollout.id: self._authorized_at.get(rollout.id, _NEVER)
            for _, rollout, _ in due
            if rollout.progress.wave and not rollout.progress.state.is_terminal
        }
        oldest = min(checked, key=lambda name: checked[name].generation, default=None)
        # Finishing can take long, so the rollouts that serve traffic come first.
        for key, rollout, pinned in sorted(due, key=lambda item: item[0][1].is_terminal):
            try:
                if rollout.progress.state.is_terminal:
                    await self._finish(store, rollout, pinned)
                else:
                    if rollout.id == oldest:
                        state = store.state
                        if _may_lose_permission(rollout, pinned, checked[oldest], state):
                            await reauthorize(store, oldest)
                        checked[oldest] = state
                    await advance(store, rollout.id, self._feed_events, BY_GATEWAY)
            except Exception as error:
                if isinstance(error, StateUnavailable):
                    self.tracker.interrupt(time.monotonic())
                attempts = self._failures.get(key, _Failures()).attempts
                retry_at = time.monotonic() + backoff_delay(attempts, *_RETRY_SECONDS)
                self._failures[key] = _Failures(attempts + 1, retry_at, _cause(error))
                self._warn(logging.WARNING, "step", f"rollout {rollout.id} is stalled: {error!r}")
            else:
                self._failures.pop(key, None)

    async def _finish(self, store: JetStreamStore, rollout: Rollout, pinned: Pinned) -> None:
        before = store.state
        try:
            has_ended = await finish(store, rollout, pinned, self._name)
        except Exception as error:
            failures = self._failures.get((rollout.id, rollout.progress.state), _Failures())
            if failures.attempts + 1 < _MAX_ATTEMPTS:
                raise
            has_ended = await give_up(store, rollout, pinned, _cause(error))
            if not has_ended:
                raise
        if has_ended:
            after = store.state
            versions = {key: (before.record(key), after.record(key)) for key in pinned.change}
            changed = {key: (old, new) for key, (old, new) in versions.items() if old != new}
            self._record_end(rollout_in(after, rollout.id) or rollout, changed)

    def _record_end(self, rollout: Rollout, records: RecordVersions) -> None:
        """Audit a finished rollout, and add it to the change history."""
        progress, settings = rollout.progress, self._gateway.settings
        action = f"rollout.{progress.state}"
        self._audit(action, _audit_entry(rollout))
        is_automatic = progress.has_failed and ABORTED_BY not in progress.why
        if not (rollout.stored_as or is_automatic):
            return  # the history already has its abort
        failure = progress.public_why if rollout.tenants else progress.why
        change = ReportedChange(
            gateway=settings.gateway,
            cluster=settings.cluster,
            time=time.time(),
            request_id=rollout.request_id[:256],
            author=_AUTOMATIC_AUTHOR if is_automatic else rollout.author,
            action=action,
            subject=f"{rollout.id}: {summarize_names(map(describe_key, rollout.keys))}"[:1000],
            after={"failure": failure[:500]} if is_automatic else None,
            generation=rollout.stored_as or None,
            note=rollout.note,
            rollout=rollout.id,
        )
        owners = ChangeOwners({*(rollout.tenants or ())}, apps_of_keys((*rollout.keys, *records)))
        author = UNRESTRICTED if is_automatic else rollout.permissions
        self._gateway.changes.record(change.with_owners(owners, author), records)

    def _is_member(self, name: str) -> bool:
        cluster, _, gateway = name.partition("/")
        remote = self._gateway.extensions.remote_gateways.registered()
        return gateway in remote or self._gateway.is_member(cluster, gateway)

    def _feed_events(self, machine: RolloutMachine, rollout: Rollout) -> None:
        self.tracker.feed_events(machine, rollout, time.monotonic())


def _cause(error: Exception) -> str:
    """Describe a failed step. Tenants read this, so an internal error has only its type."""
    is_expected = isinstance(error, StateUnavailable | ChangeRefused)
    return str(error) if is_expected else f"{type(error).__name__}; see the leader's log"


def _stuck_reason(rollout: Rollout) -> str:
    progress = rollout.progress
    if progress.state is RolloutState.STOPPED:
        return progress.why
    if progress.has_no_canaries:
        return "no remaining gateway is running the change"
    failed = [name for name, member in progress.members.items() if member.answer.failed]
    last = progress.state is RolloutState.RUNNING and progress.wave == progress.waves
    return f"it is waiting for {summarize_names(failed)}" if last and failed else ""


def _stage(rollout: Rollout) -> str:
    progress = rollout.progress
    text = f"{progress.state.replace('_', ' ')}, wave {progress.wave} of {progress.waves}"
    return f"{text}: {progress.why}" if progress.why else text


def _audit_entry(rollout: Rollout) -> dict[str, Any]:
    """Return the audit log entry for a finished rollout."""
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
