"""Checks custom domain claims when they are due, and stores changed results.

`smartgw/features/domains/lifecycle.py` decides how a result affects a claim.
"""

import asyncio
import heapq
import logging
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, Final
from weakref import WeakValueDictionary

from smartgw.base import rendezvous, slices, startup
from smartgw.base.permissions import DEFAULT_TENANT
from smartgw.features.apps.domain_keys import DOMAINS, domain_key
from smartgw.features.apps.queries import (
    changed_apps,
    get_app,
    is_tenant_suspended,
    name_holder,
)
from smartgw.features.apps.records import app_key
from smartgw.features.domains import lifecycle
from smartgw.features.domains.lifecycle import ClaimLifecycle, ClaimState
from smartgw.features.domains.prober import CheckResult, ProofProber
from smartgw.features.domains.proofs import (
    CHECK_CRASHED,
    DomainProof,
    ProofFinding,
    ProofVerdict,
    combine_verdicts,
)
from smartgw.features.domains.records import (
    MAX_SEEN_CHARS,
    PROBERS,
    ClusterCheck,
    DomainClaim,
    DomainProber,
    prober_key,
    suspended_holder,
)
from smartgw.features.domains.scheduler import FairSlots
from smartgw.state.config_state import ConfigState, StateDiff
from smartgw.state.interface import (
    BY_GATEWAY,
    Conflict,
    Intent,
    NameTaken,
    StateStore,
    StateUnavailable,
)
from smartgw_dns.public_suffixes import is_public_suffix
from smartgw_hosts.tasks import Tasks, wait_at_most

MAX_CONCURRENT_CHECKS: Final = 32
"""The maximum number of concurrent checks."""
MAX_REQUESTED: Final = 4
"""The maximum number of concurrent checks that one tenant may request through the API."""
MAX_WRITE_ATTEMPTS: Final = 6
STAGGER_SECONDS: Final = 2.0
"""Seconds over which a cluster's gateways stagger the start of a check."""
BATCH_SIZE: Final = 50
"""A change with more claims than this is taken in by the background task."""
PRESENCE_SECONDS: Final = 6 * 3_600.0
"""Seconds between a gateway's presence writes. After two missed writes it is considered gone."""
RETRY_SECONDS: Final = 30.0
"""Seconds until another attempt to store a check's result."""
KEEP_RESULT_SECONDS: Final = 900.0
"""How long a result that could not be stored is used instead of a new check."""
MAX_STALE_ENTRIES: Final = 1_000
"""Outdated entries that the queue may hold before it is rebuilt."""
IMMEDIATELY: Final = 0.0
"""The due time that puts a check ahead of its app's other checks."""
MAX_SLEEP_SECONDS: Final = 60.0
"""The longest sleep in seconds, so that changes to the system clock are noticed."""

_log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class _TimedResult:
    """The result of a check that began at the Unix time `started`."""

    result: CheckResult
    started: float


@dataclass(slots=True)
class _ClaimSchedule:
    """The check schedule of a claim.

    Attributes:
        record: The record that the schedule was computed from.
        due: The time of the next check.
        checked: When a check was last requested.
        unstored: The last result, if the shared state was unavailable when it arrived.
    """

    record: DomainClaim
    life: ClaimLifecycle
    due: float = 0.0
    checked: float = 0.0
    unstored: _TimedResult | None = None


class DomainWatcher:
    """Schedules and runs the checks of all domain claims. Create it on its event loop.

    `quorum` returns how many clusters must agree. `gateway` is this gateway's ID.
    `reaches_gateways` returns whether requests for a domain arrive at this installation.
    `is_member` is `Context.is_member`.
    """

    def __init__(
        self,
        store: StateStore,
        prober: ProofProber,
        cluster: str,
        gateway: str,
        quorum: Callable[[], int],
        clock: Callable[[], float] = time.time,
        reaches_gateways: Callable[[str], Awaitable[bool]] | None = None,
        is_member: Callable[..., bool] = lambda *_: True,
    ) -> None:
        self.verdict_counts = dict.fromkeys(ProofVerdict, 0)
        self._store = store
        self._prober = prober
        self._cluster = cluster
        self._gateway = gateway
        self._quorum = quorum
        self._clock = clock
        self._reaches_gateways = reaches_gateways
        self._is_member = is_member
        self._watched: dict[str, _ClaimSchedule] = {}
        self._keys_by_app: dict[str, set[str]] = {}
        self._keys_by_domain: dict[str, set[str]] = {}
        self._missing: set[str] = set()
        self._backlog: list[str] = []
        self._probers: dict[str, float] = {}
        self._present_until = 0.0
        self._due: list[tuple[float, str]] = []
        self._slots = FairSlots(MAX_CONCURRENT_CHECKS)
        self._requested = WeakValueDictionary[str, asyncio.Semaphore]()
        self._running: set[str] = set()
        self._wake = asyncio.Event()
        self._tasks = Tasks()

    def status(self) -> dict[str, Any]:
        """Return the domains section of the status. `missing` counts domains not yet served."""
        return {
            "claims": len(self._watched),
            "missing": len(self._missing),
            "checks": {verdict.value: count for verdict, count in self.verdict_counts.items()},
        }

    @property
    def quorum(self) -> int:
        """The number of clusters that must find a proof."""
        return self._quorum()

    def claims(self, domain: str) -> list[str]:
        """Return the keys of all claims to a domain."""
        return sorted(self._keys_by_domain.get(domain, ()))

    def claim_count(self, app_id: str) -> int:
        """Return the number of domains that an app has claimed, in any state."""
        return len(self._keys_by_app.get(app_id, ()))

    def is_busy(self, app_id: str) -> bool:
        """Return whether so many checks of an app's tenant are running that lookups may queue."""
        return self._slots.in_use(self._slot_holder(app_id)) >= MAX_REQUESTED

    def next_check_at(self, key: str) -> float | None:
        """Return the time of the next check of a claim, or None."""
        watched = self._watched.get(key)
        if watched is None or watched.record.state in lifecycle.ENDED_STATES:
            return None
        return max(watched.due, self._clock())

    def check_soon(self, key: str) -> None:
        """Check a claim ahead of its app's other claims, without the usual stagger."""
        if key in self._watched:
            self._schedule(key, IMMEDIATELY)

    def recheck_undecided(self) -> None:
        """Check the claims that may be waiting for a cluster, because the clusters have changed."""
        now = self._clock()
        for key, watched in self._watched.items():
            claim = watched.record
            is_disputed = len({check.finding.verdict for _, check in claim.checks}) > 1
            is_undecided = is_disputed or claim.state is ClaimState.PENDING
            if is_undecided and claim.state not in lifecycle.ENDED_STATES:
                self._schedule(key, self._staggered(key, now))

    def cooldown(self, key: str) -> float:
        """Return the seconds until a check of this claim may be requested again."""
        watched = self._watched.get(key)
        return (
            0.0
            if watched is None
            else watched.checked + lifecycle.MIN_CHECK_INTERVAL - self._clock()
        )

    async def check(self, key: str, intent: Intent) -> None:
        """Check a claim now, after its owner changed the DNS. Raises StateUnavailable.

        If the caller is canceled, the claim is checked in the background instead.
        """
        try:
            await self._check_requested(key, intent)
        except asyncio.CancelledError:
            self.check_soon(key)
            raise

    async def _check_requested(self, key: str, intent: Intent) -> None:
        watched = self._watched.get(key)
        if watched is not None and watched.record.state not in lifecycle.ENDED_STATES:
            watched.checked = self._clock()
            holder = self._slot_holder(watched.record.app_id)
            async with self._requested.setdefault(holder, asyncio.Semaphore(MAX_REQUESTED)):
                planned = watched.due
                self._schedule_next(
                    key, planned, await self.run_check(watched.record, intent, requested=True)
                )

    async def stop(self) -> None:
        """Stop all checks."""
        await self._tasks.close()

    # ---- tracking claims ----

    def apply(self, state: ConfigState, diff: StateDiff) -> None:
        """Apply a change of the shared state."""
        for key in diff.of(PROBERS):
            prober = state.record(key)
            if isinstance(prober, DomainProber) and prober.cluster == self._cluster:
                self._probers[prober.gateway] = prober.at
            elif prober is None and key == prober_key(self._cluster, self._gateway):
                self._present_until = 0.0  # a restored bucket lacks this gateway's record
                self._wake.set()
        if len(diff.of(DOMAINS)) > BATCH_SIZE:
            self._backlog += diff.of(DOMAINS)
            self._wake.set()
        else:
            for key in diff.of(DOMAINS):
                self._track(key, state)
        apps, tracked = changed_apps(diff), self._keys_by_app
        for app_id in apps if len(apps) < len(tracked) else tuple(tracked):
            for key in tracked.get(app_id, ()) if app_id in apps else ():
                # Free a deleted app's domains at once, and invalidate its tokens. A claim may also
                # have waited for nothing but its tenant to be resumed.
                if _is_app_deleted(app_id, state) or _can_activate(
                    self._watched[key].record, state
                ):
                    self._schedule(key, IMMEDIATELY)
        if (self._watched or self._backlog) and not self._tasks.running("domain watcher"):
            self._tasks.supervise(self._run, name="domain watcher")

    def _track(self, key: str, state: ConfigState) -> None:
        stored = state.stored(key)
        record = None if stored is None else stored.record
        existing = self._watched.get(key)
        if not isinstance(record, DomainClaim):
            if existing is not None:
                self._drop(key, existing.record)
            return
        now = self._clock()
        if existing is not None and _schedule_inputs(existing.record) == _schedule_inputs(record):
            self._update_record(key, existing, record)
            return
        resumed = lifecycle.resume(replace(record.life, since=_backoff_start(record)), now)
        after = replace(resumed, since=record.since)
        same = existing is not None and existing.record.token == record.token
        checked = existing.checked if existing is not None and same else 0.0
        watched = self._watched[key] = _ClaimSchedule(record, after, checked=checked)
        self._update_record(key, watched, record)
        self._keys_by_app.setdefault(record.app_id, set()).add(key)
        self._keys_by_domain.setdefault(record.domain, set()).add(key)
        due = after.next_check
        if due is None:
            due = record.since + lifecycle.RETENTION_SECONDS
        elif self._clusters_disagree(record):
            due = now
        self._schedule(key, self._staggered(key, due))
        if existing is not None and existing.record.served and not record.served:
            self._wake_other_claims(record)

    def _update_record(self, key: str, watched: _ClaimSchedule, record: DomainClaim) -> None:
        watched.record = record
        should_serve = record.mapped and record.state not in lifecycle.ENDED_STATES
        (self._missing.add if should_serve and not record.served else self._missing.discard)(key)

    def _drop(self, key: str, claim: DomainClaim) -> None:
        del self._watched[key]
        self._missing.discard(key)
        for index, name in (
            (self._keys_by_app, claim.app_id),
            (self._keys_by_domain, claim.domain),
        ):
            index[name].discard(key)
            if not index[name]:
                del index[name]
        if claim.served:
            self._wake_other_claims(claim)

    def _verdicts(self, claim: DomainClaim) -> dict[str, ProofVerdict]:
        """Return the verdicts that count, by cluster."""
        checks = claim.checked_by_members(self._is_member).checks
        return {cluster: check.finding.verdict for cluster, check in checks}

    def _clusters_disagree(self, claim: DomainClaim) -> bool:
        """Return whether another cluster disagrees with this one, which calls for a recheck."""
        verdicts = self._verdicts(claim)
        local_verdict = verdicts.get(self._cluster)
        return local_verdict is not None and any(
            verdict is not local_verdict for verdict in verdicts.values()
        )

    def _wake_other_claims(self, released_record: DomainClaim) -> None:
        """Immediately check the other claims to a domain that has just been released."""
        for key in self._keys_by_domain.get(released_record.domain, ()):
            other = self._watched[key].record
            if other.state is ClaimState.PROVEN and other.mapped:
                self._schedule(key, IMMEDIATELY)

    def _staggered(self, key: str, due: float) -> float:
        """Offset a due time per gateway, so that only the first gateway stores a new result."""
        return due + STAGGER_SECONDS * rendezvous.rank(key, self._gateway)

    def _schedule(self, key: str, due: float) -> None:
        self._watched[key].due = due
        heapq.heappush(self._due, (due, key))
        if len(self._due) > 2 * len(self._watched) + MAX_STALE_ENTRIES:
            self._due = [(watched.due, key) for key, watched in self._watched.items()]
            heapq.heapify(self._due)
        self._wake.set()

    def _schedule_next(self, key: str, planned: float, due: float | None) -> None:
        """Schedule the next check, keeping an earlier one that was requested in the meantime.

        The check that just ran may have seen outdated DNS records.
        """
        if (watched := self._watched.get(key)) is None:
            return
        due_times = [] if due is None else [self._staggered(key, due)]
        if watched.due != planned:
            due_times.append(watched.due)
        if due_times:
            self._schedule(key, min(due_times))

    # ---- checking ----

    async def _run(self) -> None:
        await startup.after_start()
        # Load the public suffix list in a thread, because it would block the event loop.
        await asyncio.to_thread(is_public_suffix, "com")
        while True:
            self._wake.clear()
            while self._backlog:
                keys, self._backlog = self._backlog, []
                async for key in slices.sliced(keys):
                    with self._tasks.guard("domain watcher"):
                        self._track(key, self._store.state)
            now = self._clock()
            if self._watched and now >= self._present_until:
                await self._announce_presence(now)
            self._start_due(now)
            wait = self._due[0][0] - now if self._due else MAX_SLEEP_SECONDS
            await wait_at_most(self._wake, min(wait, MAX_SLEEP_SECONDS))

    def _start_due(self, now: float) -> None:
        """Start due checks while slots are free."""
        while self._due and self._due[0][0] <= now:
            due, key = heapq.heappop(self._due)
            watched = self._watched.get(key)
            if watched is not None and watched.due == due and key not in self._running:
                app_id = watched.record.app_id
                holder = self._slot_holder(app_id)
                self._slots.enqueue(holder, key, app_id=app_id, first=due == IMMEDIATELY)
        while (job := self._slots.acquire_next()) is not None:
            holder, key = job
            watched = self._watched.get(key)
            # The claim may have been checked or deleted while it was queued.
            if watched is None or watched.due > now or key in self._running:
                self._slots.release(holder)
            else:
                self._running.add(key)
                self._tasks.once(self._run_scheduled(holder, key), name="domain check")

    def _slot_holder(self, app_id: str) -> str:
        """Return the holder that a check is charged to: the tenant, or the app if it has none."""
        app = get_app(self._store.state, app_id)
        if app is None or app.effective_tenant == DEFAULT_TENANT:
            return f"app {app_id}"
        return f"tenant {app.tenant}"

    async def _announce_presence(self, now: float) -> None:
        """Tell the other gateways that this gateway is available to check domains."""
        self._present_until = now + PRESENCE_SECONDS
        try:
            await self._store.write(
                DomainProber(self._cluster, self._gateway, now), intent=BY_GATEWAY
            )
        except StateUnavailable, Conflict:
            self._present_until = now + RETRY_SECONDS

    def _is_assigned(self, key: str, claim: DomainClaim) -> bool:
        """Return whether this gateway is responsible for checking a claim.

        Unproven claims are checked by every gateway, because it can take hours to detect that the
        assigned gateway has stopped.
        """
        if claim.state in (ClaimState.PENDING, ClaimState.FAILING):
            return True
        since = self._clock() - 2 * PRESENCE_SECONDS
        live_gateways = {
            gateway
            for gateway, at in self._probers.items()
            if at >= since and self._is_member(self._cluster, gateway)
        }
        return self._gateway == max(
            live_gateways | {self._gateway}, key=partial(rendezvous.rank, key)
        )

    async def _run_scheduled(self, holder: str, key: str) -> None:
        due, started = None, self._clock()
        watched = self._watched.get(key)
        if watched is not None and watched.due <= started:
            watched.due = started
            due = await self._check_if_assigned(key, watched.record)
        self._running.remove(key)
        self._slots.release(holder)
        self._wake.set()
        self._schedule_next(key, started, due)

    async def _check_if_assigned(self, key: str, claim: DomainClaim) -> float | None:
        with self._tasks.guard("domain check"), suppress(StateUnavailable):
            if not self._is_assigned(key, claim):
                return self._clock() + lifecycle.DAY
            return await self.run_check(claim, BY_GATEWAY)
        return self._clock() + RETRY_SECONDS

    async def run_check(
        self, claim: DomainClaim, intent: Intent, *, requested: bool = False
    ) -> float | None:
        """Check a claim now. Return the time of the next check, or None.

        Raises StateUnavailable if a new result cannot be stored.
        """
        key = domain_key(claim.domain, claim.app_id)
        if claim.state in lifecycle.ENDED_STATES or _is_app_deleted(
            claim.app_id, self._store.state
        ):
            return await self._end_claim(key, intent)
        if not self._is_member(self._cluster):
            return self._clock() + lifecycle.HOUR
        watched = self._watched.get(key)
        check = None
        if watched is not None:
            check, watched.unstored = watched.unstored, None
        now = self._clock()
        if check is None or requested or not 0 <= now - check.started < KEEP_RESULT_SECONDS:
            result = CheckResult(claim.proof or DomainProof.TXT, CHECK_CRASHED, zone="")
            with self._tasks.guard("domain check"):
                result = await self._check_claim(claim)
            check = _TimedResult(result, started=now)
            self.verdict_counts[check.result.finding.verdict] += 1
        try:
            return await self._store_result(claim, check, intent, requested=requested)
        except StateUnavailable:
            # Repeating the check would add to the load that may have caused this failure.
            if watched is not None:
                watched.unstored = check
            raise

    async def _store_result(
        self, claim: DomainClaim, check: _TimedResult, intent: Intent, *, requested: bool
    ) -> float | None:
        """Update a claim with a check's result. Return the time of the next check, or None."""
        key = domain_key(claim.domain, claim.app_id)
        result, started = check.result, check.started
        held = False
        for _ in range(MAX_WRITE_ATTEMPTS):
            stored = self._store.state.stored(key)
            if stored is None or not isinstance(stored.record, DomainClaim):
                return None
            now, before = self._clock(), stored.record
            if before.token != claim.token or before.state in lifecycle.ENDED_STATES:
                return now
            last = dict(before.checks).get(self._cluster)
            if last is not None and last.at > started:
                # Another check has stored its result since this one began.
                if not requested:
                    return now + RETRY_SECONDS
                # That check may have read the DNS before the owner changed it.
                started = last.at
                result = await self._check_claim(claim)
                continue
            record = self._with_result(before, result, now)
            verdict = combine_verdicts(self._verdicts(record).values(), self._quorum())
            activates = verdict is ProofVerdict.PROVEN and before.mapped and not before.served
            had_holder = name_holder(self._store.state, claim.domain) is not None
            held = held or (activates and _is_held_by_suspension(before, self._store.state))
            try:
                held = held or (
                    activates and await self.is_held_by_other(before, result.proof, intent)
                )
            except Conflict:
                await self._store.sync()
                continue
            existing = self._watched.get(key)
            failed_checks = 0 if existing is None else existing.life.failed_checks
            life = replace(before.life, failed_checks=failed_checks)
            after = lifecycle.apply_check(
                life, now, verdict, proof=result.proof, requested=requested, held=held
            )
            deactivates = before.served and after is not None and not after.served
            if deactivates and suspended_holder(self._store.state, before) == claim.app_id:
                # A suspended app keeps its domain. Otherwise, its tenant could free the name by
                # removing the proof.
                after = replace(before.life, next_check=now + lifecycle.HOUR)
            try:
                if after is None:
                    await self._store.delete(key, stored.revision, intent=intent)
                    return None
                record = replace(record, state=after.state, since=after.since, proof=after.proof)
                if requested and after.state is ClaimState.PENDING:
                    record = replace(record, requested_at=now)
                if existing is not None:
                    existing.life = after
                    self._update_record(key, existing, record)
                if record != before:
                    await self._store.write(record, stored.revision, intent=intent)
                if before.served and not record.served:
                    self._wake_other_claims(record)
                if held and had_holder and name_holder(self._store.state, claim.domain) is None:
                    # The holder released the domain during this check. A release wakes only claims
                    # that are already proven, so this claim would otherwise wait for a day.
                    return await self.run_check(record, intent)
                return after.next_check
            except Conflict:
                await self._store.sync()
            except NameTaken:
                held = True
            finally:
                self._revert_if_unstored(key, existing, before)
        return self._clock() + RETRY_SECONDS

    def _revert_if_unstored(
        self, key: str, watched: _ClaimSchedule | None, before: DomainClaim
    ) -> None:
        """Keep a retry from treating a claim as if a failed write had succeeded."""
        is_unchanged = self._store.state.get(key, DomainClaim) is before
        if watched is not None and is_unchanged and self._watched.get(key) is watched:
            self._update_record(key, watched, before)

    async def _check_claim(self, claim: DomainClaim) -> CheckResult:
        """Check a claim's proofs, allowing for a CDN that hides the CNAME of a served domain."""
        result = await self._prober.check(claim)
        if not claim.served or result.finding.verdict is not ProofVerdict.GONE:
            return result
        if result.is_reassigned:
            return result  # it reaches the gateways, but the owner has chosen a different app
        if self._reaches_gateways is not None and await self._reaches_gateways(claim.domain):
            return replace(result, finding=ProofFinding(ProofVerdict.REACHABLE))
        return result

    async def is_held_by_other(
        self, claim: DomainClaim, proof: DomainProof, intent: Intent
    ) -> bool:
        """Return whether another app keeps the domain that `claim` has just proven.

        If the other app's proof is gone, its claim is released. Raises StateUnavailable or
        Conflict.
        """
        state = self._store.state
        holder = name_holder(state, claim.domain)
        if holder is None or holder == claim.app_id:
            return False
        stored = state.stored(domain_key(claim.domain, holder))
        if (
            stored is None
            or not isinstance(stored.record, DomainClaim)
            or proof is DomainProof.FILE
        ):
            return True
        other = stored.record
        result = await self._prober.check(other, other.proof)
        if not lifecycle.should_move(other.life, result.finding.verdict):
            return True
        if suspended_holder(self._store.state, claim) != suspended_holder(state, claim):
            return True  # suspended during the check
        if _has_suspended_tenant(claim, self._store.state):
            return True
        released = lifecycle.release(other.life, self._clock())
        updated = replace(other, state=released.state, since=released.since, taken=True)
        await self._store.write(updated, stored.revision, intent=intent)
        _log.info("domains: %s moves from app %s to %s", claim.domain, holder, claim.app_id)
        return False

    async def _end_claim(self, key: str, intent: Intent) -> float | None:
        """Release the claim of a deleted app, and delete a claim that ended long ago."""
        for _ in range(MAX_WRITE_ATTEMPTS):
            state, now = self._store.state, self._clock()
            stored = state.stored(key)
            if stored is None or not isinstance(stored.record, DomainClaim):
                return None
            claim = stored.record
            orphan = _is_app_deleted(claim.app_id, state)
            try:
                if claim.life.is_deletable(now):
                    await self._store.delete(key, stored.revision, intent=intent)
                    return None
                if orphan and (claim.token or claim.state not in lifecycle.ENDED_STATES):
                    after = lifecycle.release(claim.life, now, app_deleted=True)
                    updated = replace(
                        claim, state=after.state, since=after.since, token=after.token
                    )
                    await self._store.write(updated, stored.revision, intent=intent)
                    claim = updated
                return claim.since + lifecycle.RETENTION_SECONDS
            except Conflict:
                await self._store.sync()
        return self._clock() + RETRY_SECONDS

    def _with_result(self, claim: DomainClaim, result: CheckResult, now: float) -> DomainClaim:
        """Return the claim updated with this cluster's result, unless the result is unchanged."""
        finding = replace(result.finding, seen=result.finding.seen[:MAX_SEEN_CHARS])
        checks = dict(claim.checks)
        last = checks.get(self._cluster)
        if last is None or (last.proof, last.finding) != (result.proof, finding):
            # Other results are dropped only along with a change. Otherwise, clusters whose
            # directories differ would keep deleting and restoring each other's results.
            checks = dict(claim.checked_by_members(self._is_member).checks)
            checks[self._cluster] = ClusterCheck(now, result.proof, finding)
        return replace(claim, checks=tuple(sorted(checks.items())), zone=result.zone or claim.zone)


def _is_app_deleted(app_id: str, state: ConfigState) -> bool:
    """Return whether an app is not registered. An unreadable record counts as registered."""
    return app_key(app_id) not in state.records


def _is_held_by_suspension(claim: DomainClaim, state: ConfigState) -> bool:
    # An older claim must not bypass the suspension of the app that has the domain.
    has_other_holder = suspended_holder(state, claim) not in (None, claim.app_id)
    return has_other_holder or _has_suspended_tenant(claim, state)


def _has_suspended_tenant(claim: DomainClaim, state: ConfigState) -> bool:
    """Return whether a claim's tenant is suspended, and so must not gain a domain."""
    app = get_app(state, claim.app_id)
    return app is not None and is_tenant_suspended(state, app.effective_tenant)


def _can_activate(claim: DomainClaim, state: ConfigState) -> bool:
    """Return whether a proven claim has nothing left to wait for."""
    is_waiting = claim.state is ClaimState.PROVEN and claim.mapped
    is_free = name_holder(state, claim.domain) is None
    return is_waiting and is_free and not _has_suspended_tenant(claim, state)


def _schedule_inputs(claim: DomainClaim) -> tuple[object, ...]:
    """Return the fields that determine a claim's check schedule."""
    verdicts = [(cluster, check.finding.verdict) for cluster, check in claim.checks]
    return claim.state, claim.mapped, claim.since, claim.requested_at, claim.token, verdicts


def _backoff_start(claim: DomainClaim) -> float:
    """Return when the current backoff began: at the state change or the last requested check."""
    return (
        max(claim.since, claim.requested_at) if claim.state is ClaimState.PENDING else claim.since
    )
