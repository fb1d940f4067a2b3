"""Shared logic for API operations on stored records (contract 10.1, 10.3).

A change checks the request's preconditions, writes to the store, and then writes to the audit log.
It is applied atomically, or rejected with 409, 412 or 503.
"""

import asyncio
import time
from bisect import insort
from collections.abc import Awaitable, Callable, Iterable, Mapping
from dataclasses import dataclass, field
from functools import partial
from itertools import islice
from operator import itemgetter
from types import GenericAlias
from typing import Any, Final, Generic, TypeVar

from pydantic import BaseModel, create_model

from smartgw.control.api.audit import Audit
from smartgw.control.api.models import Error, Page, StoredPage
from smartgw.control.api.operations import (
    About,
    Access,
    Bound,
    Call,
    Operation,
    Reply,
    ResponseSpec,
)
from smartgw.control.api.responses import (
    ApiError,
    BadBody,
    Tags,
    holds,
    parameter,
    rfc3339,
    tags,
    unchanged,
    unknown,
)
from smartgw.control.context import Context
from smartgw.state.desired import Desired, Skipped, StateChange, Stored, is_newer
from smartgw.state.interface import (
    ChangePlan,
    Conflict,
    DurableState,
    NameTaken,
    StateUnavailable,
    note_standing,
)
from smartgw.state.kinds import MAX_BYTES, Record, encode, key_of, kind_at, kind_for
from smartgw_hosts.protocol.ids import check_id

_ATTEMPTS: Final = 6
_CATCH_UP: Final = 0.05
"""Seconds to wait for a concurrent change before the next attempt."""
_AT_ONCE: Final = 4
_SLICE: Final = 0.000_02
"""Seconds of work before yielding to the event loop. A request may wait for six such slices."""
T = TypeVar("T")
_UNKNOWN: Final = "the shared state has not been loaded yet because NATS has not been reachable"
Shown = Callable[[Desired, Any], Mapping[str, Any]]
"""Returns the JSON of a record, without `etag` and `updated_at`."""
Place = Callable[[str], str]
DurableSource = Callable[[], DurableState | None]
Make = Callable[[Record | None], Record]
"""Builds the new record from the current record, or from None. May raise ApiError."""

AWAY: Final = ResponseSpec(
    503, "The shared state is unavailable or cannot be changed right now.", Error
)
REFUSED: Final = ResponseSpec(
    409, "The change conflicts with the current state or with a concurrent change.", Error
)
UNAVAILABLE: Final = ResponseSpec(
    503, "The shared state is unavailable, or the change cannot be stored right now.", Error
)
CONFLICT: Final = ResponseSpec(409, "The change conflicts with a concurrent change.", Error)
DELETED: Final = ResponseSpec(204, "Deleted.")


class Records:
    """Reads and writes records of one kind, enforcing the caller's permissions (contract 16.16).

    Args:
        store: Returns the state store, or None if there is none.
        kind: The key prefix of the record kind.
        name: The noun used in errors and the audit log.
        shown: Returns a record's JSON representation.
        with_etag: Whether to add the `etag` field to that JSON.
    """

    def __init__(
        self,
        durable: DurableSource,
        audit: Audit,
        kind: str,
        name: str,
        shown: Shown,
        *,
        with_etag: bool = True,
    ) -> None:
        self._durable = durable
        self._audit = audit
        self._kind = kind
        self._name = name
        self._shown = shown
        self._with_etag = with_etag

    def json(self, desired: Desired, stored: Stored) -> dict[str, Any]:
        """Return a record's JSON representation for responses and the audit log."""
        return {
            **self._shown(desired, stored.record),
            **({"etag": etag_of(stored)} if self._with_etag else {}),
            "updated_at": updated_at(stored),
        }

    def read(self, call: Call, key: str, subject: str) -> Reply:
        """Return the record under a key, or 304 if the caller has the current version."""
        durable = self._known()
        stored = durable.desired.records.get(key)
        self._allow(call, stored, subject)
        if not isinstance(stored, Stored):
            raise self._unknown(subject, stored)
        etag = etag_of(stored)
        fields = self._age(durable)
        if unchanged(tags_of(call, "If-None-Match"), etag):
            return Reply(body=None, status=304, etag=etag, fields=fields)
        return Reply(self.json(durable.desired, stored), 200, etag, fields)

    async def page(
        self, call: Call, members: str, wanted: Callable[[Any], bool] | None = None
    ) -> Reply:
        """Return a page of the records that match `predicate`, sorted by key.

        `members` is the name of the list field, and the call's query must be a `Page`. Without a
        predicate, any additional query fields filter the records by attribute value.
        """
        call.need()
        cursor, limit, durable = call.query.cursor, call.query.limit, self._known()
        desired = durable.desired
        accepts = wanted or _filter(call.query)
        prefix = f"{self._kind}."
        after = f"{prefix}{cursor}"

        def follows(pair: tuple[str, Stored | Skipped]) -> bool:
            key, stored = pair
            listed = key.startswith(prefix) and key > after
            return (
                listed
                and isinstance(stored, Stored)
                and accepts(stored.record)
                and sees(call, desired, stored.record)
            )

        found, _, _ = await first_rows(desired.records.items(), itemgetter(0), limit + 1, follows)
        more = len(found) > limit
        found = found[:limit]
        body = {
            members: [
                self.json(desired, stored) for _, stored in found if isinstance(stored, Stored)
            ],
            "next_cursor": found[-1][0].partition(".")[2] if more else None,
            "age_seconds": round(durable.age or 0.0, 3),
        }
        return Reply(body, 200, etag=None, fields=self._age(durable))

    async def put(
        self, call: Call, record: Record, subject: dict[str, str], place: Place = str
    ) -> Reply:
        """Create or replace a record. Writing an identical record is a no-op.

        An unreadable record is replaced, unless a newer version of the gateway wrote it.
        `pointer_of` returns the JSON pointer of a name in the request body.
        """
        return await self.change(call, key_of(record), lambda _: record, subject, place=place)

    async def change(
        self,
        call: Call,
        key: str,
        make: Make,
        subject: dict[str, str],
        action: str = "",
        place: Place = str,
    ) -> Reply:
        """Write the record that `make` builds from the current record.

        `make` is called again after a concurrent change. `action` is recorded in the audit log.
        """
        match, none_match = tags_of(call, "If-Match"), tags_of(call, "If-None-Match")
        fresh = False
        for attempt in range(_ATTEMPTS):
            durable = self._writable()
            found = durable.desired.records.get(key)
            try:
                record = self._made(call, make, found, subject)
                same = isinstance(found, Stored) and found.record == record
                doubtful = same or not self._holds(match, none_match, _readable(found))
            except ApiError:
                doubtful = True
            if doubtful and not fresh:
                # Resync before rejecting or skipping the write, in case another gateway just
                # changed the record.
                fresh = await self._look(durable)
                found = durable.desired.records.get(key)
            record = self._made(call, make, found, subject)
            before = _readable(found)
            self._check(match, none_match, before)
            if before is not None and before.record == record:
                note_standing(durable.desired, (key,))
                return self._written(durable, before, 200)
            try:
                after = await durable.write(record, 0 if found is None else found.revision)
            except Conflict as conflict:
                await self._again(
                    condition=match or none_match,
                    durable=durable,
                    key=key,
                    conflict=conflict,
                    done=attempt,
                )
                continue
            except NameTaken as error:
                raise name_taken(call, durable.desired, error, place(error.name)) from None
            except StateUnavailable as error:
                raise not_stored(error) from None
            done = action or ("create" if before is None else "replace")
            await self._note(
                call,
                action=f"{self._name}.{done}",
                subject=subject,
                desired=durable.desired,
                before=found,
                after=after,
            )
            return self._written(durable, after, 201 if before is None else 200)
        raise clash()

    async def delete(
        self,
        call: Call,
        key: str,
        subject: dict[str, str],
        before_it: Callable[[], Awaitable[None]] | None = None,
        along: ChangePlan = lambda _: {},
    ) -> Reply:
        """Delete a record, even an unreadable one, unless a newer gateway version wrote it.

        Args:
            before_delete: Cleans up dependent resources after all checks have passed.
            cascade: Returns other records to change atomically with the deletion.
        """
        match = tags_of(call, "If-Match")
        fresh = False
        for attempt in range(_ATTEMPTS):
            durable = self._writable()
            found = durable.desired.records.get(key)
            before = _readable(found)
            if not fresh and (
                before is None or not self._holds(match, none_match=None, now=before)
            ):
                fresh = await self._look(durable)
                found = durable.desired.records.get(key)
            self._allow(call, found, next(iter(subject.values())))
            if is_newer(found):
                raise newer_version(f"the {self._name}")
            self._check(match, none_match=None, now=_readable(found))
            if found is None:
                raise self._unknown(next(iter(subject.values())))
            if before_it is not None:
                await before_it()
            try:
                gone = await _delete(durable, key, found.revision, along)
            except Conflict as conflict:
                await self._again(
                    condition=match, durable=durable, key=key, conflict=conflict, done=attempt
                )
                continue
            except StateUnavailable as error:
                raise not_stored(error) from None
            action = f"{self._name}.delete"
            await self._note(
                call, action, subject, durable.desired, before=gone or found, after=None
            )
            return Reply(None, 204)
        raise clash()

    # ---- steps ----

    def _allow(self, call: Call, found: Stored | Skipped | None, name: str) -> None:
        """Give tenants the same error for a missing record as for another tenant's record."""
        if not call.sees(None):
            if not isinstance(found, Stored) or not sees(call, self._known().desired, found.record):
                raise unknown(self._name, name)
            call.need()

    def _made(
        self, call: Call, make: Make, found: Stored | Skipped | None, subject: dict[str, str]
    ) -> Record:
        name = next(iter(subject.values()))
        if found is not None:
            self._allow(call, found, name)
        if is_newer(found):
            raise newer_version(f"the {self._name}")
        before = _readable(found)
        record = make(None if before is None else before.record)
        if not sees(call, self._known().desired, record):
            raise unknown(self._name, name)
        call.need()
        if len(encode(record)) > MAX_BYTES:
            text = f"the {self._name} is larger than {MAX_BYTES} bytes; shorten its lists"
            raise BadBody(("", text))
        return record

    def _known(self) -> DurableState:
        durable = self._durable()
        if durable is None:
            raise no_state()
        if durable.age is None:
            raise unavailable(f"{_UNKNOWN}; try again")
        return durable

    def _writable(self) -> DurableState:
        durable = self._durable()
        if durable is not None and durable.age is None:
            raise not_stored(StateUnavailable(_UNKNOWN))
        return self._known()

    async def _look(self, durable: DurableState) -> bool:
        """Wait until all earlier writes by other gateways are visible, and return True."""
        try:
            await durable.look()
        except StateUnavailable as error:
            raise not_stored(error) from None
        return True

    def _holds(self, match: Tags | None, none_match: Tags | None, now: Stored | None) -> bool:
        return holds(match, none_match, None if now is None else etag_of(now))

    def _check(self, match: Tags | None, none_match: Tags | None, now: Stored | None) -> None:
        if not self._holds(match, none_match, now):
            there = "does not exist" if now is None else f"is at version {etag_of(now)}"
            message = f"precondition failed: the {self._name} {there}; read it again"
            raise ApiError(412, "precondition_failed", message)

    async def _again(
        self, condition: Tags | None, durable: DurableState, key: str, conflict: Conflict, done: int
    ) -> None:
        """Wait until a conflicting change is visible on this gateway, so the write can be retried.

        Raises ApiError instead if the request is conditional.
        """
        if condition is not None:
            message = f"the {self._name} was changed concurrently; read it again"
            raise ApiError(412, "precondition_failed", message)
        deadline = time.monotonic() + _CATCH_UP * (done + 1)
        while time.monotonic() < deadline:
            now = durable.desired.records.get(key)
            if (0 if now is None else now.revision) == conflict.revision:
                return
            await asyncio.sleep(_CATCH_UP / 5)

    def _written(self, durable: DurableState, stored: Stored, status: int) -> Reply:
        return Reply(self.json(durable.desired, stored), status, etag_of(stored))

    async def _note(
        self,
        call: Call,
        action: str,
        subject: dict[str, str],
        desired: Desired,
        before: Stored | Skipped | None,
        after: Stored | None,
    ) -> None:
        new = None if after is None else self.json(desired, after)
        old: dict[str, Any] | None = None
        if isinstance(before, Stored):
            old = self.json(desired, before)
        elif before is not None:
            old = {"unreadable": before.reason}
        await self._audit.note(call.service, call.request_id, action, subject, old, new)

    def _unknown(self, subject: str, found: Skipped | None = None) -> ApiError:
        message = f"{self._name} {subject} not found"
        if found is not None:
            remedy = "upgrade this gateway" if found.newer else "replace or delete it"
            message += f": the stored record is unreadable ({found.reason}); {remedy}"
        return ApiError(404, f"unknown_{self._name}", message)

    def _age(self, durable: DurableState) -> dict[str, str]:
        return {"Age": str(int(durable.age or 0))}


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
        body: The model of the request body.
        model: The model of a record in responses, a subclass of `StoredObject`.
        shown: Returns the JSON of a record. By default these are the stored fields.
        checks: Validates path parameters by name, raising ValueError. The default is `check_id`.
        query: The query of the list. See `Records.page` for filters.
        page: The model of a page. By default it is derived from `model`.
        about: `About.TENANTS` gives tenants access to their own records (`Kind.tenants`).
        docs: The OpenAPI summary and description of "list", "read", "put" and "delete".
        created: The OpenAPI description of status 201.
    """

    kind: str
    name: str
    path: str
    tag: str
    key: Callable[..., str]
    make: Callable[..., Record]
    body: type[BaseModel]
    model: type[BaseModel]
    shown: Shown = lambda _, record: kind_for(record).write(record)
    checks: Mapping[str, Callable[[str], str]] = field(default_factory=dict)
    query: type[Page] = Page
    page: type[BaseModel] | None = None
    about: About = About.PLATFORM
    docs: Mapping[str, tuple[str, str]] = field(default_factory=dict)
    created: str = "Created."

    @property
    def plural(self) -> str:
        """The plural noun, which names the list operation and the list in a page."""
        return f"{self.name}s"

    def routes(self, context: Context) -> tuple[Bound, ...]:
        """Return the four operations with their handlers."""
        records = Records(lambda: context.durable, context.audit, self.kind, self.name, self.shown)

        async def read(call: Call) -> Reply:
            ids = [*self._ids(call).values()]
            return records.read(call, self.key(*ids), ids[-1])

        async def put(call: Call) -> Reply:
            ids = self._ids(call)
            return await records.put(call, self.make(*ids.values(), call.body), ids)

        async def delete(call: Call) -> Reply:
            ids = self._ids(call)
            # Errors name the first value of the subject, so the record's own id comes first.
            return await records.delete(call, self.key(*ids.values()), dict(reversed(ids.items())))

        items: dict[str, Any] = {self.plural: (GenericAlias(list, self.model), ...)}
        page = self.page or create_model(f"{self.model.__name__}Page", __base__=StoredPage, **items)
        listed = ResponseSpec(200, f"A page of {self.plural}.", page)
        found = ResponseSpec(200, f"The {self.name}.", self.model)
        replaced = ResponseSpec(200, "Replaced, or unchanged.", self.model)
        created = ResponseSpec(201, self.created, self.model)
        return (
            (self._operation("list", "GET", listed), partial(records.page, members=self.plural)),
            (self._operation("read", "GET", found), read),
            (self._operation("put", "PUT", replaced, created, CONFLICT), put),
            (self._operation("delete", "DELETE", DELETED, CONFLICT), delete),
        )

    def _ids(self, call: Call) -> dict[str, str]:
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
            outcomes=(*responses, UNAVAILABLE),
            query=self.query if is_list else None,
            body=self.body if verb == "put" else None,
            versioned=not is_list,
            about=self.about,
        )


def _filter(query: Page) -> Callable[[Any], bool]:
    """Return a predicate that matches records against the filter fields of a query."""
    values = query.model_dump(exclude=set(Page.model_fields), exclude_none=True)
    return lambda record: all(getattr(record, name) == value for name, value in values.items())


async def _delete(durable: DurableState, key: str, expect: int, along: ChangePlan) -> Stored | None:
    """Like `StateStore.delete`, but with a cascade. Only a cascade requires atomic batches."""

    def plan(desired: Desired) -> StateChange:
        found = desired.records.get(key)
        if found is None or found.revision != expect:
            raise Conflict(0 if found is None else found.revision)
        return {**along(desired), key: None}

    await durable.look()
    if along(durable.desired):
        return (await durable.commit(plan)).before.stored(key)
    return await durable.delete(key, expect)


def sees(call: Call, desired: Desired, record: Record) -> bool:
    """Return whether a record belongs to the caller's tenants."""
    return call.sees(None) or all(map(call.sees, desired.tenants_of(record) or (None,)))


def etag_of(stored: Stored) -> str:
    """Return a record's ETag, which stays unique even if the bucket is recreated."""
    return f"{stored.revision}-{int(stored.time * 1000):x}"


def _readable(found: Stored | Skipped | None) -> Stored | None:
    return found if isinstance(found, Stored) else None


def updated_at(stored: Stored) -> str:
    """Return the time of the last write."""
    return rfc3339(stored.time)


async def first_rows(
    rows: Iterable[T],
    column: Callable[[T], Any],
    most: int,
    wanted: Callable[[T], bool],
    *,
    largest: bool = False,
    name: Callable[[T], str] = lambda _: "",
) -> tuple[list[T], int, int]:
    """Return the top rows sorted by a column, the number of matches, and the total row count.

    Yields to the event loop regularly. `largest` sorts in descending order. None sorts last, and
    ties are ordered by `name`.
    """
    first, seen, left = _FirstRows(column, name, most, largest=largest), 0, iter(rows)
    until = time.perf_counter() + _SLICE
    while some := [*islice(left, _AT_ONCE)]:
        seen += len(some)
        first.add(filter(wanted, some))
        if time.perf_counter() >= until:
            await asyncio.sleep(0)
            until = time.perf_counter() + _SLICE
    return first.rows(), first.seen, seen


class _Backwards(str):
    """A string that sorts in reverse order."""

    __slots__ = ()
    __lt__, __gt__ = str.__gt__, str.__lt__


class _FirstRows(Generic[T]):
    """Keeps the top `limit` rows by a column's value, with None last.

    `largest` sorts in descending order, and `seen` counts all rows. Rows are inserted in order,
    because a final sort would block the event loop.
    """

    def __init__(
        self, column: Callable[[T], Any], name: Callable[[T], str], most: int, *, largest: bool
    ) -> None:
        self.seen = 0
        self._column = column
        self._name = name
        self._most = most
        self._largest = largest
        self._kept: list[tuple[tuple[bool, Any, str], int, T]] = []

    def add(self, rows: Iterable[T]) -> None:
        """Add rows, keeping only those within the limit."""
        kept, largest = self._kept, self._largest
        last = 0 if largest else -1
        for row in rows:
            self.seen += 1
            value, name = self._column(row), self._name(row)
            tie = _Backwards(name) if largest else name
            key = (value is None) != largest, 0 if value is None else value, tie
            entry = key, -self.seen if largest else self.seen, row
            if len(kept) < self._most:
                insort(kept, entry)
            elif (entry > kept[last]) == largest:
                del kept[last]
                insort(kept, entry)

    def rows(self) -> list[T]:
        """Return the top rows in order."""
        return [row for _, _, row in (reversed(self._kept) if self._largest else self._kept)]


def tags_of(call: Call, name: str) -> Tags | None:
    """Parse a conditional request header, or return None if it is absent. Raises ApiError."""
    try:
        return tags(call.request.headers.getall(name, ()))
    except ValueError as error:
        raise ApiError(400, "bad_parameter", f"{name}: {error}", parameter=name) from None


def name_taken(call: Call, desired: Desired, error: NameTaken, place: str) -> ApiError:
    """Return the error for a name that is already in use. `pointer` locates it in the body."""
    owner = desired.record(kind_at(error.key).parent(error.key) or error.key)
    seen = error.holder is not None and sees(call, desired, owner)
    holder = {"holder": error.holder} if seen else {}
    more = {"name": error.name, **holder}
    return ApiError(409, "name_taken", f"{place}: {error}", pointer=place, more=more)


def not_stored(error: StateUnavailable) -> ApiError:
    """Return the error for a failed write, stating whether it may have been stored anyway."""
    if error.sent:
        become = "the change may have been stored anyway: check, or send it again"
    else:
        become = "the change was not stored: try again"
    return unavailable(f"{error.reason}; {become}")


def no_state() -> ApiError:
    """Return the error for a gateway that has no state store."""
    return unavailable("this gateway has no shared state because state.bucket is not set")


def unavailable(message: str) -> ApiError:
    """Return the 503 error for an unavailable store. `message` should end with the fix."""
    return ApiError(503, "state_unavailable", message, fields={"Retry-After": "1"})


def newer_version(subject: str) -> ApiError:
    """Return the error for a record that a newer version of the gateway wrote."""
    message = f"{subject} was written by a newer gateway version; upgrade this gateway"
    return ApiError(409, "newer_version", message)


def clash() -> ApiError:
    """Return the error for a write that repeatedly conflicted with concurrent changes."""
    message = (
        "the change was not stored because it repeatedly conflicted with concurrent changes; try "
        "again"
    )
    return ApiError(409, "conflict", message)
