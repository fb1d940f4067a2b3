"""Puts together what the store checks about tenants at each write (contract 16.16)."""

from collections.abc import Callable, Iterable, Iterator

from smartgw.features.dns.records import is_inventory
from smartgw.features.hosts.trust import Trust
from smartgw.features.tenants.api.self_service import SelfService
from smartgw.features.tenants.entitlements import Entitlements, PendingChanges
from smartgw.features.tenants.suspension import check_tenant_suspension
from smartgw.state.desired import Desired, StateChange
from smartgw.state.interface import ChangeCheck, authorship
from smartgw.state.kinds import HasFile, kind_at
from smartgw_hosts.registry.records import HostRecord


def tenant_checks(
    hosts: Callable[[], Iterable[HostRecord]],
    trust: Trust | None,
    has_file: HasFile,
    pending: PendingChanges,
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
        Entitlements(pending).check,
        note_tenants,
    )


def note_tenants(desired: Desired, change: StateChange) -> None:
    """Note whose records a call of the API writes, so that it waits for their gateways only."""
    if (by := authorship()) is not None:
        for key, record in change.items():
            if is_inventory(key):
                continue
            # The rules and domains of a new app are its tenant's too.
            new_app = change.get(kind_at(key).parent(key) or "")
            for one in (desired.record(key), new_app or record):
                if one is not None:
                    by.tenants.update(desired.tenants_of(one) or (None,))
