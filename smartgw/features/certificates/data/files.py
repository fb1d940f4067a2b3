"""Watches the operator's certificate files for changes.

A new certificate takes effect once it is valid and has not changed between two polls. Until then,
the previous certificate stays in use.
"""

import logging
import threading
import time
from collections.abc import Iterable, Iterator
from dataclasses import replace
from pathlib import Path
from typing import Final

from smartgw.features.certificates.data.validity import (
    EXPIRY_WARNING_SECONDS,
    Validity,
    certificate_finding,
)
from smartgw.telemetry.problem import Finding
from smartgw_certs.checks import REJECTION_HINTS, CertificateRefused, load_certificate, peek
from smartgw_certs.selection import Certificate
from smartgw_hosts.file_watch import FileWatch
from smartgw_hosts.text import read_text

POLL_SECONDS: Final = 1.0
_LOADS_PER_POLL: Final = 500
"""The maximum number of certificates loaded per poll, for gateways that have thousands."""
_LOAD_PAUSE_SECONDS: Final = 0.001
"""Seconds to sleep between two loads, which lets the event loop run."""

_log = logging.getLogger(__name__)


class _WatchedCertificate:
    """A watched certificate and key file. `current` is None until both are valid.

    At startup only the hostnames are read. The rest is loaded on the first handshake or by an early
    poll, whichever comes first.
    """

    def __init__(self, certificate: Path, key: Path) -> None:
        self.rejection = ""
        self._certificate = certificate
        self._key = key
        self._lock = threading.Lock()
        self._watch = FileWatch(certificate, key)
        self.current = self._peek()
        if self.current is None:
            self._read()

    @property
    def unloaded(self) -> bool:
        """Whether only the hostnames have been read so far."""
        return self.current is not None and self.current.load is not None

    def load(self) -> Certificate | None:
        """Load the full certificate if it has not been loaded yet."""
        with self._lock:
            if self.unloaded:
                self._read()
            return self.current

    def poll(self) -> bool:
        """Check the files for changes. Return whether a new certificate was loaded."""
        if not self._watch.settled():
            return False
        with self._lock:
            return self._read()

    def faults(self) -> Iterator[Finding]:
        """Yield a finding if the certificate is invalid, expires soon or cannot be replaced."""
        current = self.current
        now = time.time()
        validity = Validity()
        if current is not None:
            validity = Validity(not_before=current.not_before, not_after=current.not_after)
        if self.rejection or not validity.is_valid(now, seconds=EXPIRY_WARNING_SECONDS):
            yield certificate_finding(
                self._certificate.name if current is None else min(current.names),
                validity,
                now,
                detail=f"; {self.rejection}" if self.rejection else "",
                fix=f"Write a new certificate to {self._certificate}. The gateway reloads it.",
            )

    def _peek(self) -> Certificate | None:
        try:
            certificate = peek(read_text(self._certificate).encode())
        except OSError:
            return None
        return certificate and replace(certificate, uploaded=True, load=self.load)

    def _read(self) -> bool:
        name, first = self._certificate, self.current is None or self.unloaded
        try:
            # An expired certificate is better than none, but must not replace a loaded one.
            self.current = load_certificate(
                read_text(name).encode(),
                read_text(self._key).encode(),
                time.time(),
                uploaded=True,
                ignore_validity=first,
            )
        except (CertificateRefused, OSError) as error:
            if isinstance(error, CertificateRefused):
                reason, hint = str(error), REJECTION_HINTS[error.reason]
            else:
                reason, hint = (
                    f"cannot read the file: {error.strerror}",
                    "check that it exists and is readable",
                )
            effect = (
                "no certificate is served" if first else "the previous certificate stays in use"
            )
            self.rejection = f"{name.name} was rejected, so {effect}"
            _log.error("%s was rejected, so %s: %s; %s", name, effect, reason, hint)
            if first:
                self.current = None
            return False
        self.rejection = ""
        if not first:
            _log.info("%s: loaded a new certificate", name)
        return True


class WatchedCertificates:
    """A set of watched certificate files. The constructor and `poll` do blocking I/O."""

    def __init__(self, files: Iterable[tuple[Path, Path]]) -> None:
        self._all = [_WatchedCertificate(*pair) for pair in files]
        self._unloaded = [*self._all]

    @property
    def current(self) -> list[Certificate]:
        """Return the certificates in use."""
        return [watched.current for watched in self._all if watched.current is not None]

    def poll(self) -> bool:
        """Check the files for changes. Return whether any certificate was loaded."""
        changed = any([watched.poll() for watched in self._all])
        batch, self._unloaded = self._unloaded[:_LOADS_PER_POLL], self._unloaded[_LOADS_PER_POLL:]
        for watched in batch:
            watched.load()
            time.sleep(_LOAD_PAUSE_SECONDS)
        return changed or bool(batch)

    def faults(self) -> Iterator[Finding]:
        """Yield the findings for all watched certificates."""
        for watched in self._all:
            yield from watched.faults()
