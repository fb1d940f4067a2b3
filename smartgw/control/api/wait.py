"""Records the author of each write, and implements the `?wait=` parameter (contract 16.4)."""

import asyncio
import contextlib
import re
from dataclasses import replace
from typing import Final

from aiohttp import web
from pydantic import BaseModel

from smartgw.control.api.audit import Audit
from smartgw.control.api.models import MAX_WAIT
from smartgw.control.api.operations import Bound, Call, Reply
from smartgw.control.api.responses import ApiError
from smartgw.control.context import Context
from smartgw.state.disk.bundle import GENERATION_FIELD
from smartgw.state.interface import AUTHORSHIP, Authorship

_MOST_FOLLOWED: Final = 256
"""The maximum number of changes awaited at once for the audit log. Any others are logged
immediately with the acknowledgments so far.
"""
ROUTING_TIMEOUT: Final = 2.0
"""Seconds that a write waits for this gateway's own routing table. The change is stored either way,
so a frozen worker or very large rules must not hold up the response."""


class Waits:
    """Wraps the operations that write the shared state."""

    def __init__(self, gateway: Context, audit: Audit) -> None:
        self._gateway = gateway
        self._audit = audit
        self._followed: set[asyncio.Task[None]] = set()

    def around(self, bound: Bound) -> Bound:
        """Wrap a write operation so that it records its author and supports `wait`."""
        operation, do = bound
        if not operation.writes:
            return bound

        async def write(call: Call) -> Reply | web.StreamResponse:
            seconds, settings = _seconds(call), self._gateway.settings
            here = f"{settings.cluster}/{settings.gateway}"
            by = Authorship(call.service.subject, call.request_id, here, rights=call.service.rights)
            AUTHORSHIP.set(by)
            try:
                reply = await do(call)
            finally:
                by.ended = True
            durable = self._gateway.durable
            if durable is None or not isinstance(reply, Reply):
                return reply
            if by.generation and (seconds or operation.tag == "changes"):
                self._follow(by)
            generation = by.generation or durable.desired.generation
            reply = replace(reply, fields={**reply.fields, GENERATION_FIELD: str(generation)})
            if not seconds:
                # The client expects its next request to this gateway to see the change.
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(ROUTING_TIMEOUT):
                        await self._gateway.data_plane.in_force()
                return reply
            answers = await self._gateway.acks.wait(generation, seconds, by.standing, by.tenants)
            if not call.sees(None):
                remote = [one for one, _ in self._gateway.heartbeat.sharing() if one.tenants]
                own = {one.name for one in remote if all(map(call.sees, one.tenants))}
                answers = answers.for_tenant(own, others={one.name for one in remote} - own)
            return _with(reply, {"generation": generation, **answers.members()})

        return operation, write

    def _follow(self, by: Authorship) -> None:
        """Record each gateway's result for a change in the audit log (16.17)."""

        async def note_end(seconds: float) -> None:
            answers = await self._gateway.acks.wait(by.generation, seconds, (), by.tenants)
            told = {"request_id": by.request_id, "generation": by.generation}
            self._audit.event("change.complete", told | answers.members())

        seconds = MAX_WAIT if len(self._followed) < _MOST_FOLLOWED else 0
        task = asyncio.create_task(note_end(seconds), name="end of a change")
        self._followed.add(task)
        task.add_done_callback(self._followed.discard)


def _with(reply: Reply, more: dict[str, object]) -> Reply:
    body = reply.body
    members = body.model_dump(mode="json") if isinstance(body, BaseModel) else body or {}
    return replace(reply, body=members | more, status=200 if reply.status == 204 else reply.status)


def _seconds(call: Call) -> int:
    text = ",".join(call.request.query.getall("wait", ["0"]))
    if not re.fullmatch("[0-9]{1,2}", text) or int(text) > MAX_WAIT:
        message = f"wait: must be given once, as 0 to {MAX_WAIT} seconds"
        raise ApiError(400, "bad_parameter", message, parameter="wait")
    return int(text)
