"""A client for a JetStream key-value bucket, built on NATS request-reply.

A request fails when it times out or its connection is lost. The key-value API of nats-py is not
used, because it does not support atomic batches.
"""

import asyncio
import contextlib
import json
import re
import secrets
from collections.abc import Callable, Collection, Mapping
from typing import Any

from smartgw.state import jetstream
from smartgw.state.buckets import BucketKind
from smartgw.state.config_state import KeyValueEntry
from smartgw.state.jetstream import Bucket, JetStreamError
from smartgw.state.problems import SHORT_OF_CPU
from smartgw_hosts.nats_client.client import NatsClient, NatsUnavailable
from smartgw_hosts.nats_client.queue import Delivery

MAX_PENDING_REQUESTS = 10_000
"""The maximum number of requests in flight."""
_TIMEOUT_STEPS = 8
_NO_RESPONDERS = re.compile(rb"NATS/1\.0 503\b")


class ResponseLost(NatsUnavailable):
    """The request was sent but got no response, so it may or may not have been processed."""


class ResponseOverdue(ResponseLost):
    """No response was read, while this process was too busy to tell whether NATS is at fault."""


class NoResponders(NatsUnavailable):
    """The subject has no subscribers, so the request was not processed."""


class NatsRequester:
    """Sends requests over a NATS client. Create it before starting the client.

    `inbox` is this gateway's reply subject. Its NATS user must be allowed to subscribe to
    `<inbox>.>`.
    """

    def __init__(self, nats: NatsClient, inbox: str) -> None:
        self._nats = nats
        # The random token keeps another process with the same name from receiving our responses.
        self._prefix = f"{inbox}.{secrets.token_hex(8)}."
        self._pending: dict[str, asyncio.Future[Delivery]] = {}
        self._count = 0
        nats.subscribe_raw(f"{self._prefix}*", self._on_response, MAX_PENDING_REQUESTS)

    @property
    def server_version(self) -> str:
        return self._nats.server_version

    async def request(
        self, subject: str, payload: bytes = b"", *, headers: bytes = b"", timeout: float = 2.0
    ) -> Delivery:
        """Send a request and return the response.

        Raises:
            ResponseLost: No response arrived.
            NoResponders: The subject has no subscribers.

        If the request cannot be sent, their base class is raised instead.
        """
        if len(self._pending) >= MAX_PENDING_REQUESTS:
            raise NatsUnavailable("too many NATS requests are pending")
        self._count += 1
        reply = f"{self._prefix}{self._count}"
        future = asyncio.get_running_loop().create_future()
        self._pending[reply] = future
        try:
            if not self._nats.publish(subject, payload, reply=reply, headers=headers):
                raise NatsUnavailable("no connection to NATS")
            delivery = await _await_response(future, timeout)
        finally:
            del self._pending[reply]
        if _NO_RESPONDERS.match(delivery.headers):
            raise NoResponders("no responders for the subject")
        return delivery

    def fail_pending(self) -> None:
        """Fail all pending requests after the connection is lost."""
        for future in self._pending.values():
            if not future.done():
                future.set_exception(ResponseLost("the connection to NATS was lost"))

    def _on_response(self, delivery: Delivery) -> None:
        future = self._pending.get(delivery.subject)
        if future is not None and not future.done():
            future.set_result(delivery)


async def _await_response(response: asyncio.Future[Delivery], timeout: float) -> Delivery:
    """Wait for a response, not counting the time in which the event loop could not read it.

    Each step counts only with its planned length. Raises ResponseLost.
    """
    clock = asyncio.get_running_loop().time
    started = clock()
    try:
        for _ in range(_TIMEOUT_STEPS):
            await asyncio.wait((response,), timeout=timeout / _TIMEOUT_STEPS)
            if response.done():
                return response.result()
    finally:
        if not response.cancel():
            response.exception()  # a canceled caller has no use for it
    if (elapsed := clock() - started) > 2 * timeout:
        raise ResponseOverdue(f"{SHORT_OF_CPU}, and has read no response in {elapsed:.0f} s")
    raise ResponseLost(f"no response within {timeout:g} s")


class KeyValue:
    """A client for the bucket `name`. All methods may raise NatsUnavailable or JetStreamError.

    Args:
        kind: Determines the bucket's retention if it has to be created.
        timeout: Seconds to wait for each response.
        guard: Given a request's subject, returns a context manager that may translate errors.
    """

    def __init__(
        self,
        requests: NatsRequester,
        name: str,
        kind: BucketKind = BucketKind.STATE,
        *,
        timeout: float = 2.0,
        guard: Callable[[str], contextlib.AbstractContextManager[object]] = contextlib.nullcontext,
    ) -> None:
        self.name = name
        self._requests = requests
        self._kind = kind
        self.timeout = timeout
        self._guard = guard

    async def info(self) -> Bucket:
        """Return the properties of the bucket, which must exist."""
        return self._parse(await self.call(jetstream.bucket_info_subject(self.name)))

    async def find(self) -> Bucket | None:
        """Return the properties of the bucket, or None if it does not exist."""
        response = await self.describe()
        return self._parse(response) if response else None

    async def describe(self, **options: object) -> dict[str, Any]:
        """Return the stream information, which is empty if the bucket does not exist."""
        request = json.dumps(options).encode() if options else b""
        subject = jetstream.bucket_info_subject(self.name)
        return await self.call(subject, request, tolerate={jetstream.NOT_FOUND})

    async def create(self, replicas: int, *, after_revision: int = 0) -> Bucket | None:
        """Create the bucket. Return None if it already exists with a different configuration.

        The first write gets the revision `after_revision` + 1.
        """
        request = jetstream.create_bucket_request(self.name, replicas, self._kind, after_revision)
        with self._guard(request[0]):
            jetstream.check_server_version(self._requests.server_version)
        response = await self.call(*request, tolerate={jetstream.IN_USE})
        return self._parse(response) if response else None

    async def ensure(self, min_replicas: int) -> Bucket:
        """Return the bucket. If it is missing, create it with the state bucket's replica count.

        A bucket that is first needed after machines have joined must not depend on one of them.
        """
        if bucket := await self.find():
            return bucket
        state = await KeyValue(self._requests, self.name.removesuffix(self._kind.suffix)).find()
        replicas = max(min_replicas, state.replicas if state else 1)
        # Another gateway or an operator may create it first.
        return await self.create(replicas) or await self.info()

    async def update(self, description: Mapping[str, Any], **changes: object) -> Bucket:
        """Change the stream's configuration. `description` is the result of `describe`."""
        config = json.dumps(description["config"] | changes, separators=(",", ":"))
        subject = f"$JS.API.STREAM.UPDATE.{jetstream.stream(self.name)}"
        return self._parse(await self.call(subject, config.encode()))

    def _parse(self, description: Mapping[str, Any]) -> Bucket:
        with self._guard(jetstream.bucket_info_subject(self.name)):
            return jetstream.parse_bucket_info(description)

    async def keys(self, pattern: str = ">") -> list[str] | None:
        """Return the keys that match a subject pattern, or None if the bucket does not exist.

        Each key that exists throughout the call is listed once.
        """
        prefix = jetstream.subject(self.name, "")
        keys: dict[str, None] = {}
        offset = 0
        while page := await self.describe(subjects_filter=prefix + pattern, offset=offset):
            subjects = page.get("state", {}).get("subjects") or ()
            listed = dict.fromkeys(subject.removeprefix(prefix) for subject in subjects)
            # A key that expires moves the later ones forward, so only an overlap rules out a gap.
            if offset and keys.keys().isdisjoint(listed):
                offset //= 2
                continue
            keys |= listed
            if not listed or offset + len(listed) >= page.get("total", 0):
                return list(keys)
            offset += len(listed) - 1
        return None

    async def get(self, key: str) -> KeyValueEntry | None:
        """Return the current entry of a key, or None if the key has no value."""
        entry, _ = await self.last_write(key)
        return None if entry is None or entry.value is None else entry

    async def last_write(self, key: str) -> tuple[KeyValueEntry | None, float]:
        """Like `get`, but also return a deletion, and the Unix time of the write's expiry."""
        subject = jetstream.direct_get_subject(self.name, key)
        with self._guard(subject):
            delivery = await self._requests.request(subject, timeout=self.timeout)
            return jetstream.last_write(key, delivery.payload, delivery.headers)

    async def put(
        self,
        key: str,
        value: bytes,
        headers: bytes = b"",
        *,
        prefix: str = "",
        tolerate: Collection[int] = (),
    ) -> int:
        """Write a value and return its revision, or 0 if it fails with an error code in `tolerate`.

        Args:
            headers: From `jetstream.put_headers` or `jetstream.delete_headers`.
            prefix: `Bucket.write_prefix`, if the bucket may be a mirror.
        """
        subject = prefix + key if prefix else jetstream.subject(self.name, key)
        response = await self.call(subject, value, headers, tolerate=tolerate)
        revision = response.get("seq") if response or not tolerate else 0
        if type(revision) is not int:
            raise JetStreamError(0, "JetStream acknowledged the write without a revision")
        return revision

    async def call(
        self,
        subject: str,
        payload: bytes = b"",
        headers: bytes = b"",
        *,
        tolerate: Collection[int] = (),
    ) -> dict[str, Any]:
        """Send a request. Return the response, which is empty for an error code in `tolerate`."""
        with self._guard(subject):
            delivery = await self._requests.request(
                subject, payload, headers=headers, timeout=self.timeout
            )
            try:
                return jetstream.parse_response(delivery.payload)
            except JetStreamError as error:
                if error.code in tolerate:
                    return {}
                raise
