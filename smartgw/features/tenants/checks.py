"""Puts together what the store checks about tenants at each write (contract 16.16)."""

from collections.abc import Callable, Iterable, Iterator

from smartgw.control.sync.nacks import HasFile
from smartgw.features.hosts.trust import Trust
from smartgw.features.rollouts.writes import pending_changes
from smartgw.features.tenants.api.self_service import SelfService
from smartgw.features.tenants.entitlements import Entitlements
from smartgw.features.tenants.ownership import note_tenants
from smartgw.features.tenants.suspension import check_tenant_suspension
from smartgw.state.interface import ChangeCheck
from smartgw_hosts.registry.records import HostRecord


def tenant_checks(
    hosts: Callable[[], Iterable[HostRecord]], trust: Trust | None, has_file: HasFile
) -> tuple[ChangeCheck, ...]:
    """Return the checks. `trust` is None where hosts need no enrolment."""

    def hosted() -> Iterator[str]:
        for host in hosts():
            yield from host.apps
        if trust is not None:
            yield from trust.enrolled_apps()

    return (
        check_tenant_suspension,
        SelfService(hosted, has_file).check,
        Entitlements(pending_changes).check,
        note_tenants,
    )
