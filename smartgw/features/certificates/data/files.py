"""Watches the operator's certificate files for changes (contract 9.7).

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

from smartgw.base.telemetry.problem import (
    PartFault,
    ProblemType,
    Severity,
    Subject,
)
from smartgw_certs.checks import REMEDIES, CertificateRefused, peek, read
from smartgw_certs.choice import Certificate
from smartgw_hosts.file_watch import FileWatch

POLL_SECONDS: Final = 1.0
_WOKEN: Final = 500
"""The maximum number of certificates loaded per poll, for gateways that have thousands."""
_PAUSE: Final = 0.001
"""Seconds to sleep between two loads, which lets the event loop run."""
EXPIRING: Final = 14 * 86_400
"""Seconds before expiry at which a certificate is reported as a problem."""

_log = logging.getLogger(__name__)

CERTIFICATE_EXPIRING = ProblemType(
    id="certificate_expiring",
    severity=Severity.WARNING,
    message="The certificate for {name} {ends}{why}.",
    effect="{effect}",
    next="{next}",
)


def ends_in(left: float) -> str:
    """Return a phrase such as "expires in 3 days" for the remaining lifetime in seconds."""
    if left <= 0:
        return "has expired"
    days = int(left // 86_400)
    return f"expires in {days} days" if days > 1 else f"expires in {int(left // 3_600)} hours"


def read_files(certificate: Path, key: Path, *, out_of_date: bool = False) -> Certificate:
    """Load a certificate and its key from files.

    Args:
        ignore_validity: Accept a certificate that has expired or is not yet valid.

    Raises:
        CertificateRefused: The certificate is invalid.
        OSError: A file cannot be read.
    """
    pem, key_pem = certificate.read_bytes(), key.read_bytes()
    return read(pem, key_pem, time.time(), by_operator=True, out_of_date=out_of_date)


class _Followed:
    """A watched certificate and key file. `current` is None until both are valid.

    At startup only the hostnames are read. The rest is loaded on the first handshake or by an early
    poll, whichever comes first.
    """

    def __init__(self, certificate: Path, key: Path) -> None:
        self.refused = ""
        self._certificate = certificate
        self._key = key
        self._reading = threading.Lock()
        self._watch = FileWatch(certificate, key)
        self.current = self._peek()
        if self.current is None:
            self._read()

    @property
    def asleep(self) -> bool:
        """Whether only the hostnames have been read so far."""
        return self.current is not None and self.current.wake is not None

    def wake(self) -> Certificate | None:
        """Load the full certificate if it has not been loaded yet."""
        with self._reading:
            if self.asleep:
                self._read()
            return self.current

    def poll(self) -> bool:
        """Check the files for changes. Return whether a new certificate was loaded."""
        if not self._watch.settled():
            return False
        with self._reading:
            return self._read()

    def faults(self) -> Iterator[PartFault]:
        """Yield a finding if the certificate expires soon or its replacement was rejected."""
        current, file = self.current, self._certificate
        left = 0.0 if current is None else current.not_after - time.time()
        if left >= EXPIRING and not self.refused:
            return
        name = file.name if current is None else min(current.names)
        facts = {
            "name": name,
            "ends": "cannot be replaced" if self.refused and left > 0 else ends_in(left),
            "why": f"; {self.refused}" if self.refused else "",
            "effect": "No impact yet." if left > 0 else "Browsers refuse to connect.",
            "next": f"Write a new certificate to {file}. The gateway reloads it automatically.",
        }
        severity = Severity.CRITICAL if left <= 0 else None
        subject = Subject("certificate", name)
        yield PartFault(CERTIFICATE_EXPIRING, facts, subject, severity)

    def _peek(self) -> Certificate | None:
        try:
            found = peek(self._certificate.read_bytes())
        except OSError:
            return None
        return found and replace(found, by_operator=True, wake=self.wake)

    def _read(self) -> bool:
        name, first = self._certificate, self.current is None or self.asleep
        try:
            # An expired certificate is better than none, but must not replace a loaded one.
            self.current = read_files(name, self._key, out_of_date=first)
        except (CertificateRefused, OSError) as error:
            if isinstance(error, CertificateRefused):
                fault, remedy = str(error), REMEDIES[error.fault]
            else:
                fault, remedy = (
                    f"cannot read the file: {error.strerror}",
                    "check that it exists and is readable",
                )
            serves = (
                "no certificate is served" if first else "the previous certificate stays in use"
            )
            self.refused = f"{name.name} was rejected, so {serves}"
            _log.error("%s was rejected, so %s: %s; %s", name, serves, fault, remedy)
            if first:
                self.current = None
            return False
        self.refused = ""
        if not first:
            _log.info("%s: loaded a new certificate", name)
        return True


class FollowedCertificates:
    """A set of watched certificate files. The constructor and `poll` do blocking I/O."""

    def __init__(self, files: Iterable[tuple[Path, Path]]) -> None:
        self._all = [_Followed(*pair) for pair in files]
        self._asleep = [*self._all]

    @property
    def current(self) -> list[Certificate]:
        """Return the certificates in use."""
        return [each.current for each in self._all if each.current is not None]

    def poll(self) -> bool:
        """Check the files for changes. Return whether any certificate was loaded."""
        changed = any([each.poll() for each in self._all])
        woken, self._asleep = self._asleep[:_WOKEN], self._asleep[_WOKEN:]
        for each in woken:
            each.wake()
            time.sleep(_PAUSE)
        return changed or bool(woken)

    def faults(self) -> Iterator[PartFault]:
        """Yield the findings for all watched certificates."""
        for each in self._all:
            yield from each.faults()
