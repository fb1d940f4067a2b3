"""Finds out whether every gateway has a domain's claim and certificate.

DNS can send a visitor to any gateway, so a domain is not ready to switch before then. Heartbeats
say up to which revisions each gateway has the shared state and the certificate bucket.
"""

import math
import time
from collections.abc import Iterable, Mapping
from typing import NamedTuple

from smartgw.control.context import Context
from smartgw.control.health.heartbeat import GatewayReport
from smartgw.features.apps.domain_keys import domain_key
from smartgw.features.certificates.feature import CertificatesFeature
from smartgw.features.certificates.served import ServedCertificates, is_supplied


class Revisions(NamedTuple):
    """A position in the shared state, and one in the certificate bucket."""

    state: int
    certificates: float

    def includes(self, other: Revisions) -> bool:
        return self.state >= other.state and self.certificates >= other.certificates


type Progress = Mapping[tuple[str, ...], Revisions]
"""What the slowest gateway has, by the tenants that it serves. No tenants means all of them."""


def progress_of(reports: Iterable[GatewayReport]) -> Progress:
    """Summarize the reports of the other gateways."""
    progress: dict[tuple[str, ...], Revisions] = {}
    for report in reports:
        state = report.revision or 0
        # A gateway without managed certificates, or of an earlier version, cannot be waited for.
        certificates = math.inf if report.certificates is None else report.certificates
        if (known := progress.get(report.tenants)) is not None:
            state = min(state, known.state)
            certificates = min(certificates, known.certificates)
        progress[report.tenants] = Revisions(state, certificates)
    return progress


def has_reached_all(progress: Progress, needed: Revisions, tenant: str) -> bool:
    """Return whether every gateway that serves a tenant has these revisions."""
    return all(
        reached.includes(needed)
        for tenants, reached in progress.items()
        if not tenants or tenant in tenants
    )


class DomainPropagation:
    """Compares what a domain needs with what the other gateways have reported."""

    def __init__(self, context: Context, certificates: CertificatesFeature) -> None:
        self._context = context
        self._certificates = certificates
        self._served = ServedCertificates(context, lambda: certificates.service)
        self._progress: Progress = {}

    def update(self) -> bool:
        """Read the latest reports, and return whether they show any change."""
        heartbeat = self._context.heartbeat
        # A silent gateway counts too, because it may still be serving visitors.
        reports = (report for report, _ in heartbeat.reports.last(time.monotonic()))
        before = self._progress
        self._progress = progress_of(filter(self._is_peer, reports))
        return self._progress != before

    def is_complete(self, domain: str, app_id: str) -> bool:
        """Return whether the other gateways have this gateway's claim and certificate."""
        # A peer's first report counts at once, because a domain that is called ready stays ready.
        if not self._progress and not self.update():
            return True
        tenant = self._context.apps.tenant_of(app_id)
        return has_reached_all(self._progress, self._needed(domain, app_id), tenant)

    def _is_peer(self, report: GatewayReport) -> bool:
        context = self._context
        is_member = bool(report.tenants) or context.is_member(report.cluster, report.gateway)
        return is_member and context.heartbeat.shares_state(report)

    def _needed(self, domain: str, app_id: str) -> Revisions:
        keys = [domain_key(domain, app_id)]
        in_bucket: float = 0
        if (certificate := self._served.find(domain)) is not None and certificate.record:
            if is_supplied(certificate):
                keys.append(certificate.record)
            elif (service := self._certificates.service) is not None:
                # No peer can be known to have a record whose revision is not known yet.
                in_bucket = service.inventory.bucket.revision(certificate.record) or math.inf
        stored = filter(None, map(self._context.state.stored, keys))
        return Revisions(max((entry.revision for entry in stored), default=0), in_bucket)
