"""Keeps a tenant's ports and certificates away from other tenants' traffic."""

from collections.abc import Collection

from smartgw.base.hostnames import hostname_key
from smartgw.base.permissions import DEFAULT_TENANT
from smartgw.features.apps.queries import app_tenant, name_holder
from smartgw.features.certificates.supplied.records import SuppliedCertificate
from smartgw.features.gateways.listeners.records import BINDINGS, ListenerBinding
from smartgw.state.config_state import ConfigState, StateChange
from smartgw.state.interface import ChangeRefused, Intent


def check_owners(
    state: ConfigState, change: StateChange, intent: Intent, base_domains: Collection[str]
) -> None:
    """Raise ChangeRefused if a tenant's record is for someone else's listener or hostname."""
    if intent.permissions.can_access(None):
        return
    for record in change.values():
        if isinstance(record, SuppliedCertificate) and record.listener is None:
            for hostname in record.hostnames:
                label, _, parent = hostname.partition(".")
                holder = name_holder(state, label if parent in base_domains else hostname)
                if holder is None or app_tenant(state, holder) != record.tenant:
                    message = f"no app of tenant {record.tenant} serves {hostname}; add one first"
                    raise ChangeRefused("name_taken", message)
        elif isinstance(record, SuppliedCertificate | ListenerBinding):
            owners = {record.tenant}
            if isinstance(record, SuppliedCertificate) and _serves_hostnames(state, record):
                owners.add(DEFAULT_TENANT)  # All tenants use the listener of an Ingress class.
            for binding in state.listed_records(BINDINGS.prefix, ListenerBinding):
                if binding.listener == record.listener and binding.tenant not in owners:
                    message = f"listener {record.listener} has another owner; choose another name"
                    raise ChangeRefused("name_taken", message)


def _serves_hostnames(state: ConfigState, record: SuppliedCertificate) -> bool:
    """Return whether a certificate's tenant has an app for each hostname on its listener."""
    holders = (name_holder(state, hostname_key(name, record.listener)) for name in record.hostnames)
    return all(app is not None and app_tenant(state, app) == record.tenant for app in holders)
