"""The event queues in JetStream.

A webhook has one key for each subject, which holds both the last reported state and the undelivered
events, so that a single write updates both. Limits apply to each webhook, never to the bucket, so
that webhooks cannot evict each other's events.
"""

import asyncio
import hashlib
from collections.abc import Mapping
from typing import Any, Final, NamedTuple

from pydantic import Field

from smartgw.control.api.models import Model, Time
from smartgw.state import jetstream
from smartgw.state.buckets import BucketKind
from smartgw.state.keyvalue import KeyValue, NatsRequester

MAX_EVENTS_PER_SUBJECT: Final = 8
_MAX_ENTRY_BYTES: Final = 32_000
_CONCURRENT_READS: Final = 32
_DELETION_TTL: Final = {"Nats-TTL": "60s"}
"""Nothing watches the bucket, so deletion markers have no use."""
SUMMARY: Final = "summary"
"""The name of the key with a `WebhookDelivery`. It is written first and deleted last."""


class WebhookDelivery(Model):
    """How the delivery of a webhook's events is going."""

    pending: int = Field(default=0, description="The number of undelivered events.")
    dropped: int = Field(default=0, description="Events that expired or did not fit in the queue.")
    last_success_at: Time | None = None
    failing_since: Time | None = Field(default=None, description="Null unless a retry is pending.")
    error: str | None = Field(default=None, examples=["the endpoint responded with 500"])


class Event(Model):
    """An undelivered event. `time` is in Unix seconds."""

    id: str
    type: str
    time: float
    data: Mapping[str, Any]


class Failure(NamedTuple):
    """Why an attempt failed, and for how many seconds the endpoint wants no request at all."""

    error: str
    pause: float = 0.0


class Entry(Model):
    """The last reported `Observation` of a subject, and its undelivered events, oldest first."""

    source: str
    subject: str
    state: str
    reason: str
    identity: Mapping[str, Any]
    remember_until: float = 0.0
    is_final: bool = False
    events: tuple[Event, ...] = ()

    @property
    def name(self) -> str:
        """The last part of the entry's key."""
        return hashlib.sha256(f"{self.source} {self.subject}".encode()).hexdigest()[:32]

    def without_oldest(self) -> Entry:
        return self.model_copy(update={"events": self.events[1:]})

    def trimmed(self) -> Entry:
        """Return the entry within its limits. The newest event always stays."""
        entry = self
        while len(entry.events) > MAX_EVENTS_PER_SUBJECT or (
            len(entry.events) > 1 and len(entry.model_dump_json().encode()) > _MAX_ENTRY_BYTES
        ):
            entry = entry.without_oldest()
        return entry


def queue_bucket(requests: NatsRequester, state_bucket: str) -> KeyValue:
    return KeyValue(requests, BucketKind.WEBHOOKS.bucket(state_bucket), BucketKind.WEBHOOKS)


class Queue:
    """The keys of one webhook. All methods may raise NatsUnavailable or JetStreamError."""

    def __init__(self, bucket: KeyValue, webhook_id: str) -> None:
        self._bucket = bucket
        self._prefix = f"{webhook_id}."
        self._revisions: dict[str, int] = {}

    async def summary(self) -> WebhookDelivery:
        value = await self._read(SUMMARY)
        return WebhookDelivery.model_validate_json(value) if value else WebhookDelivery()

    async def entries(self) -> list[Entry]:
        keys = await self._bucket.keys(f"{self._prefix}*") or ()
        names = list({key.removeprefix(self._prefix) for key in keys} - {SUMMARY})
        entries: list[Entry] = []
        for start in range(0, len(names), _CONCURRENT_READS):
            reads = map(self._read, names[start : start + _CONCURRENT_READS])
            entries += map(Entry.model_validate_json, filter(None, await asyncio.gather(*reads)))
        return entries

    async def put(self, name: str, value: Model) -> None:
        """Write a key. Fails if another gateway has changed the value that this one has seen."""
        headers = jetstream.put_headers(key_revision=self._revisions.get(name))
        self._revisions[name] = await self._bucket.put(
            self._prefix + name, value.model_dump_json().encode(), headers
        )

    async def delete(self, name: str) -> None:
        if (revision := self._revisions.pop(name, None)) is not None:
            info = await self._bucket.info()
            expiry = _DELETION_TTL if info.expires_deletions else {}
            headers = jetstream.delete_headers(info, expiry, key_revision=revision)
            await self._bucket.put(self._prefix + name, b"", headers)

    async def clear(self) -> None:
        for entry in await self.entries():
            await self.delete(entry.name)
        await self._read(SUMMARY)
        await self.delete(SUMMARY)

    async def _read(self, name: str) -> bytes | None:
        # Unlike a direct get, this request is never answered by a replica that lags behind.
        request = jetstream.past_write_request(self._bucket.name, 1, self._prefix + name)
        missing = (jetstream.NOT_FOUND, jetstream.NO_MESSAGE)
        if not (response := await self._bucket.call(*request, tolerate=missing)):
            return None
        write = jetstream.parse_past_write(self._bucket.name, response)
        if write.value is not None:
            self._revisions[name] = write.revision
        return write.value
