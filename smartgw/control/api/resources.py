"""Shared logic for API operations on stored records.

A change checks the request's preconditions, writes to the store, and then writes to the audit log.
It is applied atomically, or rejected with 409, 412 or 503.
"""

import asyncio
import time
from bisect import bisect_right
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, field
from functools import partial
from itertools import islice
from typing import Any, Final

from pydantic import BaseModel

from smartgw.base.encryption import Encryptor
from smartgw.base.hostnames import split_hostname_key
from smartgw.base.sorted_keys import SortedKeys
from smartgw.control.api.models import Page, SearchedPage, page_of, rfc3339
from smartgw.control.api.operations import (
    Access,
    ApiRequest,
    BoundOperation,
    Operation,
    OperationScope,
    Reply,
    ResponseSpec,
    ok,
)
from smartgw.control.api.responses import (
    ApiError,
    BadBody,
    newer_version,
    parameter,
    state_conflict,
    unavailable,
    unknown,
)
from smartgw.control.api.services import ApiServices
from smartgw.settings.gateway import Settings
from smartgw.settings.keys import load_encryptor
from smartgw.state.config_state import (
    ConfigState,
    Skipped,
    StateChange,
    Stored,
    is_newer,
)
from smartgw.state.interface import (
    ChangePlan,
    Conflict,
    Intent,
    NameTaken,
    StateStore,
    StateUnavailable,
)
from smartgw.state.kinds import MAX_BYTES, Record, encode, key_of, kind_at, kind_for
from smartgw.state.lookups import BY_LABEL, BY_TENANT, Keys
from smartgw.state.store import JetStreamStore
from smartgw_hosts.protocol.ids import check_id

_ATTEMPTS: Final = 6
_CATCH_UP_SECONDS: Final = 0.05
"""Seconds to wait for a concurrent change before the next attempt."""
_STATE_NOT_LOADED: Final = (
    "the shared state has not been loaded yet because NATS has not been reachable"
)
RecordSerializer = Callable[[ConfigState, Any], Mapping[str, Any]]
"""Returns the JSON of a record, without `etag` and `updated_at`."""
type PointerLookup = Callable[[str], str]
type RecordBuilder = Callable[[Record | None], Record]
"""Builds the new record from the current record, or from None. May raise ApiError."""

DELETED: Final = ResponseSpec(204, "Deleted.")


class Records:
    """Reads and writes records of one kind, enforcing the caller's permissions.

    Args:
        kind: The key prefix of the record kind.
        name: The noun used in errors and the audit log.
        shown: Returns a record's JSON representation.
        observed: Returns the fields that depend on the caller or on more than the record, such as
            a status. Responses have them, and the audit log does not.
        with_etag: Whether to add the `etag` field to that JSON.
        exists: Returns False for a stored record that a write treats as absent, for
            `If-None-Match: *` and for status 201.
    """

    def __init__(
        self,
        context: ApiServices,
        kind: str,
        name: str,
        shown: RecordSerializer,
        *,
        observed: Callable[[ApiRequest, Any], Mapping[str, Any]] = lambda *_: {},
        with_etag: bool = True,
        exists: Callable[[Any], bool] = lambda _: True,
    ) -> None:
        self._context = context
        self._kind = kind
        self._name = name
        self._shown = shown
        self._observed = observed
        self._with_etag = with_etag
        self._exists = exists
        self._sorted = SortedKeys(lambda key: key.startswith(f"{kind}."))

    def json(self, state: ConfigState, stored: Stored) -> dict[str, Any]:
        """Return a record's JSON representation for responses and the audit log."""
        return {
            **self._shown(state, stored.record),
            **({"etag": etag_of(stored)} if self._with_etag else {}),
            "updated_at": updated_at(stored),
        }

    def _json_for(self, call: ApiRequest, state: ConfigState, stored: Stored) -> dict[str, Any]:
        return {**self.json(state, stored), **self._observed(call, stored.record)}

    def read(self, call: ApiRequest, key: str, subject: str, *, cacheable: bool = True) -> Reply:
        """Return the record under a key, or 304 if the caller has the current version.

        Pass `cacheable=False` if the representation can change while the record does not.
        """
        store = loaded_store(self._context)
        stored = store.state.records.get(key)
        self._allow(call, stored, subject)
        if is_newer(stored):
            raise newer_version(f"{self._name} {subject}")
        if not isinstance(stored, Stored):
            raise self._unknown(subject, stored)
        etag = etag_of(stored)
        fields = self._age(store)
        if cacheable and call.conditions.excludes(etag):
            return Reply(body=None, status=304, etag=etag, headers=fields)
        return Reply(self._json_for(call, store.state, stored), 200, etag, fields)

    def page(
        self,
        call: ApiRequest,
        members: str,
        predicate: Callable[[Any], bool] | None = None,
        among: Keys | None = None,
    ) -> Reply:
        """Return a page of the records that match `predicate`, sorted by key.

        `members` is the name of the list field, and the call's query must be a `Page`. Without a
        predicate, any additional query fields filter the records by attribute value.

        `among` holds the keys of all records that can match. By default, these are the records of
        the query's or the caller's tenants, so a kind that inherits its tenant must pass it.
        """
        call.require_permission()
        cursor, limit, store = call.query.cursor, call.query.limit, loaded_store(self._context)
        state = store.state
        accepts = predicate or _filter(call.query)

        def is_listed(key: str) -> bool:
            stored = state.stored(key)
            return (
                stored is not None
                and accepts(stored.record)
                and can_access_record(call, state, stored.record)
            )

        if among is None:
            among = self._candidates(call, state)
        keys = self._sorted.of(state.records) if among is None else sorted(among)
        counted = {}
        if isinstance(call.query, SearchedPage) and call.query.count:
            keys = list(filter(is_listed, keys))
            counted["found"] = len(keys)
        first = bisect_right(keys, f"{self._kind}.{cursor}")
        listed = list(islice(filter(is_listed, islice(keys, first, None)), limit + 1))
        has_more = len(listed) > limit
        page = filter(None, map(state.stored, listed[:limit]))
        body = {
            members: [self._json_for(call, state, stored) for stored in page],
            "next_cursor": listed[limit - 1].removeprefix(f"{self._kind}.") if has_more else None,
            "age_seconds": round(store.age or 0.0, 3),
            **counted,
        }
        return Reply(body, 200, etag=None, headers=self._age(store))

    def _candidates(self, call: ApiRequest, state: ConfigState) -> Keys | None:
        """Return the keys that a list's tenants or label narrow it down to, or None for all."""
        if (tenants := tenants_listed(call)) is not None:
            # A list may cover only part of a kind, such as the tokens of remote gateways.
            prefix = self._kind.partition(".")[0]
            keys = (key for name in tenants for key in state.find_keys(prefix, BY_TENANT, name))
            return {key for key in keys if key.startswith(f"{self._kind}.")}
        label = getattr(call.query, "label", None) or ""
        if "=" in label and BY_LABEL in kind_at(self._kind).lookups:
            return state.find_keys(self._kind, BY_LABEL, label)
        return None

    async def put(self, call: ApiRequest, record: Record, subject: dict[str, str]) -> Reply:
        """Create or replace a record. Writing an identical record is a no-op.

        An unreadable record is replaced, unless a newer version of the gateway wrote it.
        """
        return await self.change(call, key_of(record), lambda _: record, subject)

    async def change(
        self,
        call: ApiRequest,
        key: str,
        make: RecordBuilder,
        subject: dict[str, str],
        action: str = "",
        pointer_of: PointerLookup = str,
    ) -> Reply:
        """Write the record that `make` builds from the current record.

        `make` is called again after a concurrent change. `action` is recorded in the audit log.
        """
        resynced = False
        for attempt in range(_ATTEMPTS):
            store = self._writable_store()
            current = store.state.records.get(key)
            if not resynced and not self._would_write(call, make, current, subject):
                # Resync before rejecting or skipping the write, in case another gateway just
                # changed the record.
                await store.sync()
                resynced = True
                current = store.state.records.get(key)
            record = self._build_record(call, make, current, subject)
            before = _readable(current)
            if before is not None and before.record == record:
                call.intent.note_unchanged(store.state, (key,))
                return self._write_reply(call, store, before, 200)
            try:
                after = await _write(
                    store, record, 0 if current is None else current.revision, call.intent
                )
            except Conflict as conflict:
                await _await_conflicting_change(store, key, conflict, attempt)
                continue
            except NameTaken as error:
                raise name_taken(call, store.state, error, pointer_of(error.name)) from None
            verb = action or ("create" if before is None else "replace")
            await self._write_audit(
                call,
                action=f"{self._name}.{verb}",
                subject=subject,
                state=store.state,
                before=current,
                after=after,
            )
            existed = before is not None and self._exists(before.record)
            return self._write_reply(call, store, after, 200 if existed else 201)
        raise conflict_error()

    async def delete(
        self,
        call: ApiRequest,
        key: str,
        subject: dict[str, str],
        cascade: ChangePlan = lambda _: {},
    ) -> Reply:
        """Delete a record, even an unreadable one, unless a newer gateway version wrote it.

        Args:
            cascade: Returns other records to change atomically with the deletion.
        """
        for attempt in range(_ATTEMPTS):
            store = self._writable_store()
            await store.sync()
            current = store.state.records.get(key)
            self._allow(call, current, next(iter(subject.values())))
            if is_newer(current):
                raise newer_version(f"the {self._name}")
            self.check_conditions(call, _readable(current))
            if current is None:
                raise self._unknown(next(iter(subject.values())))
            try:
                deleted = await _delete(store, key, current.revision, cascade, call.intent)
            except Conflict as conflict:
                await _await_conflicting_change(store, key, conflict, attempt)
                continue
            action = f"{self._name}.delete"
            await self._write_audit(
                call, action, subject, store.state, before=deleted or current, after=None
            )
            return Reply(None, 204)
        raise conflict_error()

    def check_conditions(self, call: ApiRequest, stored: Stored | None) -> None:
        """Raise ApiError unless the call's conditions hold. Use it in a handler's own plan."""
        if stored is None:
            call.conditions.check(self._name, None)
        else:
            call.conditions.check(self._name, etag_of(stored), exists=self._exists(stored.record))

    # ---- steps ----

    def _allow(self, call: ApiRequest, found: Stored | Skipped | None, name: str) -> None:
        """Give tenants the same error for a missing record as for another tenant's record."""
        if not call.can_access(None):
            if not isinstance(found, Stored) or not can_access_record(
                call, loaded_store(self._context).state, found.record
            ):
                raise unknown(self._name, name)
            call.require_permission()

    def _would_write(
        self,
        call: ApiRequest,
        make: RecordBuilder,
        found: Stored | Skipped | None,
        subject: dict[str, str],
    ) -> bool:
        """Return whether a change is valid and alters the record, given this gateway's copy."""
        try:
            record = self._build_record(call, make, found, subject)
        except ApiError:
            return False
        return not (isinstance(found, Stored) and found.record == record)

    def _build_record(
        self,
        call: ApiRequest,
        make: RecordBuilder,
        found: Stored | Skipped | None,
        subject: dict[str, str],
    ) -> Record:
        name = next(iter(subject.values()))
        if found is not None:
            self._allow(call, found, name)
        if is_newer(found):
            raise newer_version(f"the {self._name}")
        before = _readable(found)
        record = make(None if before is None else before.record)
        if not can_access_record(call, loaded_store(self._context).state, record):
            raise unknown(self._name, name)
        call.require_permission()
        if len(encode(record)) > MAX_BYTES:
            text = f"the {self._name} is larger than {MAX_BYTES} bytes; shorten its lists"
            raise BadBody(("", text))
        self.check_conditions(call, before)
        return record

    def _writable_store(self) -> StateStore:
        store = store_of(self._context)
        if store.age is None:
            raise StateUnavailable(_STATE_NOT_LOADED)
        return store

    def _write_reply(
        self, call: ApiRequest, store: StateStore, stored: Stored, status: int
    ) -> Reply:
        return Reply(self._json_for(call, store.state, stored), status, etag_of(stored))

    async def _write_audit(
        self,
        call: ApiRequest,
        action: str,
        subject: dict[str, str],
        state: ConfigState,
        before: Stored | Skipped | None,
        after: Stored | None,
    ) -> None:
        new = None if after is None else self.json(state, after)
        old: dict[str, Any] | None = None
        if isinstance(before, Stored):
            old = self.json(state, before)
        elif before is not None:
            old = {"unreadable": before.reason}
        await self._context.audit.record(call, action, subject, old, new)

    def _unknown(self, subject: str, found: Skipped | None = None) -> ApiError:
        message = f"{self._name} {subject} not found"
        if found is not None:
            message += f": the stored record is unreadable ({found.reason}); replace or delete it"
        return ApiError(404, f"unknown_{self._name}", message)

    def _age(self, store: StateStore) -> dict[str, str]:
        return {"Age": str(int(store.age or 0))}


@dataclass(frozen=True, kw_only=True)
class Resource:
    """Serves one kind of record with the standard operations: list, read, put and delete.

    Return `routes(context)` from `Feature.routes`. For anything else, write `Endpoints` that use
    `Records`.

    Attributes:
        kind: The key prefix of the record kind.
        name: The singular noun for operation ids, errors and the audit log.
        path: The path of one record. The list is at the part before the first parameter.
        tag: The OpenAPI tag.
        key: Gets the path's parameters in order, and returns the record's key.
        make: Gets the path's parameters and then the request body, and returns the record.
        merge: Gets the state, the result of `make` and the fields that the request names, and
            returns the record to store.
        body: The model of the request body.
        model: The model of a record in responses, a subclass of `StoredObject`.
        shown: Returns the JSON of a record. By default these are the stored fields.
        checks: Validates path parameters by name, raising ValueError. The default is `check_id`.
        query: The query of the list. See `Records.page` for filters.
        page: Answers the list, if its filters are not attributes of the records.
        scope: `OperationScope.TENANTS` gives tenants access to their own records (`Kind.tenants`).
        docs: The OpenAPI summary and description of "list", "read", "put" and "delete".
    """

    kind: str
    name: str
    path: str
    tag: str
    key: Callable[..., str]
    make: Callable[..., Record]
    body: type[BaseModel]
    model: type[BaseModel]
    merge: Callable[[ConfigState, Any, Collection[str], Intent], Record] = lambda _, record, *__: (
        record
    )
    shown: RecordSerializer = lambda _, record: kind_for(record).write(record)
    checks: Mapping[str, Callable[[str], str]] = field(default_factory=dict)
    query: type[Page] = Page
    page: Callable[[Records, ConfigState, ApiRequest], Reply] | None = None
    scope: OperationScope = OperationScope.PLATFORM
    docs: Mapping[str, tuple[str, str]] = field(default_factory=dict)

    @property
    def plural(self) -> str:
        """The plural noun, which names the list operation and the list in a page."""
        return f"{self.name}s"

    def routes(self, context: ApiServices) -> tuple[BoundOperation, ...]:
        """Return the four operations with their handlers."""
        records = Records(context, self.kind, self.name, self.shown)

        async def page(call: ApiRequest) -> Reply:
            if self.page is None:
                return records.page(call, self.plural)
            return self.page(records, loaded_store(context).state, call)

        async def read(call: ApiRequest) -> Reply:
            ids = [*self._ids(call).values()]
            return records.read(call, self.key(*ids), ids[-1])

        async def put(call: ApiRequest) -> Reply:
            ids = self._ids(call)
            record = self.make(*ids.values(), call.body)
            named = call.body.model_fields_set if call.patched is None else call.patched

            def merged(_: Record | None) -> Record:
                return self.merge(store_of(context).state, record, named, call.intent)

            return await records.change(call, key_of(record), merged, ids)

        async def delete(call: ApiRequest) -> Reply:
            ids = self._ids(call)
            # Errors name the first value of the subject, so the record's own id comes first.
            return await records.delete(call, self.key(*ids.values()), dict(reversed(ids.items())))

        listed = ok(page_of(self.model, self.plural))
        found = ResponseSpec(200, f"The {self.name}.", self.model)
        replaced = ResponseSpec(200, "Replaced, or unchanged.", self.model)
        created = ResponseSpec(201, "Created.", self.model)
        return (
            (self._operation("list", "GET", listed), page),
            (self._operation("read", "GET", found), read),
            (self._operation("put", "PUT", replaced, created), put),
            (self._operation("delete", "DELETE", DELETED), delete),
        )

    def _ids(self, call: ApiRequest) -> dict[str, str]:
        """Return the validated parameters of a call's path. Raises ApiError."""
        return {
            name: parameter(self.checks.get(name, partial(check_id, name)), value, name)
            for name, value in call.path.items()
        }

    def _operation(self, verb: str, method: str, *responses: ResponseSpec) -> Operation:
        is_list = verb == "list"
        noun = self.plural if is_list else self.name
        summary, description = self.docs.get(verb, (f"{verb.capitalize()} {noun}", ""))
        return Operation(
            name=f"{verb}_{noun}",
            method=method,
            path=self.path.partition("/{")[0] if is_list else self.path,
            summary=summary,
            text=description,
            tag=self.tag,
            access=Access.SERVICE,
            outcomes=responses,
            query=self.query if is_list else None,
            body=self.body if verb == "put" else None,
            versioned=not is_list,
            scope=self.scope,
        )


def tenants_listed(call: ApiRequest) -> Collection[str] | None:
    """Return the tenants that a list is limited to by its query or its caller, or None."""
    tenant = getattr(call.query, "tenant", None)
    return call.tenants if tenant is None else (tenant,)


def _filter(query: Page) -> Callable[[Any], bool]:
    """Return a predicate that matches records against the filter fields of a query."""
    values = query.model_dump(exclude=set(Page.model_fields), exclude_none=True)
    return lambda record: all(getattr(record, name) == value for name, value in values.items())


async def _await_conflicting_change(
    store: StateStore, key: str, conflict: Conflict, attempt: int
) -> None:
    """Wait until a conflicting change is visible on this gateway, so the write can be retried."""
    deadline = time.monotonic() + _CATCH_UP_SECONDS * (attempt + 1)
    while time.monotonic() < deadline:
        current = store.state.records.get(key)
        if (0 if current is None else current.revision) == conflict.revision:
            return
        await asyncio.sleep(_CATCH_UP_SECONDS / 5)


async def _write(store: StateStore, record: Record, expect: int, intent: Intent) -> Stored:
    """Like `StateStore.write`, but a move to another tenant is one change with all that it implies.

    A rollback of the move can then restore what the move revoked.
    """
    key, state = key_of(record), store.state
    old = state.record(key)
    if old is None or state.tenants_of(old) == state.tenants_of(record):
        return await store.write(record, expect, intent=intent)

    def plan(latest: ConfigState) -> StateChange:
        _check_revision(latest, key, expect)
        return {key: record}

    return (await store.commit(plan, intent)).entry_of(record, store.state, time.time())


def _check_revision(state: ConfigState, key: str, expect: int) -> None:
    found = state.records.get(key)
    if found is None or found.revision != expect:
        raise Conflict(0 if found is None else found.revision)


async def _delete(
    store: StateStore, key: str, expect: int, cascade: ChangePlan, intent: Intent
) -> Stored | None:
    """Like `StateStore.delete`, but with a cascade. Only a cascade requires atomic batches."""

    def plan(state: ConfigState) -> StateChange:
        _check_revision(state, key, expect)
        return {**cascade(state), key: None}

    if cascade(store.state):
        return (await store.commit(plan, intent)).before.stored(key)
    return await store.delete(key, expect, intent=intent)


def can_access_record(call: ApiRequest, state: ConfigState, record: Record) -> bool:
    """Return whether a record belongs to the caller's tenants."""
    return call.can_access(None) or all(map(call.can_access, state.tenants_of(record) or (None,)))


def etag_of(stored: Stored) -> str:
    """Return a record's ETag, which stays unique even if the bucket is recreated."""
    return f"{stored.revision}-{int(stored.time * 1000):x}"


def _readable(found: Stored | Skipped | None) -> Stored | None:
    return found if isinstance(found, Stored) else None


def updated_at(stored: Stored) -> str:
    """Return the time of the last write."""
    return rfc3339(stored.time)


def name_taken(call: ApiRequest, state: ConfigState, error: NameTaken, pointer: str) -> ApiError:
    """Return the error for a name that is already in use. `pointer` locates it in the body."""
    owner = state.record(kind_at(error.key).parent(error.key) or error.key)
    visible = error.holder is not None and can_access_record(call, state, owner)
    holder = {"holder": error.holder} if visible else {}
    extra_fields = {"name": split_hostname_key(error.name)[0], **holder}
    return ApiError(
        409, "name_taken", f"{pointer}: {error}", pointer=pointer, extra_fields=extra_fields
    )


def store_of(context: ApiServices) -> JetStreamStore:
    """Return the state store. Raises ApiError on a remote gateway."""
    if context.store is None:
        raise no_state()
    return context.store


def loaded_store(context: ApiServices) -> JetStreamStore:
    """Like `store_of`, but also raises ApiError until the state has been loaded."""
    store = store_of(context)
    if store.age is None:
        raise unavailable(f"{_STATE_NOT_LOADED}; try again")
    return store


def no_state() -> ApiError:
    """Return the error for a remote gateway, which has no state store."""
    return unavailable("a remote gateway cannot use the shared state; use one of its sources")


def require_encryptor(settings: Settings) -> Encryptor:
    """Return the gateway's encryptor. Raises ApiError if it has no encryption key."""
    if (encryptor := load_encryptor(settings)) is None:
        raise ApiError(
            409,
            "no_key",
            "this gateway has no key to encrypt secrets; run `smartgw debug keypairs create "
            "--encryption FILE`, and set encryption.key_file to that file on all gateways",
        )
    return encryptor


def conflict_error() -> ApiError:
    """Return the error for a write that repeatedly conflicted with concurrent changes."""
    message = (
        "the change was not stored because it repeatedly conflicted with concurrent changes; try "
        "again"
    )
    return state_conflict(message)
