"""A process that runs one plugin in Python. See `plugins/interpreter.py` for its side."""

import asyncio
import json
from collections import deque
from collections.abc import Callable
from typing import Final, cast

from smartgw.proxy.plugins.python.plugin import CallPython
from smartgw.transport.exchange import Exchange
from smartgw.transport.upstream.fair_queue import FairQueue

_START_SECONDS: Final = 10.0
_MAX_RESULT: Final = 1 << 20
_AHEAD: Final = 16
"""Calls that are sent before they can begin. Others stay here, since their clients may leave."""

Then = Callable[[Exchange, object], None]


class Call:
    """A call of a plugin function. `line` is its encoding for the process."""

    def __init__(self, exchange: Exchange, asked: CallPython, then: Then) -> None:
        self.exchange = exchange
        self.asked = asked
        self.then = then
        self.line = asked.encode()
        self.tenant = exchange.tenant
        self.app_id = "" if exchange.vhost is None else exchange.vhost.app_id


class PythonProcess(asyncio.SubprocessProtocol):
    """All calls of an event loop iteration go in one write, and are answered in order.

    Attributes:
        calls: those that were sent and have no result. The process works on the first one.
        queue: those that were not sent yet. Tenants and their apps take turns.
        hooks: the functions that the file has, None until the process is ready.
        retired: it ends after its last call.
    """

    def __init__(
        self,
        timeout: float,
        on_result: Callable[[Call, object], None],
        on_end: "Callable[[PythonProcess], None]",
    ) -> None:
        """`timeout` is that of a call, in seconds.

        `on_end` is called once. Then `calls` and `queue` have those that get no result.
        """
        # The process itself stops a call that takes too long. It is killed if it cannot.
        self._patience = 2 * timeout
        self.calls: deque[Call] = deque()
        self.queue: FairQueue[Call] = FairQueue()
        self.hooks: list[str] | None = None
        self.retired = False
        self._on_result = on_result
        self._on_end: Callable[[PythonProcess], None] | None = on_end
        self._loop = asyncio.get_running_loop()
        self._transport: asyncio.SubprocessTransport | None = None
        self._buffer = b""
        self._sending = False
        self._due = self._loop.time() + _START_SECONDS
        self._timer: asyncio.TimerHandle | None = self._loop.call_at(self._due, self._look)

    def call(self, call: Call) -> None:
        """Send a call, as soon as the process is ready."""
        self.queue.add(call)
        self._send_soon()

    def has_room(self, limit: int, tenant: str, app_id: str) -> bool:
        """Return whether another call may wait. Calls whose clients have left do not count."""
        if self._fits(limit, tenant, app_id):
            return True
        for call in [call for call in self.queue if call.exchange.over]:
            self.queue.discard(call)
        return self._fits(limit, tenant, app_id)

    def _fits(self, limit: int, tenant: str, app_id: str) -> bool:
        free = limit - len(self.calls) - len(self.queue)
        if not tenant:
            return free > 0
        # The queue is small, so every tenant may have one call in it whatever the others hold.
        return self.queue.share.usage(tenant, app_id) < max(1, free)

    def take_calls(self) -> list[Call]:
        """Remove and return all calls without a result, starting with the one in progress."""
        calls = [*self.calls, *self.queue]
        self.calls.clear()
        self.queue = FairQueue()
        return calls

    def end(self) -> None:
        """Kill the process."""
        on_end, self._on_end = self._on_end, None
        if self._timer is not None:
            self._timer.cancel()
        if self._transport is not None:
            self._transport.close()
        if on_end is not None:
            on_end(self)

    def retire(self) -> None:
        """End the process after its last call."""
        self.retired = True
        if not (self.calls or self.queue):
            self.end()

    def _send_soon(self) -> None:
        """Send the next calls at the end of this event loop iteration."""
        if self.hooks is not None and not self._sending and len(self.calls) < _AHEAD:
            self._sending = True
            self._loop.call_soon(self._send)

    def _send(self) -> None:
        self._sending = False
        if self._on_end is None or self._transport is None:
            return
        lines = []
        while self.queue and len(self.calls) < _AHEAD:
            call = self.queue.peek()
            self.queue.take(call)
            if not call.exchange.over:
                if not self.calls:
                    self._await_next()
                self.calls.append(call)
                lines.append(call.line)
        if lines:
            stdin = cast("asyncio.WriteTransport", self._transport.get_pipe_transport(0))
            stdin.write(b"\n".join([*lines, b""]))
        elif self.retired and not self.calls:
            self.end()

    # ---- how long it may take ----

    def _await_next(self) -> None:
        """Start the time of the next call."""
        self._due = self._loop.time() + self._patience
        if self._timer is not None and self._timer.when() > self._due:
            self._timer.cancel()
            self._timer = None
        if self._timer is None:
            self._timer = self._loop.call_at(self._due, self._look)

    def _look(self) -> None:
        self._timer = None
        if self.hooks is not None and not self.calls:
            return
        if self._loop.time() >= self._due:
            self.end()
        else:
            self._timer = self._loop.call_at(self._due, self._look)

    # ---- asyncio.SubprocessProtocol ----

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.SubprocessTransport", transport)
        if self._on_end is None:
            self._transport.close()

    def pipe_data_received(self, fd: int, data: bytes) -> None:
        *lines, self._buffer = (self._buffer + data).split(b"\n")
        for line in lines:
            try:
                told = json.loads(line.decode())
            except ValueError:
                told = None
            if self.hooks is None and isinstance(told, list):
                self._ready(told)
            elif self.hooks is not None and isinstance(told, dict) and self.calls:
                call = self.calls.popleft()
                self._await_next()
                self._on_result(call, told)
            else:
                self.end()
                return
        if len(self._buffer) > _MAX_RESULT or (self.retired and not (self.calls or self.queue)):
            self.end()
        elif self.queue:
            self._send_soon()

    def process_exited(self) -> None:
        self.end()

    def _ready(self, hooks: list[str]) -> None:
        self.hooks = hooks
        for call in self.take_calls():
            if call.asked.hook in hooks:
                self.call(call)
            else:
                self._on_result(call, {})
