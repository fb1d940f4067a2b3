"""Selects the certificates and ACME challenges for remote gateways.

Nothing is computed until a remote gateway polls.
"""

import asyncio
import contextlib
import json
import time
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from dataclasses import asdict, dataclass, field
from hashlib import sha256
from pathlib import Path
from typing import Final

from smartgw.base.encryption import DecryptionError, Encryptor
from smartgw.base.os.executor import BackgroundExecutor
from smartgw.base.reserved_names import Reserved
from smartgw.features.certificates.bucket import RecordBucket
from smartgw.features.certificates.bucket_file import RecordReader
from smartgw.features.certificates.data.records import (
    CERTIFICATES,
    CertificateRecord,
    certificate_key,
    hostname_from_key,
)
from smartgw.features.certificates.remote.messages import SealedCertificate
from smartgw.features.certificates.remote.ownership import tenant_of_name, tenants_of_names
from smartgw.features.credentials.tokens.records import ApiToken, TokenRole, tokens_in
from smartgw.state.config_state import ConfigState
from smartgw.state.disk.bundle import VERSION_DIGITS
from smartgw_certs.checks import peek
from smartgw_certs.pending import PendingOrder
from smartgw_hosts.protocol.identity import PublicKey
from smartgw_hosts.tasks import wait_at_most

CONFIRM_SECONDS: Final = 3.0
"""How long an order waits for a remote gateway to confirm that it answers a challenge."""
_MIN_SCAN_PAUSE: Final = 0.5
_PAUSE_FACTOR: Final = 20.0
"""The pause between scans of the certificates, as a multiple of the last scan's duration."""
_FINGERPRINT_BYTES: Final = 6


@dataclass(frozen=True, slots=True)
class _Summary:
    """What a scan remembers of a record. `names` are all the names in the certificate."""

    revision: int
    fingerprint: int = 0
    names: frozenset[str] = frozenset()
    uploader: str = ""


@dataclass(frozen=True, slots=True)
class CertificateIndex:
    """The fingerprints of a remote gateway's certificates by name, and a hash of them.

    They include all writes to the bucket up to `revision`.
    """

    fingerprints: dict[str, int]
    version: str
    revision: int


@dataclass(slots=True)
class _Scan:
    """The result of a scan.

    Attributes:
        inputs: The state, settings and bucket position that were scanned.
        indexes: The index for each set of tenants that a remote gateway is registered for.
    """

    inputs: object = None
    indexes: dict[tuple[str, ...], CertificateIndex] = field(default_factory=dict)
    summaries: dict[str, _Summary] = field(default_factory=dict)


class CertificateSource:
    """Serves the certificate bucket to remote gateways. Create it on its event loop."""

    def __init__(
        self,
        bucket: RecordBucket,
        encryptor: Encryptor,
        state: Callable[[], ConfigState],
        reserved: Callable[[], Reserved],
    ) -> None:
        self.bucket = bucket
        self._encryptor = encryptor
        self._state = state
        self._reserved = reserved
        self._executor = BackgroundExecutor()
        self._scan = _Scan()
        self._scan_lock = asyncio.Lock()
        self._next_scan = 0.0
        self._orders: dict[str, PendingOrder] = {}
        self._orders_changed = asyncio.Event()
        self._polling: Counter[ApiToken] = Counter()
        self._polled_at: dict[ApiToken, float] = {}
        self._unconfirmed: dict[ApiToken, float] = {}

    # ---- certificates ----

    async def index(self, gateway: ApiToken) -> CertificateIndex | None:
        """Return a gateway's certificates, or None until the next scan. Raises sqlite3.Error."""
        async with self._scan_lock:
            state = self._state()
            inputs = (state.revision, self._reserved(), self.bucket.position)
            start = time.monotonic()
            if inputs != self._scan.inputs and start >= self._next_scan:
                path = self.bucket.records.path
                revision = self.bucket.position[1]
                self._scan = await self._executor.run(
                    _scan, path, state, self._reserved(), self._scan.summaries, revision
                )
                self._scan.inputs = inputs
                end = time.monotonic()
                self._next_scan = end + max(_MIN_SCAN_PAUSE, _PAUSE_FACTOR * (end - start))
        return self._scan.indexes.get(gateway.tenants)

    def sealed(
        self, gateway: ApiToken, name: str, recipient: PublicKey
    ) -> SealedCertificate | None:
        """Return a certificate with its key encrypted for `recipient`, if the gateway may have it.

        Ownership is checked against the current state, not against the last scan.
        """
        key = certificate_key(name)
        entry = self.bucket.records.get(key)
        if entry is None:
            return None
        summary = _summarize(key, entry.revision, entry.value or b"")
        owners = tenants_of_names(
            self._state(), self._reserved(), summary.names, uploader=summary.uploader
        )
        if owners is None or not owners.issubset(gateway.tenants):
            return None
        record = CertificateRecord.decode(key, entry.value or b"")
        try:
            sealed_key = self._encryptor.reseal_for(recipient, key, record.key)
        except DecryptionError:
            return None  # the certificate status reports this
        return SealedCertificate(
            names=record.names,
            fingerprint=summary.fingerprint,
            chain=record.chain,
            sealed_key=sealed_key,
        )

    # ---- ACME challenges ----

    def orders(self, gateway: ApiToken) -> tuple[dict[str, PendingOrder], str]:
        """Return the orders in progress for a gateway's tenants, and a hash of them."""
        orders = {key: order for key, order in self._orders.items() if self._owns(gateway, key)}
        return orders, _version({key: asdict(order) for key, order in orders.items()})

    def update_orders(self, changes: Mapping[str, PendingOrder | None]) -> None:
        """Apply changes of the orders in progress, and wake the waiting polls."""
        now = time.monotonic()
        self._prune(now)
        # A gateway that is between two polls must be waited for too.
        gateways = {*self._polling, *self._polled_at}
        for key, order in changes.items():
            if order is None:
                self._orders.pop(key, None)
                continue
            self._orders[key] = order
            for gateway in gateways:
                if self._owns(gateway, key):
                    self._unconfirmed[gateway] = now + CONFIRM_SECONDS
        self._orders_changed.set()
        self._orders_changed = asyncio.Event()

    def barrier(self) -> Callable[[], bool]:
        """Return a function that says whether the remote gateways answer the current challenges.

        It is true after `CONFIRM_SECONDS` at the latest, so a remote gateway cannot block orders.
        """
        awaited = dict(self._unconfirmed)

        def is_confirmed() -> bool:
            now = time.monotonic()
            return all(
                now >= deadline or gateway not in self._unconfirmed
                for gateway, deadline in awaited.items()
            )

        return is_confirmed

    @contextlib.contextmanager
    def poll(self, gateway: ApiToken, orders_version: str) -> Iterator[None]:
        """Track a poll in progress. `orders_version` identifies the challenges that it answers."""
        if orders_version == self.orders(gateway)[1]:
            self._unconfirmed.pop(gateway, None)
        self._polling[gateway] += 1
        try:
            yield
        finally:
            self._polling -= Counter((gateway,))
            self._polled_at[gateway] = time.monotonic()
            self._prune(time.monotonic())

    def polls(self, gateway: ApiToken) -> int:
        """Return the number of a gateway's polls in progress."""
        return self._polling[gateway]

    async def wait_for_orders(self, seconds: float) -> None:
        """Wait up to `seconds` for an order to change."""
        await wait_at_most(self._orders_changed, seconds)

    def _prune(self, now: float) -> None:
        self._polled_at = {
            gateway: at for gateway, at in self._polled_at.items() if at > now - CONFIRM_SECONDS
        }
        self._unconfirmed = {
            gateway: deadline for gateway, deadline in self._unconfirmed.items() if deadline > now
        }

    def _owns(self, gateway: ApiToken, key: str) -> bool:
        name = hostname_from_key(key)
        return tenant_of_name(self._state(), self._reserved(), name) in gateway.tenants


def _scan(
    path: Path, state: ConfigState, reserved: Reserved, known: Mapping[str, _Summary], revision: int
) -> _Scan:
    """Build the index of every registered remote gateway. Runs in a thread."""
    scopes = {gateway.tenants for gateway in tokens_in(state, TokenRole.GATEWAY)}
    fingerprints: dict[tuple[str, ...], dict[str, int]] = {scope: {} for scope in scopes}
    scopes_by_tenant: dict[str | None, list[tuple[str, ...]]] = {}
    for scope in scopes:
        for tenant in scope:
            scopes_by_tenant.setdefault(tenant, []).append(scope)
    scan = _Scan()
    with contextlib.closing(RecordReader(path)) as records:
        revisions = records.all_revisions()
        for key in revisions:
            if not key.startswith(f"{CERTIFICATES}."):
                continue
            name = hostname_from_key(key)
            candidates = scopes_by_tenant.get(tenant_of_name(state, reserved, name))
            if not candidates:
                continue
            summary = known.get(key)
            # Revision 0 marks a record that the bucket lost, so it does not identify a value.
            if summary is None or not 0 < summary.revision == revisions[key]:
                summary = _summarize(key, revisions[key], records.value(key))
            scan.summaries[key] = summary
            owners = tenants_of_names(state, reserved, summary.names, uploader=summary.uploader)
            for scope in candidates:
                if owners is not None and owners.issubset(scope):
                    fingerprints[scope][name] = summary.fingerprint
    for scope, index in fingerprints.items():
        scan.indexes[scope] = CertificateIndex(index, _version(index), revision)
    return scan


def _summarize(key: str, revision: int, value: bytes) -> _Summary:
    """Summarize a record. It has no names if it is invalid or has no certificate yet."""
    try:
        record = CertificateRecord.decode(key, value)
    except ValueError:
        return _Summary(revision)
    chain = record.chain.encode()
    # An uploaded certificate may cover more names than its record lists.
    leaf = peek(chain)
    if leaf is None:
        return _Summary(revision)
    fingerprint = int.from_bytes(sha256(chain).digest()[:_FINGERPRINT_BYTES])
    return _Summary(revision, fingerprint, leaf.names.union(record.names), record.uploader)


def _version(values: Mapping[str, object]) -> str:
    return sha256(json.dumps(values, sort_keys=True).encode()).hexdigest()[:VERSION_DIGITS]
