"""Decides whether a domain is ready to switch from its old server, and what to do until it is."""

from dataclasses import dataclass, replace
from typing import Final

from smartgw.control.live_status import LiveState, Status
from smartgw.features.certificates.advice import PAUSED, failure_code
from smartgw.features.certificates.coverage import Coverage
from smartgw.features.certificates.probes.verdict import Routing
from smartgw.features.domains import hints

_KEEP_DNS: Final = "If the name has visitors, leave its DNS as it is until it is ready to switch."
_WITHOUT_VISITORS: Final = "A name without visitors can have all of its required records at once."
_INDEPENDENT_OF_ROUTING: Final = frozenset(
    ("caa", "limits", "rateLimited", "rejectedIdentifier", "off", "no_challenge", PAUSED)
)
"""The failures of an order that remain even if the old server forwards the CA's requests."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Preparation:
    """How far this gateway is prepared for the visitors of a domain that it serves.

    Attributes:
        certificate_step: How to get a certificate, or None if it has one or needs none.
        has_visitors: Whether any of the domain's addresses lead to the gateways.
    """

    certificate_step: str | None
    has_visitors: bool


def prepare(
    coverage: Coverage | None, certificate: Status | None, routing: Routing, now: float
) -> Preparation:
    """Assess a served domain. `certificate` is the status of `coverage`, if there is TLS."""
    step = None
    if coverage is not None and certificate is not None:
        step = _certificate_step(coverage, certificate, routing, now)
    return Preparation(certificate_step=step, has_visitors=routing.reached)


def _certificate_step(
    coverage: Coverage, certificate: Status, routing: Routing, now: float
) -> str | None:
    if coverage.is_valid(now) and not coverage.key_error:
        trust = coverage.trust
        if trust is None or routing.proxied or trust.is_public:
            return None
        step = f"Provide a certificate that browsers accept, because {trust.problem}."
        if trust.is_rejected or trust.needs_cdn:
            return step
        # A company's own root looks the same as that of a staging CA, which nobody trusts.
        return (
            f"{step} If your visitors trust that root, have it added to the gateways' trust store."
        )
    if not coverage.managed or failure_code(coverage.error) in _INDEPENDENT_OF_ROUTING:
        return certificate.next_step or ""
    if not coverage.error:
        return "Wait for its certificate."
    return (
        "To get its certificate, have the current server or CDN forward "
        "/.well-known/acme-challenge/ to the platform with the Host header, or provide the current "
        "certificate."
    )


def conclude(
    status: Status, preparation: Preparation, *, is_serving: bool, has_propagated: bool
) -> Status:
    """Add to a domain's status whether it is ready to switch.

    Args:
        is_serving: Whether the domain's app serves requests.
        has_propagated: Whether all other gateways have the domain and its certificate.
    """
    has_old_server = (
        status.state is LiveState.PENDING
        and status.reason == "wrong_address"
        and not preparation.has_visitors
    )
    if preparation.certificate_step is not None:
        step = preparation.certificate_step
    elif not is_serving:
        step = f"Wait until the platform serves the site, and {hints.ASK_SUPPORT}."
    elif not has_propagated:
        step = f"Wait until every gateway has its certificate, and {hints.ASK_SUPPORT}."
    else:
        message = f"{status.message} It is ready to switch." if has_old_server else status.message
        return replace(status, message=message, is_ready_to_switch=True)
    if not has_old_server:
        return status
    # A DNS change would make HTTPS or the requests fail for the old server's visitors.
    return replace(status, next_step=f"{_KEEP_DNS} {step.removesuffix('.')}. {_WITHOUT_VISITORS}")
