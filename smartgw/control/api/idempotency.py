"""Makes a write with an `Idempotency-Key` header happen once, however often it is sent.

A request takes its key with compare-and-swap, runs, and stores its response. A repeat on any
gateway waits for that response and returns it. If the first request ends without one, for example
in a crash, the history of the shared state shows whether the repeat can safely run instead.
"""

import asyncio
import hashlib
import json
import logging
import re
import time
from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Final
from urllib.parse import parse_qsl

from aiohttp import web
from pydantic import BaseModel

from smartgw.base.encryption import DecryptionError, Encryptor
from smartgw.control.api.idempotency_store import (
    RETENTION_SECONDS,
    Attempt,
    AttemptState,
    AttemptStore,
    Result,
    StoredAttempt,
)
from smartgw.control.api.operations import ApiRequest, Reply
from smartgw.control.api.resources import store_of
from smartgw.control.api.responses import ApiError, bad_parameter
from smartgw.control.api.services import ApiServices
from smartgw.proxy.auth.jwt import Role
from smartgw.settings.gateway import Settings
from smartgw.settings.keys import load_encryptor
from smartgw.state.buckets import BucketKind
from smartgw.state.interface import Authorship, ChangeRefused, StateUnavailable
from smartgw.state.jetstream import JetStreamError
from smartgw.state.keyvalue import KeyValue
from smartgw.state.kinds import describe_key
from smartgw_hosts.nats_client.client import NatsUnavailable
from smartgw_hosts.protocol.identity import Identity
from smartgw_hosts.protocol.strict_json import parse_object
from smartgw_hosts.tasks import Tasks, wait_at_most

HEADER: Final = "Idempotency-Key"
REPLAYED_HEADER: Final = "Idempotent-Replayed"
MAX_KEY_LENGTH: Final = 255
RENEWAL_SECONDS = 2.0
"""How often a running request rewrites its entry, to show that its gateway is alive."""
ABANDONED_SECONDS = 10.0
"""How long a repeat watches an unchanged entry before it concludes that the gateway is gone."""
MAX_TENANT_BYTES = 8 << 20
"""What one gateway stores for a tenant in a day, so that no customer can fill the disk."""
_SESSIONS: Final = frozenset(["(sessions)"])
_MAX_WAIT_SECONDS: Final = 25.0
_POLL_SECONDS: Final = 0.1
_MAX_CHECKED_WRITES: Final = 2_000
_STORE_ATTEMPTS: Final = 30
_KEY: Final = re.compile(rf"[ -~]{{1,{MAX_KEY_LENGTH}}}")
_UNAVAILABLE: Final = (NatsUnavailable, JetStreamError)

type Write = Callable[[], Awaitable[Reply | web.StreamResponse]]

_log = logging.getLogger(__name__)


def key_of_request(request: web.Request) -> str | None:
    """Return a request's idempotency key, or None. Raises ApiError."""
    keys = request.headers.getall(HEADER, ())
    if not keys:
        return None
    if len(keys) > 1 or not _KEY.fullmatch(keys[0]):
        message = f"must be given once, as 1 to {MAX_KEY_LENGTH} printable ASCII characters"
        raise bad_parameter(HEADER, f"{HEADER}: {message}")
    return keys[0]


def _digest(*parts: object) -> str:
    text = json.dumps(parts, sort_keys=True, default=sorted)
    return hashlib.sha256(text.encode()).hexdigest()


def _scoped(call: ApiRequest, key: str) -> str:
    """Return a digest of a key and its caller. A token's ID counts, because names are reused."""
    caller = call.service
    identity = (caller.role, caller.issuer, caller.subject, caller.session_id, caller.tokens[:1])
    return _digest(identity, call.tenants, key)


def _account(call: ApiRequest) -> frozenset[str] | None:
    """Return whose allowance a response counts against, or None for the platform.

    Anyone who can sign up at an issuer has a session, so all sessions share one allowance.
    """
    return _SESSIONS if call.service.role is Role.SESSION else call.tenants


def _encryptor(call: ApiRequest, key: str, settings: Settings) -> Encryptor:
    """Return what encrypts a caller's responses.

    The key is derived from the caller's API token, which no gateway stores. Other credentials can
    change between two attempts, so their responses get the installation's key, if it has one.
    """
    if not call.service.tokens and (shared := load_encryptor(settings)) is not None:
        return shared
    credential = call.request.headers["Authorization"].split()[-1]
    seed = bytes.fromhex(_digest("smartgw/idempotency/v1", credential, key))
    return Encryptor([Identity.from_seed(seed)])


def _fingerprint(call: ApiRequest) -> str:
    """Return a digest of what a request asks for, whatever its formatting and its `wait`."""
    request, body = call.request, call.body
    if isinstance(body, BaseModel):
        body = body.model_dump(mode="json", exclude_unset=True)
    elif isinstance(body, bytes):
        try:
            body = parse_object(body)
        except ValueError:
            body = hashlib.sha256(body).hexdigest()
    query = sorted(
        pair for pair in parse_qsl(request.rel_url.raw_query_string) if pair[0] != "wait"
    )
    conditions = (call.conditions.match, call.conditions.none_match)
    # A JWT with the same subject but fewer permissions must not be given the response.
    permissions = (call.service.permissions.granted, call.service.permissions.apps)
    return _digest(request.method, request.path, query, conditions, body, permissions)


def _result(reply: Reply, author: Authorship) -> Result:
    body = reply.body
    return Result(
        status=reply.status,
        body=body.model_dump(mode="json") if isinstance(body, BaseModel) else body,
        etag=reply.etag,
        headers=dict(reply.headers),
        generation=author.generation,
        unchanged_generations=author.unchanged_generations,
        tenants=author.tenants,
        effects=author.review.effects,
    )


def _replay(result: Result, author: Authorship) -> Reply:
    """Return a stored response, and let the call wait for the change that it describes."""
    author.generation = result.generation
    author.unchanged_generations = result.unchanged_generations
    author.tenants = result.tenants
    author.review.by_cause[""] = result.effects
    headers = result.headers | {REPLAYED_HEADER: "true"}
    return Reply(result.body, result.status, result.etag, headers)


def _changed_nothing(error: BaseException, author: Authorship) -> bool:
    if author.generation:
        return False
    if isinstance(error, StateUnavailable):
        return not error.sent
    return isinstance(error, ChangeRefused) or (isinstance(error, ApiError) and error.status < 500)


def _response_lost(why: str) -> ApiError:
    message = f"{why}; check what it created, and use a new {HEADER} if you still need the change"
    return ApiError(409, "idempotency_response_lost", message, parameter=HEADER)


class _Lease:
    """Holds a key while its request runs, and then stores the outcome."""

    def __init__(self, store: AttemptStore, attempt: Attempt, revision: int) -> None:
        self._store = store
        self._attempt = attempt
        self._revision = revision
        self._ended = asyncio.Event()

    def end(self, state: AttemptState, result: Result | None = None) -> None:
        self._attempt = self._attempt.model_copy(update={"state": state, "result": result})
        self._ended.set()

    async def hold(self) -> None:
        while not self._ended.is_set():
            await wait_at_most(self._ended, RENEWAL_SECONDS)
            if not self._ended.is_set():
                await self._write()
        for _ in range(_STORE_ATTEMPTS):
            if await self._write():
                return
            await asyncio.sleep(RENEWAL_SECONDS)
        _log.warning("API: cannot store the response to request %s", self._attempt.request_id)

    async def _write(self) -> bool:
        """Store the attempt, unless a repeat has taken the key. Return False to try again."""
        with suppress(*_UNAVAILABLE, DecryptionError):
            if revision := await self._store.write(self._attempt, self._revision):
                self._revision = revision
                return True
            # An earlier write may have been stored although its acknowledgment was lost.
            stored, revision = await self._store.read()
            if stored is None or stored.request_id != self._attempt.request_id:
                return True
            self._revision = revision
        return False


class IdempotentWrites:
    """Runs the writes that have an idempotency key."""

    def __init__(self, gateway: ApiServices) -> None:
        self._gateway = gateway
        self._tasks = Tasks()
        self._stored_bytes: Counter[frozenset[str]] = Counter()
        self._day_ends = 0.0

    async def run(
        self, call: ApiRequest, key: str, author: Authorship, write: Write
    ) -> Reply | web.StreamResponse:
        """Call `write`, or return what it returned for this key before. Raises ApiError."""
        settings, shared = self._gateway.settings, store_of(self._gateway)
        name = BucketKind.USAGE.bucket(settings.state.bucket)
        bucket = KeyValue(shared.requests, name, BucketKind.USAGE)
        store = AttemptStore(bucket, _encryptor(call, key, settings), _scoped(call, key))
        await shared.sync()
        try:
            await bucket.ensure(settings.state.replicas)
            taken = await self._take(call, store)
        except _UNAVAILABLE as error:
            raise StateUnavailable(f"cannot look up the {HEADER} ({error})") from None
        except DecryptionError:
            raise _response_lost(
                f"the response to the first request with this {HEADER} cannot be decrypted, for "
                "example because the encryption key has been rotated since"
            ) from None
        if isinstance(taken, Result):
            return _replay(taken, author)
        holding = self._tasks.once(taken.hold(), name="idempotency key")
        try:
            reply = await write()
            assert isinstance(reply, Reply)
        except BaseException as error:
            taken.end("refused" if _changed_nothing(error, author) else "interrupted")
            raise
        else:
            if author.dry_run:
                taken.end("refused")
            else:
                taken.end("done", _result(reply, author))
            return reply
        finally:
            # The caller gets the response even if NATS is too slow to store it.
            await asyncio.wait([holding], timeout=RENEWAL_SECONDS)
            if (account := _account(call)) is not None:
                self._stored_bytes[account] += store.size

    async def _take(self, call: ApiRequest, store: AttemptStore) -> _Lease | Result:
        """Take a key, or return the result of the request that had it."""
        fingerprint = _fingerprint(call)
        deadline = time.monotonic() + _MAX_WAIT_SECONDS
        while True:
            earlier, revision = await self._settled(store, fingerprint, deadline)
            if earlier is not None and earlier.result is not None:
                return earlier.result
            may_have_written = earlier is not None and earlier.state != "refused"
            # The other methods are safe to repeat by themselves.
            if earlier is not None and may_have_written and call.request.method == "POST":
                await self._refuse_if_written(earlier)
            self._check_allowance(_account(call))
            attempt = Attempt(
                state="running",
                fingerprint=fingerprint,
                request_id=call.request_id,
                revision=self._gateway.state.revision,
            )
            if revision := await store.write(attempt, revision):
                return _Lease(store, attempt, revision)
            await _pause(deadline)

    async def _settled(
        self, store: AttemptStore, fingerprint: str, deadline: float
    ) -> StoredAttempt:
        """Wait until no request is running with a key, and return its latest attempt."""
        watched_revision = 0
        watched_since = 0.0
        while True:
            attempt, revision = stored = await store.read()
            if attempt is None or attempt.state == "refused":
                return stored
            if attempt.fingerprint != fingerprint:
                message = f"this {HEADER} was used for a different request; use a new key"
                raise ApiError(422, "idempotency_key_reused", message, parameter=HEADER)
            if revision != watched_revision:
                watched_revision = revision
                watched_since = time.monotonic()
            is_abandoned = time.monotonic() - watched_since >= ABANDONED_SECONDS
            if attempt.state != "running" or is_abandoned:
                return stored
            await _pause(deadline)

    async def _refuse_if_written(self, earlier: Attempt) -> None:
        """Raise ApiError unless the history shows that an unfinished attempt stored nothing."""
        shared = store_of(self._gateway)
        await shared.sync()
        first_request = f"the first request with this {HEADER}"
        if not 0 <= shared.state.revision - earlier.revision <= _MAX_CHECKED_WRITES:
            raise _response_lost(f"{first_request} was interrupted, and may have been stored")
        for revision in range(earlier.revision + 1, shared.state.revision + 1):
            write = await shared.past_write(revision)
            if write and write.by and write.by.request_id == earlier.request_id:
                raise _response_lost(
                    f"{first_request} stored {describe_key(write.key)}, but was interrupted "
                    "before its response was saved"
                )

    def _check_allowance(self, account: frozenset[str] | None) -> None:
        now = time.monotonic()
        if now >= self._day_ends:
            self._day_ends = now + RETENTION_SECONDS
            self._stored_bytes.clear()
        if account is not None and self._stored_bytes[account] >= MAX_TENANT_BYTES:
            who = "sessions have" if account is _SESSIONS else "your tenant has"
            message = f"{who} stored too many responses today; omit the {HEADER}"
            headers = {"Retry-After": str(int(self._day_ends - now) + 1)}
            raise ApiError(429, "rate_limited", message, headers=headers)


async def _pause(deadline: float) -> None:
    """Give another request time to finish. Raises ApiError after the deadline."""
    if time.monotonic() >= deadline:
        message = f"a request with this {HEADER} is still in progress; try again"
        raise ApiError(409, "idempotency_in_progress", message, headers={"Retry-After": "1"})
    await asyncio.sleep(_POLL_SECONDS)
