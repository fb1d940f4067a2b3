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
from smartgw.base.settings.core import Settings
from smartgw.base.settings.values import split_host_port
from smartgw.base.telemetry.counters import StoreFault
from smartgw.proxy.limits.redis_connection import StoreConnection, StoreError
from smartgw_hosts.protocol.addresses import authority_of
from smartgw_hosts.resolver import CachingResolver


@dataclass(frozen=True, slots=True)
class StoreAddress:
    """The address of a server: `host` and `port`, or `path` of a Unix socket."""

    host: str = ""
    port: int = 0
    path: str = ""

    def __str__(self) -> str:
        if self.path:
            return self.path
        return authority_of(self.host, self.port)


@dataclass(frozen=True, slots=True, repr=False)
class Places:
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
    addresses: tuple[StoreAddress, ...]
    primary: str = ""
    username: str | None = None
    password: str | None = None
    tls: ssl.SSLContext | None = None
    database: int = 0
    resolver: CachingResolver = field(default_factory=CachingResolver, compare=False)


async def connect(places: Places, tag: str) -> StoreConnection:
    """Connect to the server that holds the keys with this hash tag.

    Raises:
        StoreError: no server is usable.
    """
    if places.kind == "standalone":
        return await _sign_in(places, places.addresses[0], places.database)
    if places.kind == "sentinel":
        connection = await _sign_in(places, await _primary(places), places.database)
        role = await connection.call("ROLE")
        if not isinstance(role, list) or role[:1] != [b"master"]:
            # After a failover, Sentinel may report the old primary for a few seconds.
            connection.close()
            raise StoreError(
                StoreFault.READONLY, "the server that Sentinel reports as primary is a replica"
            )
        return connection
    return await _sign_in(places, await _member(places, slot_of(tag)), 0)


def slot_of(tag: str) -> int:
    """Return the slot of a hash tag in a Redis Cluster."""
    # Imported lazily: the import takes 100 ms and is needed only for Redis Cluster.
    from redis.crc import key_slot

    slot: int = key_slot(tag.encode())
    return slot


async def _primary(places: Places) -> StoreAddress:
    error = StoreError(StoreFault.REFUSED, "no Sentinel knows the primary")
    for address in places.addresses:
        try:
            sentinel = await _open(places, address)
            try:
                found = await _asked(sentinel, places)
            finally:
                sentinel.close()
        except StoreError as failed:
            error = failed
            continue
        if isinstance(found, list) and len(found) == 2:
            return _address(found, address)
    raise error


async def _asked(sentinel: StoreConnection, places: Places) -> object:
    """Ask a Sentinel for the primary, authenticating only if the Sentinel requires it."""
    words = ("SENTINEL", "GET-MASTER-ADDR-BY-NAME", places.primary)
    try:
        return await sentinel.call(*words)
    except StoreError as error:
        if error.fault is not StoreFault.AUTH:
            raise
    await _authenticate(sentinel, places)
    return await sentinel.call(*words)


async def _member(places: Places, slot: int) -> StoreAddress:
    error = StoreError(StoreFault.REFUSED, "no Redis Cluster node is reachable")
    for address in places.addresses:
        try:
            member = await _sign_in(places, address, 0)
            try:
                slots = await member.call("CLUSTER", "SLOTS")
            finally:
                member.close()
        except StoreError as failed:
            error = failed
            continue
        for part in slots if isinstance(slots, list) else ():
            if _holds(part, slot):
                return _address(part[2], address)
        error = StoreError(StoreFault.MOVED, f"no Redis Cluster node serves slot {slot}")
    raise error


def _holds(part: object, slot: int) -> bool:
    """Return whether a CLUSTER SLOTS entry includes this slot."""
    match part:
        case [int() as first, int() as last, [*_], *_]:
            return first <= slot <= last
    return False


def _address(told: list[object], asked: StoreAddress) -> StoreAddress:
    """Parse an address in a reply. An empty hostname means the server that was queried."""
    match told:
        case [bytes() as host, (bytes() | int()) as port, *_] if len(host) < 256:
            try:
                return StoreAddress(host.decode("ascii") or asked.host, int(port))
            except ValueError:
                pass
    raise StoreError(StoreFault.BAD_REPLY, f"{asked}: replied with an invalid address")


async def _sign_in(places: Places, address: StoreAddress, database: int) -> StoreConnection:
    connection = await _open(places, address)
    try:
        if places.password is not None:
            await _authenticate(connection, places)
        if database:
            await connection.call("SELECT", database)
    except BaseException:
        connection.close()
        raise
    return connection


async def _authenticate(connection: StoreConnection, places: Places) -> None:
    user = () if places.username is None else (places.username,)
    await connection.call("AUTH", *user, places.password or "")


async def _open(places: Places, address: StoreAddress) -> StoreConnection:
    loop = asyncio.get_running_loop()
    try:
        if address.path:
            _, connection = await loop.create_unix_connection(StoreConnection, address.path)
        else:
            _, connection = await places.resolver.connect(
                StoreConnection, address.host, address.port, places.tls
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


def store_places(settings: Settings) -> Places | None:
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
            addresses.append(StoreAddress(path=rest))
            continue
        place, _, number = rest.partition("/")
        addresses.append(StoreAddress(*split_host_port(place)))
        database, tls = int(number or 0), scheme in ("valkeys", "rediss")
    password = None
    if store.password_file is not None:
        password = store.password_file.read_text().partition("\n")[0].strip("\r")
    return Places(
        kind=store.mode,
        addresses=tuple(addresses),
        primary=store.sentinel_primary or "",
        username=store.username,
        password=password,
        tls=ssl.create_default_context(cafile=store.tls_ca) if tls else None,
        database=database,
    )
