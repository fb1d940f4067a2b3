"""Visitors who do not finish their requests, or who take very long to finish them."""

import asyncio
import math
import time
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from functools import partial
from random import Random

from tests.support.workload.app import PREFIX
from tests.support.workload.client import CLIENT_ERRORS, WEBSOCKET, Address, Client, Exchange

_STEP_SECONDS = 0.5
_RESPONSE_TIMEOUT = 40
_CANCELED_WORK_SECONDS = 3
_LONG_POLL_SECONDS = 20
_UPLOAD_CHUNK = bytes(2048)
_UNBUFFERED_BYTES = 80_000
"""More than a gateway buffers for a retry."""
_MASKED_MESSAGE = b"\x81\x82\0\0\0\0hi"
_ECHOED_MESSAGE = b"\x81\x02hi"
_CLOSE_FRAME_START = b"\x88"


class UnexpectedResponseError(Exception):
    """The visitor got something other than the app's normal response."""


@dataclass(slots=True)
class Tally:
    """What the visitors of one kind achieved over one protocol.

    Attributes:
        achieved: Visits that got as far as the behavior that their kind is named for.
        cut_off: The causes that ended such visits before the visitor wanted to leave.
        rejected: The causes that ended visits before they got that far.
    """

    achieved: int = 0
    cut_off: Counter[str] = field(default_factory=Counter)
    rejected: Counter[str] = field(default_factory=Counter)


@dataclass(slots=True)
class Visitor:
    """Repeats one kind of visit at one gateway.

    Attributes:
        active_at: The monotonic time at which it last saw its behavior take effect.
    """

    kind: str
    client: Client
    address: Address
    hold_seconds: float
    random: Random
    tally: Tally
    active_at: float = -math.inf
    _has_achieved: bool = False

    async def run(self, comes_back: Callable[[], bool]) -> None:
        await asyncio.sleep(self.random.uniform(0, _STEP_SECONDS))
        while comes_back():
            self._has_achieved = False
            try:
                async with asyncio.timeout(self.hold_seconds + _RESPONSE_TIMEOUT):
                    await _VISITS[self.kind](self)
            except UnexpectedResponseError as error:
                self._record_error(str(error))
            except CLIENT_ERRORS as error:
                self._record_error(type(error).__name__)
            await asyncio.sleep(self.random.uniform(_STEP_SECONDS, 3 * _STEP_SECONDS))

    async def cancel(self, method: str) -> None:
        """Leave while the app is working on the request."""
        async with self._pending(method, _CANCELED_WORK_SECONDS) as (_, response):
            await asyncio.wait([response], timeout=self.random.uniform(0.3, 0.6))
            if not response.done():
                self._record_activity()

    async def poll(self) -> None:
        seconds = min(self.hold_seconds, _LONG_POLL_SECONDS)
        async with self._pending("GET", seconds) as (_, response):
            while await self._keeps_waiting(response):
                pass

    async def upload_slowly(self) -> None:
        start = bytes(self.random.choice((1, _UNBUFFERED_BYTES)))
        steps = _steps(self.hold_seconds)
        length = len(start) + len(steps) * len(_UPLOAD_CHUNK)
        async with self._pending("POST", 0, length) as (exchange, response):
            await exchange.send(start)
            for step in steps:
                if not await self._keeps_waiting(response):
                    break
                await exchange.send(_UPLOAD_CHUNK, last=step == steps[-1])
            await response

    async def stop_reading(self, method: str) -> None:
        async with self._request(method, "download") as exchange:
            for _ in _steps(self.hold_seconds):
                await asyncio.sleep(_STEP_SECONDS)
                if exchange.is_cut_off():
                    raise ConnectionResetError
                self._record_activity()

    async def follow_answer(self) -> None:
        async with self._request("POST", "events") as exchange:
            leave_at = time.monotonic() + self.hold_seconds
            while time.monotonic() < leave_at:
                if not await exchange.read():
                    raise UnexpectedResponseError("end of stream")
                self._record_activity()

    async def chat(self) -> None:
        async with self._request(WEBSOCKET, "websocket") as exchange:
            for _ in _steps(self.hold_seconds):
                await exchange.send(_MASKED_MESSAGE)
                received = b""
                while _ECHOED_MESSAGE not in received:
                    data = await exchange.read()
                    # The close frame can arrive in the same read as the last echo.
                    if not data or _CLOSE_FRAME_START in data:
                        raise UnexpectedResponseError("closed")
                    received += data
                self._record_activity()
                await asyncio.sleep(_STEP_SECONDS)

    @asynccontextmanager
    async def _request(self, method: str, route: str) -> AsyncIterator[Exchange]:
        body = b"an order" if method == "POST" else b""
        path = f"{PREFIX}/{route}"
        async with self.client.request(self.address, method, path, body=body) as exchange:
            _check_status(exchange)
            yield exchange

    @asynccontextmanager
    async def _pending(
        self, method: str, seconds: float, length: int = 0
    ) -> AsyncIterator[tuple[Exchange, asyncio.Task[None]]]:
        """Start a request that takes the app `seconds`, and a task that reads the response."""
        # Silence would prove nothing unless the same route has just responded.
        async with self._request(method, "reply") as probe:
            await probe.read_body()
        path = f"{PREFIX}/reply?seconds={seconds}"
        async with self.client.open(self.address, method, path, length=length) as exchange:
            response = asyncio.create_task(_read_response(exchange))
            try:
                yield exchange, response
                if response.done():
                    response.result()
            finally:
                response.cancel()

    async def _keeps_waiting(self, response: asyncio.Task[None]) -> bool:
        await asyncio.wait([response], timeout=_STEP_SECONDS)
        if response.done():
            return False
        self._record_activity()
        return True

    def _record_activity(self) -> None:
        if not self._has_achieved:
            self._has_achieved = True
            self.tally.achieved += 1
        self.active_at = time.monotonic()

    def _record_error(self, cause: str) -> None:
        causes = self.tally.cut_off if self._has_achieved else self.tally.rejected
        causes[cause] += 1


def _steps(seconds: float) -> range:
    return range(math.ceil(seconds / _STEP_SECONDS))


def _check_status(exchange: Exchange) -> None:
    if exchange.status not in (101, 200):
        sent = exchange.headers.get("x-smartgw-request-sent")
        raise UnexpectedResponseError(f"{exchange.status} sent={sent}" if sent else exchange.status)


async def _read_response(exchange: Exchange) -> None:
    await exchange.read_headers()
    _check_status(exchange)
    await exchange.read_body()


_VISITS: dict[str, Callable[[Visitor], Awaitable[None]]] = {
    "canceled_read": partial(Visitor.cancel, method="GET"),
    "canceled_write": partial(Visitor.cancel, method="POST"),
    "slow_upload": Visitor.upload_slowly,
    "stalled_read": partial(Visitor.stop_reading, method="GET"),
    "stalled_write": partial(Visitor.stop_reading, method="POST"),
    "long_poll": Visitor.poll,
    "websocket": Visitor.chat,
    "streamed_post": Visitor.follow_answer,
}
KINDS = tuple(_VISITS)
