"""Persists the last known hosts to disk."""

import json
import logging
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from smartgw.control.health.problems import GATEWAY_OVERLOADED
from smartgw.control.workers.loop_lag import Lag
from smartgw.features.hosts.registry.pool import Pool
from smartgw.features.hosts.registry.records import HostRecord, HostState, KnownHost, PoolSettings
from smartgw.settings.gateway import Settings
from smartgw.state.disk.bundle import SAFE_INTEGERS, SignedFormat, malformed
from smartgw.state.disk.folder import (
    FileKind,
    SnapshotWriter,
    Stamp,
    StateFolder,
    check_stamp,
    stamp_of,
)
from smartgw.state.problems import DISK_FULL
from smartgw.telemetry.problem import Finding
from smartgw_hosts.files import write_atomic
from smartgw_hosts.protocol.addresses import parse_address
from smartgw_hosts.protocol.identity import Identity, PublicKey
from smartgw_hosts.protocol.ids import check_id
from smartgw_hosts.protocol.messages import Description, description_to_json, read_description
from smartgw_hosts.protocol.strict_json import parse_object
from smartgw_hosts.resolver import CachingResolver

_log = logging.getLogger(__name__)


HOST_SNAPSHOT_FORMAT: Final = SignedFormat(b"smartgw-snapshot", b"smartgw/state/v1", 1, 128 << 20)
"""Readers ignore unknown fields, so fields can be added without a new format version.

50,000 hosts with ten apps each take 25 MB.
"""


@dataclass(frozen=True, slots=True)
class HostSnapshot(Stamp):
    """The contents of a snapshot. `tunneled` is the number of hosts that had tunnels."""

    hosts: tuple[KnownHost, ...]
    tunneled: int = 0


def encode_host(host: KnownHost) -> str:
    """Return a host as JSON. The caller caches it, so unchanged hosts are not encoded again."""
    return json.dumps(
        {
            "id": host.host_id,
            "boot": host.boot,
            **description_to_json(host.description),
            **({"resolved": host.resolved} if host.resolved else {}),
        },
        ensure_ascii=False,
        separators=(",", ":"),
    )


def encode(
    hosts: Iterable[str],
    *,
    cluster: str,
    generation: int,
    time: float,
    identity: Identity,
    tunneled: int = 0,
) -> bytes:
    """Build a signed snapshot file from hosts serialized by `encode_host`."""
    # "tunnelled" is the stored spelling, which existing cache files use.
    head = json.dumps({**Stamp(cluster, generation, time).to_json(), "tunnelled": tunneled})
    body = b'%b, "hosts": [\n%b\n]}\n' % (head[:-1].encode(), ",\n".join(hosts).encode())
    return HOST_SNAPSHOT_FORMAT.seal(body, identity)


def decode(
    data: bytes, *, cluster: str, keys: Sequence[PublicKey], min_generation: int
) -> HostSnapshot:
    """Parse and verify a snapshot. `min_generation` is the highest generation written locally.

    Raises:
        SnapshotRefused: the file is incomplete or outdated, or its signature or version is wrong.
    """
    body = HOST_SNAPSHOT_FORMAT.body(data, *keys)
    try:
        fields = parse_object(body)
        stamp = stamp_of(fields)
        entries = fields.get("hosts")
        if not isinstance(entries, list):
            raise ValueError("hosts: must be a list")
        hosts, tunneled = tuple(map(_parse_host, entries)), fields.get("tunnelled", 0)
        if type(tunneled) is not int or tunneled not in SAFE_INTEGERS:
            raise ValueError("tunnelled: must be 0 to 2**53 - 1")
    except ValueError as error:
        raise malformed(error) from None
    check_stamp(stamp, cluster, min_generation)
    return HostSnapshot(stamp.cluster, stamp.generation, stamp.time, hosts, tunneled)


def _parse_host(entry: object) -> KnownHost:
    """Parse and validate one host, which a different version may have written."""
    if not isinstance(entry, dict):
        raise ValueError("hosts: each entry must be an object")
    boot, resolved = entry.get("boot"), entry.get("resolved", [])
    if type(boot) is not int or boot not in SAFE_INTEGERS:
        raise ValueError("boot: must be 0 to 2**53 - 1")
    if not isinstance(resolved, list) or not all(isinstance(ip, str) for ip in resolved):
        raise ValueError("resolved: must be a list of addresses")
    host_id = check_id("host id", entry.get("id"))
    return KnownHost(host_id, boot, read_description(entry), tuple(resolved))


WRITE_INTERVAL: Final = 3.0
"""Minimum seconds between writes."""
REFRESH_INTERVAL: Final = 60.0
"""Seconds after which an unchanged snapshot is rewritten, to keep its timestamp current."""
VERIFICATION_TIMEOUT: Final = 10.0
"""Maximum seconds that startup waits for all restored hosts to be verified."""


class HostsFolder(StateFolder):
    """Stores the host snapshot, which is replaced atomically, and its generation number."""

    def __init__(self, path: Path, cluster: str, seed_file: Path | None = None) -> None:
        consequence = "hosts will be rediscovered through NATS"
        names = FileKind(
            name="snapshot",
            prefix="",
            max_bytes=HOST_SNAPSHOT_FORMAT.max_bytes,
            consequence=consequence,
        )
        super().__init__(path, names, seed_file)
        self._cluster = cluster

    def load(self) -> HostSnapshot | None:
        """Read the snapshot. An invalid file is renamed and logged."""
        keys = self.trusted_keys()
        min_generation = self._read_generation()[0]
        contents = self._load(
            lambda: decode(
                self._read(self.name),
                cluster=self._cluster,
                keys=keys,
                min_generation=min_generation,
            )
        )
        if contents is not None:
            self.generation = contents.generation
        return contents

    def write(self, hosts: Iterable[str], time: float, tunneled: int = 0) -> None:
        """Atomically replace the snapshot. `hosts` come from `encode_host`; `time` is Unix time."""
        identity = self.identity()
        self._take_lock()
        # During a handover, the previous process may have written since the snapshot was loaded.
        generation = max(self.generation, self._read_generation()[0]) + 1
        data = encode(
            hosts,
            cluster=self._cluster,
            generation=generation,
            time=time,
            identity=identity,
            tunneled=tunneled,
        )
        write_atomic(self.path / self.name, data)
        self.generation = generation
        # Write the generation after the snapshot, so that a crash in between leaves a snapshot that
        # is still accepted.
        write_atomic(self.path / self._generation_file, b"%d\n" % generation)


class HostSnapshotWriter(SnapshotWriter[HostSnapshot]):
    """Writes snapshots of the healthy hosts in `records()` and the `tunneled` host count.

    `clock` returns monotonic seconds.
    """

    def __init__(
        self,
        folder: Path,
        cluster: str,
        seed_file: Path | None,
        records: Callable[[], Iterable[HostRecord]],
        *,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self._files = HostsFolder(folder, cluster, seed_file)
        super().__init__(
            self._files, interval=WRITE_INTERVAL, refresh=REFRESH_INTERVAL, wall=time.time
        )
        self.tunneled = 0
        self._records = records
        self._clock = clock
        self._resolver = CachingResolver()
        self._started = clock()
        self._any_verified = False
        self._awaited: set[str] = set()
        """The restored hosts whose verification result has not reached the routing table."""
        self._encoded: dict[str, tuple[HostRecord, str]] = {}

    async def load(self, resolver: CachingResolver) -> tuple[KnownHost, ...]:
        """Return the saved hosts, if any. Never raises.

        `resolver` is seeded with their last IP addresses, because DNS may be unavailable.
        """
        self._resolver = resolver
        restored = await self.restore()
        self._started = self._clock()
        if restored is None:
            return ()
        for host in restored.hosts:
            self._awaited.add(host.host_id)
            name = parse_address(host.description.address).host
            resolver.learn(name, host.resolved, host.host_id)
        age = self._wall() - restored.time
        _log.info(
            "state: restored %d hosts saved %.0f s ago; verifying them", len(restored.hosts), age
        )
        return restored.hosts

    def changed(self, records: Iterable[HostRecord]) -> None:
        """Schedule a snapshot write after hosts have changed in the routing table."""
        self.mark_dirty()
        for record in records:
            self._any_verified |= record.state is HostState.HEALTHY
            if record.reason != "restored":
                self._awaited.discard(record.host_id)

    def can_serve(
        self, record: Callable[[str], HostRecord | None], *, has_tunnels: bool = False
    ) -> bool:
        """Return whether the gateway has enough verified or tunneled hosts to serve."""
        if self.restored is None:
            return False
        timed_out = self._clock() >= self._started + VERIFICATION_TIMEOUT
        if has_tunnels and timed_out:
            return True  # tunneled hosts are not restored, because they reconnect without NATS
        if not self._any_verified:
            return False
        if not timed_out and any(record(host_id) is not None for host_id in self._awaited):
            return False
        known = (record(host.host_id) for host in self.restored.hosts)
        return any(host is not None and host.state is HostState.HEALTHY for host in known)

    def missing(self) -> str:
        """Return a one-line explanation of why the snapshot cannot be used."""
        if self.fault:
            return f"snapshot: {self.fault}"
        if self.folder.refused is not None:
            return f"snapshot: refused ({self.folder.refused})"
        if self.restored is None:
            return "snapshot: none yet"
        return "snapshot: none of its hosts has been verified"

    def faults(self) -> Iterator[Finding]:
        """Yield a finding if the snapshot cannot be written."""
        if self.fault:
            yield Finding(DISK_FULL, {"why": f"the hosts {self.fault}"})

    def status(self) -> dict[str, Any]:
        """Return the snapshot's section of the status. Ages are in seconds."""
        now, restored = self._wall(), self.restored
        return {
            **super().status(),
            "restored": None
            if restored is None
            else {"hosts": len(restored.hosts), "age_seconds": round(now - restored.time, 1)},
        }

    def read(self) -> HostSnapshot | None:
        return self._files.load()

    def prepare_write(self) -> Callable[[float], None]:
        # Records are immutable, so another thread can read them safely.
        records = [record for record in self._records() if _should_persist(record)]
        return lambda wall: self._files.write(self._encode(records), wall, self.tunneled)

    def _encode(self, records: Sequence[HostRecord]) -> list[str]:
        before, self._encoded = self._encoded, {}
        for record in records:
            cached = before.get(record.host_id)
            if cached is None or cached[0] is not record:
                cached = record, encode_host(self._known(record))
            self._encoded[record.host_id] = cached
        return [text for _, text in self._encoded.values()]

    def _known(self, record: HostRecord) -> KnownHost:
        description = Description(
            record.address,
            record.apps,
            record.key,
            record.weight,
            record.region,
            record.version,
            http2=record.http2,
            one_spelling=record.one_spelling,
            release=record.release,
            machine=record.machine,
            machine_since=record.machine_since,
        )
        resolved = self._resolver.cached_addresses(
            parse_address(record.address).host, record.host_id
        )
        return KnownHost(record.host_id, record.boot, description, resolved)


def _should_persist(record: HostRecord) -> bool:
    """Return whether a host belongs in the snapshot.

    Unreachable hosts are included, because restored hosts are verified again anyway. Hosts that
    left, stopped sending heartbeats or lost their enrollment are not.
    """
    return record.state is HostState.HEALTHY or (
        record.state is HostState.UNHEALTHY
        and record.verified_at is not None
        and record.reason.startswith("verification:")
    )


LAG_THRESHOLD_SECONDS = 0.25
"""Event loop lag, in seconds, at which the gateway is reported as overloaded."""


class DiscoveryState:
    """Owns the host pool and its files on disk. Create it before `Discovery`, which uses `pool`."""

    def __init__(
        self,
        settings: Settings,
        pool: PoolSettings,
        has_tunnels: Callable[[], bool] = lambda: False,
    ) -> None:
        self._routed: set[str] = set()
        self._has_tunnels = has_tunnels
        self.pool = Pool(settings.cluster, pool)
        self._snapshot: HostSnapshotWriter | None = None
        if settings.state.dir is not None:
            self._snapshot = HostSnapshotWriter(
                settings.state.dir,
                settings.cluster,
                settings.identity.seed_file,
                self.pool.records,
            )

    async def load(self, resolver: CachingResolver) -> Iterable[KnownHost]:
        """Return the hosts saved before the restart for `Discovery.start`.

        `resolver` resolves host names. Never raises.
        """
        return () if self._snapshot is None else await self._snapshot.load(resolver)

    def start(self, complete: Callable[[], bool]) -> None:
        """Start writing snapshots once `complete()` reports that all hosts are known."""
        if self._snapshot is not None:
            self._snapshot.start(complete)

    def changed(self, records: Sequence[HostRecord], removed: Sequence[str]) -> None:
        """Record changes that were sent to the routing table, and schedule a snapshot write."""
        for record in records:
            if record.state is HostState.HEALTHY:
                self._routed.add(record.host_id)
            else:
                self._routed.discard(record.host_id)
        self._routed.difference_update(removed)
        if self._snapshot is not None:
            self._snapshot.changed(records)

    @property
    def tunneled_before(self) -> int:
        """The number of hosts that had tunnels before the restart."""
        snapshot = self._snapshot
        return 0 if snapshot is None or snapshot.restored is None else snapshot.restored.tunneled

    def set_tunneled_count(self, count: int) -> None:
        """Update the number of tunneled hosts, and schedule a write if it has changed."""
        snapshot = self._snapshot
        if snapshot is not None and snapshot.tunneled != count:
            snapshot.tunneled = count
            snapshot.mark_dirty()

    async def stop(self) -> None:
        """Write pending changes. Further calls do nothing."""
        if self._snapshot is not None:
            await self._snapshot.stop()

    def routed(self) -> list[str]:
        """Return the ids of the announced hosts that the routing table knows to be healthy.

        The pool is ahead of the routing table, because discovery delivers its changes in batches.
        """
        return [
            record.host_id
            for record in self.pool.records()
            if record.state is HostState.HEALTHY and record.host_id in self._routed
        ]

    def can_serve(self) -> bool:
        """Return whether enough hosts were restored for the gateway to start without NATS."""
        return self._snapshot is not None and self._snapshot.can_serve(
            self.pool.record, has_tunnels=self._has_tunnels()
        )

    def missing(self) -> Sequence[str]:
        """Return the reasons why the gateway cannot start without NATS.

        The result is empty if snapshots are disabled.
        """
        return () if self._snapshot is None else (self._snapshot.missing(),)

    def faults(self) -> Iterator[Finding]:
        """Yield findings about files that cannot be written."""
        if self._snapshot is not None:
            yield from self._snapshot.faults()

    def status(self) -> dict[str, Any]:
        """Return the snapshot's status, which is None without `state.dir`."""
        return {"snapshot": None if self._snapshot is None else self._snapshot.status()}


def lag_findings(lag: Lag, now: float, *, starting: bool) -> Iterator[Finding]:
    """Yield a finding if a worker's event loop is lagging. Lag never makes a host unhealthy.

    Lag while the gateway is `starting` is discarded, because it comes from loading code and state.
    """
    if starting:
        lag.clear_recent()
    recent = lag.recent(now)
    if recent >= LAG_THRESHOLD_SECONDS:
        yield Finding(GATEWAY_OVERLOADED, {"late": round(recent * 1000)})
