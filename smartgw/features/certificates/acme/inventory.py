"""The certificates that the gateways need, and their stored records."""

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass, replace
from typing import Final

from smartgw.base.permissions import DEFAULT_TENANT
from smartgw.features.apps.queries import app_tenant
from smartgw.features.certificates.bucket import RecordBucket
from smartgw.features.certificates.data.records import (
    CertificateRecord,
    certificate_key,
    challenge_key,
    decode,
    decode_recent,
    encode,
)
from smartgw.features.certificates.sites import Site, TenantSites
from smartgw.state.config_state import ConfigState, KeyValueEntry
from smartgw.state.interface import Conflict, StateUnavailable
from smartgw_certs.admission import LEASE_TTL_SECONDS, Obstacle

PLATFORM: Final = ""
"""The pseudo-tenant for the gateway's own hostnames and for apps without a tenant."""
_LOCK_POLL_SECONDS: Final = 0.5


@dataclass(frozen=True, slots=True)
class StoredCertificate:
    """A certificate record, with the Unix time and the revision of its last write."""

    record: CertificateRecord
    written: float = 0.0
    revision: int = 0
    exists: bool = True

    @property
    def held_until(self) -> float:
        """When the order's lease expires in Unix seconds, or 0 if no order is in progress."""
        return self.written + LEASE_TTL_SECONDS if self.record.holder else 0.0


class CertificateInventory:
    """The state that the scheduler, the order runner and the status view share.

    Certificates are identified by their first hostname.

    Attributes:
        own: The certificates for the gateway's own hostnames.
        tenants: The certificates for apps.
        planned: The Unix time of each name's next check.
        obstacles: Why the last check of a name did not start an order.
        delayed_since: When this gateway began to delay each order that it has not started yet.
        waiting: The required names whose attempts fail, and that have no valid certificate.
        newer: The keys of records from a later gateway version, which must not be overwritten.
        challenge_locks: The keys of the locks on DNS challenge records that may still exist.
    """

    def __init__(self, bucket: RecordBucket, state: Callable[[], ConfigState]) -> None:
        self.bucket = bucket
        self.state = state
        self.own: dict[str, Site] = {}
        self.tenants = TenantSites()
        self.planned: dict[str, float] = {}
        self.obstacles: dict[str, Obstacle] = {}
        self.delayed_since: dict[str, float] = {}
        self.waiting: set[str] = set()
        self.newer: set[str] = set()
        self.challenge_locks: set[str] = set()

    def site(self, name: str) -> Site | None:
        """Return the required certificate with this name, or None if it is not needed."""
        return self.own.get(name) or self.tenants.sites.get(name)

    def owner(self, name: str) -> str | None:
        """Return the tenant of the app that needs a certificate, or None if there is no app."""
        site = self.site(name)
        if site is None or site.app_id is None:
            return None
        return app_tenant(self.state(), site.app_id)

    def tenant(self, site: Site | None) -> str:
        """Return the tenant that an order is charged to, or `PLATFORM`."""
        if site is None or site.app_id is None:
            return PLATFORM
        tenant = app_tenant(self.state(), site.app_id) or site.tenant
        return PLATFORM if tenant is None or tenant == DEFAULT_TENANT else tenant

    def read(self, key: str) -> StoredCertificate | None:
        """Return the record with this key, or None. Raises ValueError if it is invalid."""
        entry = self.bucket.records.get(key)
        if entry is None or entry.value is None:
            return None
        record = decode_recent(key, entry.value)
        if record.uploader and self.owner(record.names[0]) not in (None, record.uploader):
            # The hostname has a new owner, but the former one has the private key.
            record = replace(record, renewal_requested=True)
        return StoredCertificate(record, written=entry.time, revision=entry.revision)

    def get(self, name: str) -> StoredCertificate:
        """Return the record of a name, or an empty record if no valid one exists."""
        # An invalid record was logged when it arrived.
        with contextlib.suppress(ValueError):
            if stored := self.read(certificate_key(name)):
                return stored
        site = self.site(name)
        return StoredCertificate(CertificateRecord(site.names if site else (name,)), exists=False)

    async def write(self, name: str, record: CertificateRecord | None) -> None:
        """Replace the last known record of a name, or delete it if `record` is None.

        Raises:
            Conflict: Another gateway has written the record in the meantime.
            StateUnavailable: The write may not have been stored.
        """
        value = None if record is None else record.encode()
        await self.bucket.overwrite(certificate_key(name), value)

    @contextlib.asynccontextmanager
    async def challenge_lock(self, txt_name: str, name: str) -> AsyncIterator[None]:
        """Wait until no other order on any gateway uses a DNS challenge record, and lock it.

        The caller must hold the lease on the order for the certificate `name`. The lock contains
        that name, so it needs no renewal and expires together with the lease.
        """
        key = challenge_key(txt_name)
        while True:
            entry = self.bucket.records.get(key)
            if entry is None or self._lock_holder(entry) in (None, name):
                with contextlib.suppress(Conflict, StateUnavailable):
                    expect = 0 if entry is None else entry.revision
                    revision = await self.bucket.write(key, encode({"name": name}), expect)
                    break
            await asyncio.sleep(_LOCK_POLL_SECONDS)
        try:
            yield
        finally:
            with contextlib.suppress(Conflict, StateUnavailable):
                await self.bucket.write(key, None, revision)

    async def delete_expired_locks(self) -> None:
        """Delete the challenge locks that a crash or a restored backup has left behind."""
        for key in [*self.challenge_locks]:
            if (entry := self.bucket.records.get(key)) is None:
                self.challenge_locks.discard(key)
            elif self._lock_holder(entry) is None:
                with contextlib.suppress(Conflict, StateUnavailable):
                    await self.bucket.write(key, None, entry.revision)

    def _lock_holder(self, lock: KeyValueEntry) -> str | None:
        """Return the certificate whose order holds a lock, or None if it is expired or invalid."""
        try:
            name = str(decode(lock.value or b"").get("name"))
        except ValueError:
            return None
        return name if self.get(name).held_until > time.time() else None
