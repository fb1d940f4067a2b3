"""Decides whether clients accept a certificate, and reports those that must be replaced."""

from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Final

from smartgw.telemetry.problem import Finding, ProblemType, Severity, Subject
from smartgw.telemetry.status_reasons import CertificateReason
from smartgw_certs.schedule import CLOCK_TOLERANCE

EXPIRY_WARNING_SECONDS: Final = 14 * 86_400
"""Seconds before expiry at which a certificate is reported as a problem."""
NOTICE_SECONDS: Final = 7 * 86_400
"""How long before its expiry a certificate that nothing renews stops looking fine."""
_EXPIRING_DIVISOR: Final = 6
"""Renewals begin in the last third of the lifetime, so they are overdue in the last sixth."""

CERTIFICATE_NEEDED = ProblemType(
    id="certificate_needed",
    severity=Severity.WARNING,
    message="A new certificate is needed for {name}. {why}",
    effect="{effect}",
    next="{next}",
)


@dataclass(frozen=True, slots=True, kw_only=True)
class Validity:
    """What decides whether clients accept a certificate.

    Attributes:
        not_before, not_after: The validity period in Unix seconds, or zeros without a certificate.
        key_error: Why its private key cannot be decrypted, or "".
    """

    not_before: float = 0.0
    not_after: float = 0.0
    key_error: str = ""

    @property
    def expiring_at(self) -> float:
        """When the certificate should have been replaced."""
        margin = (self.not_after - self.not_before) / _EXPIRING_DIVISOR
        return self.not_after - min(margin, EXPIRY_WARNING_SECONDS)

    def is_valid(self, now: float, *, seconds: float = 0.0) -> bool:
        """Return whether clients accept the certificate now and for that many more seconds.

        Clients use their own clocks, so a new certificate is valid even if ours is a little behind.
        """
        start = self.not_before - CLOCK_TOLERANCE
        return not self.key_error and start <= now < self.not_after - seconds

    def is_current(self, now: float) -> bool:
        """Return whether clients accept the certificate, and its renewal is not overdue."""
        return self.is_valid(now) and now < self.expiring_at

    def condition(self, now: float) -> tuple[CertificateReason, str]:
        """Return the reason and a sentence without its period for a certificate to be replaced."""
        if self.key_error:
            return "certificate_unreadable", "The certificate's private key cannot be decrypted"
        if not self.not_after:
            return "certificate_missing", "The name has no certificate"
        if now < self.not_before - CLOCK_TOLERANCE:
            start = format_time(self.not_before)
            return "certificate_not_yet_valid", f"The certificate is not valid until {start}"
        end = format_time(self.not_after)
        if now < self.not_after:
            return "certificate_expiring", f"The certificate expires at {end}"
        return "certificate_expired", f"The certificate expired at {end}"


def certificate_finding(
    name: str,
    validity: Validity,
    now: float,
    *,
    fix: str,
    detail: str = "",
    awaits_first_order: bool = False,
) -> Finding:
    """Report a certificate that must be obtained or replaced. `now` is in Unix seconds."""
    is_valid = validity.is_valid(now)
    facts = {
        "name": name,
        "why": f"{validity.condition(now)[1]}{detail}.",
        "effect": "No impact yet." if is_valid else "HTTPS connections fail.",
        "next": fix,
    }
    severity = None if is_valid or awaits_first_order else Severity.CRITICAL
    return Finding(CERTIFICATE_NEEDED, facts, Subject("certificate", name), severity)


def format_time(unix: float) -> str:
    return f"{datetime.fromtimestamp(unix, UTC):%Y-%m-%d %H:%M} UTC"
