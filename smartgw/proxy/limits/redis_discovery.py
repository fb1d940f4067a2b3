"""Discovers and connects to the Redis server that holds the rate limits.

This is a standalone server, the primary reported by Sentinel, or the Redis Cluster node that owns
the slot.
"""

import asyncio
import importlib
import socket
import ssl
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from typing import Literal

from smartgw.base.os.exhaustion import exhausted
from smartgw.proxy.limits.redis_connection import RedisConnection, StoreError
from smartgw.settings.gateway import Settings
from smartgw.settings.values import split_host_port
from smartgw.telemetry.counters import StoreFault
from smartgw_hosts.protocol.addresses import format_authority
from smartgw_hosts.resolver import CachingResolver
from smartgw_hosts.text import read_text, trusting
lazy from smartgw.proxy.limits.redis_client import RedisClient


@dataclass(frozen=True, slots=True)
class RedisAddress:
    """The address of a server: `host` and `port`, or `path` of a Unix socket."""

    host: str = ""
    port: int = 0
    path: str = ""

    def __str__(self) -> str:
        return self.path or format_authority(self.host, self.port)


@dataclass(frozen=True, slots=True, repr=False)
class RedisTarget:
    """Redis connection settings.

    Attributes:
        kind: whether the addresses are a standalone server, Sentinels or Redis Cluster nodes.
        primary: the primary's name in Sentinel.
        username, password: None if authentication is not used. Never logged.
        tls: None for unencrypted connections.
        database: the database number, for a standalone server or Sentinel primary.
        resolver: resolves server hostnames, including those reported by other servers.
        preferred: the Sentinel or node that led to the last connection, if there was one.
    """

    kind: Literal["standalone", "sentinel", "cluster"]
    addresses: tuple[RedisAddress, ...]
    primary: str = ""
    username: str | None = None
    password: str | None = None
    tls: ssl.SSLContext | None = None
    database: int = 0
    resolver: CachingResolver = field(default_factory=CachingResolver, compare=False)
    preferred: list[RedisAddress] = field(default_factory=list, compare=False)


async def connect(target: RedisTarget, tag: str, seconds: float) -> RedisConnection:
    """Connect to the server that holds the keys with this hash tag.

    Each server gets `seconds` of its own, so that a silent one cannot use up the others' time. The
    Sentinel or node that leads to a connection is queried first from then on.

    Raises:
        StoreError: no server is usable.
    """
    if target.kind == "standalone":
        return await _connect_to_owner(target, target.addresses[0], seconds)
    query_errors: list[StoreError] = []
    owner_errors: dict[RedisAddress, StoreError] = {}
    for address in sorted(target.addresses, key=lambda address: address not in target.preferred):
        try:
            owner = await _find_owner(target, address, tag, seconds)
        except StoreError as error:
            query_errors.append(error)
            continue
        if owner in owner_errors:
            continue
        try:
            connection = await _connect_to_owner(target, owner, seconds)
        except StoreError as error:
            # This server may be cut off from the others, and may have missed a failover.
            owner_errors[owner] = error
            continue
        target.preferred[:] = [address]
        return connection
    # A lost machine must not hide what the others report, such as a wrong password.
    errors = list(owner_errors.values()) or query_errors[::-1]
    raise min(errors, key=lambda error: error.fault is StoreFault.TIMEOUT)


class _Dialer:
    """Opens connections to one server, and remembers the IP address of the last one."""

    def __init__(self, target: RedisTarget, address: RedisAddress) -> None:
        self._target = target
        self._address = address
        self.ip = ""

    async def dial[P: asyncio.Protocol](
        self, protocol: Callable[[], P]
    ) -> tuple[asyncio.Transport, P]:
        transport, connection = await _dial(self._target, self._address, protocol)
        peer = transport.get_extra_info("peername")
        self.ip = peer[0] if isinstance(peer, tuple) else ""
        return transport, connection


@asynccontextmanager
async def _attempt(
    target: RedisTarget, address: RedisAddress, seconds: float
) -> AsyncIterator[_Dialer]:
    """Limit the time spent on a server. If it hangs, its name's other addresses go first."""
    dialer = _Dialer(target, address)
    try:
        async with asyncio.timeout(seconds):
            yield dialer
    except TimeoutError:
        if dialer.ip:
            target.resolver.reject(address.host, dialer.ip)
        raise StoreError(StoreFault.TIMEOUT, f"{address}: timed out") from None


async def _connect_to_owner(
    target: RedisTarget, address: RedisAddress, seconds: float
) -> RedisConnection:
    async with _attempt(target, address, seconds) as dialer:
        _, connection = await dialer.dial(RedisConnection)
        try:
            if target.password is None:
                # A server that requires a password rejects a long command without saying so.
                await connection.call("PING")
            else:
                user = () if target.username is None else (target.username,)
                await connection.call("AUTH", *user, target.password)
            if target.database and target.kind != "cluster":
                await connection.call("SELECT", target.database)
            if target.kind == "sentinel":
                await _require_primary(connection)
        except BaseException:
            connection.close()
            raise
    return connection


async def _require_primary(connection: RedisConnection) -> None:
    """Raise StoreError for a replica, which Sentinel may report just after a failover."""
    role = await connection.call("ROLE")
    if not isinstance(role, list) or role[:1] != [b"master"]:
        raise StoreError(
            StoreFault.READONLY, "the server that Sentinel reports as primary is a replica"
        )


def _client(target: RedisTarget, dialer: _Dialer, *, authenticate: bool) -> RedisClient:
    if authenticate and target.password is not None:
        return RedisClient(dialer.dial, username=target.username, password=target.password)
    return RedisClient(dialer.dial)


async def _find_owner(
    target: RedisTarget, address: RedisAddress, tag: str, seconds: float
) -> RedisAddress:
    """Ask one Sentinel or Redis Cluster node which server holds the keys."""
    async with _attempt(target, address, seconds) as dialer:
        if target.kind == "sentinel":
            owner = await _query_sentinel(target, dialer)
            unknown = StoreError(StoreFault.REFUSED, "no Sentinel knows the primary")
        else:
            async with _client(target, dialer, authenticate=True) as node:
                owner = await node.slot_owner(tag)
            text = f"no Redis Cluster node serves the slot of {{{tag}}}"
            unknown = StoreError(StoreFault.MOVED, text)
    if not owner:
        raise unknown
    return _parse_address(owner, address)


async def _query_sentinel(target: RedisTarget, dialer: _Dialer) -> object:
    """Ask a Sentinel for the primary, authenticating only if the Sentinel requires it."""
    command = ("SENTINEL GET-MASTER-ADDR-BY-NAME", target.primary)
    try:
        async with _client(target, dialer, authenticate=False) as sentinel:
            return await sentinel.execute_command(*command)
    except StoreError as error:
        if error.fault is not StoreFault.AUTH or target.password is None:
            raise
    async with _client(target, dialer, authenticate=True) as sentinel:
        return await sentinel.execute_command(*command)


def _parse_address(reply: object, queried_address: RedisAddress) -> RedisAddress:
    """Validate an address in a reply. An empty hostname means the server that was queried."""
    match reply:
        case [(bytes() | str()) as host, int() as port] if len(host) < 256 and host.isascii():
            name = host.decode() if isinstance(host, bytes) else host
            return RedisAddress(name or queried_address.host, port)
    raise StoreError(StoreFault.BAD_REPLY, f"{queried_address}: replied with an invalid address")


async def _dial[P: asyncio.Protocol](
    target: RedisTarget, address: RedisAddress, protocol: Callable[[], P]
) -> tuple[asyncio.Transport, P]:
    try:
        if address.path:
            return await asyncio.get_running_loop().create_unix_connection(protocol, address.path)
        return await target.resolver.connect(protocol, address.host, address.port, target.tls)
    except ssl.SSLError as error:
        raise StoreError(StoreFault.TLS, f"{address}: {error.reason or error}") from None
    except socket.gaierror as error:
        raise StoreError(StoreFault.DNS, f"{address}: {error.strerror}") from None
    except OSError as error:
        if text := exhausted(error):
            raise StoreError(StoreFault.NOT_TRIED, f"{address}: {text}") from None
        raise StoreError(StoreFault.REFUSED, f"{address}: {error.strerror or error}") from None


def redis_target(settings: Settings) -> RedisTarget | None:
    """Return the Redis connection settings, or None if Redis is not configured.

    Raises OSError if a file in the settings cannot be read.
    """
    store = settings.redis
    if not store.servers:
        return None
    if store.mode != "standalone":
        # The import is slow, and would otherwise use up the first connection attempt's timeout.
        importlib.import_module("smartgw.proxy.limits.redis_client")
    database, tls = 0, False
    addresses = []
    for server in store.servers:
        scheme, _, rest = server.partition("://")
        if scheme == "unix":
            addresses.append(RedisAddress(path=rest))
            continue
        host_port, _, number = rest.partition("/")
        addresses.append(RedisAddress(*split_host_port(host_port)))
        database, tls = int(number or 0), scheme in ("valkeys", "rediss")
    password = None
    if store.password_file is not None:
        password = read_text(store.password_file).partition("\n")[0]
    return RedisTarget(
        kind=store.mode,
        addresses=tuple(addresses),
        primary=store.sentinel_primary or "",
        username=store.username,
        password=password,
        tls=trusting(store.tls_ca) if tls else None,
        database=database,
    )
