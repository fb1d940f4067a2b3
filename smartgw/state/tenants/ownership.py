"""Tells whose a record is (contract 16.16)."""

from smartgw.callers.keys import ApiKey
from smartgw.state.desired import Desired
from smartgw.state.domain_records import DomainClaim
from smartgw.state.records import App, Record
from smartgw.state.rule_records import RulesHead, RulesPart
from smartgw.tenants.records import GatewayApart, Secret, Tenant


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
