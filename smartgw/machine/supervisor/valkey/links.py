"""Connections to Valkey servers: local ones on a Unix socket, and remote ones over mutual TLS.

The embedded Valkey has no TLS, so it listens only on a Unix socket, and the supervisors relay the
connections between machines. Only current machines of the same cluster are accepted, and the port
is closed while the cluster has no other machine.
"""

__lazy_modules__ = ()  # the relay's thread must not wait for the disk

import asyncio
import contextlib
import hashlib
import ssl
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Final

from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from smartgw.features.gateways.addresses import bind_address
from smartgw.features.gateways.local.directory import MachineDirectory
from smartgw.features.gateways.records import Machine
from smartgw.proxy.limits.redis_connection import RedisConnection, StoreError
from smartgw_hosts.servers import stop_listening
from smartgw_hosts.tasks import cancel_and_wait, first_of
lazy from smartgw.machine.supervisor.valkey.tls_listener import TlsListener
lazy from smartgw.proxy.limits.redis_client import RedisClient

CONNECT_SECONDS: Final = 2.0
_SHUTDOWN_SECONDS: Final = 0.01
"""Links are aborted, except that asyncio shuts TLS down if a dial is canceled as it completes."""
_CHUNK_BYTES: Final = 65_536

type _Stream = tuple[asyncio.StreamReader, asyncio.StreamWriter]


class Links:
    """Accepts connections from other machines, and connects the local gateway to the primary."""

    def __init__(self, directory: MachineDirectory, machine_id: str) -> None:
        self._directory = directory
        self._machine_id = machine_id
        self._machines: dict[str, Machine] = {}
        self._listening_with: object = None
        self._client_context: ssl.SSLContext | None = None
        self._peer_listener: TlsListener | None = None
        self._gateway_listener: asyncio.Server | None = None
        self._primary: str | None = None
        self._incoming: dict[asyncio.Task[None], str] = {}
        self._outgoing: set[asyncio.Task[None]] = set()
        self._closed = False

    async def update(self, machines: Sequence[Machine]) -> None:
        """Trust exactly these machines, which include this one. Raises OSError."""
        self._machines = {machine.id: machine for machine in machines}
        pins = self._pins(*self._machines)
        for task, pin in self._incoming.items():
            if pin not in pins:
                task.cancel()
        try:
            await self._listen_to_peers(machines)
        finally:
            if self._gateway_listener is None:
                # Starting suspends, so keep the server first, in case this task is canceled.
                self._gateway_listener = await asyncio.start_unix_server(
                    self._accept_gateway, self._directory.redis_relay_socket, start_serving=False
                )
                await self._gateway_listener.start_serving()

    async def _listen_to_peers(self, machines: Sequence[Machine]) -> None:
        if len(machines) == 1:
            await self._close_peer_listener()
            return
        own = self._machines[self._machine_id]
        roots = "".join(keys.ca for machine in machines for keys in machine.trusted_keys)
        inputs = roots, self._directory.tls_certificate.read_bytes(), own.address, own.ports.redis
        if inputs == self._listening_with:
            return
        self._client_context = self._context(ssl.PROTOCOL_TLS_CLIENT, roots)
        server_context = self._context(ssl.PROTOCOL_TLS_SERVER, roots)
        # A context cannot forget a CA. Replacing the listener keeps the established connections.
        self._listening_with = None
        if self._peer_listener is None:
            self._peer_listener = TlsListener(self._accept_peer, CONNECT_SECONDS)
        await self._peer_listener.listen(bind_address(own.address), own.ports.redis, server_context)
        self._listening_with = inputs

    async def _close_peer_listener(self) -> None:
        self._listening_with = None
        if self._peer_listener is not None:
            await self._peer_listener.close()

    async def route_to(self, machine_id: str) -> None:
        """Send the gateway's connections to a machine's server, and close those to the previous.

        The gateway dials a symbolic link, so it reaches the local server without the relay.
        """
        directory = self._directory
        is_local = machine_id == self._machine_id
        target = directory.valkey_socket if is_local else directory.redis_relay_socket
        previous, self._primary = self._primary, machine_id
        if machine_id != previous:
            await cancel_and_wait(*self._outgoing)
        # A stalled disk must stop neither the relay nor a switch between two other machines.
        if is_relinked := directory.redis_socket.resolve() != target.resolve():
            await asyncio.to_thread(_replace_link, directory.redis_socket, target.name)
        if not is_local and (is_relinked or previous is None):
            with contextlib.suppress(TimeoutError, StoreError):
                async with asyncio.timeout(CONNECT_SECONDS), self.client(self._machine_id) as own:
                    await own.client_kill_filter(_type="normal")

    def client(self, machine_id: str) -> RedisClient:
        """Return a client for a machine's server, which verifies the machine on each connection."""
        return RedisClient(partial(self._dial, machine_id))

    async def connect(self, machine_id: str) -> RedisConnection:
        """Open a verified connection to a machine's server. Raises OSError."""
        _, connection = await self._dial(machine_id, RedisConnection)
        return connection

    async def close(self) -> None:
        self._closed = True
        await self._close_peer_listener()
        if self._gateway_listener is not None:
            await stop_listening(self._gateway_listener)
        await cancel_and_wait(*self._incoming, *self._outgoing)
        await asyncio.sleep(_SHUTDOWN_SECONDS)  # the event loop may be closed next

    async def _dial[P: asyncio.Protocol](
        self, machine_id: str, protocol: type[P]
    ) -> tuple[asyncio.Transport, P]:
        loop = asyncio.get_running_loop()
        async with asyncio.timeout(CONNECT_SECONDS):
            if machine_id == self._machine_id:
                path = str(self._directory.valkey_socket)
                return await loop.create_unix_connection(protocol, path)
            transport, stream = await loop.create_connection(
                protocol,
                *self._address(machine_id),
                ssl=self._client_context,
                ssl_shutdown_timeout=_SHUTDOWN_SECONDS,
            )
        self._verify(transport, machine_id)
        return transport, stream

    def _accept_peer(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        pin = _pin_of(writer.transport)
        if self._closed or pin not in self._pins(*self._machines):
            writer.transport.abort()
            return
        path = self._directory.valkey_socket
        task = _start_relay((reader, writer), lambda: asyncio.open_unix_connection(path))
        self._incoming[task] = pin
        task.add_done_callback(self._incoming.pop)

    def _accept_gateway(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        if self._closed:
            writer.transport.abort()
            return
        task = _start_relay((reader, writer), self._open_primary)
        self._outgoing.add(task)
        task.add_done_callback(self._outgoing.discard)

    async def _open_primary(self) -> _Stream:
        primary = self._primary or ""
        if primary == self._machine_id:
            return await asyncio.open_unix_connection(self._directory.valkey_socket)
        stream = await asyncio.open_connection(
            *self._address(primary),
            ssl=self._client_context,
            ssl_shutdown_timeout=_SHUTDOWN_SECONDS,
        )
        self._verify(stream[1].transport, primary)
        return stream

    def _address(self, machine_id: str) -> tuple[str, int]:
        machine = self._machines.get(machine_id)
        if machine is None or self._client_context is None:
            raise ConnectionError(f"{machine_id} is not trusted")
        return machine.address, machine.ports.redis

    def _verify(self, transport: asyncio.WriteTransport, machine_id: str) -> None:
        if _pin_of(transport) not in self._pins(machine_id):
            transport.abort()
            raise ConnectionError(f"another machine answers at the address of {machine_id}")

    def _pins(self, *machine_ids: str) -> set[str]:
        machines = filter(None, map(self._machines.get, machine_ids))
        return {keys.tls_pin for machine in machines for keys in machine.trusted_keys}

    def _context(self, protocol: ssl._SSLMethod, roots: str) -> ssl.SSLContext:
        context = ssl.SSLContext(protocol)
        context.minimum_version = ssl.TLSVersion.TLSv1_3
        context.check_hostname = False  # machines are identified by their pinned keys
        context.verify_mode = ssl.CERT_REQUIRED
        context.load_verify_locations(cadata=roots)
        context.load_cert_chain(self._directory.tls_certificate, self._directory.tls_key)
        return context


def _replace_link(link: Path, target: str) -> None:
    temporary = link.with_suffix(".new")
    temporary.unlink(missing_ok=True)
    temporary.symlink_to(target)
    temporary.replace(link)


def _pin_of(transport: asyncio.BaseTransport) -> str:
    """Return the `MachineKeys.tls_pin` of a TLS connection's peer."""
    certificate = transport.get_extra_info("ssl_object").getpeercert(binary_form=True)
    key = x509.load_der_x509_certificate(certificate).public_key()
    encoded = key.public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)
    return hashlib.sha256(encoded).hexdigest()


def _start_relay(client: _Stream, dial: Callable[[], Awaitable[_Stream]]) -> asyncio.Task[None]:
    """Copy data in both directions until either side closes or the task is canceled."""

    async def relay() -> None:
        with contextlib.suppress(OSError):
            async with asyncio.timeout(CONNECT_SECONDS):
                server = await dial()
            try:
                await first_of(_copy(client[0], server[1]), _copy(server[0], client[1]))
            finally:
                server[1].transport.abort()

    task = asyncio.create_task(relay(), name="valkey relay")
    task.add_done_callback(lambda _: client[1].transport.abort())
    return task


async def _copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    with contextlib.suppress(OSError):
        while data := await reader.read(_CHUNK_BYTES):
            writer.write(data)
            await writer.drain()
