"""Clusters whose gateways are connected through relays that inject network faults.

The directory lists each cluster's relay port. Clients connect to the gateways directly.
"""

import contextlib
import socket
import struct
import threading
from collections.abc import Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import Any

from tests.support.apps.upstreams import Connection, Script, per_request
from tests.support.clients.raw_http import InvalidResponse, RawResponse
from tests.support.clusters.federation import Federation
from tests.support.gateways.gateway import Config, Host, wait_until
from tests.support.processes.servers import free_port

RESPONSE_TIMEOUT = 4.0
"""The response timeout in seconds, kept short because some tests wait for it to expire."""
TIMEOUTS = {"connect_timeout": 0.8, "challenge_timeout": 1.2}
"""Also short, but longer than a busy machine typically delays a host or peer."""
_RESET = struct.pack("ii", 1, 0)


class FaultyRelay:
    """A loopback TCP relay to one gateway. `mode` can be changed at any time:

    - pass: relay normally.
    - refuse: stop listening and reset open connections.
    - reset: reset all new and open connections.
    - hang: accept connections but relay nothing.
    - drop: drop SYNs.
    - mute: discard the gateway's responses.
    - die: reset a connection on the gateway's first response byte.
    """

    def __init__(self, destination: tuple[str, int]) -> None:
        self._destination = destination
        self._lock = threading.Lock()
        self._pairs: set[tuple[socket.socket, socket.socket]] = set()
        self._ends: dict[tuple[socket.socket, socket.socket], int] = {}
        self._fillers: list[socket.socket] = []
        self._listener: socket.socket | None = None
        self.port = free_port()
        self.accepted = 0
        self.mode = "pass"
        self._listen()

    @property
    def url(self) -> str:
        """The URL listed in the directory."""
        return f"http://127.0.0.1:{self.port}"

    def set(self, mode: str) -> None:
        """Change the mode, including for open connections."""
        previous, self.mode = self.mode, mode
        if previous == "drop":
            for sock in self._fillers:
                sock.close()
            self._fillers.clear()
        if mode in ("refuse", "reset", "drop"):
            self._cut()
        if mode in ("refuse", "drop"):
            self._stop_listening()
        elif self._listener is None:
            self._listen()
        if mode == "drop":
            self._block()

    def close(self) -> None:
        """Stop the relay and close all connections."""
        self.set("refuse")

    def _listen(self, backlog: int = 512) -> None:
        listener = socket.socket()
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        listener.bind(("127.0.0.1", self.port))
        listener.listen(backlog)
        self._listener = listener
        threading.Thread(target=self._accept, args=(listener,), daemon=True).start()

    def _stop_listening(self) -> None:
        listener, self._listener = self._listener, None
        if listener is not None:
            with contextlib.suppress(OSError):
                listener.shutdown(socket.SHUT_RDWR)
            listener.close()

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

    def _accept(self, listener: socket.socket) -> None:
        while True:
            try:
                down, _ = listener.accept()
            except OSError:
                return
            self.accepted += 1
            if self.mode == "reset":
                _reset(down)
                down.close()
                continue
            up = socket.socket()
            try:
                up.connect(self._destination)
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
            for source, sink in (pair, pair[::-1]):
                pump = threading.Thread(target=self._pump, args=(pair, source, sink), daemon=True)
                pump.start()

    def _pump(
        self, pair: tuple[socket.socket, socket.socket], source: socket.socket, sink: socket.socket
    ) -> None:
        is_response = source is pair[1]
        try:
            while data := source.recv(1 << 16):
                if self.mode == "hang" or (is_response and self.mode == "mute"):
                    continue
                if is_response and self.mode == "die":
                    raise ConnectionResetError
                sink.sendall(data)
            sink.shutdown(socket.SHUT_WR)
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


class FaultyFederation(Federation):
    """Clusters with one gateway each, behind a fault-injecting relay."""

    def __init__(
        self,
        folder: Path,
        ids: Sequence[str] = ("c1", "c2", "c3"),
        *,
        settings: Config | None = None,
    ) -> None:
        super().__init__(folder, ids, settings=settings)
        self.relays = {
            cluster_id: FaultyRelay(("127.0.0.1", port))
            for cluster_id, port in self.peer_ports.items()
        }
        for cluster_id, relay in self.relays.items():
            self.urls[cluster_id] = [relay.url]
        self.update_directory()
        self._silent_app: str | None = None
        # Writes to these apps show when a cluster is reachable again.
        self._probe_apps = {cluster_id: self.app(cluster_id) for cluster_id in ids}
        for app in self._probe_apps.values():
            self.start_hosts(app)

    def stop(self) -> None:
        for relay in self.relays.values():
            relay.close()
        super().stop()

    def heal(self) -> None:
        """Restore all relays and wait until every gateway reaches all the others."""
        for relay in self.relays.values():
            relay.set("pass")
        for source_id in self.gateways:
            for target_id, app in self._probe_apps.items():
                wait_until(
                    partial(self._reaches, source_id, app),
                    description=f"{source_id} reaches {target_id}",
                )

    def _reaches(self, source_id: str, app: str) -> bool:
        return self.request(source_id, app, "/probe-request", "POST").status == 200

    @contextlib.contextmanager
    def finishes_before_timeout(self, than: float) -> Iterator[None]:
        """Assert that requests to c1 in the block finish before a later write times out.

        The write is sent to c1 after `than` seconds and never gets a response. Both use the same
        timeout, so a slow machine affects them equally.
        """
        if self._silent_app is None:
            self._silent_app = self.app("c1")
            self.host(
                "c1",
                self._silent_app,
                per_request(lambda connection, request: connection.wait_closed()),
            )
        app, given_up = self._silent_app, threading.Event()

        def send_write() -> None:
            with contextlib.suppress(OSError, InvalidResponse):
                self.request("c1", app, "/never", "POST")
            given_up.set()

        timer = threading.Timer(than, send_write)
        timer.daemon = True
        timer.start()
        yield
        assert not given_up.is_set(), "the block took longer than one timeout"
        timer.cancel()

    def start_hosts(self, app: str, *ids: str) -> dict[str, Host]:
        """Start a host for this app in each given cluster, or in all clusters by default."""
        return {one: self.host(one, app, respond_as(one)) for one in ids or self.gateways}

    def request(
        self, cluster_id: str, app: str, target: str = "/", method: str = "GET", **options: Any
    ) -> RawResponse:
        """Send a request to a cluster's gateway."""
        headers = options.pop("fields", ())
        return self.gateways[cluster_id].request(
            self.hostname(app), target, method, *headers, **options
        )


def respond_as(name: str, status: str = "200 OK", *headers: str) -> Script:
    """Return a script whose responses identify the host by name."""

    def script(connection: Connection) -> None:
        while True:
            request = connection.request()
            body = b"" if request.method == "HEAD" else name.encode()
            connection.reply(body, status, f"X-Host-Of: {name}", *headers)

    return script


def request_count(host: Host, target: str) -> int:
    """Count the requests for this target that a host has received."""
    return sum(r.raw_target.decode() == target for r in list(host.upstream.requests))
