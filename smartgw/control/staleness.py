"""Decides when this gateway's copy of the shared state is too stale to admit anyone by.

That is the case in two situations:

- The gateway has been without the shared state for `access.max_staleness`. Nothing is known to have
  changed, as on the survivor of a lost region, so the gateway stays ready.
- It has known for `GRACE_SECONDS` that it has missed changes, and has not been able to fetch them.
  Some other gateway is then better informed, so this one is also unready.

`proxy/auth/staleness.py` decides which requests for apps are then refused, and `Credentials` does
so for the API.
"""

import asyncio
import contextlib
import random
import time
from collections.abc import Collection, Iterable, Iterator, Sequence
from dataclasses import replace
from typing import Final

from smartgw.base.os.saved_value import SavedValue
from smartgw.control.health.problems import outage_key
from smartgw.control.services import Services
from smartgw.proxy.worker.topics import ACCESS_STALE, RECENT_CHANGES
from smartgw.routing.clusters.recent_changes import (
    MissedChanges,
    RecentChanges,
    decode_missed_changes,
)
from smartgw.state.buckets import BucketKind
from smartgw.state.config_state import StateDiff
from smartgw.state.interface import StateUnavailable
from smartgw.state.problems import BUCKET_LOST, CHANGES_BLOCKED, NATS_DOWN, STATE_STALE
from smartgw.telemetry.problem import Finding
from smartgw.transport.upstream.peer_pool import PeerPool
from smartgw_hosts.ownership.clusters import GatewayAddress
from smartgw_hosts.tasks import Tasks

GRACE_SECONDS = 30.0
"""Longer than a gateway needs to recover from the loss of a NATS server."""
ROUND_SECONDS = 5.0
"""The interval between two queries of the other gateways. None are sent while NATS works."""
CHECK_SECONDS = 1.0
_TIMEOUT: Final = 2.0
_MAX_QUERIES: Final = 8
"""The gateways queried in a round, because in a NATS outage, all gateways ask."""
_FILE_NAME: Final = "changes.missed"
"""Exists in `state.dir` while the gateway is behind, so that a restart reopens nothing."""
_NOTHING: Final = MissedChanges()
_OUTAGES: Final = (NATS_DOWN.id, CHANGES_BLOCKED.id, BUCKET_LOST.id, outage_key("")[0])
"""The problems that `smartgw status` may show as the root cause of a state that is aging."""


class StalenessWatcher:
    """Tells the data planes when the state is stale, and what to answer gateways that ask.

    Attributes:
        stale_since: The Unix time since which credentials are refused, or None.
    """

    def __init__(self, context: Services) -> None:
        self.stale_since: float | None = None
        self._context = context
        self._recent = self._published_recent = RecentChanges()
        self._missed = _NOTHING
        self._told_until = 0
        """The generation up to which `_missed` includes the restricted apps."""
        self._grace_ends = 0.0
        self._is_behind = False
        self._furthest_read = 0
        self._saved = SavedValue(
            context.settings.state.file(_FILE_NAME),
            "the missed changes",
            default=_NOTHING,
            decode=lambda data: decode_missed_changes(data) or _NOTHING,
            encode=lambda missed: None if missed == _NOTHING else missed.encode(),
        )
        self._published: MissedChanges | None = None

    async def start(self, tasks: Tasks) -> None:
        """Check the restored state, and keep checking. Call this before the gateway serves."""
        self._missed = await asyncio.to_thread(self._saved.load)
        self._is_behind = self._missed != _NOTHING
        await self._check()
        tasks.every(CHECK_SECONDS, self._check, name="staleness check")
        tasks.every(ROUND_SECONDS, self._investigate, name="missed changes")

    async def close(self) -> None:
        """Save the latest missed changes for the next process. Call this once the checks end."""
        await self._saved.close()

    def record_change(self, diff: StateDiff, restricted: Collection[str] | None) -> None:
        """Remember an applied change for the gateways that miss it. See `RecentChanges`."""
        if diff.changed.keys() - {BucketKind.STATE.transient}:
            self._recent = self._recent.with_change(self._context.state.generation, restricted)

    def learn(self, missed: MissedChanges) -> None:
        """Note that another gateway has changes that this one may lack."""
        if missed.generation > self._context.state.generation:
            if self._missed == _NOTHING:
                self._grace_ends = time.monotonic() + GRACE_SECONDS
            self._missed = self._missed.merged_with(missed)

    # ---- the decision ----

    def _forget(self) -> None:
        self._missed = _NOTHING
        self._is_behind = False
        self._told_until = self._furthest_read = 0

    def _seconds_left(self) -> float | None:
        """Return the time until `access.max_staleness` is reached, or None while in sync."""
        age = self._context.shared.source.age
        return self._context.settings.access.max_staleness - age if age else None

    async def _check(self) -> None:
        context = self._context
        if self._recent is not self._published_recent:
            self._published_recent = self._recent
            context.data_plane.publish(RECENT_CHANGES, self._recent)
        if context.state.generation >= self._missed.generation:
            self._forget()
        elif time.monotonic() >= self._grace_ends:
            self._is_behind = True
        is_too_old = (self._seconds_left() or 0) < 0
        stale = self._missed if self._is_behind or is_too_old else None
        if stale != self._published:
            if stale is None:
                # The revocations that have just arrived must be in every process first.
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(GRACE_SECONDS):
                        await context.data_plane.wait_applied()
            self._published = stale
            self.stale_since = None if stale is None else self.stale_since or time.time()
            context.data_plane.publish(ACCESS_STALE, stale)
        self._saved.save(self._missed if self._is_behind else _NOTHING)

    # ---- the evidence ----

    async def _investigate(self) -> None:
        """Ask whether changes were missed. Reading the source itself overrules every answer."""
        context = self._context
        store = context.store
        if store is None:
            if context.shared.source.live:
                self._forget()
            return
        if not context.shared.known:
            return
        self._read_reports()
        if store.may_be_behind:
            await self._query_gateways()
        if self._missed == _NOTHING:
            return
        received = store.received_revision
        if received != store.state.revision and received > self._furthest_read:
            # It is fetching the changes, which takes a while after the restore of a large state.
            self._furthest_read = received
            self._grace_ends = time.monotonic() + GRACE_SECONDS
        with contextlib.suppress(StateUnavailable):
            await store.sync_with_quorum()
            self._forget()

    def _read_reports(self) -> None:
        """Reports can still arrive when only the bucket is out of reach."""
        heartbeat = self._context.heartbeat
        for report in heartbeat.reports.timely(time.monotonic()):
            if heartbeat.shares_state(report) and report.mode == "live" and report.state:
                self.learn(MissedChanges(report.state.answered))

    async def _query_gateways(self) -> None:
        context = self._context
        listed = context.view.clusters
        gateways = [
            (pool, gateway)
            for cluster in (() if listed is None else listed.clusters)
            if (pool := context.data_plane.local.links.get(cluster.id)) is not None
            for gateway in cluster.gateways
        ]
        if len(gateways) < 2:  # this gateway is one of them
            return
        generation = max(context.state.generation, self._told_until)
        sample = random.sample(gateways, min(len(gateways), _MAX_QUERIES))
        answers = await asyncio.gather(*(_query(*each, generation) for each in sample))
        if news := [answer for answer in answers if answer.generation > generation]:
            # A gateway that has restarted cannot name the apps, but another one may.
            best = max(news, key=lambda answer: (not answer.all_apps, answer.generation))
            self.learn(best)
            self._told_until = best.generation

    # ---- health ----

    def missing(self) -> Sequence[str]:
        """Return the reasons why the gateway is not ready."""
        return ("state: has missed changes, and cannot fetch them",) if self._is_behind else ()

    def findings(self) -> Iterator[Finding]:
        """Yield a finding while credentials are refused."""
        stale = self._published
        if stale is None:
            return
        if self._is_behind:
            why = "it has missed changes, and cannot fetch them"
            others = " The gateway is not ready."
        else:
            why = "it has been without the shared state for longer than access.max_staleness"
            others = ""
        if stale.all_apps:
            effect = "All apps get 503 there, because any of them may have been closed since."
        else:
            closed = ", as do apps that have been restricted since" if stale.apps else ""
            effect = f"Requests that need a credential get 503 there{closed}. Public apps work."
        yield Finding(STATE_STALE, {"why": why, "effect": effect + others})

    def with_deadline(self, findings: Iterable[Finding]) -> Iterator[Finding]:
        """Add to the findings of an outage the time from which credentials will be refused."""
        seconds = self._seconds_left()
        if seconds is None or self._published is not None:
            yield from findings
            return
        when = time.strftime("%Y-%m-%d %H:%M UTC", time.gmtime(time.time() + seconds))
        note = f"From {when}, passwords, keys and tokens are refused (access.max_staleness)."
        for finding in findings:
            yield replace(finding, effect_note=note) if finding.type.id in _OUTAGES else finding


async def _query(pool: PeerPool, gateway: GatewayAddress, generation: int) -> MissedChanges:
    try:
        async with asyncio.timeout(_TIMEOUT):
            return await pool.missed_changes(gateway, generation) or _NOTHING
    except TimeoutError:
        return _NOTHING
