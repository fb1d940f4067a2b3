"""Discovers and connects to the Redis server that holds the rate limits.

This is a standalone server, the primary reported by Sentinel, or the Redis Cluster node that owns
the slot.
"""

import asyncio
import socket
import ssl
from dataclasses import dataclass, field
from typing import Literal

from smartgw.base.os.exhaustion import exhausted
from smartgw.proxy.limits.redis_connection import RedisConnection, StoreError
from smartgw.settings.core import Settings
from smartgw.settings.values import split_host_port
from smartgw.telemetry.counters import StoreFault
from smartgw_hosts.protocol.addresses import format_authority
from smartgw_hosts.resolver import CachingResolver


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
    """

    kind: Literal["standalone", "sentinel", "cluster"]
    addresses: tuple[RedisAddress, ...]
    primary: str = ""
    username: str | None = None
    password: str | None = None
    tls: ssl.SSLContext | None = None
    database: int = 0
    resolver: CachingResolver = field(default_factory=CachingResolver, compare=False)


async def connect(target: RedisTarget, tag: str) -> RedisConnection:
    """Connect to the server that holds the keys with this hash tag.

    Raises:
        StoreError: no server is usable.
    """
    if target.kind == "standalone":
        return await _connect_and_authenticate(target, target.addresses[0], target.database)
    if target.kind == "sentinel":
        connection = await _connect_and_authenticate(
            target, await _find_primary(target), target.database
        )
        role = await connection.call("ROLE")
        if not isinstance(role, list) or role[:1] != [b"master"]:
            # After a failover, Sentinel may report the old primary for a few seconds.
            connection.close()
            raise StoreError(
                StoreFault.READONLY, "the server that Sentinel reports as primary is a replica"
            )
        return connection
    return await _connect_and_authenticate(target, await _find_slot_owner(target, slot_of(tag)), 0)


def slot_of(tag: str) -> int:
    """Return the slot of a hash tag in a Redis Cluster."""
    # Imported lazily: the import takes 100 ms and is needed only for Redis Cluster.
    from redis.crc import key_slot

    slot: int = key_slot(tag.encode())
    return slot


async def _find_primary(target: RedisTarget) -> RedisAddress:
    error = StoreError(StoreFault.REFUSED, "no Sentinel knows the primary")
    for address in target.addresses:
        try:
            sentinel = await _open(target, address)
            try:
                reply = await _query_sentinel(sentinel, target)
            finally:
                sentinel.close()
        except StoreError as failure:
            error = failure
            continue
        if isinstance(reply, list) and len(reply) == 2:
            return _parse_address(reply, address)
    raise error


async def _query_sentinel(sentinel: RedisConnection, target: RedisTarget) -> object:
    """Ask a Sentinel for the primary, authenticating only if the Sentinel requires it."""
    args = ("SENTINEL", "GET-MASTER-ADDR-BY-NAME", target.primary)
    try:
        return await sentinel.call(*args)
    except StoreError as error:
        if error.fault is not StoreFault.AUTH:
            raise
    await _authenticate(sentinel, target)
    return await sentinel.call(*args)


async def _find_slot_owner(target: RedisTarget, slot: int) -> RedisAddress:
    error = StoreError(StoreFault.REFUSED, "no Redis Cluster node is reachable")
    for address in target.addresses:
        try:
            node = await _connect_and_authenticate(target, address, 0)
            try:
                slots = await node.call("CLUSTER", "SLOTS")
            finally:
                node.close()
        except StoreError as failure:
            error = failure
            continue
        for slot_range in slots if isinstance(slots, list) else ():
            if _covers_slot(slot_range, slot):
                return _parse_address(slot_range[2], address)
        error = StoreError(StoreFault.MOVED, f"no Redis Cluster node serves slot {slot}")
    raise error


def _covers_slot(slot_range: object, slot: int) -> bool:
    """Return whether a CLUSTER SLOTS entry includes this slot."""
    match slot_range:
        case [int() as first, int() as last, [*_], *_]:
            return first <= slot <= last
    return False


def _parse_address(reply: list[object], queried_address: RedisAddress) -> RedisAddress:
    """Parse an address in a reply. An empty hostname means the server that was queried."""
    match reply:
        case [bytes() as host, (bytes() | int()) as port, *_] if len(host) < 256:
            try:
                return RedisAddress(host.decode("ascii") or queried_address.host, int(port))
            except ValueError:
                pass
    raise StoreError(StoreFault.BAD_REPLY, f"{queried_address}: replied with an invalid address")


async def _connect_and_authenticate(
    target: RedisTarget, address: RedisAddress, database: int
) -> RedisConnection:
    connection = await _open(target, address)
    try:
        if target.password is not None:
            await _authenticate(connection, target)
        if database:
            await connection.call("SELECT", database)
    except BaseException:
        connection.close()
        raise
    return connection


async def _authenticate(connection: RedisConnection, target: RedisTarget) -> None:
    user = () if target.username is None else (target.username,)
    await connection.call("AUTH", *user, target.password or "")


async def _open(target: RedisTarget, address: RedisAddress) -> RedisConnection:
    loop = asyncio.get_running_loop()
    try:
        if address.path:
            _, connection = await loop.create_unix_connection(RedisConnection, address.path)
        else:
            _, connection = await target.resolver.connect(
                RedisConnection, address.host, address.port, target.tls
            )
    except ssl.SSLError as error:
        raise StoreError(StoreFault.TLS, f"{address}: {error.reason or error}") from None
    except socket.gaierror as error:
        raise StoreError(StoreFault.DNS, f"{address}: {error.strerror}") from None
    except OSError as error:
        if text := exhausted(error):
            raise StoreError(StoreFault.NOT_TRIED, f"{address}: {text}") from None
        raise StoreError(StoreFault.REFUSED, f"{address}: {error.strerror or error}") from None
    return connection


def redis_target(settings: Settings) -> RedisTarget | None:
    """Return the Redis connection settings, or None if Redis is not configured.

    Raises OSError if a file in the settings cannot be read.
    """
    store = settings.redis
    if not store.servers:
        return None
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
        password = store.password_file.read_text().partition("\n")[0].strip("\r")
    return RedisTarget(
        kind=store.mode,
        addresses=tuple(addresses),
        primary=store.sentinel_primary or "",
        username=store.username,
        password=password,
        tls=ssl.create_default_context(cafile=store.tls_ca) if tls else None,
        database=database,
    )
