"""Runs a query on every gateway, and shares the answers between callers that ask the same."""

import asyncio
import contextlib
import time
from collections.abc import Awaitable, Callable, Collection, Coroutine, Hashable
from typing import Any, Final, cast
from weakref import WeakValueDictionary

from pydantic import ValidationError

from smartgw.control.api.models import Model
from smartgw.control.api.operations import Reply
from smartgw.control.api.relay import ReadCall, Relay
from smartgw.control.api.responses import ApiError
from smartgw.features.traffic.messages import QueryType, Tenants, TrafficAnswer
from smartgw_hosts.tasks import cancel_and_wait

MIN_CACHE_SECONDS: Final = 1.0
MAX_CACHE_SECONDS: Final = 5.0
_CACHE_FACTOR: Final = 20.0
"""A result is kept for this multiple of the time that it took, within the limits above."""
MAX_CACHED: Final = 256
MAX_CONCURRENT: Final = 8
"""Keeps one gateway from using up the others' `queries.MAX_RUNNING`."""
MAX_CONCURRENT_PER_TENANT: Final = 2
"""Keeps a tenant's backlog from delaying the queries of operators and other tenants."""


class SharedResults:
    """Computes a result once for all concurrent callers, and keeps it for a few seconds."""

    def __init__(self) -> None:
        self._tasks: dict[Hashable, asyncio.Task[Any]] = {}

    async def get[T](
        self, key: Hashable, compute: Callable[[], Coroutine[Any, Any, T]], *, always: bool = False
    ) -> T:
        """Return the result for a key, which callers must not modify.

        Args:
            always: Share the result even if the cache is full. Only for constant keys.
        """
        task = self._tasks.get(key)
        if task is None:
            if len(self._tasks) >= MAX_CACHED and not always:
                return await compute()
            task = asyncio.create_task(self._compute(key, compute), name="traffic query")  # noqa: TID251 - the result is read below
            self._tasks[key] = task
        # A caller that disconnects must not cancel the work for the others.
        return cast("T", await asyncio.shield(task))

    async def stop(self) -> None:
        """Cancel the computations in progress."""
        await cancel_and_wait(*(task for task in self._tasks.values() if not task.done()))

    async def _compute[T](self, key: Hashable, compute: Callable[[], Coroutine[Any, Any, T]]) -> T:
        started = time.monotonic()
        try:
            return await compute()
        finally:
            seconds = _CACHE_FACTOR * (time.monotonic() - started)
            seconds = min(max(seconds, MIN_CACHE_SECONDS), MAX_CACHE_SECONDS)
            asyncio.get_running_loop().call_later(seconds, self._tasks.pop, key)


class Peers:
    """Sends queries to all gateways, including this one."""

    def __init__(self, relay: Relay, results: SharedResults) -> None:
        self._relay = relay
        self._results = results
        self._handlers: dict[str, Callable[[Any], Awaitable[Any]]] = {}
        self._slots = asyncio.Semaphore(MAX_CONCURRENT)
        self._tenant_slots = WeakValueDictionary[tuple[str, ...], asyncio.Semaphore]()

    def serve[Q: Model, A: TrafficAnswer](
        self, kind: QueryType[Q, A], handler: Callable[[Q], Awaitable[A]]
    ) -> None:
        """Set the handler with which this gateway answers a kind of query."""

        async def read(call: ReadCall) -> Reply:
            return Reply((await handler(call.query)).model_dump())

        self._handlers[kind.name] = handler
        self._relay.register(kind.operation, read)

    async def query_cached[Q: Model, A: TrafficAnswer](
        self, kind: QueryType[Q, A], *queries: Q, among: Collection[str], tenants: Tenants
    ) -> list[dict[str, A]]:
        """Like `query_all`, but the answers may be a few seconds old unless the kind is live.

        The queries run in order and are cached together, so that their figures can be compared.

        Args:
            tenants: The caller's tenants, or None for a platform token.
        """

        async def run() -> list[dict[str, A]]:
            answers: list[dict[str, A]] = []
            for query in queries:
                # Wait only once for a gateway that is silent.
                answers.append(await self.query_all(kind, query, answers[-1] if answers else among))
            return [{name: each[name] for name in answers[-1]} for each in answers]

        key = (kind.name, queries, frozenset(among))
        slots: contextlib.AbstractAsyncContextManager[None] = contextlib.nullcontext()
        if tenants is not None:
            slots = self._tenant_slots.setdefault(
                tenants, asyncio.Semaphore(MAX_CONCURRENT_PER_TENANT)
            )
        async with slots:
            if kind.is_live:
                return await run()
            return await self._results.get(key, run)

    async def query_all[Q: Model, A: TrafficAnswer](
        self, kind: QueryType[Q, A], query: Q, among: Collection[str] | None = None
    ) -> dict[str, A]:
        """Return the valid answers that arrive in time, by gateway.

        Args:
            among: If given, only these gateways are included.
        """
        own_name = self._relay.own_name
        answers: dict[str, A] = {}
        async with self._slots:
            values = query.model_dump()
            bodies = await self._relay.query_all(kind.operation, {}, values, among=among)
            if among is None or own_name in among:
                answers[own_name] = await self._handlers[kind.name](query)
        for name, body in bodies.items():
            with contextlib.suppress(ValidationError):
                answers[name] = kind.answer.model_validate(body)
        return answers

    async def query_one[Q: Model, A: TrafficAnswer](
        self, name: str, kind: QueryType[Q, A], query: Q
    ) -> A | None:
        """Return one gateway's answer, or None if it gives no valid answer."""
        if name == self._relay.own_name:
            return cast("A", await self._handlers[kind.name](query))
        try:
            async with self._slots:
                reply = await self._relay.forward(name, kind.operation, {}, query.model_dump())
            return kind.answer.model_validate(reply.body)
        except ApiError, ValidationError:
            return None
