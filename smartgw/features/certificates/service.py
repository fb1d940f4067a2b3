"""Runs certificate management: the NATS connection, the bucket and the orders."""

import asyncio
import contextlib
import sqlite3
import time
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any, Final

from smartgw.base.encryption import Encryptor
from smartgw.base.os import disk
from smartgw.base.os.scratch import ScratchFolder, runtime_directory
from smartgw.base.reserved_names import Reserved
from smartgw.features.certificates.acme.accounts import CaAccounts
from smartgw.features.certificates.acme.attempt import Orderer
from smartgw.features.certificates.acme.dns_challenge import DnsChallengePublisher
from smartgw.features.certificates.acme.dns_providers import DnsProviders
from smartgw.features.certificates.acme.inventory import CertificateInventory
from smartgw.features.certificates.acme.orders import OrderRunner
from smartgw.features.certificates.acme.preflight import PreflightChecks
from smartgw.features.certificates.acme.propagation import GatewayReport, PropagationTracker
from smartgw.features.certificates.acme.scheduler import OrderScheduler, RenewalWindows
from smartgw.features.certificates.acme.status import CertificateStatus
from smartgw.features.certificates.bucket import RecordBucket
from smartgw.features.certificates.bucket_file import FILE, RecordCache
from smartgw.features.certificates.data.cache import CertificateCache
from smartgw.features.certificates.data.records import decode, encode
from smartgw.features.certificates.remote.source import CertificateSource
from smartgw.features.certificates.settings import AcmeConfig
from smartgw.features.dns.service import Nameserver
from smartgw.features.dns.settings import DnsConfig
from smartgw.features.domains.settings import DomainsConfig
from smartgw.settings.gateway import Settings
from smartgw.settings.values import split_host_port
from smartgw.state.buckets import BucketKind
from smartgw.state.config_state import ConfigState, StateDiff
from smartgw.state.interface import Conflict
from smartgw.state.problems import DISK_FULL
from smartgw.state.service import RESYNC_SECONDS, NatsFactory
from smartgw.telemetry.metrics import Family
from smartgw.telemetry.problem import Finding
from smartgw_certs.dns_provider import DnsProvider
from smartgw_certs.pending import PendingOrder
from smartgw_certs.selection import Certificate
from smartgw_dns.authority import NameServerClient
from smartgw_dns.update import UpdatedZone
from smartgw_hosts.protocol import addresses

_LOAD_SECONDS: Final = 5.0
_RESYNC_FACTOR: Final = 12
"""Certificate records are about 12 times as large as state records, so compare less often."""


class CertificateService:
    """Orders, stores and renews the gateway's managed certificates.

    Args:
        uploaded: Returns the certificates in the operator's files.
        serve: See `OrderScheduler`.
        sync_barrier: See `PropagationTracker`.
        is_member: See `Context.is_member`.
    """

    def __init__(
        self,
        settings: Callable[[], Settings],
        encryptor: Encryptor,
        make_nats: NatsFactory,
        nameserver: Callable[[], Nameserver],
        state: Callable[[], ConfigState],
        uploaded: Callable[[], Sequence[Certificate]],
        serve: Callable[[Path, Mapping[str, PendingOrder | None]], None],
        sync_barrier: Callable[[], Callable[[], bool]],
        is_member: Callable[[str, str], bool],
    ) -> None:
        config = settings()
        self._scratch: ScratchFolder | None = None
        self._persist_error = ""
        self._records = self._open(config.state.dir)
        self._nats = make_nats(lambda connected: self._bucket.on_bus(connected))
        self._bucket = self._record_bucket(config)
        self._cache = CertificateCache(self._records.path, encryptor)
        self._settings = settings
        self._encryptor = encryptor

        self.remote = CertificateSource(
            self._bucket,
            encryptor,
            state,
            reserved=lambda: Reserved.of(settings().base_domains, settings().hostnames),
        )
        self._serve = partial(serve, self._records.path)
        self._workers_barrier = sync_barrier
        resolvers = [*map(split_host_port, config.section(DomainsConfig).resolvers)]
        self._resolver = NameServerClient(
            lambda: nameserver().catalog, resolvers, self._check_address
        )
        preflight = self._preflight_checks()
        self._propagation = PropagationTracker(
            self._bucket,
            GatewayReport(config.cluster, config.gateway),
            self._sync_barrier,
            preflight.check_http,
            is_member,
        )
        self._providers = DnsProviders(self._bucket, encryptor)
        proofs = self._proofs = DnsChallengePublisher(
            nameserver, self._resolver, lambda: _external_zones(settings()), self._providers
        )
        accounts = self._accounts = CaAccounts(settings, self._bucket, encryptor, time.time)
        inventory = self.inventory = CertificateInventory(self._bucket, state)
        orderer = Orderer(
            settings,
            inventory,
            accounts,
            encryptor,
            proofs,
            preflight,
            self._propagation,
            time.time,
        )
        self._windows = RenewalWindows(self._bucket, accounts, self._propagation, time.time)
        self.runner = OrderRunner(
            settings,
            inventory,
            encryptor=encryptor,
            proofs=proofs,
            orderer=orderer,
            cache=self._cache,
            uploaded=uploaded,
        )
        self.scheduler = OrderScheduler(
            settings,
            inventory,
            self.runner,
            propagation=self._propagation,
            windows=self._windows,
            serve=self._serve_orders,
        )
        self.view = CertificateStatus(inventory, self.runner, self._cache)

    def _record_bucket(self, config: Settings) -> RecordBucket:
        return RecordBucket(
            self._nats,
            inbox=f"_INBOX.smartgw.{config.cluster}.{config.gateway}",
            name=BucketKind.CERTS.bucket(config.state.bucket),
            replicas=config.state.replicas,
            reconcile=_RESYNC_FACTOR * RESYNC_SECONDS,
            records=self._records,
            on_change=self._changed,
        )

    def _preflight_checks(self) -> PreflightChecks:
        settings = self._settings
        return PreflightChecks(
            self._resolver,
            self._check_address,
            lambda: settings().section(AcmeConfig).http_port,
            settings().section(DnsConfig).public_addresses,
            [split_host_port(address)[1] for address in settings().listen.http],
        )

    def _check_address(self, address: str) -> str | None:
        networks = self._settings().section(DomainsConfig).private_networks
        return addresses.check_public_ip(address, networks=networks)

    async def start(self) -> None:
        """Start ordering certificates in the background."""
        self.scheduler.start()
        self._propagation.start()
        self._bucket.start()
        await self._nats.start()

    def configure(self) -> None:
        """Apply changed settings."""
        resolvers = self._settings().section(DomainsConfig).resolvers
        self._resolver.resolvers = [*map(split_host_port, resolvers)]
        self.scheduler.configure()

    def apply(self, state: ConfigState, diff: StateDiff) -> None:
        """Apply a change of the shared state."""
        self.scheduler.apply(diff)

    def answers_dns_challenge(self, name: str) -> bool:
        """Return whether the gateways can publish a DNS challenge at a name."""
        return self._proofs.is_managed(name)

    async def set_dns_provider(self, domain: str, provider: DnsProvider | None) -> None:
        """Verify and store the DNS provider of a base domain, or remove it.

        Raises:
            ProviderFailed: The provider rejected the credentials.
            Conflict, StateUnavailable: The provider cannot be stored.
        """
        if provider is not None:
            await provider.log_in(await self._proofs.zone_of(domain))
        await self._wait_until_loaded()
        await self._providers.put(domain, provider)
        if provider is not None:
            with contextlib.suppress(Conflict):  # an order is already in progress
                await self.runner.retry(self.view.find(f"*.{domain}") or domain)

    async def hand_over(self) -> None:
        """Stop ordering and flush pending changes, so that the next generation can take over."""
        await self.scheduler.stop()
        await self._propagation.tasks.close()
        await self._bucket.stop()

    async def stop(self) -> None:
        """Shut down. Another gateway takes over any order in progress."""
        await self.hand_over()
        await self._nats.stop()
        self._accounts.close()
        self._cache.close()
        self._records.close()
        if self._scratch is not None:
            self._scratch.remove()

    @property
    def records_file(self) -> Path | None:
        """The local copy of the bucket, or None while it is incomplete."""
        return self._records.path if self._bucket.loaded else None

    async def can_return_to_disk(self) -> bool:
        """Return whether the records are in a temporary file although `state.dir` works again."""
        folder = self._settings().state.dir
        if self._scratch is None or folder is None:
            return False
        try:
            await disk.run(lambda: RecordCache(folder / FILE).close())
        except OSError, sqlite3.Error:
            return False
        return True

    async def reencrypt(self, key: str) -> None:
        """Convert a record to the primary key. Raises Conflict, StateUnavailable or ValueError."""
        entry = self._records.get(key)
        if entry is None:
            return
        fields = decode(entry.value or b"")
        sealed = str(fields.get("key", ""))
        resealed = self._encryptor.reseal(key, sealed)
        # Skip records with an order in progress, because a write would break its lease.
        if resealed != sealed and not fields.get("holder"):
            await self._bucket.write(key, encode(fields | {"key": resealed}), entry.revision)

    def status(self) -> dict[str, Any]:
        """Return the certificates section of the gateway status."""
        return self.scheduler.overview.status(time.time())

    def families(self) -> Iterable[Family]:
        """Return the metrics."""
        return self.scheduler.overview.families(time.time())

    def missing(self) -> str:
        """Return why handshakes cannot find the stored certificates yet, or ""."""
        if self._bucket.is_usable:
            return ""
        return self._bucket.fault or "still loading the stored certificates"

    def faults(self, *, is_awaited: bool = False) -> Iterator[Finding]:
        """Yield the current findings for certificates and their storage.

        Args:
            is_awaited: Whether readiness reports `missing`. Until then, no name has a certificate.
        """
        yield from self._bucket.faults()
        if self._bucket.is_usable or not is_awaited:
            yield from self.view.faults()
        if reason := self._persist_error or self._bucket.persist_error:
            yield Finding(DISK_FULL, {"why": f"the certificates {reason}"})

    async def _wait_until_loaded(self) -> None:
        """Give a gateway that has just started some time to create or read the bucket."""
        deadline = time.monotonic() + _LOAD_SECONDS
        while not self._bucket.loaded and time.monotonic() < deadline:  # noqa: ASYNC110 - no event
            await asyncio.sleep(0.1)

    def _open(self, folder: Path | None) -> RecordCache:
        """Open the record file in `folder`, falling back to a temporary directory."""
        if folder is not None:
            try:
                folder.mkdir(mode=0o700, exist_ok=True)
                return RecordCache(folder / FILE)
            except OSError as error:
                self._persist_error = f"cannot be saved in {folder} ({error.strerror})"
        self._scratch = ScratchFolder(runtime_directory())  # /tmp may be on the same disk
        return RecordCache(self._scratch.path / FILE)

    def _serve_orders(self, changes: Mapping[str, PendingOrder | None]) -> None:
        self._serve(changes)
        self.remote.update_orders(changes)

    def _sync_barrier(self) -> Callable[[], bool]:
        """Wait for this gateway's workers, and for the remote gateways that poll it."""
        workers_are_synced = self._workers_barrier()
        remotes_are_synced = self.remote.barrier()
        return lambda: workers_are_synced() and remotes_are_synced()

    def _changed(self, keys: Collection[str]) -> None:
        self.scheduler.changed(keys)
        if not keys:
            # The bucket is fully loaded, so other gateways can start waiting for this one.
            self._propagation.confirm(self._bucket.position[1])


def _external_zones(settings: Settings) -> list[UpdatedZone]:
    """Return the external zones."""
    return [
        UpdatedZone(
            update.zone.removesuffix("."),
            split_host_port(update.server),
            update.key_name,
            settings.secret(update.key),
        )
        for update in settings.section(AcmeConfig).dns_updates
    ]
