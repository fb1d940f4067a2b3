"""API endpoints for managing API keys (contract 14.5).

A key's secret appears only in the response that creates or rotates it.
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
"""How long a revoked key stays listed. A later write deletes its record."""
_AT_ONCE: Final = 20
_SCAN_SECONDS: Final = 600.0
"""The interval between searches for old revoked keys, each of which reads all records."""

_KeyId = Annotated[str, Field(examples=["k3v9x0q2m7ab"])]


class KeyWrite(request_model(ApiKey, KEY_FIELDS)):  # type: ignore[misc]
    """The permissions and limits of an API key."""


class KeyResource(StoredObject):
    """An API key, as currently applied on this gateway."""

    id: _KeyId
    apps: list[str]
    scopes: list[str]
    models: list[str]
    groups: list[str]
    budget: KeyBudget | None
    expires: Time | None
    labels: dict[str, str]
    tenant: str
    rotating_until: Time | None = Field(
        description="The previous secret remains valid until this time."
    )
    revoked_at: Time | None


class CreatedKey(KeyResource):
    """An API key, including its secret."""

    key: str = Field(
        examples=["sgw_k3v9x0q2m7ab_0123456789ABCDEFGHIJabcdefghijXY0lGnDp"],
        description="The secret key. Store it now, because it cannot be retrieved later.",
    )


class KeyList(StoredPage):
    """A page of API keys."""

    keys: list[KeyResource]


class KeyRotationRequest(Model):
    """Options for rotating an API key."""

    overlap: int = Field(
        default=OVERLAP_SECONDS,
        ge=0,
        le=MAX_OVERLAP,
        description="Seconds for which the current secret remains valid.",
    )


_CLASH = ResponseSpec(409, "The key is revoked, or was modified concurrently.", Error)


class KeysApi(Endpoints, tag="keys"):
    """The API key endpoints. `store` returns the state store, or None if there is none."""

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
        """List API keys.

        Secrets are not included. Revoked keys stay listed for 30 days.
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
        """Get an API key.

        The secret is not included.
        """
        key_id = _key_id(call)
        return self._keys.read(call, key_key(key_id), key_id)

    @endpoint(
        "POST",
        "/api/v3/keys",
        ResponseSpec(201, "The key, including its secret.", CreatedKey),
        _CLASH,
        UNAVAILABLE,
        body=KeyWrite,
        about=About.TENANTS,
    )
    async def create_key(self, call: Call) -> Reply:
        """Create an API key.

        The key is active on every gateway within two seconds. Its secret is returned only in this
        response.
        """
        key_id = "".join(secrets.choice(ID_ALPHABET) for _ in range(12))
        text = _new_text(key_id)
        key = _written(ApiKey(key_id, digest_of(text), ()), call)
        # Purge first, because old revoked keys count toward the quota until they are deleted.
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
        """Update an API key.

        Replaces all of the key's settings but keeps its secret. This operation is idempotent.
        """
        return await self._change(call, lambda key: _written(key, call))

    @endpoint(
        "POST",
        "/api/v3/keys/{key_id}/rotate",
        ResponseSpec(200, "The key, including its new secret.", CreatedKey),
        _CLASH,
        UNAVAILABLE,
        versioned=True,
        about=About.TENANTS,
    )
    async def rotate_key(self, call: Call, body: KeyRotationRequest) -> Reply:
        """Rotate an API key.

        Issues a new secret. The previous secret stays valid for `overlap` seconds, so that callers
        can switch gradually.
        """
        text = _new_text(_key_id(call))
        until = time.time() + body.overlap

        def rotated(key: ApiKey) -> ApiKey:
            return replace(key, digest=digest_of(text), before=(key.digest, until))

        return _with_text(await self._change(call, rotated), text)

    @endpoint(
        "DELETE",
        "/api/v3/keys/{key_id}",
        ResponseSpec(204, "The key was revoked."),
        _CLASH,
        UNAVAILABLE,
        versioned=True,
        about=About.TENANTS,
    )
    async def revoke_key(self, call: Call) -> Reply:
        """Revoke an API key.

        Within two seconds, every gateway rejects the key and closes its WebSocket connections.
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
                message = f"key {key_id} is revoked; create a new key"
                raise ApiError(409, "conflict", message)
            return make(key)

        return await self._keys.change(call, key_key(key_id), changed, {"key_id": key_id})

    async def _forget(self) -> None:
        """Delete a batch of records for keys that were revoked more than 30 days ago."""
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
