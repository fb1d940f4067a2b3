"""Limits the size of a socket's reads, because backpressure can only act between two reads."""

import asyncio

from smartgw_hosts.http.buffer_budget import TIGHT_STREAM_BYTES, BufferBudget


class BudgetedReader(asyncio.BufferedProtocol):
    """Passes a socket's events on to `protocol`, in small reads while the budget is tight."""

    __slots__ = ("_budget", "_buffer", "protocol")

    def __init__(self, protocol: asyncio.Protocol, budget: BufferBudget) -> None:
        self.protocol = protocol
        self._budget = budget
        self._buffer = budget.read_buffer()

    def get_buffer(self, sizehint: int) -> memoryview:
        return self._buffer[:TIGHT_STREAM_BYTES] if self._budget.tight else self._buffer

    def buffer_updated(self, nbytes: int) -> None:
        self.protocol.data_received(self._buffer[:nbytes].tobytes())

    def eof_received(self) -> bool | None:
        return self.protocol.eof_received()

    def connection_lost(self, exc: Exception | None) -> None:
        self.protocol.connection_lost(exc)

    def pause_writing(self) -> None:
        self.protocol.pause_writing()

    def resume_writing(self) -> None:
        self.protocol.resume_writing()
