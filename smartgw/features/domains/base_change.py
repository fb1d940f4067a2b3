"""Warns about the custom domains whose DNS records depend on a base domain that is removed."""

from collections.abc import Callable, Sequence

from smartgw.features.apps.domain_keys import DOMAINS
from smartgw.features.domains.lifecycle import ENDED_STATES
from smartgw.features.domains.proofs import DomainProof, cname_target
from smartgw.features.domains.records import DomainClaim
from smartgw.features.domains.shared_target import shared_token
from smartgw.state.config_state import ConfigState, StateChange
from smartgw.state.effects import Effect, name_some
from smartgw.state.interface import Intent
from smartgw.state.settings import SETTINGS_KEY, stored_base_domains


def warn_about_removed_bases(
    state: ConfigState, change: StateChange, intent: Intent, *, is_member: Callable[[str], bool]
) -> None:
    """Name the domains that may point to a removed base domain. O(n) if one is removed."""
    if SETTINGS_KEY not in change:
        return
    after, _ = state.with_change(change)
    bases = stored_base_domains(after)
    if not (removed := [base for base in stored_base_domains(state) if base not in bases]):
        return
    claims = (after.get(key, DomainClaim) for key in after.listed(DOMAINS))
    domains = {
        claim.domain
        for claim in claims
        if claim
        and claim.state not in ENDED_STATES
        and not _points_to(after, claim.checked_by_members(is_member), bases)
    }
    if domains:
        wildcards = " and ".join(f"*.{base}" for base in removed)
        message = (
            f"the DNS records of custom domains may still point to {wildcards}: "
            f"{name_some(domains)}; keep {wildcards} in DNS until their owners have set the new "
            "records from `smartgw domains show`"
        )
        intent.warn(state, Effect(SETTINGS_KEY, "removed", message))


def _points_to(state: ConfigState, claim: DomainClaim, bases: Sequence[str]) -> bool:
    """Return whether a domain is known to route through one of `bases`.

    The other proofs do not reveal which record routes the domain's traffic.
    """
    tokens = {DomainProof.CNAME: claim.token, DomainProof.SHARED: shared_token(state, claim)}
    return any(
        claim.is_proven_by(proof, cname_target(token, base))
        for proof, token in tokens.items()
        for base in bases
    )
