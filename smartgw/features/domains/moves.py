"""Decides when a domain can move between apps without a DNS change."""

from smartgw.features.apps.queries import get_app, name_holder
from smartgw.features.domains.lifecycle import ENDED_STATES
from smartgw.features.domains.proofs import DomainProof
from smartgw.features.domains.records import DomainClaim, get_claim
from smartgw.state.config_state import ConfigState


def movable_from(state: ConfigState, claim: DomainClaim) -> str | None:
    """Return the app of the same tenant that serves a claim's domain and can hand it over."""
    holder = name_holder(state, claim.domain)
    if holder is None or holder == claim.app_id or claim.state in ENDED_STATES:
        return None
    held = get_claim(state, claim.domain, holder)
    if held is None or not held.served or held.proof is DomainProof.SHARED:
        return None
    old, new = get_app(state, holder), get_app(state, claim.app_id)
    is_same_tenant = old and new and old.effective_tenant == new.effective_tenant
    return holder if is_same_tenant else None
