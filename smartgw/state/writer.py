"""Sends writes to the JetStream bucket, and finds out whether they were stored."""

import asyncio
import random
import secrets
import time
from collections.abc import Container
from dataclasses import dataclass
from typing import Final

from smartgw.state import jetstream
from smartgw.state.config_state import (
    ConfigState,
    StateChange,
    Stored,
)
from smartgw.state.interface import (
    Authorship,
    PastWrite,
    StateUnavailable,
)
from smartgw.state.jetstream import JetStreamError
from smartgw.state.keyvalue import KeyValue, NatsRequester, ResponseLost
from smartgw.state.kinds import encode, kind_at
from smartgw.state.view import PAUSE_KEY, StateCache
from smartgw.state.watcher import BucketFollower
from smartgw_hosts.nats_client.client import NatsClient, NatsUnavailable

RESPONSE_TIMEOUT: Final = 2.0
"""The timeout in seconds for the response to a single write."""
RESTART_SECONDS: Final = 3.0
"""How long it takes to watch the bucket again after NATS has restarted, as to open its port."""
_MAX_CONCURRENT_WRITES: Final = 32
"""The limit on concurrent writes, so that response times do not include a long queue."""
_MAX_CONCURRENT_READS: Final = 128
"""The limit on concurrent reads of past writes, whose responses all fit in the client's queue."""
CONFLICT_RETRY_DELAY: Final = 0.02
"""Seconds to let a concurrent write to the same key complete before retrying."""
CONFIRMATION_POLLS: Final = 20
"""How many times the bucket is read, within one response timeout, to find out whether a write whose
response was lost took effect.
"""
_MAX_UNACKED_BYTES: Final = 512 << 10
"""Bytes of a batch to send before waiting for an acknowledgment. The client buffers 1 MiB."""


@dataclass(slots=True)
class WriteProgress:
    """The progress of a change. Once `sent` is true, it may be stored even if the call fails.

    `deleted_at` is the revision that a rejection has named. For a key without a record, that is its
    deletion marker, which the next attempt must expect.
    """

    sent: bool = False
    deleted_at: int = 0
    checking_seconds: float = 0.0


class BucketWriter:
    """Delivers writes that `JetStreamStore` has validated, and waits until `view` has them.

    `writes` counts the writes that NATS has acknowledged.
    """

    def __init__(
        self,
        nats: NatsClient,
        requests: NatsRequester,
        bucket: str,
        follower: BucketFollower,
        view: StateCache,
    ) -> None:
        self._nats = nats
        self._requests = requests
        self._name = bucket
        self._follower = follower
        self._view = view
        self._kv = KeyValue(requests, bucket, timeout=RESPONSE_TIMEOUT)
        self._send_slots = asyncio.Semaphore(_MAX_CONCURRENT_WRITES)
        self._read_slots = asyncio.Semaphore(_MAX_CONCURRENT_READS)
        self.writes = 0

    async def _send(
        self, key: str, value: bytes, headers: bytes, change: StateChange, progress: WriteProgress
    ) -> int:
        """Write a change's last record, and return its revision once it is applied locally."""
        before, bucket = self._view.entry_at(key), self._follower.bucket
        assert bucket is not None, "the bucket must be read before it can be written to"
        try:
            async with self._send_slots:
                progress.sent = True
                revision = await self._kv.put(key, value, headers, prefix=bucket.write_prefix)
        except ResponseLost as error:
            # The write may have been stored, in which case the watcher will receive it.
            confirmed = await self._wait_for_write(
                key, change, 0 if before is None else before.revision
            )
            if confirmed is None:
                raise StateUnavailable(str(error), sent=True) from None
            return confirmed
        except NatsUnavailable:
            progress.sent = False
            raise
        except JetStreamError as rejection:
            # A malformed response does not show whether the write was stored.
            progress.sent = not rejection.code
            raise
        self.writes += 1
        await self._view.wait_until_applied(revision, RESPONSE_TIMEOUT)
        return revision

    async def _wait_for_write(self, key: str, change: StateChange, base: int) -> int | None:
        for _ in range(CONFIRMATION_POLLS):
            await asyncio.sleep(RESPONSE_TIMEOUT / CONFIRMATION_POLLS)
            if self._view.state.effective_change(change):
                continue
            existing = self._view.state.records.get(key)
            if existing is None and not self._follower.fault:
                return self._view.state.revision
            if isinstance(existing, Stored) and existing.revision > base:
                return existing.revision
        return None

    async def _allow_batches(self) -> None:
        """Enable atomic batches on the bucket. Raises StateUnavailable."""
        try:
            if await self._follower.allow_batches():
                return
            reason = "upgrade nats-server"
        except (NatsUnavailable, JetStreamError) as error:
            reason = (
                f"set allow_atomic on the stream KV_{self._name}; the gateway failed to set it "
                f"({error})"
            )
        raise StateUnavailable(f"the bucket does not support atomic batches: {reason}")

    async def send_batch(
        self,
        before: ConfigState,
        change: StateChange,
        author: Authorship | None,
        progress: WriteProgress,
        *,
        seen: int | None,
        trimmed: Container[str],
    ) -> int:
        """Write a change atomically, and return its last revision once it is applied locally.

        Args:
            seen: The revision that the bucket must still have. If it is None, only the changed
                records must be as they are in `before`.
            trimmed: The keys that lose the versions which `Kind.history` does not keep.
        """
        if len(change) > 1:
            await self._allow_batches()
        bucket, batch, unconfirmed = self._follower.bucket, secrets.token_hex(12), 0
        assert bucket is not None, "the bucket must be read before it can be written to"
        for position, (key, record) in enumerate(change.items(), 1):
            existing, last = before.records.get(key), position == len(change)
            replaces = 0 if existing is None else existing.revision
            value = b"" if record is None else encode(record)
            retention = jetstream.retention_headers(
                bucket, kind_at(key).history, is_deletion=record is None
            )
            headers = jetstream.put_headers(
                jetstream.DELETION if record is None else {},
                retention if key in trimmed else {},
                jetstream.history_headers(replaces, author if last else None),
                jetstream.batch_headers(batch, position, len(change)),
                key_revision=(replaces or progress.deleted_at) if seen is None else None,
                bucket_revision=seen if position == 1 else None,
            )
            if last:
                break
            subject = f"{bucket.write_prefix}{key}"
            unconfirmed += len(subject) + len(headers) + len(value)
            if position == 1 or unconfirmed > _MAX_UNACKED_BYTES:
                unconfirmed = 0
                delivery = await self._requests.request(subject, value, headers=headers)
                if delivery.payload:  # the payload is empty on success
                    jetstream.parse_response(delivery.payload)
                    raise StateUnavailable("NATS does not accept batches; upgrade nats-server")
            elif not self._nats.publish(subject, value, headers=headers):
                raise NatsUnavailable("no connection to NATS")
        return await self._send(key, value, headers, change, progress)

    async def sync(self) -> None:
        """Wait until all earlier writes have been received."""
        if not self._follower.fault:
            await self._follower.wait_for_revision((await self._follower.kv.info()).revision)

    async def catch_up(self, rejection: JetStreamError) -> int:
        """Wait for the write that caused a conflict. Return its revision, or 0 if it is unknown."""
        if rejection.last_revision is not None:
            await self._follower.wait_for_revision(rejection.last_revision)
            return rejection.last_revision
        if rejection.code not in jetstream.WRONG_SEQUENCE:
            raise rejection
        # A NATS cluster reports no revision while the other write is still replicating.
        await asyncio.sleep(CONFLICT_RETRY_DELAY * random.uniform(0.5, 1.5))
        await self.sync()
        return 0

    async def request_pause(self) -> int:
        """Ask all other writers to pause, and return the revision of that request."""
        headers = jetstream.put_headers(jetstream.DELETION)
        return await self._send(
            key=PAUSE_KEY,
            value=b"",
            headers=headers,
            change={PAUSE_KEY: None},
            progress=WriteProgress(),
        )

    async def probe(self, *, store: bool) -> None:
        """Send a write that changes no record. Raises NatsUnavailable or JetStreamError.

        Unless `store` is true, it has a condition that never holds. The bucket's leader then has
        to receive it, but rejects it.
        """
        bucket = self._follower.bucket
        assert bucket is not None, "the bucket must be read before it can be written to"
        await self._kv.put(
            PAUSE_KEY,
            b"",
            jetstream.put_headers(jetstream.DELETION, key_revision=None if store else 1 << 62),
            prefix=bucket.write_prefix,
            tolerate=jetstream.WRONG_SEQUENCE,
        )

    @property
    def may_be_restarting(self) -> bool:
        """Whether the bucket has only just become unavailable."""
        follower = self._follower
        if not follower.fault or follower.lost_at is None:
            return False
        return time.monotonic() < follower.lost_at + RESTART_SECONDS

    async def wait_for_restart(self) -> None:
        """Give the bucket's server a moment to restart."""
        while self.may_be_restarting:  # noqa: ASYNC110
            await asyncio.sleep(CONFLICT_RETRY_DELAY)

    async def wait_for_pause(self, own_pause: int = 0) -> None:
        """Wait for another writer's current pause request to end, but not for any later request."""
        pause = self._view.pause_revision
        while pause not in (0, own_pause) and self._view.pause_revision == pause:  # noqa: ASYNC110
            await asyncio.sleep(CONFLICT_RETRY_DELAY)

    async def past_write(self, revision: int, key: str | None = None) -> PastWrite | None:
        """See `StateStore.past_write`."""
        subject, request = jetstream.past_write_request(self._name, revision, key)
        try:
            async with self._read_slots:
                return jetstream.parse_past_write(self._name, await self._kv.call(subject, request))
        except (NatsUnavailable, JetStreamError) as error:
            if isinstance(error, JetStreamError) and error.code == jetstream.NO_MESSAGE:
                return None
            raise StateUnavailable(self._follower.fault or f"{subject}: {error}") from None
