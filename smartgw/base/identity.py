"""Builds the parts of a gateway from its settings."""

import ssl
from collections.abc import Collection
from dataclasses import replace

from smartgw.base.settings.load import Settings, split_host_port
from smartgw.proxy.limits.redis_discovery import Places, StoreAddress
from smartgw.routing.table import HostUpdate
from smartgw.state.disk.folder import SEED
from smartgw_hosts import keyfile
from smartgw_hosts.protocol.addresses import parse_address
from smartgw_hosts.protocol.identity import Identity
from smartgw_hosts.protocol.messages import APP_UNRESPONSIVE
from smartgw_hosts.protocol.messages import MessageFault as Refusal
from smartgw_hosts.registry.records import HostRecord, HostState, PoolSettings
from smartgw_hosts.resolver import CachingResolver

# Reasons of an unhealthy host that nobody may speak to any more (contract 1.4).
_UNTRUSTED = frozenset(
    (
        Refusal.NOT_ENROLLED,
        Refusal.EXPIRED_ENROLMENT,
        Refusal.WRONG_CLUSTER,
        Refusal.KEY_CHANGED,
    )
)


def host_update(
    record: HostRecord, drained: Collection[str], resolver: CachingResolver
) -> HostUpdate:
    """Return the update for the routing table from a host's record.

    Hosts in `drained` get no new callers.
    """
    healthy = record.state is HostState.HEALTHY
    return HostUpdate(
        host_id=record.host_id,
        address=record.address,
        key=record.key,
        apps=record.apps,
        weight=record.weight,
        routed=healthy and record.host_id not in drained,
        cut=record.reason in _UNTRUSTED,
        resolved=resolver.known(parse_address(record.address).host, record.host_id),
        granted=record.granted,
        drained=healthy and record.host_id in drained,
        http2=record.http2,
        version=record.version,
        region=record.region,
        unresponsive=record.reason == APP_UNRESPONSIVE,
    )


def shown(record: HostRecord, drained: Collection[str]) -> HostRecord:
    """Return the record for the status, where a healthy drained host is shown as `drained`."""
    if record.host_id not in drained or record.state is not HostState.HEALTHY:
        return record
    undo = f"smartgw drain --host {record.host_id} --undo"
    return replace(record, state=HostState.DRAINED, reason=f"by an operator; {undo}", detail="")


def pool_settings(settings: Settings) -> PoolSettings:
    """Return the settings for the pool of hosts."""
    discovery = settings.discovery
    return PoolSettings(
        heartbeat=discovery.heartbeat,
        missed=discovery.missed,
        provisional_ttl=discovery.provisional_ttl,
        unhealthy_ttl=discovery.unhealthy_ttl,
        reverify=discovery.reverify,
        skew=discovery.skew,
        max_provisional=discovery.max_provisional,
        max_provisional_bytes=discovery.max_provisional_bytes,
        max_hosts=discovery.max_hosts,
        trust=settings.trust.mode,
    )


def store_places(settings: Settings) -> Places | None:
    """Return the settings of the store, or None if each process counts alone.

    Raises OSError if a file in the settings cannot be read.
    """
    store = settings.store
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
        kind=store.kind,
        addresses=tuple(addresses),
        primary=store.primary or "",
        username=store.username,
        password=password,
        tls=ssl.create_default_context(cafile=store.tls_ca) if tls else None,
        database=database,
    )


def identity_of(settings: Settings) -> Identity | None:
    """Return the cluster's identity, or None without one.

    Raises keyfile.KeyFileError.
    """
    path = settings.identity.seed_file
    return None if path is None else keyfile.load(path)


def own_identity(settings: Settings) -> Identity | None:
    """Return the cluster's identity, or else the one that the gateway made in `state.dir`.

    Return None without both.
    """
    folder = settings.state.dir
    if settings.identity.seed_file is None and folder is not None and (folder / SEED).exists():
        return keyfile.load(folder / SEED)
    return identity_of(settings)
