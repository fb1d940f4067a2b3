"""A process that runs one plugin in Python. See `plugins/interpreter.py` for its side."""

import asyncio
import json
from collections import deque
from collections.abc import Callable
from typing import Final, cast

from smartgw.plugins.python import CallPython
from smartgw.transport.exchange import Exchange

_START_SECONDS: Final = 10.0
_MAX_RESULT: Final = 1 << 20
_AHEAD: Final = 16
"""Calls that are sent before they can begin. Others stay here, since their clients may leave."""

Then = Callable[[Exchange, object], None]
Call = tuple[Exchange, CallPython, Then, bytes]
"""The last is the line for the process."""


class PythonProcess(asyncio.SubprocessProtocol):
    """All calls of an event loop iteration go in one write, and are answered in order.

    Attributes:
        calls: those that were sent and have no result. The process works on the first one.
        queue: those that were not sent yet.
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
        self.queue: deque[Call] = deque()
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
        self.queue.append(call)
        self._send_soon()

    def has_room(self, most: int) -> bool:
        """Return whether fewer calls than `most` wait. Those whose clients have left do not."""
        if len(self.calls) + len(self.queue) >= most:
            self.queue = deque([call for call in self.queue if not call[0].over])
        return len(self.calls) + len(self.queue) < most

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
            call = self.queue.popleft()
            if not call[0].over:
                if not self.calls:
                    self._await_next()
                self.calls.append(call)
                lines.append(call[3])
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
        queue, self.queue = self.queue, deque()
        for call in queue:
            if call[1].hook in hooks:
                self.call(call)
            else:
                self._on_result(call, {})
