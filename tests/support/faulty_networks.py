"""Clusters whose gateways are connected through relays that inject network faults.

The directory lists each cluster's relay port. Clients connect to the gateways directly.
"""

from __future__ import annotations

import contextlib
import socket
import struct
import threading
from collections.abc import Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import Any

from tests.support.federation import Federation
from tests.support.gateway import Config, Host, wait_until
from tests.support.raw_http import InvalidResponse, RawResponse
from tests.support.upstreams import Connection, Script, each

DEADLINE = 4.0
"""The response timeout in seconds, kept short because some tests wait for it to expire."""
TIMEOUTS = {"connect_timeout": 0.8, "challenge_timeout": 1.2}
"""Also short, but longer than a busy machine typically delays a host or peer."""
_RESET = struct.pack("ii", 1, 0)


class Wire:
    """A loopback TCP relay to one gateway. `mode` can be changed at any time:

    - pass: relay normally.
    - refuse: stop listening and reset open connections.
    - reset: reset all new and open connections.
    - hang: accept connections but relay nothing.
    - drop: drop SYNs.
    - mute: discard the gateway's responses.
    - die: reset a connection on the gateway's first response byte.
    """

    def __init__(self, to: tuple[str, int]) -> None:
        self._to = to
        self._lock = threading.Lock()
        self._pairs: set[tuple[socket.socket, socket.socket]] = set()
        self._ends: dict[tuple[socket.socket, socket.socket], int] = {}
        self._fillers: list[socket.socket] = []
        self._listening: socket.socket | None = None
        self.port = 0
        self.accepted = 0
        self.mode = "pass"
        self._listen()

    @property
    def url(self) -> str:
        """The URL listed in the directory."""
        return f"http://127.0.0.1:{self.port}"

    def set(self, mode: str) -> None:
        """Change the mode, including for open connections."""
        was, self.mode = self.mode, mode
        if was == "drop":
            for sock in self._fillers:
                sock.close()
            self._fillers.clear()
        if mode in ("refuse", "reset", "drop"):
            self._cut()
        if mode in ("refuse", "drop"):
            self._unlisten()
        elif self._listening is None:
            self._listen()
        if mode == "drop":
            self._block()

    def close(self) -> None:
        """Stop the relay and close all connections."""
        self.set("refuse")

    def _listen(self, backlog: int = 512) -> None:
        listening = socket.socket()
        listening.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        listening.bind(("127.0.0.1", self.port))
        listening.listen(backlog)
        self.port = listening.getsockname()[1]
        self._listening = listening
        threading.Thread(target=self._accept, args=(listening,), daemon=True).start()

    def _unlisten(self) -> None:
        listening, self._listening = self._listening, None
        if listening is not None:
            with contextlib.suppress(OSError):
                listening.shutdown(socket.SHUT_RDWR)
            listening.close()

    def _block(self) -> None:
        """Listen with a full accept queue, so that Linux drops incoming SYNs."""
        blocked = socket.socket()
        blocked.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        blocked.bind(("127.0.0.1", self.port))
        blocked.listen(0)
        self._fillers.append(blocked)
        for _ in range(4):
            filler = socket.socket()
            filler.setblocking(False)
            filler.connect_ex(("127.0.0.1", self.port))
            self._fillers.append(filler)

    def _cut(self) -> None:
        with self._lock:
            pairs = list(self._pairs)
        for pair in pairs:
            _reset(*pair)

    def _accept(self, listening: socket.socket) -> None:
        while True:
            try:
                down, _ = listening.accept()
            except OSError:
                return
            self.accepted += 1
            if self.mode == "reset":
                _reset(down)
                down.close()
                continue
            up = socket.socket()
            try:
                up.connect(self._to)
            except OSError:
                _reset(down)
                down.close()
                up.close()
                continue
            for sock in (down, up):
                sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            pair = (down, up)
            with self._lock:
                self._pairs.add(pair)
            for one, other in (pair, pair[::-1]):
                pump = threading.Thread(target=self._pump, args=(pair, one, other), daemon=True)
                pump.start()

    def _pump(
        self, pair: tuple[socket.socket, socket.socket], one: socket.socket, other: socket.socket
    ) -> None:
        back = one is pair[1]
        try:
            while data := one.recv(1 << 16):
                if self.mode == "hang" or (back and self.mode == "mute"):
                    continue
                if back and self.mode == "die":
                    raise ConnectionResetError
                other.sendall(data)
            other.shutdown(socket.SHUT_WR)
        except OSError:
            _reset(*pair)
        with self._lock:
            self._ends[pair] = self._ends.get(pair, 0) + 1
            if self._ends[pair] == 2:
                del self._ends[pair]
                self._pairs.discard(pair)
                for sock in pair:
                    sock.close()


def _reset(*socks: socket.socket) -> None:
    """Reset connections, even while another thread is reading from them."""
    for sock in socks:
        with contextlib.suppress(OSError):
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _RESET)
            sock.shutdown(socket.SHUT_RDWR)


class Wired(Federation):
    """Clusters with one gateway each, behind a fault-injecting relay."""

    def __init__(
        self,
        folder: Path,
        ids: Sequence[str] = ("c1", "c2", "c3"),
        *,
        settings: Config | None = None,
        jetstream: bool = False,
    ) -> None:
        super().__init__(folder, ids, settings=settings, jetstream=jetstream)
        self.wires = {one: Wire(("127.0.0.1", port)) for one, port in self.links.items()}
        for one, wire in self.wires.items():
            self.urls[one] = [wire.url]
        self.follow()
        self._silent: str | None = None
        # Writes to these apps show when a cluster is reachable again.
        self._witnesses = {one: self.app(one) for one in ids}
        for app in self._witnesses.values():
            self.hosts_of(app)

    def stop(self) -> None:
        for wire in self.wires.values():
            wire.close()
        super().stop()

    def heal(self) -> None:
        """Restore all relays and wait until every gateway reaches all the others."""
        for wire in self.wires.values():
            wire.set("pass")
        for here in self.gateways:
            for there, app in self._witnesses.items():
                wait_until(partial(self._reaches, here, app), description=f"{here} reaches {there}")

    def _reaches(self, here: str, app: str) -> bool:
        return self.ask(here, app, "/witness", "POST").status == 200

    @contextlib.contextmanager
    def sooner(self, than: float) -> Iterator[None]:
        """Assert that requests to c1 in the block finish before a later write times out.

        The write is sent to c1 after `than` seconds and never gets a response. Both use the same
        timeout, so a slow machine affects them equally.
        """
        if self._silent is None:
            self._silent = self.app("c1")
            self.host("c1", self._silent, each(lambda connection, request: connection.ended()))
        app, given_up = self._silent, threading.Event()

        def ask() -> None:
            with contextlib.suppress(OSError, InvalidResponse):
                self.ask("c1", app, "/never", "POST")
            given_up.set()

        later = threading.Timer(than, ask)
        later.daemon = True
        later.start()
        yield
        assert not given_up.is_set(), "the block took longer than one timeout"
        later.cancel()

    def hosts_of(self, app: str, *ids: str) -> dict[str, Host]:
        """Start a host for this app in each given cluster, or in all clusters by default."""
        return {one: self.host(one, app, answering_as(one)) for one in ids or self.gateways}

    def ask(
        self, at: str, app: str, target: str = "/", method: str = "GET", **more: Any
    ) -> RawResponse:
        """Send a request to a cluster's gateway."""
        fields = more.pop("fields", ())
        return self.gateways[at].request(self.hostname(app), target, method, *fields, **more)


def answering_as(name: str, status: str = "200 OK", *fields: str) -> Script:
    """Return a script whose responses identify the host by name."""

    def script(connection: Connection) -> None:
        while True:
            request = connection.request()
            body = b"" if request.method == "HEAD" else name.encode()
            connection.reply(body, status, f"X-Host-Of: {name}", *fields)

    return script


def arrived(host: Host, target: str) -> int:
    """Count the requests for this target that a host has received."""
    return sum(r.raw_target.decode() == target for r in list(host.upstream.requests))
