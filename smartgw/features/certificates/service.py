"""Runs certificate management: the NATS connection, the bucket, orders and key rotation (9.4).

After the encryption keys are rotated and all gateways encrypt with the same key, each stored secret
is re-encrypted by one gateway.
"""

import asyncio
import contextlib
import logging
import sqlite3
import time
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any, Final

from smartgw.base.os.scratch import ScratchFolder
from smartgw.base.settings.core import Settings
from smartgw.base.settings.values import split_host_port
from smartgw.base.telemetry.metrics import Family
from smartgw.base.telemetry.problem import PartFault
from smartgw.base.vault import Locked, Vault
from smartgw.features.certificates.acme.attempt import Orderer, OwnLook
from smartgw.features.certificates.acme.authorities import Authorities
from smartgw.features.certificates.acme.dns_challenge import DnsProofs
from smartgw.features.certificates.acme.inventory import CertificateInventory
from smartgw.features.certificates.acme.orders import OrderRunner
from smartgw.features.certificates.acme.propagation import Witness, Witnesses
from smartgw.features.certificates.acme.scheduler import OrderScheduler, RenewalWindows
from smartgw.features.certificates.bucket import RecordBucket
from smartgw.features.certificates.bucket_file import FILE, KeptRecords
from smartgw.features.certificates.data.cache import SleepingCertificates
from smartgw.features.certificates.data.records import decode, encode
from smartgw.features.certificates.settings import AcmeConfig
from smartgw.features.certificates.status import CertificateStatus
from smartgw.features.dns.service import Nameserver
from smartgw.features.domains.settings import DomainsConfig
from smartgw.state.buckets import BucketKind
from smartgw.state.desired import Desired, StateDifference
from smartgw.state.interface import Conflict, StateUnavailable
from smartgw.state.problems import DISK_FULL
from smartgw.state.service import MakeBus
from smartgw_certs.choice import Certificate
from smartgw_certs.pending import PendingOrder
from smartgw_dns.authority import Authority
from smartgw_dns.update import UpdatedZone
from smartgw_hosts.protocol import addresses
from smartgw_hosts.tasks import end

_EVERY: Final = 5.0
_SHARE: Final = 50.0
"""The pause between scans, as a multiple of the last scan's duration."""

_log = logging.getLogger(__name__)


class KeyRotation:
    """Re-encrypts stored secrets with the primary key. Create it on its event loop.

    Attributes:
        remaining: The number of secrets that still need the second key. None if there is no
            second key, or while gateways encrypt with different keys.
    """

    def __init__(self, bucket: RecordBucket, vault: Vault, witnesses: Witnesses) -> None:
        self.left: int | None = None
        self._bucket = bucket
        self._vault = vault
        self._witnesses = witnesses
        self._task: asyncio.Task[None] | None = None

    def start(self) -> None:
        """Start re-encrypting if a second key is configured."""
        if self._vault.second is not None:
            self._task = asyncio.create_task(self._run(self._vault.second), name="key rotation")

    async def stop(self) -> None:
        """Stop re-encrypting. Another gateway continues the work."""
        await end(self._task)

    async def _run(self, second: str) -> None:
        took = 0.0
        while True:
            await asyncio.sleep(max(_EVERY, _SHARE * took))
            if not self._bucket.loaded or self._witnesses.seal_otherwise():
                self.left = None
                continue
            began = time.monotonic()
            try:
                keys = await asyncio.to_thread(self._bucket.records.with_text, f'"key":"{second}')
            except sqlite3.Error as error:
                _log.error("certificates: cannot rotate the encryption key: %s", error)
                continue
            took = time.monotonic() - began
            if not keys and self.left != 0:
                _log.info("certificates: no secret needs encryption.secondary_key_file")
            self.left = len(keys)
            for key in filter(self._witnesses.is_ours, keys):
                with contextlib.suppress(Conflict, StateUnavailable, Locked, ValueError):
                    await self._seal(key)

    async def _seal(self, key: str) -> None:
        entry = self._bucket.records.get(key)
        members = {} if entry is None else decode(entry.value or b"")
        # Skip records with an order in progress, because a write would break its lease.
        if entry is not None and not members.get("holder"):
            secret = self._vault.open(key, str(members["key"]))
            members["key"] = self._vault.seal(key, secret)
            await self._bucket.write(key, encode(members), entry.revision)


_SELDOM: Final = 12
"""Certificate records are about 12 times as large as state records, so resync less often."""


class OrderedCertificates:
    """Orders, stores and renews the gateway's managed certificates.

    Args:
        uploaded: Returns the certificates in the operator's files.
        serve: See `OrderScheduler`.
        sync_barrier: See `PropagationTracker`.
    """

    def __init__(
        self,
        settings: Callable[[], Settings],
        vault: Vault,
        make_bus: MakeBus,
        nameserver: Callable[[], Nameserver],
        desired: Callable[[], Desired],
        brought: Callable[[], Sequence[Certificate]],
        serve: Callable[[Path, Mapping[str, PendingOrder | None]], None],
        shown: Callable[[], Callable[[], bool]],
    ) -> None:
        own = settings()
        self._scratch: ScratchFolder | None = None
        self._unkept = ""
        self._records = self._open(own.state.dir)
        self._bus = make_bus(lambda connected: self._bucket.on_bus(connected))
        self._bucket = RecordBucket(
            self._bus,
            inbox=f"_INBOX.smartgw.{own.cluster}.{own.gateway}",
            name=BucketKind.CERTS.bucket(own.state.bucket),
            replicas=own.state.replicas,
            reconcile=_SELDOM * own.state.resync_interval,
            records=self._records,
            on_change=self._changed,
        )
        self._sleeping = SleepingCertificates(self._records.path, vault)
        judge = partial(addresses.public, networks=own.section(DomainsConfig).private_networks)
        resolvers = [*map(split_host_port, own.section(DomainsConfig).resolvers)]
        authority = Authority(lambda: nameserver().zones.catalog, resolvers, judge)
        looks = OwnLook(authority, judge, lambda: settings().section(AcmeConfig).http_port)
        self._witnesses = Witnesses(
            self._bucket,
            Witness(own.cluster, own.gateway, seals=vault.key_id),
            shown,
            looks.over_http,
        )
        proofs = DnsProofs(nameserver, authority, lambda: _updated(settings()))
        authorities = Authorities(settings, self._bucket, vault, time.time)
        orderer = Orderer(settings, authorities, vault, proofs, looks, self._witnesses, time.time)
        self._windows = RenewalWindows(self._bucket, authorities, self._witnesses, time.time)
        inventory = CertificateInventory(self._bucket, desired)
        self.runner = OrderRunner(
            settings,
            inventory,
            vault=vault,
            proofs=proofs,
            orderer=orderer,
            cache=self._sleeping,
            uploaded=brought,
        )
        self.scheduler = OrderScheduler(
            settings,
            inventory,
            self.runner,
            witnesses=self._witnesses,
            windows=self._windows,
            serve=partial(serve, self._records.path),
        )
        self.view = CertificateStatus(inventory, self.runner, self._sleeping)
        self.rotation = KeyRotation(self._bucket, vault, self._witnesses)

    async def start(self) -> None:
        """Start ordering certificates in the background."""
        self.scheduler.start()
        self.rotation.start()
        self._witnesses.start()
        self._windows.start()
        self._bucket.start()
        await self._bus.start()

    def follow(self, desired: Desired, difference: StateDifference) -> None:
        """Apply a change of the shared state."""
        self.scheduler.follow(difference)

    async def hand_over(self) -> None:
        """Stop ordering and flush pending changes, so that the next generation can take over."""
        await self.scheduler.stop()
        await self.rotation.stop()
        await self._witnesses.stop()
        await self._windows.stop()
        await self._bucket.stop()

    async def stop(self) -> None:
        """Shut down. Another gateway takes over any order in progress."""
        await self.hand_over()
        await self._bus.stop()
        self._sleeping.close()
        self._records.close()
        if self._scratch is not None:
            self._scratch.remove()

    def status(self) -> dict[str, Any]:
        """Return the certificates section of the gateway status."""
        return self.scheduler.overview.status(time.time())

    def families(self) -> Iterable[Family]:
        """Return the metrics."""
        return self.scheduler.overview.families(time.time())

    def faults(self) -> Iterator[PartFault]:
        """Yield the current findings for certificates and their storage."""
        yield from self._bucket.faults()
        yield from self.view.faults()
        if fault := self._unkept or self._bucket.unkept:
            yield PartFault(DISK_FULL, {"why": f"the certificates {fault}"})

    def _open(self, folder: Path | None) -> KeptRecords:
        """Open the record file in `folder`, falling back to a temporary directory."""
        if folder is not None:
            try:
                folder.mkdir(mode=0o700, exist_ok=True)
                return KeptRecords(folder / FILE)
            except OSError as error:
                self._unkept = f"cannot be saved in {folder} ({error.strerror})"
        self._scratch = ScratchFolder()
        return KeptRecords(self._scratch.path / FILE)

    def _changed(self, keys: Collection[str]) -> None:
        self.scheduler.changed(keys)
        if not keys:
            # The bucket is fully loaded, so other gateways can start waiting for this one.
            self._witnesses.confirm(self._bucket.known[1])


def _updated(settings: Settings) -> list[UpdatedZone]:
    """Return the external zones. Their keys are read on each call because they may change."""
    return [
        UpdatedZone(
            one.zone.removesuffix("."),
            split_host_port(one.server),
            one.key_name,
            one.key_file.read_text().strip(),
        )
        for one in settings.section(AcmeConfig).dns_updates
    ]
