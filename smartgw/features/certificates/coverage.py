"""What is known about the certificate of a hostname."""

from dataclasses import dataclass
from typing import Final

from smartgw.features.certificates.data.files import EXPIRY_WARNING_SECONDS

EXPIRING_DIVISOR: Final = 6
"""Renewals begin in the last third of the lifetime, so they are overdue in the last sixth."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Coverage:
    """A hostname's certificate and its next order. Times are Unix seconds.

    Attributes:
        not_before, not_after: The validity period, or zeros if there is no certificate.
        issued_at: When the gateways obtained it from a CA, or 0 if they did not.
        managed: Whether the gateways order certificates for the hostname.
        error, failing_since, fix: Why the last order failed, since when, and what to do.
    """

    not_before: float = 0.0
    not_after: float = 0.0
    issued_at: float = 0.0
    managed: bool = False
    error: str = ""
    failing_since: float = 0.0
    fix: str = ""

    @property
    def expiring_at(self) -> float:
        """When the certificate should have been replaced."""
        margin = (self.not_after - self.not_before) / EXPIRING_DIVISOR
        return self.not_after - min(margin, EXPIRY_WARNING_SECONDS)
