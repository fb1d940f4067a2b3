"""Loads managed certificates on demand during TLS handshakes (contract 9.8, 9.9).

Certificates are stored in the record file with encrypted keys. Only recently used ones are cached
in memory.
"""

import logging
import sqlite3
import time
from collections import OrderedDict
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from smartgw.base.hostnames import WILDCARD
from smartgw.base.os.record_file import RecordFile
from smartgw.base.vault import Locked, Vault
from smartgw.features.certificates.data.records import CertificateRecord, certificate_key
from smartgw_certs.checks import CertificateRefused, read
from smartgw_certs.choice import Certificate
from smartgw_hosts.protocol.rate_limited_log import RateLimitedLogger

_MAX_AWAKE: Final = 1_000
_MEMORY: Final = 0.5
"""Seconds to cache a lookup. Handshakes arrive in bursts, while certificates rarely change."""

_log = logging.getLogger(__name__)


class SleepingCertificates:
    """An LRU cache of the certificates in the file at `path`.

    `decrypt_error` describes the last private key that could not be decrypted.
    """

    def __init__(self, path: Path, vault: Vault) -> None:
        self.path = path
        self.locked = ""
        self._records = RecordFile(path)
        self._vault = vault
        self._awake: OrderedDict[str, tuple[int, Certificate | None]] = OrderedDict()
        self._found: dict[str, list[Certificate]] = {}
        self._until = 0.0
        self._log = RateLimitedLogger(30.0, _log)

    def find(self, hostname: str) -> Sequence[Certificate]:
        """Return the certificates that cover a lowercase hostname."""
        now = time.monotonic()
        if now > self._until or len(self._found) >= _MAX_AWAKE:
            self._found = {}
            self._until = now + _MEMORY
        found = self._found.get(hostname)
        if found is None:
            parent = hostname.partition(".")[2]
            there = self.of(hostname, f"{WILDCARD}{parent}", parent)
            found = self._found[hostname] = [one for one in there if one.covers(hostname)]
        return found

    def of(self, *names: str) -> list[Certificate]:
        """Return the valid certificates whose first hostname is one of these."""
        try:
            revisions = self._records.revisions([*map(certificate_key, names)])
            there = [self._wake(key, revision) for key, revision in revisions.items()]
        except sqlite3.Error as error:
            self._log(logging.ERROR, "read", f"certificates: cannot read {self.path}: {error}")
            return []
        return [one for one in there if one is not None]

    def close(self) -> None:
        """Close the file."""
        self._records.close()

    def _wake(self, key: str, revision: int) -> Certificate | None:
        known = self._awake.get(key)
        if known is not None and known[0] == revision:
            self._awake.move_to_end(key)
            return known[1]
        if len(self._awake) >= _MAX_AWAKE:
            self._awake.popitem(last=False)
        certificate, before = self._read(key), known and known[1]
        if certificate is not None and before and before.chain == certificate.chain:
            # Only the state of the renewal order changed, so keep the loaded certificate.
            certificate = before
        self._awake[key] = revision, certificate
        return certificate

    def _read(self, key: str) -> Certificate | None:
        value = self._records.value(key)
        try:
            record = CertificateRecord.decode(key, value)
            if not record.chain:
                return None
            return read(
                record.chain.encode(),
                self._vault.open(key, record.key),
                time.time(),
                record.names,
                by_operator=record.by_operator,
                out_of_date=True,
            )
        except Locked as error:
            self.locked = f"the private key of {record.names[0]} cannot be decrypted: {error}"
            _log.error("certificates: %s", self.locked)
        except CertificateRefused as refused:
            _log.error(
                "certificates: not serving the certificate for %s: %s", record.names[0], refused
            )
        except ValueError:
            pass  # a new order will replace the invalid record
        return None
