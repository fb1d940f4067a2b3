"""Limits how much is read from a socket at once.

The event loop reads up to 256 KiB, and a protocol that then pauses has to keep all of it. What has
not been read stays in the kernel, where it slows the sender down.
"""

import asyncio
from collections.abc import Callable


class SizedReader(asyncio.BufferedProtocol):
    """Passes a socket's events on to `protocol`, and asks `read_size` before every read.

    The readers of one event loop can share their scratch `buffer`.
    """

    __slots__ = ("_buffer", "_read_size", "protocol")

    def __init__(
        self, protocol: asyncio.Protocol, buffer: memoryview, read_size: Callable[[], int]
    ) -> None:
        self.protocol = protocol
        self._buffer = buffer
        self._read_size = read_size

    def get_buffer(self, sizehint: int) -> memoryview:
        return self._buffer[: self._read_size()]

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
