"""Elects the gateway that observes the event sources and runs the outbox of each webhook."""

import asyncio
import time
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from functools import partial
from typing import Final

from smartgw.base.os import memory
from smartgw.control.api.models import parse_unix_time
from smartgw.control.context import Context
from smartgw.control.event_source import EventSource, Observation
from smartgw.features.webhooks.outbox import SUBJECTS_PER_FREEZE, Outbox
from smartgw.features.webhooks.problems import WEBHOOK_FAILING
from smartgw.features.webhooks.queue import SUMMARY, Queue, queue_bucket
from smartgw.features.webhooks.records import WEBHOOKS, Webhook, webhook_key
from smartgw.features.webhooks.sender import Sender
from smartgw.state.interface import StateUnavailable
from smartgw.state.jetstream import JetStreamError
from smartgw.state.lease import LEASE_TTL_SECONDS, LeaderLease
from smartgw.state.store import JetStreamStore
from smartgw.telemetry.problem import Finding, Severity, Subject
from smartgw_hosts.nats_client.client import NatsUnavailable
from smartgw_hosts.tasks import Tasks, wait_at_most

_TICK_SECONDS: Final = 1.0
_PAUSE_FACTOR: Final = 20.0
_MAX_PAUSE_SECONDS: Final = 10.0
"""The pause after observing is `_PAUSE_FACTOR` times its CPU time, up to this many seconds."""
_URGENT_PAUSE_SECONDS: Final = 0.02
"""The shortest pause after observing an urgent source."""
_PROBLEM_SECONDS: Final = 30.0
"""How long a failure lasts before it is reported as a problem."""

type _Snapshot = dict[EventSource, dict[str, Observation]]
"""What one audience can see, by source and subject."""


def with_changes(
    observed: dict[str, Observation], changes: Mapping[str, Observation | None], tenant: str | None
) -> dict[str, Observation]:
    """Return what an audience sees after some changes: the same object if none concerns it."""
    result = observed
    for subject, seen in changes.items():
        is_visible = seen is not None and tenant in seen.audience
        if not is_visible and subject not in observed:
            continue
        if result is observed:
            result = observed.copy()  # an outbox may still be reading it
        if seen is not None and is_visible:
            result[subject] = seen
        else:
            del result[subject]
    return result


class Dispatcher:
    """Runs on every gateway while webhooks exist. Only the holder of the lease does any work."""

    def __init__(
        self, context: Context, store: JetStreamStore, sources: Sequence[EventSource]
    ) -> None:
        config = context.settings.state
        self._context = context
        self._store = store
        self._sources = sources
        self._bucket = queue_bucket(store.requests, config.bucket)
        self._lease = LeaderLease(
            store.requests, config.bucket, config.replicas, context.heartbeat.name, key="webhooks"
        )
        self._sender = Sender(context)
        self._leading = Tasks()
        self._deliveries = Tasks()
        self._served: set[str] = set()
        self._outboxes: dict[Webhook, Outbox] = {}
        self._snapshots: dict[str | None, _Snapshot] = {}
        self._versions: dict[EventSource, tuple[object, set[str | None]]] = {}
        """The version and the audiences of each source when it was last observed."""
        self._errors: dict[str, tuple[float, str]] = {}
        """For each job that cannot use NATS, the Unix time of its first error, and the last one."""
        self._led_until = 0.0
        """The monotonic time at which this gateway last stopped leading."""
        self._urgent_change = asyncio.Event()
        self._has_news: dict[str, asyncio.Event] = {}
        """By webhook ID. Ends the pause of an outbox."""
        for source in sources:
            source.on_change.append(self._urgent_change.set)

    async def run(self) -> None:
        """Return once there are no webhooks, and their queues have been deleted."""
        await self._retry("lease", self._compete)
        self._errors.clear()

    async def _retry(self, name: str, job: Callable[[], Awaitable[None]]) -> None:
        try:
            while True:
                message = "internal error; see the log"
                with self._leading.guard("webhooks"):
                    try:
                        return await job()
                    except (NatsUnavailable, JetStreamError, StateUnavailable) as error:
                        message = str(error)
                since, _ = self._errors.get(name, (time.time(), ""))
                self._errors[name] = since, message
                await asyncio.sleep(_TICK_SECONDS)
        finally:
            self._errors.pop(name, None)

    async def _compete(self) -> None:
        while self._store.state.listed(WEBHOOKS.prefix):
            if await self._claim():
                leading = self._leading.once(self._retry("leader", self._lead), name="webhooks")
                try:
                    # After any gap in the lease, another gateway may have changed the queues.
                    while not leading.done() and self._lease.held and await self._renew():
                        await asyncio.wait([leading], timeout=_TICK_SECONDS)
                finally:
                    await self._leading.stop()
                    # Errors end with their jobs, which would hide a leader that keeps restarting.
                    self._errors.setdefault("resume", (time.time(), "delivery was interrupted"))
                    self._led_until = time.monotonic()
            elif time.monotonic() > self._led_until + 2 * LEASE_TTL_SECONDS:
                self._errors.pop("resume", None)  # another gateway has had time to take over
            await asyncio.sleep(_TICK_SECONDS)

    async def _claim(self) -> bool:
        is_informed = self._store.live and self._context.heartbeat.reporting
        is_leader = is_informed and await self._lease.claim()
        self._errors.pop("lease", None)
        return is_leader

    async def _renew(self) -> bool:
        """Renew the lease if possible, and return whether to keep leading.

        While the watch is interrupted, the leader uses the rest of its lease, because loading long
        queues again can take until the next interruption.
        """
        await self._claim()
        return self._lease.held and self._context.heartbeat.reporting

    async def _lead(self) -> None:
        await self._store.sync()
        await self._bucket.ensure(self._context.settings.state.replicas)
        if self._bucket.name not in self._context.nats.buckets:
            self._context.nats.buckets.append(self._bucket.name)
        try:
            # These include the queues of webhooks that were deleted while there was no leader.
            for key in await self._bucket.keys(f"*.{SUMMARY}") or ():
                self._start(key.partition(".")[0])
            while self._served or self._store.state.listed(WEBHOOKS.prefix):
                webhooks = list(self._store.state.listed_records(WEBHOOKS.prefix, Webhook))
                started = time.thread_time()
                before = self._snapshots
                self._snapshots = await self._observe(webhooks, self._sources)
                self._announce(webhooks, before)
                pause = min(_PAUSE_FACTOR * (time.thread_time() - started), _MAX_PAUSE_SECONDS)
                for webhook in webhooks:
                    self._start(webhook.id)
                self._errors.pop("leader", None)
                loaded = {webhook.id for webhook in self._outboxes}
                if all(webhook.id in loaded for webhook in webhooks):
                    self._errors.pop("resume", None)
                await self._observe_urgent(time.monotonic() + max(_TICK_SECONDS, pause))
        finally:
            self._snapshots = {}
            self._versions = {}
            await self._deliveries.stop()

    async def _observe_urgent(self, until: float) -> None:
        """Pause until a monotonic time, but pass on the changes of urgent sources at once."""
        urgent = [source for source in self._sources if source.is_urgent]
        while (seconds := until - time.monotonic()) > 0:
            await wait_at_most(self._urgent_change, seconds)
            if not self._urgent_change.is_set():
                return
            self._urgent_change.clear()
            started = time.thread_time()
            webhooks = list(self._store.state.listed_records(WEBHOOKS.prefix, Webhook))
            before = self._snapshots
            observed = await self._observe(webhooks, urgent)
            self._snapshots = before | {
                tenant: before.get(tenant, {}) | snapshot for tenant, snapshot in observed.items()
            }
            self._announce(webhooks, before)
            pause = min(_PAUSE_FACTOR * (time.thread_time() - started), _TICK_SECONDS)
            await asyncio.sleep(max(_URGENT_PAUSE_SECONDS, pause))

    def _announce(self, webhooks: list[Webhook], before: Mapping[str | None, _Snapshot]) -> None:
        """End the pause of each outbox for which an urgent source has changed."""
        for webhook in webhooks:
            old, new = before.get(webhook.tenant, {}), self._snapshots.get(webhook.tenant, {})
            changed = (source for source in new if new[source] is not old.get(source))
            if webhook.id in self._has_news and any(source.is_urgent for source in changed):
                self._has_news[webhook.id].set()

    async def _observe(
        self, webhooks: list[Webhook], sources: Sequence[EventSource]
    ) -> dict[str | None, _Snapshot]:
        snapshots: dict[str | None, _Snapshot] = defaultdict(dict)
        for source in sources:
            types = source.types
            audiences = {hook.tenant for hook in webhooks if any(map(hook.wants, types))}
            version = source.version(), audiences
            previous = self._versions.get(source)
            is_unchanged = version == previous
            self._versions[source] = version
            if is_unchanged or not audiences:
                for tenant in audiences:
                    snapshots[tenant][source] = self._snapshots[tenant][source]
                continue
            changes = source.changes()
            if changes is not None and previous is not None and previous[1] == audiences:
                for tenant in audiences:
                    before = self._snapshots[tenant][source]
                    snapshots[tenant][source] = with_changes(before, changes, tenant)
                continue
            observed = {tenant: snapshots[tenant].setdefault(source, {}) for tenant in audiences}
            count = 0
            async for observation in source.observe(audiences):
                if (count := count + 1) % SUBJECTS_PER_FREEZE == 0:
                    memory.freeze_growth()
                for tenant in audiences.intersection(observation.audience):
                    observed[tenant][observation.subject] = observation
        return snapshots

    def _start(self, webhook_id: str) -> None:
        if webhook_id not in self._served:
            self._served.add(webhook_id)
            serving = self._retry(webhook_id, partial(self._serve, webhook_id))
            task = self._deliveries.once(serving, name="webhook delivery")
            task.add_done_callback(lambda _: self._served.remove(webhook_id))

    async def _serve(self, webhook_id: str) -> None:
        """Run a webhook's outbox until the webhook is deleted, and then delete its queue."""
        key = webhook_key(webhook_id)
        await self._bucket.ensure(self._context.settings.state.replicas)  # it may have been lost
        queue = Queue(self._bucket, webhook_id)
        if (webhook := self._store.state.get(key, Webhook)) is not None:
            outbox = Outbox(queue, webhook.wants, partial(self._sender.send, webhook_id))
            await outbox.load()
            self._outboxes[webhook] = outbox
            self._has_news[webhook_id] = asyncio.Event()
            try:
                await self._run_outbox(webhook, outbox)
            finally:
                del self._outboxes[webhook], self._has_news[webhook_id]
                self._sender.forget(webhook_id)
        if key not in self._store.state.records:
            await queue.clear()

    async def _run_outbox(self, webhook: Webhook, outbox: Outbox) -> None:
        reconciled: _Snapshot = {}
        has_news = self._has_news[webhook.id]
        while self._lease.held and webhook.key in self._store.state.records:
            has_news.clear()
            for source, observed in self._snapshots.get(webhook.tenant, {}).items():
                if observed is not reconciled.get(source) and any(map(webhook.wants, source.types)):
                    reconciled[source] = observed
                    await outbox.reconcile(source, observed, time.time())
            # Each write costs an fsync, so the summary is stored only once per tick.
            until = time.monotonic() + _TICK_SECONDS
            has_more = True
            while has_more and self._lease.held and time.monotonic() < until:
                has_more = await outbox.deliver(time.time())
                if has_news.is_set():
                    break
            await outbox.store_summary()
            self._errors.pop(webhook.id, None)
            if not has_more:
                await wait_at_most(has_news, _TICK_SECONDS)

    def findings(self, now: float) -> Iterator[Finding]:
        """Yield at most three findings, however many webhooks fail. `now` is in Unix seconds."""
        since, error = min(self._errors.values(), default=(now, ""))
        if now - since >= _PROBLEM_SECONDS and self._store.live:
            facts = {
                "webhooks": "the webhooks, because their queue is unavailable",
                "error": error,
                "next": f"Check that NATS has a quorum, and that gateways may use the bucket "
                f"{self._bucket.name}.",
            }
            yield Finding(WEBHOOK_FAILING, facts)
        failing: dict[str, list[Webhook]] = defaultdict(list)
        for webhook, outbox in self._outboxes.items():
            began = outbox.summary.failing_since
            if began is not None and now - parse_unix_time(began) >= _PROBLEM_SECONDS:
                failing["platform" if webhook.tenant is None else "tenants"].append(webhook)
        for owner, (first, *others) in failing.items():
            facts = {
                "webhooks": f"webhook {first.id}" + (f" and {len(others)} more" if others else ""),
                "error": self._outboxes[first].summary.error or "",
                "next": "Fix the endpoint, or delete the webhook. See: smartgw webhooks list",
            }
            # A tenant must not be able to page the operator.
            severity = None if first.tenant is None else Severity.INFO
            yield Finding(WEBHOOK_FAILING, facts, Subject("webhooks", owner), severity)
