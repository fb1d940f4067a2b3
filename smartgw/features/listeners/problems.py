"""The problems of named listeners and supplied certificates."""

from typing import Final

from smartgw.base.telemetry.problem import ProblemType, Severity
from smartgw.features.listeners.records import SuppliedCertificate

_WARNING_SECONDS: Final = 14 * 86_400

LISTENER_PORT_MISSING: Final = ProblemType(
    id="listener_port_missing",
    severity=Severity.WARNING,
    message="Listener {listener} uses port {port}, which is not in this gateway's listen.pool.",
    effect="This gateway does not serve the listener's apps on that port.",
    next="Set the same listen.pool on all gateways of the cluster, or release the port.",
)
SUPPLIED_CERTIFICATE: Final = ProblemType(
    id="supplied_certificate",
    severity=Severity.WARNING,
    message="The supplied certificate {name} {state}.",
    effect="{effect}",
    next="{next}",
)


def is_overdue(certificate: SuppliedCertificate, now: float) -> bool:
    """Return whether a certificate should have been renewed. Most tools renew with a third left."""
    lifetime = certificate.not_after - certificate.not_before
    return certificate.not_after - now < min(_WARNING_SECONDS, lifetime / 6)
