"""A TCP relay in front of a real server that can delay or replace its responses.

It uses two threads per connection and does not parse the traffic.
"""

import contextlib
import random
import socket
import sys
import threading
import time
from types import TracebackType
from typing import Self


class Relay:
    """A TCP relay with fault injection.

    With an `address`, it listens there on the server's port and also connects from that address.

    Attributes:
        delay: Seconds by which each piece of a response is delayed.
        canned_response: If set, sent instead of the server's response.
        blackholed: If set, all data is discarded while the connections stay open.
        drop_count: The number of upcoming connections to close immediately.
    """

    def __init__(self, to_port: int, address: str = "") -> None:
        self.delay = 0.0
        self.drop_count = 0
        self.blackholed = False
        self.canned_response: bytes | None = None
        self._to_port = to_port
        self._open: list[socket.socket] = []
        self._live: list[socket.socket] = []
        self._threads: list[threading.Thread] = []
        self._source = (address, 0) if address else None
        listen_address = (address, to_port) if address else ("127.0.0.1", 0)
        self._listener = socket.create_server(listen_address)
        self.port: int = self._listener.getsockname()[1]
        self._run(self._accept)

    def cut(self, count: int) -> None:
        """Break one of the `count` most recently opened connections."""
        newest = self._live[-2 * count :]
        if newest:
            with contextlib.suppress(OSError):
                random.choice(newest).shutdown(socket.SHUT_RDWR)

    def disconnect(self) -> None:
        """Break all connections, and refuse new ones until `reconnect`."""
        self.drop_count = sys.maxsize
        for sock in self._live.copy():
            with contextlib.suppress(OSError):
                sock.shutdown(socket.SHUT_RDWR)

    def reconnect(self) -> None:
        self.drop_count = 0

    def close(self) -> None:
        """Stop the relay and close all its connections."""
        for sock in (self._listener, *self._open):
            with contextlib.suppress(OSError):
                sock.shutdown(socket.SHUT_RDWR)
            sock.close()
        for thread in self._threads:
            thread.join(5)

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self.close()

    def _run(self, target: object, *arguments: socket.socket) -> None:
        thread = threading.Thread(target=target, args=arguments, daemon=True)  # type: ignore[arg-type]
        self._threads.append(thread)
        thread.start()

    def _accept(self) -> None:
        with contextlib.suppress(OSError):
            while True:
                client, _ = self._listener.accept()
                if self.drop_count:
                    self.drop_count -= 1
                    client.close()
                    continue
                try:
                    server = socket.create_connection(
                        ("127.0.0.1", self._to_port), source_address=self._source
                    )
                except OSError:
                    client.close()
                    continue
                self._open += [client, server]
                self._live += [client, server]
                self._run(self._relay_requests, client, server)
                self._run(self._relay_responses, server, client)

    def _relay_requests(self, client: socket.socket, server: socket.socket) -> None:
        with contextlib.suppress(OSError):
            while data := client.recv(1 << 16):
                if not self.blackholed:
                    server.sendall(data)
        with contextlib.suppress(OSError):
            server.shutdown(socket.SHUT_RDWR)

    def _relay_responses(self, server: socket.socket, client: socket.socket) -> None:
        with contextlib.suppress(OSError):
            while data := server.recv(1 << 16):
                if self.blackholed:
                    continue
                if self.delay:
                    time.sleep(self.delay)
                client.sendall(data if self.canned_response is None else self.canned_response)
        with contextlib.suppress(OSError):
            client.shutdown(socket.SHUT_RDWR)
        self._live.remove(client)
        self._live.remove(server)
