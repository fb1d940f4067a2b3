"""The `redis` package's client, for discovery and for the supervisor's commands.

Requests use the faster `RedisConnection`. The package takes much memory, so workers import this
module only if they use Sentinel or Redis Cluster.
"""

import asyncio
import importlib
import logging
from collections.abc import Awaitable, Callable
from typing import Any, Final

lazy from redis import exceptions
lazy from redis.asyncio import Connection, ConnectionPool, Redis
lazy from redis.asyncio.retry import Retry
lazy from redis.backoff import NoBackoff
lazy from redis.cluster import parse_cluster_slots
lazy from redis.crc import key_slot

from smartgw.proxy.limits.redis_connection import MAX_REPLY_BYTES, StoreError, error_from_reply
from smartgw.telemetry.counters import StoreFault
from smartgw_hosts.imports import hidden_package

# The package would load the OpenTelemetry SDK, which takes 2.4 MiB, for metrics that we don't use.
# The imports above are lazy so that this comes first.
with hidden_package("opentelemetry"):
    importlib.import_module("redis.observability.metrics")
    importlib.import_module("redis.observability.providers")

# The package's debug messages include the server's replies, which may quote a password or a key.
logging.getLogger("redis").setLevel(logging.INFO)

_PARSER_ERRORS: Final = (ValueError, TypeError, LookupError, AttributeError, RecursionError)
"""What the package's parsers raise if a reply has the wrong shape."""


class ReplyStream(asyncio.StreamReaderProtocol):
    """A stream that limits the size of a reply, which the package does not."""

    def __init__(self) -> None:
        self.reader = asyncio.StreamReader()
        self.reply_bytes = 0
        super().__init__(self.reader)

    def data_received(self, data: bytes) -> None:
        self.reply_bytes += len(data)
        if self.reply_bytes > MAX_REPLY_BYTES:
            self.reader.set_exception(StoreError(StoreFault.BAD_REPLY, "the reply is too large"))
        else:
            super().data_received(data)


type Dial = Callable[[type[ReplyStream]], Awaitable[tuple[asyncio.Transport, ReplyStream]]]
"""Opens and verifies a connection, like `loop.create_connection`. Raises OSError or StoreError."""


class _DialedConnection(Connection):
    """A connection that we open ourselves, with our resolver, TLS context and pinned keys."""

    def __init__(self, *, dial: Dial, **options: Any) -> None:
        super().__init__(**options)
        self._dial = dial

    async def _connect(self) -> None:
        transport, self._replies = await self._dial(ReplyStream)
        self._reader = self._replies.reader
        loop = asyncio.get_running_loop()
        self._writer = asyncio.StreamWriter(transport, self._replies, self._reader, loop)

    async def send_command(self, *args: Any, **options: Any) -> None:
        if self._writer is not None:
            self._replies.reply_bytes = 0
        # When compiled, our TLS layer accepts only a tuple, and the package would pass a list.
        await self.send_packed_command(tuple(self.pack_command(*args)), check_health=False)

    async def disconnect(self, nowait: bool = False, *args: Any, **options: Any) -> None:
        # An orderly TLS shutdown would wait for a server that may be hanging.
        if self._writer is not None:
            self._writer.transport.abort()
        await super().disconnect(True, *args, **options)


def _parse_slots(reply: Any, **options: Any) -> Any:
    """Defer the import of the package's cluster client, which the supervisor never needs."""
    return parse_cluster_slots(reply, **options)


class RedisClient(Redis):
    """A client for one server. It connects on demand, and never repeats a command.

    Callers must limit each operation with `asyncio.timeout`, which closes the connection.
    Commands raise only StoreError, because the package's errors may quote a password or a key.
    """

    def __init__(
        self, dial: Dial, *, username: str | None = None, password: str | None = None
    ) -> None:
        pool = ConnectionPool(
            connection_class=_DialedConnection,
            dial=dial,
            username=username,
            password=password,
            # The package's timeout uses asyncio.wait_for, which can lose a cancellation.
            socket_timeout=None,
            retry=Retry(NoBackoff(), retries=0),
            # Send neither HELLO nor CLIENT SETINFO, which a server's access rules may forbid.
            protocol=2,
            driver_info=None,
        )
        super().__init__(connection_pool=pool)
        self.set_response_callback("CLUSTER SLOTS", _parse_slots)  # type: ignore[arg-type]

    async def __aexit__(self, *_: object) -> None:
        await self.aclose()

    async def aclose(self, close_connection_pool: bool | None = None) -> None:
        """Close all connections without suspending, so that a cancellation cannot skip any.

        The package's own `__aexit__` and `aclose` first wait for tasks that they start.
        """
        pool = self.connection_pool
        for connection in (*pool._available_connections, *pool._in_use_connections):
            await connection.disconnect()

    async def execute_command(self, *args: Any, **options: Any) -> Any:
        try:
            return await super().execute_command(*args, **options)  # type: ignore[no-untyped-call]
        except exceptions.RedisError as error:
            raise _store_error(error) from None
        except _PARSER_ERRORS:
            raise StoreError(StoreFault.BAD_REPLY, f"invalid reply to {args[0]}") from None

    async def slot_owner(self, tag: str) -> tuple[object, object] | None:
        """Return the host and port of the Redis Cluster node that serves a hash tag, if any."""
        slot = key_slot(tag.encode())
        ranges = await self.execute_command("CLUSTER SLOTS")
        for (first, last), nodes in ranges.items():
            if isinstance(first, int) and isinstance(last, int) and first <= slot <= last:
                host, port = nodes["primary"]
                return host, port
        return None


def _store_error(error: exceptions.RedisError) -> StoreError:
    """Classify an error of the package, and drop any text that came from the server."""
    cause = error.__context__
    if isinstance(cause, StoreError):
        return cause
    if error.status_code or isinstance(error, exceptions.ResponseError):
        return error_from_reply(f"{error.status_code or ''} {error}".lstrip())
    if isinstance(error, exceptions.TimeoutError):
        return StoreError(StoreFault.TIMEOUT, "timed out")
    if isinstance(error, exceptions.ConnectionError):
        text = str(cause) if isinstance(cause, OSError) else "the connection was closed"
        return StoreError(StoreFault.CLOSED, text)
    return StoreError(StoreFault.BAD_REPLY, "the reply is malformed")
