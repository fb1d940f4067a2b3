"""Serves API operations over HTTP. A request is authenticated before it is parsed."""

import json
from collections.abc import Mapping, Sequence
from typing import Any

from aiohttp import web
from pydantic import BaseModel

from smartgw.control.api.access import AccessGuard
from smartgw.control.api.conditions import Conditions
from smartgw.control.api.operations import (
    ApiRequest,
    BoundOperation,
    Operation,
    OperationHandler,
    Reply,
)
from smartgw.control.api.parsing import (
    OnBytes,
    arguments,
    read_json_body,
    read_raw_body,
    refuse_body,
)
from smartgw.control.api.responses import (
    Handler,
)
from smartgw.proxy.auth.jwt import Caller


def mount(
    application: web.Application, routes: Sequence[BoundOperation], guard: AccessGuard
) -> None:
    """Add operations to an application, which must use the `refuse_methods` middleware."""
    for operation, operation_handler in routes:
        handler = _handler(operation, operation_handler, guard)
        for method in (
            (operation.method, "HEAD") if operation.method == "GET" else (operation.method,)
        ):
            application.router.add_route(method, operation.path, handler)


def refuse_methods(routes: Sequence[BoundOperation], guard: AccessGuard) -> Any:
    """Return middleware that handles unknown paths and methods.

    A caller without access to a path gets 401 and does not learn which methods it supports. Unknown
    paths return 404 to everyone, but count toward a service's rate limit.
    """
    paths = [(operation.pattern, operation) for operation, _ in routes]

    @web.middleware
    async def known_methods(request: web.Request, handler: Handler) -> web.StreamResponse:
        try:
            return await handler(request)
        except web.HTTPNotFound:
            guard.charge_public_request(request)
            raise
        except web.HTTPMethodNotAllowed:
            for path, operation in paths:
                if path.fullmatch(request.rel_url.raw_path):
                    await guard.admit(request, operation.current_access, metered=operation.metered)
                    break
            raise

    return known_methods


def _handler(
    operation: Operation, operation_handler: OperationHandler, guard: AccessGuard
) -> Handler:
    async def handle(request: web.Request) -> web.StreamResponse:
        caller = await guard.admit(request, operation.current_access, metered=operation.metered)
        quotas = guard.admission.within_quotas(request, operation, caller, internal=guard.internal)
        async with quotas as on_bytes:
            return await serve(request, caller, on_bytes)

    async def serve(
        request: web.Request, caller: Caller | None, on_bytes: OnBytes
    ) -> web.StreamResponse:
        if caller is not None:
            await guard.authorize(request, operation, caller)
        url = request.rel_url
        path, query = arguments(operation, url.raw_path, url.raw_query_string)
        conditions = Conditions.of(request, supported=operation.versioned)
        body: object = None
        echoed: Mapping[str, object] = {}
        if operation.takes:
            body = await read_raw_body(operation.takes, operation.most, request, on_bytes)
        elif operation.body is not None:
            body, echoed = await read_json_body(
                operation.body, operation.read_only, request, on_bytes
            )
        elif operation.method != "GET" and operation.documented:
            await refuse_body(request, on_bytes)
        permission = operation.permission_for(caller)
        call = ApiRequest(request, caller, path, query, body, permission, conditions, echoed=echoed)
        return to_response(await operation_handler(call))

    return handle


def encode_body(body: object) -> bytes:
    """Return the JSON of a `Reply.body`."""
    if isinstance(body, bytes):
        return body + b"\n"
    if isinstance(body, BaseModel):
        return body.model_dump_json().encode() + b"\n"
    return json.dumps(body, separators=(",", ":"), ensure_ascii=False).encode() + b"\n"


def to_response(reply: Reply | web.StreamResponse) -> web.StreamResponse:
    """Convert a handler's result to an HTTP response."""
    if isinstance(reply, web.StreamResponse):
        return reply
    if reply.body is None:
        response = web.Response(status=reply.status)
    else:
        body = encode_body(reply.body)
        response = web.Response(status=reply.status, body=body, content_type="application/json")
    response.headers.update(reply.headers)
    if reply.etag is not None:
        response.headers["ETag"] = f'"{reply.etag}"'
    return response
