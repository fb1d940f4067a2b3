"""A NATS client that reconnects automatically.

Each connection uses a new instance of the NATS library's client, so the library's own reconnection
logic and its buffer of unsent messages are never used.
"""

import asyncio
import contextlib
import logging
import random
import ssl
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from ipaddress import ip_address

import nkeys
from nats.protocol.command import hpub_cmd, pub_cmd

from smartgw_hosts.backoff import backoff_delay
from smartgw_hosts.nats_client.connection import NatsAddress, NatsConnection
from smartgw_hosts.nats_client.credentials import NatsCredentials
from smartgw_hosts.nats_client.queue import Delivery, Handler, NatsQueue, QueuedSubscription
from smartgw_hosts.protocol.rate_limited_log import RateLimitedLogger
from smartgw_hosts.resolver import CachingResolver
from smartgw_hosts.tasks import Tasks, wait_at_most

_log = logging.getLogger(__name__)

MAX_QUEUED_MESSAGES = 20_000
"""Default maximum number of queued messages per subscription."""
MAX_DISCOVERED_SERVERS = 16
"""Maximum number of discovered servers to remember."""
PING_INTERVAL = 2.0
"""A server is dropped after three intervals without a response, well within the 15 s host lease."""
AVOID_SECONDS = 60.0
"""How long a failed server stays at the end of the dial order."""


class NatsUnavailable(ConnectionError):
    """There is no NATS connection, or the server did not respond in time."""


def dial_order(
    servers: Iterable[NatsAddress], failed_at: Mapping[str, float], now: float
) -> list[NatsAddress]:
    """Deduplicate the servers, preserving order but moving recently failed servers to the end."""
    unique: dict[str, NatsAddress] = {}
    for server in servers:
        unique.setdefault(str(server), server)
    cutoff = now - AVOID_SECONDS
    return sorted(
        unique.values(), key=lambda candidate: max(cutoff, failed_at.get(str(candidate), cutoff))
    )


def _discard_result(task: asyncio.Task[NatsConnection | None]) -> None:
    """Close the connection from a dial that succeeded after another dial had already won."""
    if not task.cancelled() and task.exception() is None and (connection := task.result()):
        connection.discard()


@dataclass(frozen=True, slots=True)
class DialError:
    """Why a server could not be reached. `text` contains no secrets."""

    text: str
    refused: bool = False
    timed_out: bool = False


class NatsClient:
    """A supervised NATS connection.

    Args:
        servers: URLs in order of preference. Other servers in the NATS cluster are discovered.
        credentials: called before each connection attempt, so that renewed credentials apply.
        tls: a context, or a function that returns one for each connection attempt.
        deferred: whether `reconfigure` provides the servers later.
        on_state: called on the event loop with the new state after each connect or disconnect.
        pinned: whether to ignore discovered servers and leave the logging of outages to the owner.
        is_local: returns whether an IP address is this machine's. A server that refuses the
            connection there is dialed on loopback, and must have the same certificate.

    Raises:
        ValueError: if a server URL or the seed is invalid. The message omits the value.
    """

    def __init__(
        self,
        servers: Sequence[str],
        *,
        name: str,
        nkey_seed: str | None = None,
        credentials: Callable[[], NatsCredentials] | None = None,
        tls: ssl.SSLContext | Callable[[], ssl.SSLContext] | None = None,
        on_state: Callable[[bool], None] | None = None,
        ping_interval: float = PING_INTERVAL,
        timeout: float = 2.0,
        backoff: tuple[float, float] = (0.2, 5.0),
        pinned: bool = False,
        deferred: bool = False,
        is_local: Callable[[str], bool] | None = None,
    ) -> None:
        if not servers and not deferred:
            raise ValueError("nats: no server configured; expected at least one nats://host:port")
        self.configured = tuple(
            NatsAddress.parse(text, f"NATS server {number}")
            for number, text in enumerate(servers, 1)
        )
        """The configured servers, with their credentials."""
        self._discovered: tuple[NatsAddress, ...] = ()
        self._failed_at: dict[str, float] = {}
        self._address: NatsAddress | None = None
        self._pinned = pinned
        self._is_local = is_local
        self._nkey_seed = nkey_seed.strip() if nkey_seed is not None else None
        if self._nkey_seed is not None:
            try:
                nkeys.from_seed(bytearray(self._nkey_seed.encode())).wipe()
            except Exception:  # the library raises many exception types, and some include the seed
                raise ValueError("nats: invalid NKey seed; expected a user seed (SU...)") from None
        self._name = name
        self._credentials = credentials
        self._tls = tls
        self._on_state = on_state
        self._ping_interval = ping_interval
        self._timeout = timeout
        self._dial_timeout = timeout
        self._backoff = backoff
        self._resolver = CachingResolver()
        self._log = RateLimitedLogger(30.0, _log)
        self.dial_errors: dict[str, DialError] = {}
        """The last error of each server that is currently unreachable."""
        self.last_error = ""
        """The last connection or permission error, with secrets redacted."""
        self.reconnected_at: float | None = None
        """Monotonic time of the last reconnection after an outage."""
        self._connection: NatsConnection | None = None
        self._lost_at: float | None = None  # monotonic; None before the first connection
        self._tasks = Tasks()
        self._is_started = False
        self._up = asyncio.Event()
        self._reconfigured = asyncio.Event()
        self.counters: dict[str, int] = dict.fromkeys(
            ("messages", "drops", "handler_errors", "errors", "dial_failures", "generations"), 0
        )
        self.queue = NatsQueue(self.counters, self._log)

    @property
    def addresses(self) -> tuple[str, ...]:
        """The configured servers, without secrets."""
        return tuple(map(str, self.configured))

    @property
    def advertised(self) -> tuple[NatsAddress, ...]:
        """The other servers of the NATS cluster, as the connected server reports them."""
        if self._connection is None or self._address is None:
            return ()
        return self._connection.other_servers(self._address)[:MAX_DISCOVERED_SERVERS]

    @property
    def server_name(self) -> str:
        """The name of the connected server, or "" without a connection."""
        return "" if self._connection is None else self._connection.server_name

    @property
    def server_id(self) -> str:
        """The ID of the connected server, or "" without a connection."""
        return "" if self._connection is None else self._connection.server_id

    @property
    def server_version(self) -> str:
        """The version of the connected server, or "" without a connection."""
        return "" if self._connection is None else self._connection.server_version

    def pinned_to(self, address: NatsAddress) -> NatsClient:
        """Return a new client with the same credentials that connects only to `address`.

        The client is not started, and it leaves logging of connects and disconnects to its owner.
        """
        client = NatsClient(
            [address.url],
            name=f"{self._name} monitor",
            nkey_seed=self._nkey_seed,
            credentials=self._credentials,
            tls=self._tls,
            ping_interval=self._ping_interval,
            timeout=self._timeout,
            backoff=(0.2, 1.0),  # a recovered server should not be reported as down for long
            pinned=True,
        )
        client.configured = (address,)
        return client

    def reconfigure(
        self, servers: Sequence[str], *, credentials: NatsCredentials, tls: ssl.SSLContext
    ) -> None:
        """Use these settings from the next connection on. Raises ValueError for an invalid URL."""
        self.configured = tuple(map(NatsAddress.parse, servers))
        self._discovered = ()
        self._credentials = lambda: credentials
        self._tls = tls
        self._reconfigured.set()

    def reconnect(self) -> None:
        """Drop the connection, and prefer another server for the next one."""
        if self._connection is not None:
            self._connection.discard()

    @property
    def connected(self) -> bool:
        """Whether the client is connected and all subscriptions are active."""
        return self._connection is not None and self._connection.alive

    def subscribe(
        self,
        subject: str,
        handler: Callable[[str, bytes], None],
        *,
        limit: int = MAX_QUEUED_MESSAGES,
    ) -> None:
        """Call `handler(subject, payload)` for each message. Call this before `start`.

        At most `limit` messages are queued. Further ones are dropped and counted.
        """
        self.subscribe_raw(
            subject, lambda delivery: handler(delivery.subject, delivery.payload), limit
        )

    def subscribe_raw(
        self, subject: str, handler: Handler, limit: int = MAX_QUEUED_MESSAGES
    ) -> None:
        """Like `subscribe`, but the handler receives a `Delivery` and may return a `Job`."""
        assert not self._is_started, "subscribe before start()"
        self.queue.subscriptions[subject] = QueuedSubscription(handler, limit)

    def publish(
        self, subject: str, payload: bytes, *, reply: str = "", headers: bytes = b""
    ) -> bool:
        """Publish a message. Return False if it cannot be sent now; nothing is buffered for later.

        `subject`, `reply` and `headers` must be valid in the NATS protocol. True does not guarantee
        delivery.
        """
        connection = self._connection
        if (
            connection is None
            or not connection.alive
            or len(headers) + len(payload) > connection.max_payload
        ):
            return False
        if headers:
            return connection.send(hpub_cmd(subject, reply, headers, payload))
        return connection.send(pub_cmd(subject, reply, payload))

    async def ping(self) -> float:
        """Ping the server and return the round-trip time in seconds.

        All messages received before the reply are handled first. Raises NatsUnavailable on failure.
        """
        connection = self._connection
        if connection is None or not connection.alive:
            raise NatsUnavailable("not connected to NATS")
        try:
            seconds = await connection.round_trip(self._timeout)
        except TimeoutError:
            raise NatsUnavailable(f"no response from NATS within {self._timeout:g} s") from None
        await self.queue.wait_handled()
        return seconds

    async def wait_connected(self) -> None:
        """Wait until the client is connected. This can block forever, so use a timeout."""
        while not self.connected:
            self._up.clear()  # set by an earlier connection
            await self._up.wait()

    async def start(self) -> None:
        """Start connecting in the background."""
        assert not self._is_started, "already started"
        self._is_started = True
        self._tasks.supervise(self._supervise, name="NATS connection")

    async def stop(self) -> None:
        """Flush published messages for up to 1 s, then disconnect. Safe to call more than once."""
        connection = self._connection
        if connection is not None and connection.alive:
            with contextlib.suppress(Exception):
                await connection.round_trip(min(1.0, self._timeout))
        await self._tasks.stop()
        self.queue.close()

    # --- the connection

    async def _supervise(self) -> None:
        attempt = 0
        while True:
            started_at = time.monotonic()
            self._reconfigured.clear()
            with self._tasks.guard("NATS connection"):
                if (dialed := await self._dial_any()) is not None:
                    await self._serve(*dialed)
            min_delay, max_delay = self._backoff
            attempt = 0 if time.monotonic() - started_at > 2 * max_delay else attempt + 1
            delay = backoff_delay(attempt, min_delay, max_delay) * random.random()
            await wait_at_most(self._reconfigured, delay)

    async def _dial_any(self) -> tuple[NatsConnection, NatsAddress] | None:
        """Return the first connection that succeeds, or None if every server fails.

        As in RFC 8305, the next server is dialed when the previous one fails or is slow, so that
        silent servers do not each cost a full timeout.
        """
        servers = (*self.configured, *self._discovered)
        waiting = dial_order(servers, self._failed_at, time.monotonic())
        dials: dict[asyncio.Task[NatsConnection | None], NatsAddress] = {}
        try:
            while waiting or dials:
                if waiting:
                    address = waiting.pop(0)
                    dials[asyncio.create_task(self._dial_hostname(address))] = address  # noqa: TID251 - the result is read below
                done, _ = await asyncio.wait(
                    dials,
                    timeout=self._dial_timeout / 2 if waiting else None,
                    return_when=asyncio.FIRST_COMPLETED,
                )
                for task in done:
                    address = dials.pop(task)
                    if (connection := task.result()) is not None:
                        return connection, address
            return None
        finally:
            for task in dials:
                task.add_done_callback(_discard_result)
                task.cancel()

    async def _dial_hostname(self, address: NatsAddress) -> NatsConnection | None:
        """Resolve the server's hostname and dial each IP address until one succeeds."""
        try:
            async with asyncio.timeout(self._timeout):
                ips = await self._resolver.resolve(address.host)
        except OSError as error:  # includes TimeoutError
            self._dial_failed(address, error)
            return None
        for ip in ips:
            if (connection := await self._dial(address, ip)) is not None:
                self._resolver.accept(address.host, ip)
                return connection
            self._resolver.reject(address.host, ip)
        return None

    async def _dial(self, address: NatsAddress, ip: str) -> NatsConnection | None:
        connection = NatsConnection(self._deliver, self._on_refused)
        try:
            async with asyncio.timeout(3 * self._dial_timeout):
                await connection.dial(
                    address.with_ip(ip),
                    self.queue.subscriptions,
                    name=self._name,
                    nkey_seed=self._nkey_seed,
                    credentials=self._credentials() if self._credentials else None,
                    tls=self._tls() if callable(self._tls) else self._tls,
                    timeout=self._dial_timeout,
                    ping_interval=self._ping_interval,
                )
        except asyncio.CancelledError:
            connection.discard()
            raise
        except Exception as error:
            cause = connection.first_error or connection.last_error or error
            connection.discard()
            if isinstance(cause, ConnectionRefusedError) and self._may_use_loopback(address, ip):
                return await self._dial(address, "::1" if ":" in ip else "127.0.0.1")
            self._dial_failed(address, cause)
            self._dial_timeout = self._timeout_after(cause)
            return None
        self._dial_timeout = self._timeout
        return connection

    def _may_use_loopback(self, address: NatsAddress, ip: str) -> bool:
        if self._is_local is None or not address.url.startswith("tls:"):
            return False
        return not ip_address(ip).is_loopback and self._is_local(ip)

    async def _serve(self, connection: NatsConnection, address: NatsAddress) -> None:
        """Run a connection until it closes."""
        try:
            self._on_connected(connection, address)
            await connection.ended.wait()
            self._on_lost(connection, address)
            # A hostname may resolve to several servers.
            self._resolver.reject(address.host, connection.peer_ip)
        finally:
            connection.discard()
            if self._connection is connection:
                self._connection = None
                self._notify_state(connected=False)

    def _timeout_after(self, error: BaseException) -> float:
        """Return the timeout for the next dial, backing off after a timeout.

        A server is slow when a thousand clients connect at once, and short timeouts would add to
        its load.
        """
        if isinstance(error, TimeoutError):
            return min(2 * self._dial_timeout, 4 * self._timeout)
        return self._timeout

    def _on_connected(self, connection: NatsConnection, address: NatsAddress) -> None:
        self._connection = connection
        self._address = address
        self._failed_at.pop(str(address), None)
        self.counters["generations"] += 1
        self.last_error = ""
        self.dial_errors.pop(str(address), None)
        if self._pinned:
            _log.debug("nats: monitoring %s", address)
        elif self._lost_at is None:
            _log.info("nats: connected to %s", address)
        else:
            # Never rate-limited, because an operator who saw the disconnect will search for this
            # line.
            self.reconnected_at = time.monotonic()
            downtime, self._lost_at = self.reconnected_at - self._lost_at, None
            _log.info("nats: reconnected after %.0f s to %s", downtime, address)
        self._up.set()
        self._notify_state(connected=True)

    def _on_lost(self, connection: NatsConnection, address: NatsAddress) -> None:
        self._lost_at = time.monotonic()
        self.counters["errors"] += 1
        reason = self._describe(connection.last_error)
        if "maximum subscriptions" in reason and not self.queue.subscriptions:
            # A host's limits come from its issuer's signing key. When that key is rotated or
            # removed, NATS may apply a limit of zero before it rejects the credentials.
            reason = "the server no longer accepts these credentials"
        self._record_failure(address)
        if not self._pinned:
            self._log(
                logging.WARNING, f"lost {address}", f"nats: lost connection to {address}: {reason}"
            )
            self._discovered = connection.other_servers(address)[:MAX_DISCOVERED_SERVERS]

    def _record_failure(self, address: NatsAddress) -> None:
        now = time.monotonic()
        recent = {name: at for name, at in self._failed_at.items() if now < at + AVOID_SECONDS}
        self._failed_at = recent | {str(address): now}

    def _dial_failed(self, address: NatsAddress, error: Exception) -> None:
        self.counters["dial_failures"] += 1
        reason = self._describe(error)
        self.last_error = f"{address}: {reason}"
        self._record_failure(address)
        failure = DialError(
            reason,
            refused=isinstance(error, ConnectionRefusedError),
            timed_out=isinstance(error, TimeoutError),
        )
        # Log when the error changes, not on every retry.
        if self.dial_errors.get(str(address)) != failure:
            self.dial_errors[str(address)] = failure
            text = f"nats: cannot connect to {address}: {reason}; retrying"
            if not self._pinned:
                self._log(logging.WARNING, f"dial {address} {reason}", text)

    def _on_refused(self, error: Exception) -> None:
        if self._connection is not None:  # errors during a dial are logged by `_dial_failed`
            self.counters["errors"] += 1
            self.last_error = self._describe(error)
            self._log(logging.WARNING, "refused", f"nats: {self.last_error}")

    def _describe(self, error: BaseException | None) -> str:
        text = " ".join(str(error).split()) if error is not None else "the connection ended"
        text = text or ("no answer in time" if isinstance(error, TimeoutError) else repr(error))
        secrets = [self._nkey_seed]
        for address in self.configured:
            secrets += (address.password, address.user if address.password is None else None)
        for secret in secrets:
            if secret:
                text = text.replace(secret, "***")
        return text[:200]

    def _notify_state(self, connected: bool) -> None:
        if self._on_state is not None:
            try:
                self._on_state(connected)
            except Exception as error:
                self._log(
                    logging.ERROR, "on_state", "nats: the on_state callback failed", error=error
                )

    def _deliver(
        self, pattern: str, subject: bytes, payload: bytes, reply: bytes, headers: bytes
    ) -> None:
        self.counters["messages"] += 1
        # Invalid UTF-8 becomes U+FFFD, which no valid id contains.
        decoded = subject.decode(errors="replace"), reply.decode(errors="replace")
        self.queue.add(pattern, Delivery(decoded[0], payload, decoded[1], headers or b""))
