"""Limits what a visitor's session may do with custom domains."""

from collections.abc import Callable
from dataclasses import replace
from typing import Final

from aiohttp import web

from smartgw.control.api.operations import (
    ApiRequest,
    BoundOperation,
    Operation,
    OperationHandler,
    Reply,
)
from smartgw.control.api.quotas import DnsQuota
from smartgw.control.api.responses import forbidden
from smartgw.features.domains.api.models import DomainWrite
from smartgw.proxy.auth.jwt import Role

_MAX_SESSION_CLAIMS: Final = 1_000
"""Sessions cannot add claims once an app has this many, in any state."""


def for_sessions(
    operation: Operation,
    handler: OperationHandler,
    metering: DnsQuota,
    is_allowed: Callable[[], bool],
) -> BoundOperation:
    """Allow sessions to call an operation, charging each call as one DNS query."""

    async def metered_handler(call: ApiRequest) -> Reply | web.StreamResponse:
        if call.service.role is not Role.SESSION:
            return await handler(call)
        await metering.charge(call.request, call.service, 1)
        reply = await handler(call)
        assert isinstance(reply, Reply)
        assert isinstance(reply.body, dict)
        # A session can read any domain of an app, and labels often identify other customers.
        return replace(reply, body=reply.body | {"labels": {}})

    return replace(operation, allows_sessions=is_allowed), metered_handler


def check_session(body: DomainWrite, claims: int) -> None:
    """Raise ApiError if a session makes a service-only request or the app has too many claims."""
    if body.mapped is not False or body.source is not None:
        raise forbidden('only a service can map a domain; send {"mapped": false}')
    if body.labels is not None:
        raise forbidden("only a service can set labels")
    if "redirect_to" in body.model_fields_set:
        raise forbidden("only a service can redirect a domain")
    if claims >= _MAX_SESSION_CLAIMS:
        raise forbidden(f"the app already has {claims} domains; only a service can claim more")
