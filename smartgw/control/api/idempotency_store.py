"""Stores what became of each idempotency key, where every gateway can read it.

The entries are among the short-lived keys of the usage bucket, so they add no generation and no
history, are left out of backups, and expire by themselves. They are encrypted, because a response
can contain a secret.
"""

import zlib
from typing import Any, Final, Literal, NamedTuple

from pydantic import BaseModel

from smartgw.base.encryption import DecryptionError, Encryptor
from smartgw.state import jetstream
from smartgw.state.buckets import BucketKind
from smartgw.state.effects import Effect
from smartgw.state.keyvalue import KeyValue

RETENTION_SECONDS: Final = 86_400
_PART_BYTES: Final = 48_000
"""With its headers, a part stays below the 64 KiB that NATS accepts."""
_TTL: Final = {"Nats-TTL": f"{RETENTION_SECONDS}s"}

AttemptState = Literal["running", "done", "refused", "interrupted"]


class Result(BaseModel):
    """A successful response, with what `wait` and the warnings need from its `Authorship`."""

    status: int
    body: Any
    etag: str | None
    headers: dict[str, str]
    generation: int
    unchanged_generations: frozenset[int]
    tenants: set[str | None]
    effects: list[Effect]


class Attempt(BaseModel):
    """The latest request that used a key.

    Attributes:
        state: `refused` if the request changed nothing, and `interrupted` if that is not known.
        fingerprint: A digest of the request.
        revision: The revision of the shared state before the request.
        result: The response, once the attempt is `done`.
    """

    state: AttemptState
    fingerprint: str
    request_id: str
    revision: int
    result: Result | None = None


class StoredAttempt(NamedTuple):
    """An attempt, or None for an unused key, and the revision to expect when replacing it."""

    attempt: Attempt | None
    revision: int


class AttemptStore:
    """Reads and writes the attempt of one key. Methods raise the errors of `KeyValue`.

    An entry is the number of further parts, a space, and the first part.

    Attributes:
        size: The bytes that the last write stored.
    """

    def __init__(self, bucket: KeyValue, encryptor: Encryptor, digest: str) -> None:
        self._bucket = bucket
        self._encryptor = encryptor
        self._key = f"{BucketKind.USAGE.transient}.request-{digest}"
        self.size = 0

    async def read(self) -> StoredAttempt:
        """Return the latest attempt. Raises DecryptionError."""
        entry = await self._bucket.get(self._key)
        if entry is None or not entry.value:
            return StoredAttempt(None, 0)
        count, _, sealed = entry.value.partition(b" ")
        for number in range(1, int(count) + 1):
            if (part := await self._bucket.get(f"{self._key}-{number}")) is None:
                raise DecryptionError("incomplete")
            sealed += part.value or b""
        text = zlib.decompress(self._encryptor.open(self._key, sealed.decode()))
        return StoredAttempt(Attempt.model_validate_json(text), entry.revision)

    async def write(self, attempt: Attempt, expected_revision: int) -> int:
        """Store an attempt. Return its revision, or 0 if the entry is not the expected one."""
        text = zlib.compress(attempt.model_dump_json().encode())
        sealed = self._encryptor.seal(self._key, text).encode()
        self.size = len(sealed)
        first, *others = (sealed[at : at + _PART_BYTES] for at in range(0, self.size, _PART_BYTES))
        for number, part in enumerate(others, 1):
            await self._bucket.put(f"{self._key}-{number}", part, jetstream.put_headers(_TTL))
        return await self._bucket.put(
            self._key,
            b"%d %b" % (len(others), first),
            jetstream.put_headers(_TTL, key_revision=expected_revision),
            tolerate=jetstream.WRONG_SEQUENCE,
        )
