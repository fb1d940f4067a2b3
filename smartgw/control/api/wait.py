"""Makes responses wait until they are true for visitors, and gives each write an author."""

import asyncio
import contextlib
import json
import re
from dataclasses import replace
from typing import Final

from aiohttp import web
from pydantic import BaseModel

from smartgw.control.api.audit import Audit
from smartgw.control.api.idempotency import REPLAYED_HEADER, IdempotentWrites, key_of_request
from smartgw.control.api.models import MAX_WAIT_SECONDS, WARNINGS_HEADER
from smartgw.control.api.operations import ApiRequest, BoundOperation, Reply
from smartgw.control.api.responses import ApiError, bad_parameter
from smartgw.control.api.revocation import unapplied_effect
from smartgw.control.api.services import ApiServices
from smartgw.control.sync.acks import AckResults
from smartgw.state.disk.bundle import GENERATION_HEADER
from smartgw.state.interface import Authorship, DryRunComplete, Intent
from smartgw.state.review import Review
from smartgw_hosts.tasks import Tasks

_MAX_TRACKED_CHANGES: Final = 256
"""The maximum number of changes awaited at once for the audit log. Any others are logged
immediately with the acknowledgments so far.
"""
_MAX_HEADER_BYTES: Final = 3_000
"""Some proxies reject a response whose headers exceed 4 KiB."""
ROUTING_TIMEOUT: Final = 2.0
"""Seconds that a write waits for this gateway's own routing table and disk cache. The change is
stored either way, so a frozen worker or very large rules must not hold up the response."""
REVOCATION_TIMEOUT: Final = 3
"""Seconds that a revocation without `wait` waits before it names the gateways that lack it."""


class ResponseWaiter:
    """Wraps the operations that read or write the shared state."""

    def __init__(self, gateway: ApiServices, audit: Audit) -> None:
        self._gateway = gateway
        self._audit = audit
        self._idempotent = IdempotentWrites(gateway)
        self._tasks = Tasks()

    def wrap(self, bound: BoundOperation) -> BoundOperation:
        """Wrap a write so that it records its author, and honors `wait` and `Idempotency-Key`."""
        operation, handler = bound
        if not operation.writes:
            return self._wrap_read(bound)

        async def write(call: ApiRequest) -> Reply | web.StreamResponse:
            seconds, settings = _wait_seconds(call), self._gateway.settings
            gateway_name = f"{settings.cluster}/{settings.gateway}"
            author = Authorship(
                call.service.subject,
                call.request_id,
                gateway_name,
                permissions=call.service.permissions,
                tokens=call.service.tokens,
            )
            review = author.review
            if operation.previews:
                review.forced = _flag(call, "force")
                review.stops = _flag(call, "dry_run")
            key = key_of_request(call.request)
            call = replace(call, intent=Intent(author))
            try:
                if key is None or review.stops:
                    reply = await handler(call)
                else:
                    reply = await self._idempotent.run(call, key, author, lambda: handler(call))
            except DryRunComplete:
                reply = Reply()
            if review.stops:
                return Reply({"dry_run": True, "warnings": review.warnings()})
            store = self._gateway.store
            if store is None or not isinstance(reply, Reply):
                return reply
            has_written = author.generation and REPLAYED_HEADER not in reply.headers
            if has_written and (seconds or operation.tag == "changes"):
                self._audit_outcome(author)
            generation = author.generation or store.state.generation
            reply = replace(reply, headers={**reply.headers, GENERATION_HEADER: str(generation)})
            if not seconds:
                # The client expects its next request to this gateway to see the change, even
                # after a power loss. A cache that cannot be written is reported as a problem.
                with contextlib.suppress(TimeoutError, OSError):
                    async with asyncio.timeout(ROUTING_TIMEOUT):
                        await self._gateway.reloaded.wait()
                        await self._gateway.data_plane.wait_applied()
                        await self._gateway.shared.wait_until_saved(retry=False)
                if author.generation and review.is_revocation:
                    answers = await self._gateway.acks.wait(
                        generation, REVOCATION_TIMEOUT, (), author.tenants
                    )
                    self._name_lagging_gateways(author, answers)
                return _add_warnings(reply, review)
            answers = await self._gateway.acks.wait(
                generation, seconds, author.unchanged_generations, author.tenants
            )
            if author.generation and review.is_revocation:
                self._name_lagging_gateways(author, answers)
            if not call.can_access(None):
                remote = [
                    report for report, _ in self._gateway.heartbeat.state_peers() if report.tenants
                ]
                visible = {
                    report.name for report in remote if all(map(call.can_access, report.tenants))
                }
                answers = answers.for_tenant(
                    visible, others={report.name for report in remote} - visible
                )
            reply = _add_fields(reply, {"generation": generation, **answers.as_json()})
            return _add_warnings(reply, review)

        return operation, write

    def _wrap_read(self, bound: BoundOperation) -> BoundOperation:
        """Let the workers catch up, since a client that sees a host or an app may visit it next."""
        operation, handler = bound
        is_probe = not operation.path.startswith("/api/")
        if is_probe or operation.metered:  # neither health checks nor DNS queries may be delayed
            return bound

        async def read(call: ApiRequest) -> Reply | web.StreamResponse:
            try:
                reply = await handler(call)
            except ApiError:  # a 404 reports that something is gone
                await self._gateway.data_plane.catch_up()
                raise
            await self._gateway.data_plane.catch_up()
            return reply

        return operation, read

    def _name_lagging_gateways(self, author: Authorship, answers: AckResults) -> None:
        lagging = self._gateway.acks.lagging(answers, author.tenants)
        if (effect := unapplied_effect(lagging, author.permissions)) is not None:
            author.review.by_cause.setdefault("", []).append(effect)

    def _audit_outcome(self, author: Authorship) -> None:
        """Record each gateway's result for a change in the audit log."""

        async def record_outcome(seconds: float) -> None:
            answers = await self._gateway.acks.wait(author.generation, seconds, (), author.tenants)
            ids = {"request_id": author.request_id, "generation": author.generation}
            self._audit.event("change.complete", ids | answers.as_json())

        has_room = self._tasks.running("change audit") < _MAX_TRACKED_CHANGES
        self._tasks.once(record_outcome(MAX_WAIT_SECONDS if has_room else 0), name="change audit")


def _add_fields(reply: Reply, extra: dict[str, object]) -> Reply:
    body = reply.body
    fields = body.model_dump(mode="json") if isinstance(body, BaseModel) else body or {}
    return replace(reply, body=fields | extra, status=200 if reply.status == 204 else reply.status)


def _add_warnings(reply: Reply, review: Review) -> Reply:
    """Add any warnings to the body, or to a header if the response has no body."""
    warnings = review.warnings()
    if not warnings:
        return reply
    if reply.body is not None:
        return _add_fields(reply, {"warnings": warnings})
    limit = len(warnings)
    while len(text := json.dumps(warnings)) > _MAX_HEADER_BYTES:
        limit = limit * 3 // 4
        warnings = review.warnings(limit)
    return replace(reply, headers={**reply.headers, WARNINGS_HEADER: text})


def _flag(call: ApiRequest, name: str) -> bool:
    text = ",".join(call.request.query.getall(name, ["false"]))
    if text not in ("true", "false"):
        raise bad_parameter(name, f"{name}: must be given once, as true or false")
    return text == "true"


def _wait_seconds(call: ApiRequest) -> int:
    text = ",".join(call.request.query.getall("wait", ["0"]))
    if not re.fullmatch("[0-9]{1,2}", text) or int(text) > MAX_WAIT_SECONDS:
        raise bad_parameter("wait", f"wait: must be given once, as 0 to {MAX_WAIT_SECONDS} seconds")
    return int(text)
