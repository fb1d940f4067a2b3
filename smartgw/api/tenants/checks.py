"""Puts together what the store checks about tenants at each write (contract 16.16)."""

from collections.abc import Callable, Iterable, Iterator

from smartgw.api.tenants.self_service import SelfService
from smartgw.changes.refusals import HasFile
from smartgw.rollouts.writes import pending_changes
from smartgw.state.durable import ChangeCheck
from smartgw.state.tenants.entitlements import Entitlements
from smartgw.state.tenants.ownership import note_tenants
from smartgw.state.tenants.suspension import check_tenant_suspension
from smartgw.trust import Trust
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
