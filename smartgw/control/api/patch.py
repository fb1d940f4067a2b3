"""Derives partial updates from the GET and PUT operations of a resource."""

import asyncio
import json
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from typing import Final
from weakref import WeakValueDictionary

from aiohttp import web

from smartgw.base.merge_patch import merge_patch
from smartgw.control.api.conditions import Conditions
from smartgw.control.api.models import Model
from smartgw.control.api.operations import (
    ApiRequest,
    BoundOperation,
    Operation,
    OperationScope,
    Reply,
)
from smartgw.control.api.parsing import json_object, validated
from smartgw.control.api.resources import conflict_error
from smartgw.control.api.responses import ApiError, require_permission
from smartgw.state.interface import StateStore

_ATTEMPTS: Final = 10
type StoreProvider = Callable[[], StateStore | None]


class MergePatch(Model, extra="allow"):
    """Any of the fields that PUT accepts. Null restores a default."""


def with_patches(
    routes: Sequence[BoundOperation], store: StoreProvider
) -> Iterator[BoundOperation]:
    """Yield the routes, let each PUT accept the body of its GET, and add a PATCH if possible."""
    by_path = {(route[0].method, route[0].path): route for route in routes}
    for operation, handler in routes:
        get = by_path.get(("GET", operation.path))
        model = None if get is None else get[0].outcomes[0].model
        if operation.method != "PUT" or operation.body is None or get is None or model is None:
            yield operation, handler
            continue
        readable, writable = {*model.model_fields}, {*operation.body.model_fields}
        put = replace(operation, read_only=frozenset({*readable, "warnings"} - writable)), handler
        yield put
        # A patch cannot preserve a field that GET hides, such as a private key.
        is_complete = operation.versioned and writable <= readable
        if is_complete and ("PATCH", operation.path) not in by_path:
            yield _patch_operation(get[0], operation), _Patcher(get, put, store).patch


def _patch_operation(get: Operation, put: Operation) -> Operation:
    return replace(
        put,
        name=f"patch_{put.name.removeprefix('put_')}",
        method="PATCH",
        summary=f"Patch {get.summary.partition(' ')[2]}",
        text=(
            "Applies a JSON merge patch (RFC 7396) to the fields of PUT. Omitted fields keep their "
            "values, null restores a default, and a list replaces the whole list."
        ),
        outcomes=tuple(outcome for outcome in put.outcomes if outcome.status != 201),
        body=None,
        takes=("application/merge-patch+json", "application/json"),
        takes_model=MergePatch,
        # Unlike a PUT, a patch never creates an app.
        scope=OperationScope.APP if get.effective_scope is OperationScope.APP else put.scope,
    )


class _Patcher:
    """Reads a resource, merges a patch into it, and writes it if it is still unchanged."""

    def __init__(self, get: BoundOperation, put: BoundOperation, store: StoreProvider) -> None:
        get_operation, self._get = get
        self._read_permission = get_operation.permission_for
        self._query = get_operation.query
        operation, self._put = put
        assert operation.body is not None
        self._model = operation.body
        self._store = store
        self._locks: WeakValueDictionary[object, asyncio.Lock] = WeakValueDictionary()

    async def patch(self, call: ApiRequest) -> Reply | web.StreamResponse:
        # The response and the validation errors reveal the fields that the patch leaves out.
        require_permission(call.service.permissions, self._read_permission(call.caller))
        patch = json_object(call.body)
        fields = self._model.model_fields
        # The merge would hide a misspelled field whose value is null.
        unknown = {name: value for name, value in patch.items() if name not in fields}
        # Concurrent patches take turns, because they would keep forcing each other to retry.
        async with self._locks.setdefault((call.tenants, *call.path.values()), asyncio.Lock()):
            for _ in range(_ATTEMPTS):
                current = await self._read(call)
                kept = {name: value for name, value in current.body.items() if name in fields}
                merged = merge_patch(kept, patch) | unknown
                body = validated(self._model, json.dumps(merged).encode())
                conditions = Conditions(match=frozenset({f'"{current.etag}"'}))
                write = replace(call, body=body, conditions=conditions, patched=frozenset(patch))
                try:
                    return await self._put(write)
                except ApiError as error:
                    if error.status != 412:
                        raise
        raise conflict_error()

    async def _read(self, call: ApiRequest) -> Reply:
        """Return the newest version. Raises ApiError if the caller expects another one."""
        if (store := self._store()) is not None:
            await store.sync()
        # A query that both operations take selects the resource, such as its tenant.
        is_shared = type(call.query) is self._query
        query = call.query if is_shared else self._query and self._query()
        current = await self._get(replace(call, conditions=Conditions(), query=query))
        assert isinstance(current, Reply)
        call.conditions.check("resource", current.etag)
        return current
