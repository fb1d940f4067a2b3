"""A single connection to a NATS server.

Unlike the NATS library's client, this connection keeps reading after a malformed message, limits
its write buffer, and can drop a frozen server.
"""

import asyncio
import ssl
import time
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field, replace
from typing import Any, Self
from urllib.parse import SplitResult, unquote, urlsplit

from nats import errors
from nats.aio.client import Client
from nats.protocol.parser import Parser

from smartgw_hosts.nats_client.credentials import NatsCredentials
from smartgw_hosts.protocol.addresses import format_authority
from smartgw_hosts.ticks import next_tick

MAX_UNSENT_BYTES = 1 << 20
"""Maximum size of the write buffer. Only a peer that has stopped reading exceeds it."""
PARSE_BATCH_BYTES = 65_536
"""Bytes parsed before yielding. With much less, a busy event loop would fall behind the server."""


@dataclass(frozen=True, slots=True)
class NatsAddress:
    """The address and the credentials of a NATS server. `str()` and `repr()` show no secrets."""

    scheme: str
    host: str
    port: int
    user: str | None = field(default=None, repr=False)
    password: str | None = field(default=None, repr=False)
    tls_name: str | None = None

    def __str__(self) -> str:
        return format_authority(self.host, self.port)

    @property
    def url(self) -> str:
        return f"{self.scheme}://{self}"

    @classmethod
    def parse(cls, text: str, label: str = "NATS server") -> Self:
        """Parse `nats://[user:password@|token@]host[:port]` or `tls://...`, with percent-encoding.

        Raises ValueError with a message that never includes `text`.
        """
        try:
            parts = urlsplit(text if "://" in text else f"nats://{text}")
            port = parts.port or 4222
        except ValueError:
            parts, port = SplitResult("", "", "", "", ""), 0
        if parts.scheme not in ("nats", "tls") or not parts.hostname or parts.path.strip("/"):
            raise ValueError(f"{label}: expected nats://host:port or tls://host:port")
        user = unquote(parts.username) if parts.username is not None else None
        password = unquote(parts.password) if parts.password is not None else None
        return cls(parts.scheme, parts.hostname, port, user, password)

    def with_ip(self, ip: str) -> Self:
        """Return a copy of this address with the hostname replaced by one of its IP addresses."""
        if ip == self.host:
            return self
        return replace(self, host=ip, tls_name=self.tls_name or self.host)

    def credentials(self) -> dict[str, str]:
        """Return the credentials as keyword arguments for the NATS library.

        A user name without a password is a token, as in NATS URLs.
        """
        if self.user is None:
            return {}
        if self.password is None:
            return {"token": self.user}
        return {"user": self.user, "password": self.password}


class _YieldingParser(Parser):
    """A parser that yields to the event loop when many messages arrive at once.

    It parses messages itself. The library fails on a subject or reply subject with whitespace that
    the server allows, such as a form feed, so any publisher could disconnect every subscriber.
    """

    def reset(self) -> None:
        super().reset()
        self._unparsed = bytearray()

    async def parse(self, data: bytes = b"") -> None:
        for start in range(0, len(data), PARSE_BATCH_BYTES):
            if start:
                await asyncio.sleep(0)
            self._unparsed += data[start : start + PARSE_BATCH_BYTES]
            await self._parse_complete_operations()

    async def _parse_complete_operations(self) -> None:
        unparsed = self._unparsed
        while (line_end := unparsed.find(b"\r\n")) >= 0:
            body_start = line_end + 2
            line = bytes(unparsed[:line_end])
            has_headers = line.startswith(b"HMSG ")
            if not has_headers and not line.startswith(b"MSG "):
                del unparsed[:body_start]
                await super().parse(line + b"\r\n")
                continue
            _, subject, sid, *rest = filter(None, line.split(b" "))
            body_end = body_start + int(rest.pop())
            if len(unparsed) < body_end + 2:
                return
            payload_start = body_start + (int(rest.pop()) if has_headers else 0)
            headers = bytes(unparsed[body_start:payload_start])
            payload = bytes(unparsed[payload_start:body_end])
            del unparsed[: body_end + 2]
            await self.nc._process_msg(int(sid), subject, b"".join(rest), payload, headers)


class NatsConnection(Client):
    """A connection to one NATS server. It is never reused after a failure.

    This class overrides several steps of the library's read loop, which would otherwise exit
    silently after an exception.
    """

    def __init__(
        self,
        deliver: Callable[[str, bytes, bytes, bytes, bytes], None],
        on_refused: Callable[[Exception], None],
    ) -> None:
        super().__init__()
        self._ps = _YieldingParser(self)
        self._deliver = deliver
        self._on_refused = on_refused
        self.first_error: Exception | None = None
        self.subscription_refused = False
        self.peer_ip = ""
        self.ended = asyncio.Event()
        """Set when the connection is no longer `alive`."""

    async def dial(
        self,
        address: NatsAddress,
        subjects: Iterable[str],
        *,
        name: str,
        nkey_seed: str | None,
        credentials: NatsCredentials | None,
        tls: ssl.SSLContext | None,
        timeout: float,
        ping_interval: float,
    ) -> None:
        """Connect and subscribe. The connection closes after three unanswered ping intervals.

        Raises the library's exceptions. `first_error` and `last_error` may give a more specific
        cause.
        """
        self.peer_ip = address.host
        options: dict[str, Any] = {**address.credentials()}
        if credentials is not None:
            options["user_jwt_cb"] = credentials.jwt.encode
            options["signature_cb"] = credentials.sign
        if tls is not None:
            options["tls"] = tls
        if address.tls_name is not None:
            options["tls_hostname"] = address.tls_name
        await self.connect(
            [address.url],
            name=name,
            nkeys_seed_str=nkey_seed,
            error_cb=self._on_error,
            allow_reconnect=False,
            max_reconnect_attempts=1,  # 0 would mean unlimited
            reconnect_time_wait=0,
            connect_timeout=timeout,  # type: ignore[arg-type]  # floats work too
            ping_interval=ping_interval,  # type: ignore[arg-type]
            max_outstanding_pings=2,
            pending_size=0,
            **options,
        )
        self.read_task.add_done_callback(lambda _: self.ended.set())
        for subject in subjects:
            await self.subscribe(subject)
        # The PONG arrives after any errors about the subscriptions.
        await self.round_trip(timeout)
        if not self.alive:
            raise errors.Error("nats: the server closed the connection immediately")

    @property
    def server_name(self) -> str:
        """The server's `server_name`, which is a random id unless it is configured."""
        return str(self._server_info.get("server_name", ""))[:100]

    @property
    def server_id(self) -> str:
        """The server's ID, which changes with each start."""
        return str(self._server_info.get("server_id", ""))[:100]

    @property
    def server_version(self) -> str:
        return str(self._server_info.get("version", ""))[:40]

    def other_servers(self, address: NatsAddress) -> tuple[NatsAddress, ...]:
        """Return the other servers in the NATS cluster, as advertised by this server."""
        return tuple(
            replace(
                address,
                host=server.hostname,
                port=server.port or 4222,
                tls_name=address.tls_name or address.host,
            )
            for server in self.discovered_servers
            if server.hostname and (server.hostname, server.port) != (address.host, address.port)
        )

    async def _on_error(self, error: Exception) -> None:
        if isinstance(error, errors.SecureConnWantedError):
            error = errors.Error("nats: TLS is configured but the server does not offer it")
        if self.first_error is None:
            self.first_error = error
        text = str(error)
        # Otherwise the connection would appear healthy but never deliver a heartbeat.
        if "permissions violation for subscription" in text:
            self.subscription_refused = True
            self.ended.set()
        elif "permissions violation" in text:
            self._on_refused(error)

    @property
    def read_task(self) -> asyncio.Task[None]:
        task = self._reading_task
        assert task is not None, "not connected yet"
        return task

    @property
    def alive(self) -> bool:
        if not self.is_connected or self.read_task.done() or self.subscription_refused:
            return False
        # The socket closes before the read loop exits, and uvloop raises on a write in between.
        return not self._writer().is_closing()

    async def _close(self, status: int, do_cbs: bool = True) -> None:
        self.ended.set()  # first, because closing can block on a frozen server
        await super()._close(status, do_cbs)

    async def _ping_interval(self) -> None:
        # Unlike the library's loop, this pings all connections of a process in one wakeup.
        while True:
            await next_tick(self.options["ping_interval"])
            self._pings_outstanding += 1
            if not self.alive or self._pings_outstanding > self.options["max_outstanding_pings"]:
                await self._process_op_err(errors.StaleConnectionError())
                return
            self._pongs.append(asyncio.get_running_loop().create_future())
            self._writer().write(b"PING\r\n")

    async def _process_msg(
        self, sid: int, subject: bytes, reply: bytes, data: bytes, headers: bytes
    ) -> None:
        # The library decodes the subject and headers here, which any publisher could make fail.
        subscription = self._subs.get(sid)
        if subscription is not None:
            self._deliver(subscription.subject, subject, data, reply, headers)

    def _connect_command(self) -> bytes:
        if self._writer().get_extra_info("ssl_object") is not None:
            # The library upgrades to TLS behind the stream's back, so asyncio would log a warning
            # whenever the server closes the connection.
            self._writer().transport.get_protocol()._over_ssl = True
        return super()._connect_command()

    def _writer(self) -> Any:
        return self._transport._io_writer  # type: ignore[union-attr]

    def send(self, command: bytes) -> bool:
        """Write a command to the socket. Return False if the write buffer is full."""
        writer = self._writer()
        if writer.transport.get_write_buffer_size() + len(command) > MAX_UNSENT_BYTES:
            return False
        writer.write(command)
        return True

    async def round_trip(self, timeout: float) -> float:
        """Send a PING and return the round-trip time in seconds. Raises TimeoutError."""
        if self._pending:
            self._writer().writelines(self._pending)
            self._pending = []
            self._pending_data_size = 0
        pong = asyncio.get_running_loop().create_future()
        self._pongs.append(pong)
        started_at = time.monotonic()
        self._writer().write(b"PING\r\n")
        async with asyncio.timeout(timeout):
            await pong
        return time.monotonic() - started_at

    def discard(self) -> None:
        """Abort the connection immediately.

        The library's `close()` can block forever on a frozen server.
        """
        self._status = Client.CLOSED
        self.ended.set()
        for task in (self._reading_task, self._ping_interval_task, self._flusher_task):
            if task is not None:
                task.cancel()
        if self._transport is not None and (writer := self._writer()) is not None:
            writer.transport.abort()
