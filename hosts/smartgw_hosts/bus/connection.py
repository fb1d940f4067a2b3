"""One connection to one NATS server.

It corrects the NATS library: it keeps reading after an error, requires TLS if configured, and can
drop a frozen server.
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

from smartgw_hosts.protocol.addresses import authority_of

UNSENT_BYTES = 1 << 20
"""Written and not yet taken by the kernel: more waits only for a peer that does not read."""
PARSED_AT_ONCE = 2_048
"""Bytes, a few messages: all that one read may bring would hold the loop for milliseconds."""


@dataclass(frozen=True, slots=True)
class BusAddress:
    """The address and the credentials of a NATS server. `str()` and `repr()` show no secrets."""

    scheme: str
    host: str
    port: int
    user: str | None = field(default=None, repr=False)
    password: str | None = field(default=None, repr=False)
    tls_name: str | None = None

    def __str__(self) -> str:
        return authority_of(self.host, self.port)

    @property
    def url(self) -> str:
        return f"{self.scheme}://{self}"

    @classmethod
    def parse(cls, text: str, what: str = "bus server") -> Self:
        """Parse `nats://[user:password@|token@]host[:port]` or `tls://...`, with percent-encoding.

        Raises ValueError, which shows nothing of `text`.
        """
        try:
            parts = urlsplit(text if "://" in text else f"nats://{text}")
            port = parts.port or 4222
        except ValueError:
            parts, port = SplitResult("", "", "", "", ""), 0
        if parts.scheme not in ("nats", "tls") or not parts.hostname or parts.path.strip("/"):
            raise ValueError(f"{what}: expected nats://host:port or tls://host:port")
        user = unquote(parts.username) if parts.username is not None else None
        password = unquote(parts.password) if parts.password is not None else None
        return cls(parts.scheme, parts.hostname, port, user, password)

    def at(self, ip: str) -> Self:
        """Return the same server with one of its IP addresses."""
        if ip == self.host:
            return self
        return replace(self, host=ip, tls_name=self.tls_name or self.host)

    def credentials(self) -> dict[str, str]:
        """Return the credentials as options of the library.

        A name alone is a token, as in NATS URLs.
        """
        if self.user is None:
            return {}
        if self.password is None:
            return {"token": self.user}
        return {"user": self.user, "password": self.password}


class _PatientParser(Parser):
    """The library's parser, which pauses for other work when many messages arrive at once."""

    def __init__(self, client: Client, before: Callable[[], None] | None) -> None:
        super().__init__(client)
        self._before = before

    async def parse(self, data: bytes = b"") -> None:
        for start in range(0, len(data), PARSED_AT_ONCE):
            if start:
                await asyncio.sleep(0)
            if self._before is not None:
                self._before()
            await super().parse(data[start : start + PARSED_AT_ONCE])


class BusConnection(Client):
    """One connection to one server, which is not reused after a failure.

    It overrides three steps of the library's read loop, which would silently end after an
    exception.
    """

    def __init__(
        self,
        deliver: Callable[[str, bytes, bytes, bytes, bytes], None],
        on_refused: Callable[[Exception], None],
        before: Callable[[], None] | None,
    ) -> None:
        super().__init__()
        self._ps = _PatientParser(self, before)
        self._deliver = deliver
        self._on_refused = on_refused
        self._wants_tls = True
        self.first_fault: Exception | None = None
        self.subscription_refused = False
        self.peer_ip = ""

    async def dial(
        self,
        address: BusAddress,
        subjects: Iterable[str],
        *,
        name: str,
        nkey_seed: str | None,
        tls: ssl.SSLContext | None,
        timeout: float,
        ping_interval: float,
    ) -> None:
        """Connect and subscribe. The connection ends after 3 `ping_interval` without an answer.

        Raises the library's exceptions. `first_fault` and `last_error` may have a better reason.
        """
        self._wants_tls = address.scheme == "tls" or tls is not None
        self.peer_ip = address.host
        options: dict[str, Any] = {**address.credentials()}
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
            max_reconnect_attempts=1,  # 0 would mean: for ever
            reconnect_time_wait=0,
            connect_timeout=timeout,  # type: ignore[arg-type]  # any fraction will do
            ping_interval=ping_interval,  # type: ignore[arg-type]
            max_outstanding_pings=2,
            pending_size=0,
            **options,
        )
        for subject in subjects:
            await self.subscribe(subject)
        # Its answer comes after what the server has to say about the subscriptions.
        await self.exchange(timeout)
        if not self.alive:
            raise errors.Error("nats: the connection closed at once")

    @property
    def server_name(self) -> str:
        """The server's `server_name`, which is a random id unless it is configured."""
        return str(self._server_info.get("server_name", ""))[:100]

    def others(self, address: BusAddress) -> tuple[BusAddress, ...]:
        """Return the other servers of the NATS cluster that this one has reported."""
        return tuple(
            replace(
                address,
                host=found.hostname,
                port=found.port or 4222,
                tls_name=address.tls_name or address.host,
            )
            for found in self.discovered_servers
            if found.hostname and (found.hostname, found.port) != (address.host, address.port)
        )

    async def _on_error(self, error: Exception) -> None:
        if self.first_fault is None:
            self.first_fault = error
        text = str(error)
        # The connection would go on without it: a bus that answers PINGs and brings no heartbeat.
        if "permissions violation for subscription" in text:
            self.subscription_refused = True
        elif "permissions violation" in text:
            self._on_refused(error)

    @property
    def reading(self) -> asyncio.Task[None]:
        task = self._reading_task
        assert task is not None, "not connected yet"
        return task

    @property
    def alive(self) -> bool:
        if not self.is_connected or self.reading.done() or self.subscription_refused:
            return False
        # The socket closes before the read loop ends, and uvloop raises at a write then.
        return not self._writer().is_closing()

    async def _process_pong(self) -> None:
        # A PONG may come after whoever waited for it gave up.
        if self._pongs:
            waiting = self._pongs.pop(0)
            if not waiting.done():
                waiting.set_result(True)
            self._pongs_received += 1
            self._pings_outstanding = 0

    async def _process_msg(
        self, sid: int, subject: bytes, reply: bytes, data: bytes, headers: bytes
    ) -> None:
        # The library decodes subject and headers here, and any publisher can send what breaks that.
        subscription = self._subs.get(sid)
        if subscription is not None:
            self._deliver(subscription.subject, subject, data, reply, headers)

    def _connect_command(self) -> bytes:
        # The library goes on in the clear when whoever answers does not ask for TLS.
        if self._wants_tls and self._writer().get_extra_info("ssl_object") is None:
            raise errors.Error("nats: TLS is configured and the server offers none")
        return super()._connect_command()

    def _writer(self) -> Any:
        return self._transport._io_writer  # type: ignore[union-attr]

    def send(self, command: bytes) -> bool:
        """Write a command to the socket. Return False if too much data is waiting."""
        writer = self._writer()
        if writer.transport.get_write_buffer_size() + len(command) > UNSENT_BYTES:
            return False
        writer.write(command)
        return True

    async def exchange(self, timeout: float) -> float:
        """Send PING and wait for PONG. Return the seconds. Raises TimeoutError."""
        if self._pending:
            self._writer().writelines(self._pending)
            self._pending = []
            self._pending_data_size = 0
        answered = asyncio.get_running_loop().create_future()
        self._pongs.append(answered)
        began = time.monotonic()
        self._writer().write(b"PING\r\n")
        async with asyncio.timeout(timeout):
            await answered
        return time.monotonic() - began

    def discard(self) -> None:
        """Drop the connection at once.

        The library's `close()` could wait for ever for a frozen server.
        """
        self._status = Client.CLOSED
        for task in (self._reading_task, self._ping_interval_task, self._flusher_task):
            if task is not None:
                task.cancel()
        if self._transport is not None and (writer := self._writer()) is not None:
            writer.transport.abort()
