"""Checks custom domain claims when they are due, and stores changed results.

`smartgw/features/domains/lifecycle.py` decides how a result affects a claim.
"""

import asyncio
import heapq
import logging
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from functools import partial
from hashlib import blake2b
from itertools import islice
from typing import Any, Final
from weakref import WeakValueDictionary

from smartgw.base.rights import DEFAULT_TENANT
from smartgw.base.telemetry.problem import PartFault, Subject, SubjectKind
from smartgw.features.apps.queries import (
    changed_apps,
    get_app,
    name_holder,
)
from smartgw.features.apps.records import app_key
from smartgw.features.domains import hints, lifecycle
from smartgw.features.domains.lifecycle import ClaimState, Life
from smartgw.features.domains.names import proven_at
from smartgw.features.domains.prober import ProofProber, Seen
from smartgw.features.domains.problems import DOMAIN_UNVERIFIED
from smartgw.features.domains.proofs import DomainProof, ProofFault, ProofVerdict, verdict_of
from smartgw.features.domains.public_suffixes import is_public_suffix, registered
from smartgw.features.domains.records import (
    DOMAINS,
    MAX_SEEN,
    PROBERS,
    DomainClaim,
    DomainProber,
    Look,
    domain_key,
    prober_key,
    suspended_holder,
)
from smartgw.features.domains.scheduler import LookTurns
from smartgw.state.desired import Desired, StateDifference
from smartgw.state.interface import (
    Conflict,
    DurableState,
    NameTaken,
    StateUnavailable,
    authorship,
    without_authorship,
)
from smartgw_hosts.protocol.rate_limited_log import RateLimitedLogger
from smartgw_hosts.tasks import end

AT_ONCE: Final = 32
"""The maximum number of concurrent checks."""
MAX_REQUESTED: Final = 4
"""The maximum number of concurrent checks that one tenant may request through the API."""
ATTEMPTS: Final = 6
SHOWN: Final = 3
"""The maximum number of domains listed in the status."""
MOST_FAULTS: Final = 20
"""The maximum number of domains examined when reporting problems."""
SPREAD: Final = 2.0
"""Seconds over which a cluster's gateways stagger the start of a check."""
SLICE, PAUSE = 50, 0.002
"""Claims processed per batch, and seconds to yield to traffic between batches."""
PRESENT: Final = 6 * 3_600.0
"""Seconds between a gateway's presence writes. After two missed writes it is considered gone."""
AGAIN: Final = 30.0
"""Seconds until a check is retried after its result could not be stored."""
MOST_STALE: Final = 1_000
"""Outdated entries that the queue may hold before it is rebuilt."""
SOONEST: Final = 0.0
"""The due time that puts a check ahead of its app's other checks."""
LONGEST_SLEEP: Final = 60.0
"""The longest sleep in seconds, so that changes to the system clock are noticed."""

_log = logging.getLogger(__name__)


@dataclass(slots=True)
class _Watched:
    """The check schedule of a claim.

    Attributes:
        record: The record that the schedule was computed from.
        due: The time of the next check.
        checked: When a check was last requested.
    """

    record: DomainClaim
    life: Life
    due: float = 0.0
    checked: float = 0.0


class DomainWatcher:
    """Schedules and runs the checks of all domain claims. Create it on its event loop.

    `quorum` returns how many clusters must agree. `gateway` is this gateway's ID.
    """

    def __init__(
        self,
        durable: DurableState,
        prober: ProofProber,
        cluster: str,
        gateway: str,
        quorum: Callable[[], int],
        wall: Callable[[], float] = time.time,
    ) -> None:
        self.looks = dict.fromkeys(ProofVerdict, 0)
        self._durable = durable
        self._prober = prober
        self._cluster = cluster
        self._gateway = gateway
        self._quorum = quorum
        self._wall = wall
        self._watched: dict[str, _Watched] = {}
        self._of_app: dict[str, set[str]] = {}
        self._of_domain: dict[str, set[str]] = {}
        self._missing: set[str] = set()
        self._untaken: list[str] = []
        self._probers: dict[str, float] = {}
        self._present_until = 0.0
        self._due: list[tuple[float, str]] = []
        self._turns = LookTurns(AT_ONCE)
        self._requested = WeakValueDictionary[str, asyncio.Semaphore]()
        self._looking: dict[str, asyncio.Task[None]] = {}
        self._wake = asyncio.Event()
        self._task: asyncio.Task[None] | None = None
        self._say = RateLimitedLogger(60.0, _log)

    def status(self) -> dict[str, Any]:
        """Return the domains section of the status. `missing` counts domains not yet served."""
        names = {self._watched[key].record.domain for key in islice(self._missing, SHOWN)}
        return {
            "claims": len(self._watched),
            "missing": len(self._missing),
            "missing_names": sorted(names),
            "checks": {verdict.value: count for verdict, count in self.looks.items()},
        }

    def faults(self, base: str) -> Iterator[PartFault]:
        """Yield findings for domains that are not served. `base` is the first base domain."""
        for key in islice(self._missing, MOST_FAULTS):
            claim = self._watched[key].record
            looks = [look for _, look in claim.looks if look.finding.reason is not None]
            # No record at all means that the owner has not started yet, which is not a problem.
            if not looks or looks[0].finding.reason is ProofFault.NOTHING_THERE:
                continue
            zone = claim.zone or registered(proven_at(claim.domain))
            records = hints.expected(claim.domain, claim.app_id, claim.token, base, zone)
            why, _, remedy = hints.hint(looks[0].finding, looks[0].proof, records).partition(": ")
            facts = {"domain": claim.domain, "app": claim.app_id, "why": why}
            facts["next"] = remedy[:1].upper() + remedy[1:]
            yield PartFault(DOMAIN_UNVERIFIED, facts, Subject(SubjectKind.DOMAIN, claim.domain))

    @property
    def quorum(self) -> int:
        """The number of clusters that must find a proof."""
        return self._quorum()

    def claims(self, domain: str) -> list[str]:
        """Return the keys of all claims to a domain."""
        return sorted(self._of_domain.get(domain, ()))

    def of_app(self, app_id: str) -> int:
        """Return the number of domains that an app has claimed, in any state."""
        return len(self._of_app.get(app_id, ()))

    def next_look(self, key: str) -> float | None:
        """Return the time of the next check of a claim, or None."""
        watched = self._watched.get(key)
        if watched is None or watched.record.state in lifecycle.OVER:
            return None
        return max(watched.due, self._wall())

    def hurry(self, key: str) -> None:
        """Check a new claim immediately, without the usual stagger."""
        if key in self._watched:
            self._plan(key, SOONEST)

    def wait(self, key: str) -> float:
        """Return the seconds until a check of this claim may be requested again."""
        watched = self._watched.get(key)
        return 0.0 if watched is None else watched.checked + lifecycle.ASKED_EVERY - self._wall()

    async def check(self, key: str) -> None:
        """Check a claim now, after its owner changed the DNS. Raises StateUnavailable."""
        watched = self._watched.get(key)
        if watched is not None and watched.record.state not in lifecycle.OVER:
            watched.checked = self._wall()
            holder = self._slot_holder(watched.record.app_id)
            async with self._requested.setdefault(holder, asyncio.Semaphore(MAX_REQUESTED)):
                planned = watched.due
                self._plan_next(key, planned, await self.look(watched.record, asked=True))

    async def stop(self) -> None:
        """Stop all checks."""
        await end(*self._looking.values(), self._task)

    # ---- tracking claims ----

    def follow(self, desired: Desired, difference: StateDifference) -> None:
        """Apply a change of the shared state."""
        for key in difference.of(PROBERS):
            prober = desired.record(key)
            if isinstance(prober, DomainProber) and prober.cluster == self._cluster:
                self._probers[prober.gateway] = prober.at
            elif prober is None and key == prober_key(self._cluster, self._gateway):
                self._present_until = 0.0  # a restored bucket lacks this gateway's record
                self._wake.set()
        if len(difference.of(DOMAINS)) > SLICE:
            self._untaken += difference.of(DOMAINS)
            self._wake.set()
        else:
            for key in difference.of(DOMAINS):
                self._take(key, desired)
        apps, ours = changed_apps(difference), self._of_app
        for app_id in apps if len(apps) < len(ours) else tuple(ours):
            if app_id in apps and app_id in ours and _is_gone(app_id, desired):
                # Free the deleted app's domains at once, and invalidate its tokens.
                for key in self._of_app[app_id]:
                    self._plan(key, SOONEST)
        if (self._watched or self._untaken) and self._task is None:
            with without_authorship():
                self._task = asyncio.create_task(self._run(), name="domains")

    def _take(self, key: str, desired: Desired) -> None:
        stored = desired.stored(key)
        record = None if stored is None else stored.record
        known = self._watched.get(key)
        if not isinstance(record, DomainClaim):
            if known is not None:
                self._drop(key, known.record)
            return
        now = self._wall()
        if known is not None and _course(known.record) == _course(record):
            self._note(key, known, record)
            return
        resumed = lifecycle.resume(replace(record.life, since=_row(record)), now)
        after = replace(resumed, since=record.since)
        same = known is not None and known.record.token == record.token
        checked = known.checked if known is not None and same else 0.0
        watched = self._watched[key] = _Watched(record, after, checked=checked)
        self._note(key, watched, record)
        self._of_app.setdefault(record.app_id, set()).add(key)
        self._of_domain.setdefault(record.domain, set()).add(key)
        due = after.next_look
        if due is None:
            due = record.since + lifecycle.FORGOTTEN
        elif self._differs(record):
            due = now
        self._plan(key, self._own_moment(key, due))
        if known is not None and known.record.served and not record.served:
            self._tell_others(record)

    def _note(self, key: str, watched: _Watched, record: DomainClaim) -> None:
        watched.record = record
        wanted = record.mapped and record.state not in lifecycle.OVER
        (self._missing.add if wanted and not record.served else self._missing.discard)(key)

    def _drop(self, key: str, claim: DomainClaim) -> None:
        del self._watched[key]
        self._missing.discard(key)
        for index, name in ((self._of_app, claim.app_id), (self._of_domain, claim.domain)):
            index[name].discard(key)
            if not index[name]:
                del index[name]

    def _differs(self, claim: DomainClaim) -> bool:
        """Return whether another cluster disagrees with this one, which calls for a recheck."""
        verdicts = {cluster: look.finding.verdict for cluster, look in claim.looks}
        own = verdicts.get(self._cluster)
        return own is not None and any(verdict is not own for verdict in verdicts.values())

    def _tell_others(self, free: DomainClaim) -> None:
        """Immediately check the other claims to a domain that has just been released."""
        for key in self._of_domain.get(free.domain, ()):
            other = self._watched[key].record
            if other.state is ClaimState.PROVEN and other.mapped:
                self._plan(key, SOONEST)

    def _own_moment(self, key: str, due: float) -> float:
        """Stagger a due time by gateway, so that only the first one stores a new result."""
        return due + SPREAD * _rank(key, self._gateway)

    def _plan(self, key: str, due: float) -> None:
        self._watched[key].due = due
        heapq.heappush(self._due, (due, key))
        if len(self._due) > 2 * len(self._watched) + MOST_STALE:
            self._due = [(watched.due, key) for key, watched in self._watched.items()]
            heapq.heapify(self._due)
        self._wake.set()

    def _plan_next(self, key: str, planned: float, due: float | None) -> None:
        """Schedule the next check, keeping an earlier one that was requested in the meantime.

        The check that just ran may have seen outdated DNS records.
        """
        if (watched := self._watched.get(key)) is None:
            return
        wanted = [] if due is None else [self._own_moment(key, due)]
        if watched.due != planned:
            wanted.append(watched.due)
        if wanted:
            self._plan(key, min(wanted))

    # ---- checking ----

    async def _run(self) -> None:
        # Load the public suffix list in a thread, because it would block the event loop.
        await asyncio.to_thread(is_public_suffix, "com")
        while True:
            self._wake.clear()
            while self._untaken:
                for key in self._untaken[-SLICE:]:
                    self._take(key, self._durable.desired)
                del self._untaken[-SLICE:]
                await asyncio.sleep(PAUSE)
            now = self._wall()
            if self._watched and now >= self._present_until:
                await self._be_present(now)
            self._begin(now)
            wait = max(PAUSE, self._due[0][0] - now) if self._due else LONGEST_SLEEP
            try:
                async with asyncio.timeout(min(wait, LONGEST_SLEEP)):
                    await self._wake.wait()
            except TimeoutError:
                continue

    def _begin(self, now: float) -> None:
        """Start due checks while slots are free."""
        for _ in range(SLICE):
            if not self._due or self._due[0][0] > now:
                break
            due, key = heapq.heappop(self._due)
            watched = self._watched.get(key)
            if watched is not None and watched.due == due and key not in self._looking:
                app_id = watched.record.app_id
                holder = self._slot_holder(app_id)
                self._turns.wait(holder, key, app_id=app_id, first=due == SOONEST)
        while (turn := self._turns.begin()) is not None:
            holder, key = turn
            watched = self._watched.get(key)
            # The claim may have been checked or deleted while it was queued.
            if watched is None or watched.due > now or key in self._looking:
                self._turns.end(holder)
            else:
                self._looking[key] = asyncio.create_task(self._look(holder, key), name="domain")

    def _slot_holder(self, app_id: str) -> str:
        """Return the holder that a check is charged to: the tenant, or the app if it has none."""
        app = get_app(self._durable.desired, app_id)
        if app is None or app.belongs_to == DEFAULT_TENANT:
            return f"app {app_id}"
        return f"tenant {app.tenant}"

    async def _be_present(self, now: float) -> None:
        """Announce to the other gateways that this one checks its share of domains."""
        self._present_until = now + PRESENT
        try:
            await self._durable.write(DomainProber(self._cluster, self._gateway, now))
        except (StateUnavailable, Conflict):
            self._present_until = now + AGAIN

    def _is_ours(self, key: str, claim: DomainClaim) -> bool:
        """Return whether this gateway is responsible for checking a claim.

        All gateways check claims that lack a proof, because it takes hours to notice that a gateway
        has stopped.
        """
        if claim.state in (ClaimState.PENDING, ClaimState.FAILING):
            return True
        since = self._wall() - 2 * PRESENT
        there = {gateway for gateway, at in self._probers.items() if at >= since}
        return self._gateway == max(there | {self._gateway}, key=partial(_rank, key))

    async def _look(self, holder: str, key: str) -> None:
        watched, due, began = self._watched.get(key), None, self._wall()
        try:
            if watched is not None:
                watched.due = began
                ours = self._is_ours(key, watched.record)
                due = await self.look(watched.record) if ours else self._wall() + lifecycle.DAY
        except StateUnavailable:
            due = self._wall() + AGAIN
        except Exception as error:  # one domain's failure must not stop the other checks
            self._say(
                logging.ERROR,
                "internal",
                "domains: a check failed with an unexpected error",
                error=error,
            )
            due = self._wall() + AGAIN
        finally:
            del self._looking[key]
            self._turns.end(holder)
            self._wake.set()
        self._plan_next(key, began, due)

    async def look(self, claim: DomainClaim, *, asked: bool = False) -> float | None:
        """Check a claim now. Return the time of the next check, or None.

        Raises StateUnavailable if a new result cannot be stored.
        """
        key = domain_key(claim.domain, claim.app_id)
        if claim.state in lifecycle.OVER or _is_gone(claim.app_id, self._durable.desired):
            return await self._end(key)
        began = self._wall()
        seen = await self._prober.look(claim)
        self.looks[seen.finding.verdict] += 1
        held = False
        for _ in range(ATTEMPTS):
            stored = self._durable.desired.stored(key)
            if stored is None or not isinstance(stored.record, DomainClaim):
                return None
            now, before = self._wall(), stored.record
            if before.token != claim.token or before.state in lifecycle.OVER:
                return now
            last = dict(before.looks).get(self._cluster)
            if last is not None and last.at > began:
                # Another gateway has stored a newer result since this check began.
                return now + AGAIN
            record = self._with(before, seen, now)
            verdict = verdict_of((one.finding.verdict for _, one in record.looks), self._quorum())
            wants = verdict is ProofVerdict.PROVEN and before.mapped and not before.served
            holder = suspended_holder(self._durable.desired, before)
            if wants and holder not in (None, claim.app_id):
                held = True  # or an older claim could bypass the suspension (16.16)
            try:
                held = held or (wants and await self.held(before, seen.proof))
            except Conflict:
                await self._durable.look()
                continue
            known = self._watched.get(key)
            after = lifecycle.look(
                replace(before.life, looks=0 if known is None else known.life.looks),
                now,
                verdict,
                proof=seen.proof,
                asked=asked,
                held=held,
            )
            loses = before.served and after is not None and not after.served
            if loses and suspended_holder(self._durable.desired, before) == claim.app_id:
                # Otherwise its tenant could free the name by removing the proof (16.16).
                after = replace(before.life, next_look=now + lifecycle.HOUR)
            try:
                if after is None:
                    await self._durable.delete(key, stored.revision)
                    return None
                record = replace(
                    record,
                    state=after.state,
                    since=after.since,
                    proof=after.proof,
                    asked=now if asked and after.state is ClaimState.PENDING else before.asked,
                )
                if known is not None:
                    known.life = after
                    self._note(key, known, record)
                if record != before:
                    await self._durable.write(record, stored.revision)
                if before.served and not record.served:
                    self._tell_others(record)
                return after.next_look
            except Conflict:
                await self._durable.look()
            except NameTaken:
                held = True
        return self._wall() + AGAIN

    async def held(self, claim: DomainClaim, proof: DomainProof) -> bool:
        """Return whether another app keeps the domain that `claim` has just proven (7.8).

        If the other app's proof is gone, its claim is released. Raises StateUnavailable or
        Conflict.
        """
        desired = self._durable.desired
        holder = name_holder(desired, claim.domain)
        if holder is None or holder == claim.app_id:
            return False
        stored = desired.stored(domain_key(claim.domain, holder))
        if (
            stored is None
            or not isinstance(stored.record, DomainClaim)
            or proof is DomainProof.FILE
        ):
            return True
        other = stored.record
        seen = await self._prober.look(other, other.proof)
        if not lifecycle.moves(other.life, seen.finding.verdict):
            return True
        if suspended_holder(self._durable.desired, claim) != suspended_holder(desired, claim):
            return True  # suspended during the check
        released = lifecycle.release(other.life, self._wall())
        gone = replace(other, state=released.state, since=released.since, taken=True)
        await self._durable.write(gone, stored.revision)
        _log.info("domains: %s moves from app %s to %s", claim.domain, holder, claim.app_id)
        return False

    async def release(self, app_id: str) -> None:
        """End all claims of an app that is about to be deleted. Raises StateUnavailable."""
        # A claim without an app counts toward no quota, so a tenant must not leave any behind.
        by = authorship()
        purge = by is not None and not by.rights.sees(None)
        for key in tuple(self._of_app.get(app_id, ())):
            await self._end(key, app_deleted=True, purge=purge)

    async def _end(
        self, key: str, *, app_deleted: bool = False, purge: bool = False
    ) -> float | None:
        """Release the claim of a deleted app, and delete a claim that ended long ago."""
        for _ in range(ATTEMPTS):
            desired, now = self._durable.desired, self._wall()
            stored = desired.stored(key)
            if stored is None or not isinstance(stored.record, DomainClaim):
                return None
            claim = stored.record
            orphan = app_deleted or _is_gone(claim.app_id, desired)
            try:
                if purge or claim.life.forgotten(now):
                    await self._durable.delete(key, stored.revision)
                    return None
                if orphan and (claim.token or claim.state not in lifecycle.OVER):
                    after = lifecycle.release(claim.life, now, app_deleted=True)
                    gone = replace(claim, state=after.state, since=after.since, token=after.token)
                    await self._durable.write(gone, stored.revision)
                    claim = gone
                return claim.since + lifecycle.FORGOTTEN
            except Conflict:
                await self._durable.look()
        return self._wall() + AGAIN

    def _with(self, claim: DomainClaim, seen: Seen, now: float) -> DomainClaim:
        """Return the claim with this cluster's result, keeping the stored one if it
        is unchanged.
        """
        finding = replace(seen.finding, seen=seen.finding.seen[:MAX_SEEN])
        looks = dict(claim.looks)
        last = looks.get(self._cluster)
        if last is None or (last.proof, last.finding) != (seen.proof, finding):
            looks[self._cluster] = Look(now, seen.proof, finding)
        return replace(claim, looks=tuple(sorted(looks.items())), zone=seen.zone or claim.zone)


def _rank(key: str, gateway: str) -> float:
    """Return a number in [0, 1). The gateway with the highest one checks the claim."""
    digest = blake2b(f"{gateway}\0{key}".encode(), digest_size=4).digest()
    return int.from_bytes(digest, "big") / 2**32


def _is_gone(app_id: str, desired: Desired) -> bool:
    """Return whether an app is not registered. An unreadable record counts as registered."""
    return app_key(app_id) not in desired.records


def _course(claim: DomainClaim) -> tuple[object, ...]:
    """Return the fields that determine a claim's check schedule."""
    verdicts = [(cluster, look.finding.verdict) for cluster, look in claim.looks]
    return claim.state, claim.mapped, claim.since, claim.asked, claim.token, verdicts


def _row(claim: DomainClaim) -> float:
    """Return when the current backoff began: at the state change or the last requested check."""
    return max(claim.since, claim.asked) if claim.state is ClaimState.PENDING else claim.since
