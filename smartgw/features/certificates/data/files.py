"""Follows the files of the operator's certificates (contract 9.7).

A changed certificate takes effect if it is valid and was unchanged between two checks. Until then,
the previous one stays in use.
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
"""Certificates that a poll reads whole, after a start with thousands."""
_PAUSE: Final = 0.001
"""Seconds between them, in which the event loop goes on."""
EXPIRING: Final = 14 * 86_400
"""Seconds before its end from which on a certificate is a problem."""

_log = logging.getLogger(__name__)

CERTIFICATE_EXPIRING = ProblemType(
    id="certificate_expiring",
    severity=Severity.WARNING,
    message="The certificate of {name} {ends}{why}.",
    effect="{effect}",
    next="{next}",
)


def ends_in(left: float) -> str:
    """Return when a certificate ends, as the end of a sentence. `left` is in seconds."""
    if left <= 0:
        return "has expired"
    days = int(left // 86_400)
    return f"expires in {days} days" if days > 1 else f"expires in {int(left // 3_600)} hours"


def read_files(certificate: Path, key: Path, *, out_of_date: bool = False) -> Certificate:
    """Read a certificate and its key. `out_of_date` is as in `smartgw_certs.checks.read`.

    Raises:
        CertificateRefused, OSError.
    """
    pem, key_pem = certificate.read_bytes(), key.read_bytes()
    return read(pem, key_pem, time.time(), by_operator=True, out_of_date=out_of_date)


class _Followed:
    """One certificate and its key. `current` is None until both are valid.

    At the start only its names are read: the rest follows when a client asks for one of them, and
    with the first polls.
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
        """Whether only the names are known."""
        return self.current is not None and self.current.wake is not None

    def wake(self) -> Certificate | None:
        """Read the whole certificate, unless that has been done."""
        with self._reading:
            if self.asleep:
                self._read()
            return self.current

    def poll(self) -> bool:
        """Check the files once. Return whether another certificate is in use now."""
        if not self._watch.settled():
            return False
        with self._reading:
            return self._read()

    def faults(self) -> Iterator[PartFault]:
        """Yield a fault if the certificate ends soon, or a new one is refused."""
        current, file = self.current, self._certificate
        left = 0.0 if current is None else current.not_after - time.time()
        if left >= EXPIRING and not self.refused:
            return
        name = file.name if current is None else min(current.names)
        facts = {
            "name": name,
            "ends": "cannot be replaced" if self.refused and left > 0 else ends_in(left),
            "why": f"; {self.refused}" if self.refused else "",
            "effect": "Nothing fails yet." if left > 0 else "Browsers refuse to connect.",
            "next": f"Put a new certificate into {file}. The gateway reads it by itself.",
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
            # One that has ended is better than none, not better than the one before.
            self.current = read_files(name, self._key, out_of_date=first)
        except (CertificateRefused, OSError) as error:
            if isinstance(error, CertificateRefused):
                fault, remedy = str(error), REMEDIES[error.fault]
            else:
                fault, remedy = f"cannot be read: {error.strerror}", "make it readable again"
            serves = "no certificate serves" if first else "the one before serves on"
            self.refused = f"{name.name} is refused, {serves}"
            _log.error("%s is refused, so %s: %s; %s", name, serves, fault, remedy)
            if first:
                self.current = None
            return False
        self.refused = ""
        if not first:
            _log.info("%s: another certificate is in force", name)
        return True


class FollowedCertificates:
    """The certificates of these files. Creating it and `poll` block while they read."""

    def __init__(self, files: Iterable[tuple[Path, Path]]) -> None:
        self._all = [_Followed(*pair) for pair in files]
        self._asleep = [*self._all]

    @property
    def current(self) -> list[Certificate]:
        """Return the certificates in use."""
        return [each.current for each in self._all if each.current is not None]

    def poll(self) -> bool:
        """Check the files once. Return whether another certificate is in use now."""
        changed = any([each.poll() for each in self._all])
        woken, self._asleep = self._asleep[:_WOKEN], self._asleep[_WOKEN:]
        for each in woken:
            each.wake()
            time.sleep(_PAUSE)
        return changed or bool(woken)

    def faults(self) -> Iterator[PartFault]:
        """Yield what is wrong now."""
        for each in self._all:
            yield from each.faults()
