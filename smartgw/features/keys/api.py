"""The API's operations on API keys (contract 14.5).

The text of a key stands in the response that makes it, and nowhere else.
"""

import secrets
import time
from collections.abc import Callable
from dataclasses import replace
from operator import itemgetter
from typing import Annotated, Any, Final

from pydantic import Field

from smartgw.base.rights import DEFAULT_TENANT
from smartgw.control.api.audit import Audit
from smartgw.control.api.models import (
    Error,
    Model,
    Page,
    StoredObject,
    StoredPage,
    Time,
    request_model,
    unix_of,
)
from smartgw.control.api.operations import About, Call, Endpoints, Reply, ResponseSpec, endpoint
from smartgw.control.api.resources import (
    UNAVAILABLE,
    DurableSource,
    Records,
    first_rows,
)
from smartgw.control.api.responses import ApiError, parameter, rfc3339, tenant_named, unknown
from smartgw.features.keys.records import (
    KEY_CODEC,
    KEY_FIELDS,
    KEYS,
    KeyBudget,
    check_key_id,
    key_key,
)
from smartgw.proxy.auth.api_keys import ALPHABET, ID_ALPHABET, ApiKey, digest_of, make_text
from smartgw.state.desired import Desired, Stored
from smartgw.state.interface import Conflict, StateUnavailable
from smartgw.state.kinds import Record

OVERLAP_SECONDS: Final = 86_400
MAX_OVERLAP: Final = 30 * 86_400
LISTED_SECONDS: Final = 30 * 86_400.0
"""Time for which a revoked key is listed. Its record is deleted by a later change."""
_AT_ONCE: Final = 20
_SCAN_SECONDS: Final = 600.0
"""The interval between searches for old revoked keys, each of which reads all records."""

_KeyId = Annotated[str, Field(examples=["k3v9x0q2m7ab"])]


class KeyWrite(request_model(ApiKey, KEY_FIELDS)):  # type: ignore[misc]
    """What an API key opens."""


class KeyResource(StoredObject):
    """An API key, as in force at this gateway."""

    id: _KeyId
    apps: list[str]
    scopes: list[str]
    models: list[str]
    groups: list[str]
    budget: KeyBudget | None
    expires: Time | None
    labels: dict[str, str]
    tenant: str
    rotating_until: Time | None = Field(description="Until then the text before counts, too.")
    revoked_at: Time | None


class CreatedKey(KeyResource):
    """An API key with its text."""

    key: str = Field(
        examples=["sgw_k3v9x0q2m7ab_0123456789ABCDEFGHIJabcdefghijXY0lGnDp"],
        description="Keep it: nobody can read it again.",
    )


class KeyList(StoredPage):
    """A page of API keys."""

    keys: list[KeyResource]


class KeyRotationRequest(Model):
    """How a key gets another text."""

    overlap: int = Field(
        default=OVERLAP_SECONDS,
        ge=0,
        le=MAX_OVERLAP,
        description="Seconds for which the present text still counts.",
    )


_CLASH = ResponseSpec(409, "It is revoked, or others changed it at once.", Error)


class KeysApi(Endpoints, tag="keys"):
    """API keys. `durable` returns the store, or None without one."""

    def __init__(self, durable: DurableSource, audit: Audit) -> None:
        self._durable = durable
        self._next_scan = 0.0
        self._keys = Records(durable, audit, kind=KEYS, name="key", shown=_key_json)

    @endpoint(
        "GET",
        "/api/v3/keys",
        ResponseSpec(200, "A page of keys.", KeyList),
        UNAVAILABLE,
        query=Page,
        about=About.TENANTS,
    )
    async def list_keys(self, call: Call) -> Reply:
        """API keys.

        Without their texts. Revoked ones are listed for 30 days.
        """
        oldest = time.time() - LISTED_SECONDS
        return await self._keys.page(call, "keys", lambda record: not _is_over(record, oldest))

    @endpoint(
        "GET",
        "/api/v3/keys/{key_id}",
        ResponseSpec(200, "The key.", KeyResource),
        UNAVAILABLE,
        versioned=True,
        about=About.TENANTS,
    )
    async def read_key(self, call: Call) -> Reply:
        """One API key.

        Without its text.
        """
        key_id = _key_id(call)
        return self._keys.read(call, key_key(key_id), key_id)

    @endpoint(
        "POST",
        "/api/v3/keys",
        ResponseSpec(201, "The key, with its text.", CreatedKey),
        _CLASH,
        UNAVAILABLE,
        body=KeyWrite,
        about=About.TENANTS,
    )
    async def create_key(self, call: Call) -> Reply:
        """Make an API key.

        In force at every gateway within two seconds. Its text is in this answer and never again.
        """
        key_id = "".join(secrets.choice(ID_ALPHABET) for _ in range(12))
        text = _new_text(key_id)
        key = _written(ApiKey(key_id, digest_of(text), ()), call)
        # First, because keys that were revoked long ago count toward the quota until they are gone.
        call.need()
        await self._forget()
        reply = await self._keys.put(call, key, {"key_id": key_id})
        return _with_text(reply, text)

    @endpoint(
        "PUT",
        "/api/v3/keys/{key_id}",
        ResponseSpec(200, "The key.", KeyResource),
        _CLASH,
        UNAVAILABLE,
        body=KeyWrite,
        versioned=True,
        about=About.TENANTS,
    )
    async def put_key(self, call: Call) -> Reply:
        """Change what an API key opens.

        The whole is replaced, but its text stays. Safe to repeat.
        """
        return await self._change(call, lambda key: _written(key, call))

    @endpoint(
        "POST",
        "/api/v3/keys/{key_id}/rotate",
        ResponseSpec(200, "The key, with its new text.", CreatedKey),
        _CLASH,
        UNAVAILABLE,
        versioned=True,
        about=About.TENANTS,
    )
    async def rotate_key(self, call: Call, body: KeyRotationRequest) -> Reply:
        """Give an API key another text.

        The text before counts for some time more, so that callers can change it one by one.
        """
        text = _new_text(_key_id(call))
        until = time.time() + body.overlap

        def rotated(key: ApiKey) -> ApiKey:
            return replace(key, digest=digest_of(text), before=(key.digest, until))

        return _with_text(await self._change(call, rotated), text)

    @endpoint(
        "DELETE",
        "/api/v3/keys/{key_id}",
        ResponseSpec(204, "It is revoked."),
        _CLASH,
        UNAVAILABLE,
        versioned=True,
        about=About.TENANTS,
    )
    async def revoke_key(self, call: Call) -> Reply:
        """Revoke an API key.

        Refused at every gateway within two seconds, and its WebSockets are closed.
        """
        now = time.time()

        def revoked(record: Record | None) -> Record:
            key = _found(call, record)
            return key if key.revoked is not None else replace(key, revoked=now)

        key_id = _key_id(call)
        await self._keys.change(call, key_key(key_id), revoked, {"key_id": key_id}, "revoke")
        await self._forget()
        return Reply(None, 204)

    async def _change(self, call: Call, make: Callable[[ApiKey], ApiKey]) -> Reply:
        key_id = _key_id(call)

        def changed(record: Record | None) -> Record:
            key = _found(call, record)
            if key.revoked is not None:
                message = f"key {key_id} is revoked; make another one"
                raise ApiError(409, "conflict", message)
            return make(key)

        return await self._keys.change(call, key_key(key_id), changed, {"key_id": key_id})

    async def _forget(self) -> None:
        """Delete some records of keys that were revoked long ago."""
        durable = self._durable()
        if durable is None or time.monotonic() < self._next_scan:
            return
        self._next_scan = time.monotonic() + _SCAN_SECONDS
        oldest = time.time() - LISTED_SECONDS
        prefix = f"{KEYS}."

        def wanted(pair: tuple[str, Any]) -> bool:
            key, stored = pair
            return (
                key.startswith(prefix)
                and isinstance(stored, Stored)
                and _is_over(stored.record, oldest)
            )

        records = durable.desired.records.items()
        batch, found, _ = await first_rows(records, itemgetter(0), _AT_ONCE, wanted)
        for key, stored in batch:
            try:
                await durable.delete(key, stored.revision)
            except (Conflict, StateUnavailable):
                return
        if found > len(batch):
            self._next_scan = 0.0  # the next write deletes more


def _is_over(record: Record, oldest: float) -> bool:
    return isinstance(record, ApiKey) and record.revoked is not None and record.revoked < oldest


def _key_id(call: Call) -> str:
    return parameter(check_key_id, call.path["key_id"], "key_id")


def _found(call: Call, record: Record | None) -> ApiKey:
    if not isinstance(record, ApiKey):
        raise unknown("key", _key_id(call))
    return record


def _new_text(key_id: str) -> str:
    return make_text(key_id, "".join(secrets.choice(ALPHABET) for _ in range(32)))


def _with_text(reply: Reply, text: str) -> Reply:
    return replace(
        reply,
        body={**reply.body, "key": text},
        fields={**reply.fields, "Cache-Control": "no-store"},
    )


def _written(key: ApiKey, call: Call) -> ApiKey:
    wanted: KeyWrite = call.body
    named = wanted.tenant if "tenant" in wanted.model_fields_set else None
    converted = {
        "expires": None if wanted.expires is None else unix_of(wanted.expires),
        "tenant": tenant_named(call.service.rights, named) or DEFAULT_TENANT,
    }
    return KEY_CODEC.load(KEY_CODEC.dump(key) | wanted.model_dump() | converted)


def _key_json(desired: Desired, key: ApiKey) -> dict[str, Any]:
    budget = key.budget
    return {
        "id": key.key_id,
        "apps": list(key.apps),
        "scopes": list(key.scopes),
        "models": list(key.models),
        "groups": list(key.groups),
        "budget": None if budget is None else {"caller": budget.caller, "day": budget.day},
        "expires": None if key.expires is None else rfc3339(key.expires),
        "labels": dict(key.labels),
        "tenant": key.tenant,
        "rotating_until": None if key.before is None else rfc3339(key.before[1]),
        "revoked_at": None if key.revoked is None else rfc3339(key.revoked),
    }
