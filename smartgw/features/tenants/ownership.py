"""Tells whose a record is (contract 16.16)."""

from smartgw.base.secrets import Secret
from smartgw.features.apps.records import App, app_key
from smartgw.features.apps.rule_records import RulesHead, RulesPart, ruled_app
from smartgw.features.dns.records import is_inventory
from smartgw.features.domains.records import DomainClaim
from smartgw.features.remote.records import GatewayApart
from smartgw.features.tenants.records import Tenant
from smartgw.proxy.auth.api_keys import ApiKey
from smartgw.routing.policy import AppState
from smartgw.state.desired import Desired, StateChange
from smartgw.state.interface import authorship
from smartgw.state.kinds import Record


def tenants_of(desired: Desired, record: Record) -> tuple[str, ...]:
    """Return the tenants that a record belongs to. There are none if it is the platform's."""
    match record:
        case App():
            return (record.belongs_to,)
        case ApiKey() | Tenant() | Secret():
            return () if record.tenant is None else (record.tenant,)
        case GatewayApart():
            return record.tenants
        case RulesHead() | RulesPart() | DomainClaim():
            tenant = desired.tenant_of(record.app_id)
            return () if tenant is None else (tenant,)
        case _:
            return ()


def suspended_holder(desired: Desired, claim: DomainClaim) -> str | None:
    """Return the suspended app of the same tenant that gets the requests for a claim's domain."""
    app = desired.app(desired.server(claim.domain) or "")
    if app is None or app.state is not AppState.SUSPENDED:
        return None
    return app.app_id if app.belongs_to == desired.tenant_of(claim.app_id) else None


def note_tenants(desired: Desired, change: StateChange) -> None:
    """Note whose records a call of the API writes, so that it waits for their gateways only."""
    if (by := authorship()) is not None:
        for key, record in change.items():
            if is_inventory(key):
                continue
            # The rules and domains of a new app are its tenant's too.
            app_id = record.app_id if isinstance(record, DomainClaim) else ruled_app(key)
            new_app = change.get(app_key(app_id or ""))
            for one in (desired.record(key), new_app or record):
                if one is not None:
                    by.tenants.update(tenants_of(desired, one) or (None,))
