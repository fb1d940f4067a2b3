"""Holds thousands of client connections from many loopback addresses in one thread.

This module opens the connections at a given rate and tracks their outcomes. The tests decide what
to send.
"""

import select
import socket
import time
from collections import Counter
from collections.abc import Sequence


def addresses(count: int, first: int = 2) -> list[str]:
    """Return loopback addresses that no other test uses."""
    return [f"127.0.0.{first + number}" for number in range(count)]


class ClientSwarm:
    """A pool of connections. `answers` counts status lines and `ended` closed connections."""

    def __init__(self, port: int) -> None:
        self._port = port
        # Use epoll, because poll scans every descriptor on each call, which takes long enough to
        # distort measurements on the same core.
        self._poll = select.epoll()
        self._open: dict[int, socket.socket] = {}
        self.answers: Counter[str] = Counter()
        self.retry_after = 0
        self.ended = 0
        self.refused = 0

    @property
    def open(self) -> int:
        """Return the number of connections that were still open at the last poll."""
        return len(self._open)

    def add(
        self, count: int, sources: Sequence[str], payload: bytes, rate: float = 2_000.0
    ) -> None:
        """Open `count` connections, rotating over the source addresses, and send the payload."""
        start = time.monotonic()
        for number in range(count):
            sock = socket.socket()
            try:
                sock.settimeout(5)
                sock.bind((sources[number % len(sources)], 0))
                sock.connect(("127.0.0.1", self._port))
                sock.sendall(payload)
            except OSError:
                self.refused += 1
                sock.close()
            else:
                sock.setblocking(False)
                self._open[sock.fileno()] = sock
                self._poll.register(sock.fileno(), select.EPOLLIN)
            ahead = start + number / rate - time.monotonic()
            if ahead > 0.002:
                time.sleep(ahead)

    def poll(self, seconds: float = 0.0) -> None:
        """Read incoming data for the given number of seconds."""
        until = time.monotonic() + seconds
        while True:
            remaining = max(0.0, until - time.monotonic())
            for fd, _ in self._poll.poll(min(remaining, 0.2), max(1, len(self._open))):
                self._receive(fd)
            if remaining <= 0:
                return

    def answered(self) -> int:
        """Read pending data and return the total number of responses so far."""
        self.poll()
        return self.answers.total()

    def close(self) -> None:
        """Close all connections."""
        for fd in list(self._open):
            self._end(fd)
        self._poll.close()

    def _receive(self, fd: int) -> None:
        try:
            data = self._open[fd].recv(65536)
        except BlockingIOError:
            return
        except OSError:
            data = b""
        if not data:
            self.ended += 1
            self._end(fd)
            return
        for line in data.split(b"\r\n"):
            if line.startswith(b"HTTP/1.1 "):
                self.answers[line[9:12].decode()] += 1
            elif line.lower().startswith(b"retry-after:"):
                self.retry_after += 1

    def _end(self, fd: int) -> None:
        self._poll.unregister(fd)
        self._open.pop(fd).close()
