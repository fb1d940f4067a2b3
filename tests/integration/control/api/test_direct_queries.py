"""DNS queries that arrive together share a task, but never wait for each other."""

import asyncio
from contextlib import nullcontext
from unittest.mock import Mock

from smartgw.control.api.direct_queries import DirectQueries
from smartgw.control.api.operations import Reply
from smartgw.features.dns.api.resolve import Resolve
from smartgw.proxy.auth.jwt import Caller, Role
from smartgw.transport import headers

RESOLVE = Resolve.operations["resolve"]


class Gateway:
    """Answers each query with its name. A name that starts with `slow` waits for `resolved`."""

    def __init__(self) -> None:
        self.resolved = asyncio.Event()
        self.answers: asyncio.Queue[bytes] = asyncio.Queue()
        api = Mock(operations=lambda **_: [(RESOLVE, self._resolve)])
        api.guard().ordinary_caller = lambda _: Caller(Role.SESSION, "issuer", "anna", "s1")
        api.guard().admission.count_read = nullcontext
        proxy = Mock(reply=lambda exchange, head, body, done: self.answers.put_nowait(body.strip()))
        self.queries = DirectQueries(proxy, api)

    async def _resolve(self, call) -> Reply:
        if call.query.name.startswith("slow"):
            await self.resolved.wait()
        return Reply(call.query.name.encode())

    def ask(self, name: str) -> bool:
        request = Mock(
            method=b"GET",
            target=f"{RESOLVE.path}?name={name}".encode(),
            length=0,
            expect=None,
            lines=[b"Authorization: token"],
            captured={headers.CREDENTIAL: b"token"},
        )
        exchange = Mock(request=request, request_id=b"id", upgrade=None, stopped=False)
        exchange.forwarding = [b"X-Forwarded-Proto: https"]
        return self.queries.take(exchange)


async def test_a_query_that_waits_does_not_delay_those_behind_it() -> None:
    gateway = Gateway()
    assert all(map(gateway.ask, ["a", "slow1", "b", "slow2", "c"]))
    assert [await gateway.answers.get() for _ in range(3)] == [b"a", b"b", b"c"]
    assert gateway.ask("d")
    assert await gateway.answers.get() == b"d"
    gateway.resolved.set()
    assert [await gateway.answers.get() for _ in range(2)] == [b"slow1", b"slow2"]
    await gateway.queries.stop()
    assert gateway.answers.empty()


async def test_a_burst_overflows_to_the_socket_and_is_not_answered_after_stopping() -> None:
    gateway = Gateway()
    taken = [gateway.ask("a") for _ in range(100)]
    assert taken[0]
    assert not taken[-1]
    await gateway.queries.stop()
    assert gateway.answers.empty()
