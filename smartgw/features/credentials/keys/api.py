"""API endpoints for managing API keys.

A key's secret appears only in the response that creates or rotates it.
"""

import secrets
import time
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Annotated, Any, Final

from pydantic import Field

from smartgw.base.permissions import DEFAULT_TENANT
from smartgw.control.api.models import (
    CredentialFields,
    Model,
    SearchedPage,
    StoredObject,
    Time,
    page_of,
    parse_unix_time,
    request_model,
    rfc3339,
)
from smartgw.control.api.operations import (
    ApiRequest,
    Endpoints,
    OperationScope,
    Reply,
    ResponseSpec,
    endpoint,
)
from smartgw.control.api.resources import Records, tenants_listed
from smartgw.control.api.responses import parameter, resolve_tenant, state_conflict, unknown
from smartgw.control.context import Context
from smartgw.control.credential_use import CredentialUse
from smartgw.features.credentials.keys.records import (
    KEY_CODEC,
    KEY_FIELDS,
    KEYS,
    REVOKED,
    WITH_WILDCARD,
    KeyBudget,
    api_key_record_key,
    check_key_id,
)
from smartgw.proxy.auth.api_keys import (
    ALPHABET,
    ID_ALPHABET,
    ApiKey,
    api_key_digest,
    format_api_key,
)
from smartgw.state.config_state import ConfigState
from smartgw.state.interface import Conflict, Intent, StateUnavailable
from smartgw.state.kinds import Record
from smartgw.state.lookups import BY_APP
from smartgw_hosts.protocol.enrollment import allows

OVERLAP_SECONDS: Final = 86_400
MAX_OVERLAP: Final = 30 * 86_400
REVOKED_RETENTION_SECONDS: Final = 30 * 86_400.0
"""How long a revoked key stays listed. A later write deletes its record."""
_PURGE_BATCH_SIZE: Final = 20
_SCAN_SECONDS: Final = 600.0
"""Interval between scans for old revoked keys. Each scan reads all records."""

_KeyId = Annotated[str, Field(examples=["k3v9x0q2m7ab"])]


class KeyWrite(request_model(ApiKey, KEY_FIELDS)):  # type: ignore[misc]
    """The permissions and limits of an API key."""


class KeyResource(StoredObject, CredentialFields):
    """An API key, as currently applied on this gateway."""

    id: _KeyId
    apps: list[str] = Field(description="The apps that the key can access.")
    scopes: list[str] = Field(description="The methods and paths that the key can use.")
    models: list[str] = Field(description="The models that the key can request.")
    groups: list[str] = Field(description="The key's groups, for `require_caller` and `sign_in`.")
    budget: KeyBudget | None
    budget_group: str | None = Field(description="The group whose budgets the key shares.")
    expires: Time | None
    labels: dict[str, str]
    tenant: str
    rotating_until: Time | None = Field(
        description="The previous secret remains valid until this time."
    )
    revoked_at: Time | None = Field(description="When the key was revoked, or null if it was not.")


class CreatedKey(KeyResource):
    """An API key, including its secret."""

    key: str = Field(
        examples=["sgw_k3v9x0q2m7ab_0123456789ABCDEFGHIJabcdefghijXY0lGnDp"],
        description="The secret key. Store it now, because it cannot be retrieved later.",
    )


class KeysQuery(SearchedPage):
    """Selects a page of API keys."""

    app: str | None = Field(
        default=None,
        max_length=256,
        description="Return only keys whose `apps` name this app or contain a matching pattern.",
    )
    tenant: str | None = Field(
        default=None, max_length=64, description="Return only the keys of this tenant."
    )

    def matches(self, key: ApiKey) -> bool:
        """Return whether a key passes all filters."""
        if self.app is not None and not allows(key.apps, self.app):
            return False
        if self.tenant not in (None, key.tenant):
            return False
        return self.search.matches(key.key_id, key.tenant, *key.apps, *map("=".join, key.labels))


class KeyRotationRequest(Model):
    """Options for rotating an API key."""

    overlap: int = Field(
        default=OVERLAP_SECONDS,
        ge=0,
        le=MAX_OVERLAP,
        description="Seconds for which the current secret remains valid.",
    )


_CONFLICT_RESPONSE = ResponseSpec(409, "The key is revoked, or was modified concurrently.")


class KeysApi(Endpoints, tag="keys"):
    """The API key endpoints."""

    def __init__(self, context: Context) -> None:
        self._uses = context.credential_use
        self._context = context
        self._next_scan = 0.0
        self._keys = Records(context, kind=KEYS, name="key", shown=partial(_key_json, self._uses))

    @endpoint("GET", "/api/v3/keys", page_of(KeyResource, "keys"), scope=OperationScope.TENANTS)
    async def list_keys(self, call: ApiRequest, query: KeysQuery) -> Reply:
        """List API keys.

        Secrets are not included. Revoked keys stay listed for 30 days.
        """
        cutoff = time.time() - REVOKED_RETENTION_SECONDS
        among = None
        if query.app is not None and tenants_listed(call) is None:
            find = partial(self._context.state.find_keys, KEYS)
            among = {*find(BY_APP, query.app), *find(WITH_WILDCARD, "")}
        reply = self._keys.page(
            call, "keys", lambda key: not _is_purgeable(key, cutoff) and query.matches(key), among
        )
        await self._uses.update_rows(reply.body["keys"])
        return reply

    @endpoint(
        "GET", "/api/v3/keys/{key_id}", KeyResource, versioned=True, scope=OperationScope.TENANTS
    )
    async def read_key(self, call: ApiRequest) -> Reply:
        """Get an API key.

        The secret is not included.
        """
        key_id = _key_id(call)
        await self._uses.refresh([key_id])
        return self._keys.read(call, api_key_record_key(key_id), key_id)

    @endpoint(
        "POST",
        "/api/v3/keys",
        ResponseSpec(201, "The key, including its secret.", CreatedKey),
        _CONFLICT_RESPONSE,
        body=KeyWrite,
        scope=OperationScope.TENANTS,
    )
    async def create_key(self, call: ApiRequest) -> Reply:
        """Create an API key.

        The key is active on every gateway within two seconds. Its secret is returned only in this
        response.
        """
        key_id = "".join(secrets.choice(ID_ALPHABET) for _ in range(12))
        secret = _generate_secret(key_id)
        key = _apply_request(
            ApiKey(key_id, api_key_digest(secret), (), creator=call.service.creator), call
        )
        # Purge first, because old revoked keys count toward the quota until they are deleted.
        call.require_permission()
        await self._purge_revoked(call.intent)
        return _with_secret(await self._keys.put(call, key, {"key_id": key_id}), secret)

    @endpoint(
        "PUT",
        "/api/v3/keys/{key_id}",
        KeyResource,
        _CONFLICT_RESPONSE,
        body=KeyWrite,
        versioned=True,
        scope=OperationScope.TENANTS,
    )
    async def put_key(self, call: ApiRequest) -> Reply:
        """Update an API key.

        Replaces all of the key's settings but keeps its secret. An expired key stays expired unless
        the request has `expires`. This operation is idempotent.
        """
        return await self._change(call, lambda key: _apply_request(key, call))

    @endpoint(
        "POST",
        "/api/v3/keys/{key_id}/rotate",
        ResponseSpec(200, "The key, including its new secret.", CreatedKey),
        _CONFLICT_RESPONSE,
        versioned=True,
        scope=OperationScope.TENANTS,
    )
    async def rotate_key(self, call: ApiRequest, body: KeyRotationRequest) -> Reply:
        """Rotate an API key.

        Issues a new secret. The previous secret stays valid for `overlap` seconds, so that callers
        can switch gradually.
        """
        secret = _generate_secret(_key_id(call))
        until = time.time() + body.overlap

        def rotate(key: ApiKey) -> ApiKey:
            return replace(
                key,
                digest=api_key_digest(secret),
                before=(key.digest, until),
                creator=call.service.creator.after(key.creator),
            )

        return _with_secret(await self._change(call, rotate), secret)

    @endpoint(
        "DELETE",
        "/api/v3/keys/{key_id}",
        ResponseSpec(204, "The key was revoked."),
        _CONFLICT_RESPONSE,
        versioned=True,
        scope=OperationScope.TENANTS,
    )
    async def revoke_key(self, call: ApiRequest) -> Reply:
        """Revoke an API key.

        Within two seconds, or 30 after a NATS failure, every gateway rejects the key and closes its
        WebSocket connections.
        """
        now = time.time()

        def revoke(record: Record | None) -> Record:
            key = _require_key(call, record)
            return key if key.revoked is not None else replace(key, revoked=now)

        key_id = _key_id(call)
        await self._keys.change(
            call, api_key_record_key(key_id), revoke, {"key_id": key_id}, "revoke"
        )
        await self._purge_revoked(call.intent)
        return Reply(None, 204)

    async def _change(self, call: ApiRequest, update: Callable[[ApiKey], ApiKey]) -> Reply:
        key_id = _key_id(call)

        def apply_update(record: Record | None) -> Record:
            key = _require_key(call, record)
            if key.revoked is not None:
                raise state_conflict(f"key {key_id} is revoked; create a new key")
            return update(key)

        return await self._keys.change(
            call, api_key_record_key(key_id), apply_update, {"key_id": key_id}
        )

    async def _purge_revoked(self, intent: Intent) -> None:
        """Delete a batch of records for keys that were revoked more than 30 days ago."""
        store = self._context.store
        if store is None or time.monotonic() < self._next_scan:
            return
        self._next_scan = time.monotonic() + _SCAN_SECONDS
        cutoff = time.time() - REVOKED_RETENTION_SECONDS
        state = store.state
        revoked = state.find_keys(KEYS, REVOKED, "")
        records = ((key, stored) for key in revoked if (stored := state.stored(key)))
        old = [(key, stored) for key, stored in records if _is_purgeable(stored.record, cutoff)]
        for key, stored in old[:_PURGE_BATCH_SIZE]:
            try:
                await store.delete(key, stored.revision, intent=intent)
            except Conflict, StateUnavailable:
                return
        if len(old) > _PURGE_BATCH_SIZE:
            self._next_scan = 0.0  # the next write deletes more


def _is_purgeable(record: Record, cutoff: float) -> bool:
    return isinstance(record, ApiKey) and record.revoked is not None and record.revoked < cutoff


def _key_id(call: ApiRequest) -> str:
    return parameter(check_key_id, call.path["key_id"], "key_id")


def _require_key(call: ApiRequest, record: Record | None) -> ApiKey:
    if not isinstance(record, ApiKey):
        raise unknown("key", _key_id(call))
    return record


def _generate_secret(key_id: str) -> str:
    return format_api_key(key_id, "".join(secrets.choice(ALPHABET) for _ in range(32)))


def _with_secret(reply: Reply, secret: str) -> Reply:
    return replace(reply, body={**reply.body, "key": secret})


def _apply_request(key: ApiKey, call: ApiRequest) -> ApiKey:
    request: KeyWrite = call.body
    requested_tenant = request.tenant if "tenant" in request.model_fields_set else None
    converted = {
        "expires": None if request.expires is None else parse_unix_time(request.expires),
        "tenant": resolve_tenant(call.service.permissions, requested_tenant) or DEFAULT_TENANT,
    }
    named = request.model_fields_set if call.patched is None else call.patched
    if "expires" not in named and key.expires is not None and key.expires <= time.time():
        converted["expires"] = key.expires
    return KEY_CODEC.load(KEY_CODEC.dump(key) | request.model_dump() | converted)


def _key_json(uses: CredentialUse, state: ConfigState, key: ApiKey) -> dict[str, Any]:
    budget = key.budget
    return {
        "id": key.key_id,
        "apps": list(key.apps),
        "scopes": list(key.scopes),
        "models": list(key.models),
        "groups": list(key.groups),
        "budget": budget and {scope: getattr(budget, scope) for scope in KeyBudget.model_fields},
        "budget_group": key.budget_group,
        "expires": None if key.expires is None else rfc3339(key.expires),
        "labels": dict(key.labels),
        "tenant": key.tenant,
        "created_by": key.creator.name,
        "last_used": uses.shown(key.key_id),
        "rotating_until": None if key.before is None else rfc3339(key.before[1]),
        "revoked_at": None if key.revoked is None else rfc3339(key.revoked),
    }
