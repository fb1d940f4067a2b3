"""Loads managed certificates on demand during TLS handshakes.

Certificates are stored in the record file with encrypted keys. Only recently used ones are cached
in memory.
"""

import logging
import sqlite3
import time
from collections import OrderedDict
from collections.abc import Callable, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Final

from smartgw.base.encryption import DecryptionError, Encryptor
from smartgw.base.hostnames import WILDCARD
from smartgw.base.os.record_file import RecordFile
from smartgw.features.certificates.data.records import (
    CertificateRecord,
    certificate_key,
    decode_recent,
)
from smartgw.transport.downstream.certificate_budget import MIN_CACHED
from smartgw_certs.checks import CertificateRefused, load_certificate
from smartgw_certs.selection import Certificate
from smartgw_hosts.protocol.rate_limited_log import RateLimitedLogger

_MAX_LOOKUPS: Final = 1_000
LOOKUP_TTL_SECONDS: Final = 0.5
"""Seconds to cache a lookup. Handshakes arrive in bursts, while certificates rarely change."""

type _Reader = Callable[[str, int], Certificate | None]

_log = logging.getLogger(__name__)


class CertificateCache:
    """An LRU cache of the certificates in the file at `path`.

    Attributes:
        on_replaced: Receives a cached certificate when a lookup finds that it has been replaced.
    """

    def __init__(self, path: Path, encryptor: Encryptor) -> None:
        self.path = path
        self.on_replaced: Callable[[Certificate], None] = lambda _: None
        self._records = RecordFile(path)
        self._encryptor = encryptor
        self._loaded: OrderedDict[str, tuple[int, Certificate | None]] = OrderedDict()
        self._capacity = MIN_CACHED
        self._lookups: dict[str, list[Certificate]] = {}
        self._lookups_expire_at = 0.0
        self._log = RateLimitedLogger(30.0, _log)

    def find(self, hostname: str) -> Sequence[Certificate]:
        """Return the certificates that cover a lowercase hostname."""
        now = time.monotonic()
        if now > self._lookups_expire_at or len(self._lookups) >= _MAX_LOOKUPS:
            self._lookups = {}
            self._lookups_expire_at = now + LOOKUP_TTL_SECONDS
        matches = self._lookups.get(hostname)
        if matches is None:
            matches = self._lookups[hostname] = self._covering(hostname, self._load)
        return matches

    def peek(self, hostname: str) -> Sequence[Certificate]:
        """Like `find`, but for describing the certificates, which may lack their keys.

        The status of every hostname needs this, so it does not evict the busy certificates.
        """
        return self._covering(hostname, self._peek)

    def resize(self, capacity: int) -> None:
        """Set how many certificates stay in memory, and drop the least recently used ones."""
        self._capacity = capacity
        while len(self._loaded) > capacity:
            self._loaded.popitem(last=False)

    def forget_lookups(self) -> None:
        """Have `find` read the file again, because a certificate may have been stored."""
        self._lookups = {}

    def by_name(self, *names: str) -> list[Certificate]:
        """Return the valid certificates whose first hostname is one of these."""
        return self._by_name(names, self._load)

    def _covering(self, hostname: str, read: _Reader) -> list[Certificate]:
        parent = hostname.partition(".")[2]
        candidates = self._by_name((hostname, f"{WILDCARD}{parent}", parent), read)
        return [candidate for candidate in candidates if candidate.covers(hostname)]

    def _by_name(self, names: Sequence[str], read: _Reader) -> list[Certificate]:
        try:
            revisions = self._records.revisions([*map(certificate_key, names)])
            candidates = [read(key, revision) for key, revision in revisions.items()]
        except sqlite3.Error as error:
            self._log(logging.ERROR, "read", f"certificates: cannot read {self.path}: {error}")
            return []
        return [candidate for candidate in candidates if candidate is not None]

    def key_error(self, record: CertificateRecord) -> str:
        """Return why a record's private key cannot be decrypted, or "". This loads nothing."""
        try:
            if record.chain:
                self._encryptor.open(certificate_key(record.names[0]), record.key)
        except DecryptionError as error:
            return str(error)
        return ""

    def close(self) -> None:
        """Close the file."""
        self._records.close()

    def _load(self, key: str, revision: int) -> Certificate | None:
        cached = self._loaded.get(key)
        if cached is not None and cached[0] == revision:
            self._loaded.move_to_end(key)
            return cached[1]
        if len(self._loaded) >= self._capacity:
            self._loaded.popitem(last=False)
        certificate, previous = self._read(key), cached and cached[1]
        if certificate is not None and previous and previous.chain == certificate.chain:
            # Only the state of the renewal order changed, so keep the loaded certificate.
            certificate = previous
        elif previous:
            self.on_replaced(previous)
        self._loaded[key] = revision, certificate
        return certificate

    def _peek(self, key: str, revision: int) -> Certificate | None:
        cached = self._loaded.get(key)
        if cached is not None and cached[0] == revision:
            return cached[1]
        try:
            record = decode_recent(key, self._records.value(key))
        except ValueError:
            return None
        if not record.chain or self.key_error(record):
            return None
        if len(record.names) > 1 or record.names[0].startswith(WILDCARD):
            return self._load(key, revision)  # many hostnames share it
        if record.uploaded:
            return self._read(key)  # it may list more hostnames than its record does
        chain = record.chain.encode()
        names = frozenset(record.names)
        return Certificate(names, record.not_before, record.not_after, chain, record=key)

    def _read(self, key: str) -> Certificate | None:
        value = self._records.value(key)
        try:
            record = CertificateRecord.decode(key, value)
            if not record.chain:
                return None
            certificate = load_certificate(
                record.chain.encode(),
                self._encryptor.open(key, record.key),
                time.time(),
                record.names,
                uploaded=record.uploaded,
                ignore_validity=True,
            )
            if record.uploader:
                # Anyone can create a certificate that also lists other tenants' hostnames.
                certificate = replace(certificate, names=frozenset(record.names))
            return replace(certificate, record=key)
        except (CertificateRefused, DecryptionError) as rejection:
            _log.error(
                "certificates: not serving the certificate for %s: %s", record.names[0], rejection
            )
        except ValueError:
            pass  # a new order will replace the invalid record
        return None
