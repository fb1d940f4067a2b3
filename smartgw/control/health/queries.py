"""Lets a gateway send queries to the other gateways of its installation.

Queries and answers travel on the subjects of the gateways' reports, so they need no further NATS
permissions. Like reports, they are signed with the key of the sender's cluster.
"""

import asyncio
import contextlib
import json
import secrets
import zlib
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Final

from pydantic import ValidationError

from smartgw.control.health.heartbeat import (
    MAX_BYTES,
    Name,
    ReportModel,
    sign_message,
    subject_of,
    verify_message,
)
from smartgw_hosts.protocol.identity import SIGNATURE_BYTES, Identity, PublicKey
from smartgw_hosts.tasks import Tasks, wait_at_most

CONTEXT: Final = b"smartgw/query/v1"
MAX_RUNNING: Final = 32
"""The maximum number of queries that a gateway handles concurrently. Any others are dropped."""
MAX_WAITING: Final = 256
"""The maximum number of this gateway's own queries that can be awaiting responses."""
MAX_ANSWER_BYTES: Final = 2 << 20
"""The maximum size of a response before compression."""
TOO_LARGE: Final = 413
"""The status of a response that does not fit in a NATS message."""
_QUERY: Final = b"?"
_ANSWER: Final = b"="
_ID_BYTES: Final = 16
_HEADER_BYTES: Final = 1 + _ID_BYTES


class GatewayQuery(ReportModel):
    """An API operation for other gateways to run.

    Attributes:
        operation: the name of the operation.
        path, query: its parameters.
        to: the gateway that should answer, as `cluster/gateway`, or empty for all gateways.
        bucket: the sender's shared state, because installations may share a NATS account.
    """

    operation: Name
    path: Mapping[Name, str] = {}
    query: Mapping[Name, Any] = {}
    to: Name = ""
    bucket: Name = ""


class QueryAnswer(ReportModel):
    """The HTTP status and JSON body of a gateway's response to a query."""

    status: int
    body: Mapping[str, Any] = {}


@dataclass(slots=True)
class _PendingQuery:
    missing: set[str]
    answers: dict[str, QueryAnswer] = field(default_factory=dict)
    complete: asyncio.Event = field(default_factory=asyncio.Event)


class GatewayQueries:
    """Sends queries to other gateways, and answers their queries once it is started.

    Args:
        publish: sends a NATS message, and returns False if NATS is disconnected.
        keys_of: returns the keys of a cluster, or None if its gateways are not trusted.
    """

    def __init__(
        self,
        *,
        cluster: str,
        gateway: str,
        bucket: str,
        identity: Identity | None,
        publish: Callable[[str, bytes], bool],
        keys_of: Callable[[str], Sequence[PublicKey] | None],
    ) -> None:
        self._handler: Callable[[GatewayQuery], Awaitable[QueryAnswer]] | None = None
        self._name = f"{cluster}/{gateway}"
        self._subject = subject_of(cluster, gateway)
        self._bucket = bucket
        self._identity = identity
        self._publish = publish
        self._keys_of = keys_of
        self._pending: dict[bytes, _PendingQuery] = {}
        self._tasks = Tasks()

    def start(self, handler: Callable[[GatewayQuery], Awaitable[QueryAnswer]]) -> None:
        """Start answering queries with `handler`."""
        self._handler = handler

    async def stop(self) -> None:
        """Stop answering queries."""
        self._handler = None
        await self._tasks.stop()

    async def send(
        self, query: GatewayQuery, expected: Collection[str], seconds: float
    ) -> dict[str, QueryAnswer]:
        """Send a query, and wait up to `seconds` for the answers of the `expected` gateways.

        Returns:
            The answers that have arrived, by `cluster/gateway`.
        """
        if len(self._pending) >= MAX_WAITING:
            return {}
        query_id = secrets.token_bytes(_ID_BYTES)
        data = query.model_copy(update={"bucket": self._bucket}).model_dump_json().encode()
        pending = _PendingQuery(set(expected))
        self._pending[query_id] = pending
        try:
            if expected and self._send(_QUERY + query_id + data):
                await wait_at_most(pending.complete, seconds)
        finally:
            del self._pending[query_id]
        return pending.answers

    def receive(self, subject: str, payload: bytes) -> bool:
        """Handle a message from another gateway. Return False if it is not a query or response."""
        header = payload[SIGNATURE_BYTES : SIGNATURE_BYTES + _HEADER_BYTES]
        kind = header[:1]
        query_id = header[1:]
        if kind not in (_QUERY, _ANSWER):
            return False
        # Every gateway receives every answer, but only the sender of the query verifies it.
        if kind == _ANSWER and query_id not in self._pending:
            return True
        _, cluster, _, gateway, _ = subject.split(".")
        keys = self._keys_of(cluster)
        data = None if keys is None else verify_message(CONTEXT, payload, keys)
        if data is not None:
            with contextlib.suppress(ValidationError, zlib.error):
                if kind == _QUERY:
                    self._start(query_id, GatewayQuery.model_validate_json(data[_HEADER_BYTES:]))
                else:
                    self._collect(query_id, f"{cluster}/{gateway}", data[_HEADER_BYTES:])
        return True

    def _collect(self, query_id: bytes, sender: str, compressed: bytes) -> None:
        pending = self._pending[query_id]
        if sender not in pending.missing:
            return
        data = zlib.decompressobj().decompress(compressed, MAX_ANSWER_BYTES)
        pending.answers[sender] = QueryAnswer.model_validate_json(data)
        pending.missing.remove(sender)
        if not pending.missing:
            pending.complete.set()

    def _start(self, query_id: bytes, query: GatewayQuery) -> None:
        addressed = query.bucket == self._bucket and query.to in ("", self._name)
        if addressed and self._tasks.running("gateway query") < MAX_RUNNING:
            self._tasks.once(self._answer(query_id, query), name="gateway query")

    async def _answer(self, query_id: bytes, query: GatewayQuery) -> None:
        if self._handler is None:
            return
        answer = await self._handler(query)
        self._send(
            _ANSWER + query_id + (_compress(answer) or _compress(QueryAnswer(status=TOO_LARGE)))
        )

    def _send(self, data: bytes) -> bool:
        return self._publish(self._subject, sign_message(CONTEXT, data, self._identity))


def _compress(answer: QueryAnswer) -> bytes:
    """Compress a response, or return empty bytes if it is too large for a message."""
    data = json.dumps({"status": answer.status, "body": answer.body}).encode()
    if len(data) > MAX_ANSWER_BYTES:
        return b""
    compressed = zlib.compress(data, 1)
    return compressed if len(compressed) <= MAX_BYTES - _HEADER_BYTES else b""
