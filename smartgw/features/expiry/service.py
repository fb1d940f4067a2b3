"""Deletes what is due. Every gateway tries, and the store lets only one of them succeed."""

import logging
import secrets
import time
from contextlib import suppress
from functools import partial
from itertools import islice
from typing import Final

from pydantic import TypeAdapter, ValidationError

from smartgw.base.os import memory
from smartgw.base.permissions import UNRESTRICTED
from smartgw.control.api.responses import ApiError
from smartgw.control.context import Context
from smartgw.control.health.changes import ReportedChange
from smartgw.features.apps.deleted import AppDeletions
from smartgw.features.apps.records import App
from smartgw.features.expiry.decision import RETRY_SECONDS, Cause, first_check, judge, plan_expiry
from smartgw.features.expiry.events import ACTION
from smartgw.features.expiry.schedule import Schedule
from smartgw.features.expiry.uptime import TICK_SECONDS, Uptime
from smartgw.state import jetstream
from smartgw.state.buckets import BucketKind
from smartgw.state.config_state import ConfigState, Stored
from smartgw.state.interface import (
    BY_GATEWAY,
    ChangeOwners,
    ChangeRefused,
    Committed,
    Conflict,
    Intent,
    StateUnavailable,
)
from smartgw.state.jetstream import JetStreamError
from smartgw.state.keyvalue import KeyValue
from smartgw.state.store import JetStreamStore
from smartgw_hosts.nats_client.client import NatsUnavailable

_UPTIME_KEY: Final = f"{BucketKind.USAGE.transient}.uptime"
"""Backups omit the key, so the time before a rebuild counts as a gap."""
_BATCH_SIZE: Final = 50
"""Few enough that the answers about their visits are still true when the last one is deleted."""
_REMOVALS_PER_TRIM: Final = 100
_PAUSE_SECONDS: Final = 5.0
_AUTHOR: Final = "expiry"
_OUTDATED: Final = "its expires_at had passed before it was last restored or changed"

_log = logging.getLogger(__name__)


class Expirer:
    """Keeps a schedule of the apps and links that can expire.

    Attributes:
        overdue: Why each app that should have expired still exists, by the key of its record.
    """

    def __init__(self, context: Context, store: JetStreamStore, deletions: AppDeletions) -> None:
        self.overdue: dict[str, str] = {}
        self._context = context
        self._store = store
        self._deletions = deletions
        self._schedule = Schedule()
        self._uptime = Uptime()
        self._removed = 0
        self._next_tick = self._paused_until = 0.0
        """Monotonic times."""

    def note(self, state: ConfigState, key: str) -> None:
        """Schedule a record that has changed."""
        self.overdue.pop(key, None)
        if key in self._schedule.times and key not in state.records:
            self._removed += 1
        self._schedule.set(key, first_check(state.stored(key)))

    def release_memory(self) -> None:
        """Return what many removed records have freed, which the allocator would keep."""
        if self._removed >= _REMOVALS_PER_TRIM:
            self._removed = 0
            memory.trim_heap()

    def has_work(self, now: float) -> bool:
        """Return whether to call `run` at a monotonic time."""
        if not self._schedule.times or now < self._paused_until or not self._store.live:
            return False
        return now >= self._next_tick or self._schedule.is_due(time.time())

    async def run(self) -> None:
        """Note the time, and delete all that is due."""
        try:
            while await self._run_batch():
                pass
        except (StateUnavailable, NatsUnavailable, JetStreamError) as error:
            _log.debug("nothing expires for now: %s", error)
            self._paused_until = time.monotonic() + _PAUSE_SECONDS

    async def _run_batch(self) -> bool:
        """Return whether anything was due."""
        now = await self._note_time()
        keys = [*islice(self._schedule.postpone_due(now, now + RETRY_SECONDS), _BATCH_SIZE)]
        if not keys:
            return False
        await self._store.sync()
        state = self._store.state
        apps = filter(None, (state.get(key, App) for key in keys))
        quiet = await self._context.visits.quiet_seconds(
            [app.app_id for app in apps if app.expire_after is not None]
        )
        for key in keys:
            stored = state.stored(key)
            if stored is None or stored != self._store.state.stored(key):
                continue  # `note` schedules it again
            if isinstance(app := stored.record, App):
                verdict = judge(state, stored, self._uptime, quiet.get(app.app_id), now)
                if verdict.cause is not None:
                    await self._expire(key, stored, verdict.cause)
                    continue
                self.overdue.pop(key, None)
                if verdict.is_outdated:
                    self.overdue[key] = _OUTDATED
                self._schedule.set(key, verdict.next_check)
            elif now < (settled := self._uptime.settles_at(stored.time)):
                self._schedule.set(key, settled)
            else:
                with suppress(Conflict, ChangeRefused):
                    await self._store.delete(key, stored.revision, intent=BY_GATEWAY)
        return True

    async def _note_time(self) -> float:
        """Bring the uptime up to the present, and return the Unix time that it covers."""
        now, known = time.time(), self._uptime
        if time.monotonic() < self._next_tick and known.at(now).gaps == known.gaps:
            return now
        config, codec = self._context.settings.state, TypeAdapter(Uptime)
        name = BucketKind.USAGE.bucket(config.bucket)
        bucket = KeyValue(self._store.requests, name, BucketKind.USAGE)
        await bucket.ensure(config.replicas)
        entry = await bucket.get(_UPTIME_KEY)
        stored = Uptime()
        with suppress(ValidationError):
            stored = codec.validate_json((entry and entry.value) or b"")
        now = time.time()
        uptime = stored.at(now)
        headers = jetstream.put_headers(key_revision=entry.revision if entry else 0)
        # If another gateway was first, the next tick reads what that one has noted.
        await bucket.put(
            _UPTIME_KEY, codec.dump_json(uptime), headers, tolerate=jetstream.WRONG_SEQUENCE
        )
        self._uptime = uptime
        self._next_tick = time.monotonic() + TICK_SECONDS
        if now < known.noted - TICK_SECONDS:  # the schedule has times of the wrong clock
            for key in [*self._schedule.times]:
                self.note(self._store.state, key)
        return now

    async def _expire(self, key: str, stored: Stored, cause: Cause) -> None:
        plan = partial(plan_expiry, self._deletions, stored)
        try:
            committed = await self._store.commit(plan, Intent(None, purges_credentials=True))
        except (ApiError, ChangeRefused, Conflict) as error:
            if self._store.state.stored(key) == stored:
                self.overdue[key] = error.message if isinstance(error, ApiError) else str(error)
            return
        if committed.change:
            assert isinstance(stored.record, App)
            self._report(stored.record, cause, committed)

    def _report(self, app: App, cause: Cause, committed: Committed) -> None:
        context = self._context
        facts = {"app_id": app.app_id, "tenant": app.effective_tenant, "reason": cause}
        change = ReportedChange(
            gateway=context.settings.gateway,
            cluster=context.settings.cluster,
            time=time.time(),
            request_id=secrets.token_hex(16),
            author=_AUTHOR,
            action=ACTION,
            subject=app.app_id,
            before={**facts, "labels": dict(app.labels)},
            generation=committed.generation,
        )
        owners = ChangeOwners({app.effective_tenant}, {app.app_id})
        records = {
            key: (committed.before.record(key), new) for key, new in committed.change.items()
        }
        context.changes.record(change.with_owners(owners, UNRESTRICTED), records)
        context.audit.event(ACTION, {**facts, "generation": committed.generation})
