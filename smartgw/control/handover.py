"""Replaces a running gateway without dropping connections.

The old and new processes communicate over a Unix socket. The old process sends its sockets, its
rate limit table, its host ids and the state of its features. Once started, the new process may send
`read` to ask about records that it cannot read. It sends `sync` to exchange current state, and
`take` when it is serving. The old process then closes its listening sockets, releases its files,
sends `done` and drains. Both processes must run as the same user (SO_PEERCRED).
"""

__lazy_modules__ = ()  # by the time of a handover, pip may have replaced the files

import asyncio
import contextlib
import errno
import json
import logging
import os
import socket
import struct
import time
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any, Protocol

from smartgw.control.api.services import ApiServices
from smartgw.proxy.worker.drain import DrainStep
from smartgw.settings.gateway import Settings
from smartgw.settings.load import check_shared_key
from smartgw.state.config_state import Skipped
from smartgw.state.kinds import describe_key
from smartgw.state.settings import SETTINGS_KEY, stored_settings
from smartgw.transport.listeners import Listeners, ListeningSocket, acquire
from smartgw_hosts.tasks import Tasks
lazy from smartgw.control.api.server import ApiListeners

_LENGTH_PREFIX = struct.Struct("!I")
_MAX_BYTES = 16 << 20
_MAX_SOCKETS = 253
"""The most descriptors that Linux passes in one message (SCM_MAX_FD)."""
_TIMEOUT = 5.0
_KEYS_PER_QUERY = 100
_READ = b"read"
_SYNC = b"sync"
_TAKE = b"take"
_DONE = b"done"
_ATTEMPTS = 3
_BIND_SECONDS = 5.0
"""How long to wait for the workers of a killed gateway to exit and free its addresses."""

_log = logging.getLogger(__name__)


class HandoverFailed(OSError):
    """The handover failed."""


class HandoverServer:
    """The old process's end of a handover, which offers `listeners` on the Unix socket `path`."""

    def __init__(self, path: str, listeners: Listeners, gateway: Handover) -> None:
        self._path = path
        self._listeners = listeners
        self._gateway = gateway
        self._socket: socket.socket | None = None
        self._inode = 0
        self._taken = False
        self._tasks = Tasks()
        self._task: asyncio.Task[None] | None = None

    def open(self, *, needed: bool) -> None:
        """Listen on the path, replacing any previous listener.

        Raises OSError on failure if `needed` is true. After a handover it is false, because the old
        gateway has exited and this process must keep running even without a handover socket.
        """
        sock = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
        temp_path = f"{self._path}.new"
        try:
            Path(temp_path).unlink(missing_ok=True)
            mask = os.umask(0o177)
            try:
                sock.bind(temp_path)
            finally:
                os.umask(mask)
            sock.listen(4)
            sock.setblocking(False)
            self._inode = os.stat(temp_path).st_ino
            os.replace(temp_path, self._path)
        except OSError as error:
            sock.close()
            message = f"processes.handover_socket: {error.strerror}"
            if needed:
                raise OSError(error.errno, message, self._path) from None
            _log.error("%s: %s; zero-downtime restarts are disabled", self._path, message)
            return
        self._socket = sock
        self._task = self._tasks.supervise(lambda: self._accept(sock), name="handover")

    async def close(self) -> None:
        """Stop listening, and remove the socket file unless another process has replaced it."""
        if self._task is not None and self._taken:
            # The new process is waiting for the locks on the state files.
            await asyncio.wait([self._task], timeout=_TIMEOUT)
        await self._tasks.stop()
        self._withdraw()

    def _withdraw(self) -> None:
        if self._socket is not None:
            with contextlib.suppress(OSError):
                if os.stat(self._path).st_ino == self._inode:
                    os.unlink(self._path)
            self._socket.close()
            self._socket = None

    async def _accept(self, sock: socket.socket) -> None:
        loop = asyncio.get_running_loop()
        while not self._taken:
            # Handle one connection at a time, so that two new processes cannot both take over.
            peer, _ = await loop.sock_accept(sock)
            with peer:
                if not _same_user(peer):
                    _log.warning("handover: rejected a process that runs as another user")
                    continue
                try:
                    await self._negotiate(peer)
                except (OSError, ValueError, LookupError, TypeError) as error:
                    self._gateway.handover_aborted()
                    _log.warning(
                        "handover: the new process disconnected (%s); continuing to serve", error
                    )
                    continue
                self._taken = True
                await self._gateway.release_sockets()
                # If the new process dies now, the next start must find the addresses free and no
                # stale handover socket.
                self._withdraw()
                await self._gateway.release_files()
                with contextlib.suppress(OSError):
                    await loop.sock_sendall(peer, _DONE)

    async def _negotiate(self, peer: socket.socket) -> None:
        """Send the sockets, and wait until the new process is serving.

        Raises:
            OSError: The new process exited first.
        """
        loop = asyncio.get_running_loop()
        peer.setblocking(False)
        # A gateway that is shutting down has closed its public sockets. The new one binds those.
        listeners = [item for item in self._listeners.all if item.socket.fileno() >= 0]
        body = json.dumps(
            {
                "listeners": [[listener.name, listener.address] for listener in listeners],
                "sync": True,
                **self._gateway.state(),
            }
        ).encode()
        fds = [listener.socket.fileno() for listener in listeners]
        socket.send_fds(peer, [_LENGTH_PREFIX.pack(len(body))], fds)
        if self._gateway.limit_table is not None:
            body = body[socket.send_fds(peer, [body[:1]], [self._gateway.limit_table]) :]
        async with asyncio.timeout(_TIMEOUT):
            await loop.sock_sendall(peer, body)
        _log.info("handover: the new process is starting")
        # No timeout is needed: the new process limits its own startup time, and its exit ends this
        # wait.
        command = await _read_exactly(peer, len(_TAKE))
        while command == _READ:
            readable = await self._gateway.readable_records(await _receive(peer))
            async with asyncio.timeout(_TIMEOUT):
                await loop.sock_sendall(peer, _frame(readable))
            command = await _read_exactly(peer, len(_TAKE))
        if command == _SYNC:
            answer = self._gateway.sync(await _receive(peer))
            # If this process stalled, the new process has stopped waiting for the reply and sent
            # `take`.
            with contextlib.suppress(OSError):
                async with asyncio.timeout(_TIMEOUT):
                    await loop.sock_sendall(peer, _frame(answer))
            command = await _read_exactly(peer, len(_TAKE))
        if command != _TAKE:
            raise ConnectionAbortedError("it exited before it started serving")


class IncomingHandover:
    """The new process's end of a handover, which holds the received sockets.

    Attributes:
        limit_table: The descriptor of the old process's `SharedTable`, until `close`.
    """

    def __init__(
        self,
        sock: socket.socket,
        listeners: Sequence[ListeningSocket],
        state: dict[str, Any],
        limit_table: int | None = None,
    ) -> None:
        self._socket = sock
        self.limit_table = limit_table
        self.listeners = tuple(listeners)
        self.state = state
        self.hosts = frozenset(map(str, state["hosts"]))

    async def first_readable(self, keys: Sequence[str]) -> tuple[str, str] | None:
        """Return the key and description of the first of these records that the old process reads.

        Returns None if it reads none of them, or has exited. Call this before `sync`.

        Raises:
            HandoverFailed: The old process did not reply in time.
        """
        for start in range(0, len(keys), _KEYS_PER_QUERY):
            request = _frame(keys[start : start + _KEYS_PER_QUERY])
            try:
                async with asyncio.timeout(_TIMEOUT):
                    await asyncio.get_running_loop().sock_sendall(self._socket, _READ + request)
                    readable: dict[str, str] = await _receive(self._socket)
            except ConnectionError:
                return None
            except TimeoutError:
                message = (
                    f"this version cannot read {describe_key(keys[start])}, and the running "
                    "gateway did not say whether it can; try again"
                )
                raise HandoverFailed(0, message) from None
            if readable:
                return min(readable.items())
        return None

    async def sync(self, fields: Mapping[str, Any]) -> None:
        """Send JSON fields to the old process, and update `state` from its reply. Call it once.

        The state may have changed while this process was starting. If the old process does not
        reply, the initial state stays in use.
        """
        if self.state.get("sync") is not True:
            return
        request = _frame(fields)
        try:
            async with asyncio.timeout(_TIMEOUT):
                await asyncio.get_running_loop().sock_sendall(self._socket, _SYNC + request)
                self.state.update(await _receive(self._socket))
        except (OSError, ValueError, LookupError, TypeError) as error:
            _log.warning("handover: the old process did not send its current state: %r", error)

    async def take(self) -> None:
        """Notify the old process that this process is serving.

        It is not an error if the old process has already exited.
        """
        loop = asyncio.get_running_loop()
        try:
            async with asyncio.timeout(_TIMEOUT):
                await loop.sock_sendall(self._socket, _TAKE)
                await _read_exactly(self._socket, len(_DONE))
        except (OSError, TimeoutError) as error:
            _log.warning("handover: the old process did not respond: %s", error)
        self.close()

    def close(self) -> None:
        """Close the connection. If `take` has not been called, the old process keeps serving."""
        self._socket.close()
        if self.limit_table is not None:
            os.close(self.limit_table)
            self.limit_table = None


async def request_handover(path: str) -> IncomingHandover | None:
    """Request the sockets of the gateway at `path`. Return None if no gateway is running.

    Raises:
        HandoverFailed: A gateway is running but did not hand over.
    """
    for _ in range(_ATTEMPTS):
        # A gateway that exits or closes its handover socket drops any queued connections.
        with contextlib.suppress(ConnectionResetError):
            return await _request_once(path)
    raise _handover_error(ConnectionResetError("it keeps closing the connection"), path)


async def _request_once(path: str) -> IncomingHandover | None:
    loop = asyncio.get_running_loop()
    with contextlib.ExitStack() as cleanup:
        sock = cleanup.enter_context(socket.socket(socket.AF_UNIX, socket.SOCK_STREAM))
        sock.setblocking(False)
        try:
            await loop.sock_connect(sock, path)
        except FileNotFoundError, ConnectionRefusedError:
            return None
        except OSError as error:
            raise _handover_error(error, path) from None
        if not _same_user(sock):
            raise HandoverFailed(
                0, "the gateway at processes.handover_socket runs as another user", path
            )
        try:
            async with asyncio.timeout(_TIMEOUT):
                await _wait_readable(sock)
                head, fds, _, _ = socket.recv_fds(sock, _LENGTH_PREFIX.size, _MAX_SOCKETS)
                received = [cleanup.enter_context(item) for item in _sockets_from_fds(fds)]
                await _wait_readable(sock)
                start, tables, _, _ = socket.recv_fds(sock, 1, 1)
                for table in tables:
                    cleanup.callback(os.close, table)
                    os.set_inheritable(table, False)
                state = await _receive_body(sock, head, start)
            listeners = [
                ListeningSocket(str(name), str(address), listening)
                for (name, address), listening in zip(state["listeners"], received, strict=True)
            ]
            incoming = IncomingHandover(
                sock, listeners, state, limit_table=tables[0] if tables else None
            )
        except ConnectionResetError:
            raise
        except (OSError, ValueError, LookupError, TypeError) as error:
            raise _handover_error(error, path) from None
        cleanup.pop_all()
        return incoming


async def open_listeners(
    settings: Settings, activated: Sequence[ListeningSocket], addresses: Sequence[str]
) -> tuple[Listeners, IncomingHandover | None]:
    """Get the listening sockets from the running gateway, or bind them. Raises OSError.

    Args:
        activated: sockets from the service manager.
        addresses: further addresses to bind. See `Feature.addresses`.
    """
    path = settings.processes.handover_socket
    deadline = time.monotonic() + _BIND_SECONDS
    while True:
        incoming = None if path is None else await request_handover(path)
        try:
            inherited = () if incoming is None else incoming.listeners
            return acquire(settings, activated, inherited, dns_addresses=addresses), incoming
        except OSError as error:
            if incoming is not None:
                incoming.close()
                raise
            may_retry = path is not None and not activated and time.monotonic() < deadline
            if error.errno != errno.EADDRINUSE or not may_retry:
                raise
        await asyncio.sleep(0.1)


class HandoverHooks(Protocol):
    """How a `Feature` takes part in a handover."""

    async def unreadable_records(self, keys: Iterable[str]) -> Mapping[str, str]: ...
    def handover_state(self) -> Mapping[str, Any]: ...
    def handover_request(self) -> Mapping[str, Any]: ...
    def handover_sync(self, request: Mapping[str, Any]) -> Mapping[str, Any]: ...
    def expect_handover(self) -> None: ...
    async def accept_handover(self, incoming: IncomingHandover) -> None: ...
    async def release_sockets(self) -> None: ...
    async def release_files(self) -> None: ...


class Handover:
    """Takes over from the previous gateway process, and hands over to the next.

    Attributes:
        limit_table: The descriptor of this gateway's `SharedTable`, for the next process.
    """

    def __init__(
        self,
        context: ApiServices,
        api_listeners: ApiListeners,
        features: Sequence[HandoverHooks],
    ) -> None:
        self.limit_table: int | None = None
        self._context = context
        self._features = features
        self._api_listeners = api_listeners
        self._offer: HandoverServer | None = None

    async def accept_handover(
        self, incoming: IncomingHandover, *, require_ready: bool = False
    ) -> None:
        """Replace the running gateway once this process is able to serve its hosts.

        Raises:
            HandoverFailed: Only the running gateway can read some record, or `require_ready` is
                true and only the running gateway is ready.
        """
        context = self._context
        for feature in self._features:
            feature.expect_handover()
        await context.readiness.wait_for(incoming.hosts)
        # The previous process must not stop while one of our workers is being replaced.
        await context.data_plane.wait_started()
        if require_ready and incoming.state.get("ready"):
            await self._wait_until_ready()
        await self._wait_for_state(incoming.state["revision"])
        await self._check_readable(incoming)
        await self._sync(incoming)
        for feature in self._features:
            await feature.accept_handover(incoming)
        context.data_plane.local.proxy.limits.selector.accept_handover()
        await context.data_plane.run_drain_step(DrainStep.RESUME)
        await self._api_listeners.open_internal(context.listeners.internal.socket)
        await incoming.take()
        context.heartbeat.start_reporting()

    async def _sync(self, incoming: IncomingHandover) -> None:
        request: dict[str, Any] = {}
        for feature in self._features:
            request.update(feature.handover_request())
        await incoming.sync(request)
        self._context.heartbeat.inherit(incoming.state)

    async def _wait_until_ready(self) -> None:
        readiness = self._context.readiness
        deadline = time.monotonic() + _TIMEOUT
        while not readiness.ready:
            if time.monotonic() > deadline:
                missing = "; ".join(readiness.check().missing)
                raise HandoverFailed(0, f"this gateway is not ready to take over ({missing})")
            await asyncio.sleep(0.05)

    async def _wait_for_state(self, revision: int) -> None:
        """Wait briefly for the running gateway's revision. Raises HandoverFailed without any state.

        An older copy from disk is accepted, so that a handover works while NATS is unavailable.
        """
        shared = self._context.shared
        deadline = time.monotonic() + _TIMEOUT
        while not shared.loaded and self._context.state.revision < revision:
            if time.monotonic() > deadline:
                if missing := "; ".join(shared.missing()):
                    raise HandoverFailed(0, f"this gateway is not ready to take over ({missing})")
                return
            await asyncio.sleep(0.05)

    async def _check_readable(self, incoming: IncomingHandover) -> None:
        """Raise HandoverFailed if only the running gateway can read some record.

        A record that neither process can read must not block an upgrade or a key rotation.
        """
        reasons = await self._unreadable_records(self._context.state.records)
        if found := await incoming.first_readable(sorted(reasons)):
            key, description = found
            total = f" ({len(reasons):,} records are unreadable in all)" if len(reasons) > 1 else ""
            raise HandoverFailed(
                0,
                f"this version cannot read {description}: {reasons[key]}{total}. The running "
                "gateway continues to serve; use it to remove what this version does not support, "
                "and try again",
            )

    async def _unreadable_records(self, keys: Iterable[str]) -> dict[str, str]:
        """Return the reasons why records are unreadable, by key. At least `keys` are checked."""
        state = self._context.state
        reasons = {
            key: entry.reason
            for key in state.unreadable
            if isinstance(entry := state.records.get(key), Skipped)
        }
        for name in stored_settings(state).values:
            if check_shared_key(type(self._context.settings), name) is not None:
                reasons[SETTINGS_KEY] = f"unknown setting {name[:80]!a}"
        for feature in self._features:
            reasons.update(await feature.unreadable_records(keys))
        return reasons

    def offer(self, *, needed: bool) -> None:
        """Listen for the next process, if handover is enabled. See `HandoverServer.open`."""
        if (path := self._context.settings.processes.handover_socket) is not None:
            self._offer = HandoverServer(path, self._context.listeners, self)
            self._offer.open(needed=needed)

    async def close(self) -> None:
        """Stop listening for the next process."""
        if self._offer is not None:
            await self._offer.close()

    # ---- in the old process, called by `HandoverServer` ----

    def state(self) -> Mapping[str, Any]:
        """Return the healthy hosts' ids, the readiness, the revision, and the features' fields."""
        context = self._context
        state = {
            "hosts": context.hosts.routed(),
            "ready": context.readiness.ready,
            "revision": context.state.revision,
        }
        for feature in self._features:
            state.update(feature.handover_state())
        return state

    async def readable_records(self, keys: Sequence[str]) -> dict[str, str]:
        """Describe the records among `keys` that this process can read, by key."""
        unreadable = await self._unreadable_records(keys)
        return {key: describe_key(key) for key in keys if key not in unreadable}

    def sync(self, request: Mapping[str, Any]) -> Mapping[str, Any]:
        """Return the reply to the next process's `IncomingHandover.sync`.

        The other gateways' reports are not in `state`, which the next process receives before it
        connects to NATS. It would miss a graceful shutdown in between, and report silence.
        """
        reply = dict(self._context.heartbeat.handover_state())
        for feature in self._features:
            reply.update(feature.handover_sync(request))
        return reply

    def handover_aborted(self) -> None:
        """Restore the operator token file, which the new process may have replaced."""
        self._api_listeners.write_token(self._context.listeners.internal.socket)

    async def release_sockets(self) -> None:
        """Stop accepting connections, because the next process has taken over."""
        context = self._context
        context.heartbeat.stop_reporting()
        await context.drain.begin(wait=False, final=True, replaced=True)
        # Do this first, or load balancers would see "not ready" while a slow feature is stopping.
        await self._api_listeners.close_internal()
        for feature in self._features:
            await feature.release_sockets()
        # This process may drain for minutes. If the next process dies in the meantime, a socket
        # left open here would prevent any gateway from starting.
        context.listeners.close()
        await context.data_plane.refresh()  # A worker replies only after closing its copies.

    async def release_files(self) -> None:
        """Release the persistent files to the next process."""
        for feature in self._features:
            await feature.release_files()
        await self._context.shared.hand_over()


def _frame(message: object) -> bytes:
    body = json.dumps(message).encode()
    return _LENGTH_PREFIX.pack(len(body)) + body


async def _receive(sock: socket.socket) -> Any:
    return await _receive_body(sock, await _read_exactly(sock, _LENGTH_PREFIX.size))


async def _receive_body(sock: socket.socket, head: bytes, start: bytes = b"") -> Any:
    """Read the rest of a JSON message whose length is in `head`. Raises OSError, ValueError."""
    if len(head) == _LENGTH_PREFIX.size:
        size = _LENGTH_PREFIX.unpack(head)[0]
        if size > _MAX_BYTES:
            raise ValueError("the message is too long")
        body = start + await _read_exactly(sock, size - len(start))
        if len(body) == size:
            return json.loads(body)
    raise ConnectionResetError("the other process closed the connection")


def _sockets_from_fds(fds: Sequence[int]) -> list[socket.socket]:
    """Wrap descriptors in sockets. If any is invalid, close them all and raise OSError."""
    adopted: list[socket.socket] = []
    for fd in fds:
        try:
            adopted.append(socket.socket(fileno=fd))
        except OSError:
            for sock in adopted:
                sock.close()
            for other in fds[len(adopted) :]:
                os.close(other)
            raise
    for sock in adopted:
        sock.setblocking(False)
        # Otherwise child processes, such as the built-in Redis, would keep the addresses in use.
        sock.set_inheritable(False)
    return adopted


def _handover_error(error: Exception, path: str) -> HandoverFailed:
    cause = (
        "it is stuck or busy with another handover" if isinstance(error, TimeoutError) else error
    )
    return HandoverFailed(0, f"the running gateway did not hand over: {cause}", path)


async def _wait_readable(sock: socket.socket) -> None:
    loop = asyncio.get_running_loop()
    ready = asyncio.Event()
    loop.add_reader(sock, ready.set)
    try:
        await ready.wait()
    finally:
        loop.remove_reader(sock)


async def _read_exactly(sock: socket.socket, count: int) -> bytes:
    """Read `count` bytes, or fewer if the peer has closed the connection."""
    loop = asyncio.get_running_loop()
    data = b""
    while len(data) < count and (
        chunk := await loop.sock_recv(sock, min(count - len(data), 65536))
    ):
        data += chunk
    return data


def _same_user(sock: socket.socket) -> bool:
    credentials = sock.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, struct.calcsize("3i"))
    return bool(struct.unpack("3i", credentials)[1] == os.getuid())
