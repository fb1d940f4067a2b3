"""Counts recent orders for the rate limits of an authority, from the records (contract 9.2)."""

from collections.abc import Sequence
from typing import Final

from smartgw.features.certificates.data.records import CertificateRecord
from smartgw.features.domains.names import proven_at
from smartgw.features.domains.public_suffixes import registered
from smartgw_certs.admission import Used
from smartgw_certs.schedule import DAY, HOUR

_DOMAIN_TERM: Final = 7 * DAY
_ORDER_TERM: Final = 3 * HOUR


class RecentOrders:
    """The names with an order in the last 7 days."""

    def __init__(self) -> None:
        self._times: dict[str, tuple[Sequence[int], Sequence[int], str]] = {}

    def note(self, record: CertificateRecord, now: float) -> None:
        """Record the present state of a certificate."""
        if max((*record.issues, *record.lately), default=0) > now - _DOMAIN_TERM:
            self._times[record.names[0]] = record.issues, record.lately, record.tenant

    def used(self, name: str, now: float, tenant: str = "") -> Used:
        """Return the counts that apply to a name of a tenant, or of the platform if that is empty.

        The first call loads the list of public suffixes.
        """
        domain = registered(proven_at(name))
        orders = of_domain = of_name = of_tenant = 0
        for other, (issued, failed, ordered_for) in [*self._times.items()]:
            times = (*issued, *failed)
            if max(times) < now - _DOMAIN_TERM:
                del self._times[other]
                continue
            recent = sum(at > now - _ORDER_TERM for at in times)
            orders += recent
            if tenant and ordered_for == tenant:
                of_tenant += recent
            issues = sum(at > now - _DOMAIN_TERM for at in issued)
            if f".{proven_at(other)}".endswith(f".{domain}"):
                of_domain += issues
            if other == name:
                of_name = issues
        return Used(orders, of_domain, of_name, of_tenant)
