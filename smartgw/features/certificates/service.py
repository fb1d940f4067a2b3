"""Connects the parts that order certificates: the bus connection, the bucket and the orders."""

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
from smartgw.base.vault import Vault
from smartgw.features.certificates.acme.attempt import Orderer
from smartgw.features.certificates.acme.authorities import Authorities
from smartgw.features.certificates.acme.dns_challenge import DnsProofs
from smartgw.features.certificates.acme.inventory import CertificateInventory
from smartgw.features.certificates.acme.orders import OrderRunner
from smartgw.features.certificates.acme.preflight import OwnLook
from smartgw.features.certificates.acme.propagation import Witness, Witnesses
from smartgw.features.certificates.acme.renewal_windows import RenewalWindows
from smartgw.features.certificates.acme.scheduler import OrderScheduler
from smartgw.features.certificates.bucket import RecordBucket
from smartgw.features.certificates.bucket_file import FILE, KeptRecords
from smartgw.features.certificates.data.cache import SleepingCertificates
from smartgw.features.certificates.rotation import KeyRotation
from smartgw.features.certificates.settings import CertsConfig
from smartgw.features.certificates.status import CertificateStatus
from smartgw.features.dns.service import Nameserver
from smartgw.features.domains.settings import DomainsConfig
from smartgw.state.buckets import BucketKind
from smartgw.state.desired import Desired, StateDifference
from smartgw.state.problems import DISK_FULL
from smartgw.state.service import MakeBus
from smartgw_certs.choice import Certificate
from smartgw_certs.pending import PendingOrder
from smartgw_dns.authority import Authority
from smartgw_dns.update import UpdatedZone
from smartgw_hosts.protocol import addresses

_SELDOM: Final = 12
"""A record is so many times as large as one of the shared state, so all are read less often."""


class OrderedCertificates:
    """Create it, `start` it, pass each change of the shared state, and `stop` it.

    `brought` returns the certificates in the operator's files. `serve` is as in `OrderScheduler`,
    and `shown` as in `Witnesses`.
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
            reconcile=_SELDOM * own.state.reconcile,
            records=self._records,
            on_change=self._changed,
        )
        self._sleeping = SleepingCertificates(self._records.path, vault)
        judge = partial(addresses.public, networks=own.section(DomainsConfig).networks)
        resolvers = [*map(split_host_port, own.section(DomainsConfig).resolvers)]
        authority = Authority(lambda: nameserver().zones.catalog, resolvers, judge)
        looks = OwnLook(authority, judge, lambda: settings().section(CertsConfig).http_port)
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
        """Start to order in the background."""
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
        """Stop ordering and write pending changes, because the next generation takes over."""
        await self.scheduler.stop()
        await self.rotation.stop()
        await self._witnesses.stop()
        await self._windows.stop()
        await self._bucket.stop()

    async def stop(self) -> None:
        """Stop. Another gateway takes over the present order."""
        await self.hand_over()
        await self._bus.stop()
        self._sleeping.close()
        self._records.close()
        if self._scratch is not None:
            self._scratch.remove()

    def status(self) -> dict[str, Any]:
        """Return the section of the status."""
        return self.scheduler.overview.status(time.time())

    def families(self) -> Iterable[Family]:
        """Return the metrics."""
        return self.scheduler.overview.families(time.time())

    def faults(self) -> Iterator[PartFault]:
        """Yield what is wrong now."""
        yield from self._bucket.faults()
        yield from self.view.faults()
        if fault := self._unkept or self._bucket.unkept:
            yield PartFault(DISK_FULL, {"why": f"the certificates {fault}"})

    def _open(self, folder: Path | None) -> KeptRecords:
        """Open the file of records, in a folder that ends with this process if need be."""
        if folder is not None:
            try:
                folder.mkdir(mode=0o700, exist_ok=True)
                return KeptRecords(folder / FILE)
            except OSError as error:
                self._unkept = f"cannot be kept in {folder} ({error.strerror})"
        self._scratch = ScratchFolder()
        return KeptRecords(self._scratch.path / FILE)

    def _changed(self, keys: Collection[str]) -> None:
        self.scheduler.changed(keys)
        if not keys:
            # All of it is known: from now on others wait for this gateway, too.
            self._witnesses.confirm(self._bucket.known[1])


def _updated(settings: Settings) -> list[UpdatedZone]:
    """Return the zones on other servers.

    Their keys are read at each use, because they may change.
    """
    return [
        UpdatedZone(
            one.zone.removesuffix("."),
            split_host_port(one.server),
            one.key_name,
            one.key_file.read_text().strip(),
        )
        for one in settings.section(CertsConfig).dns_updates
    ]
