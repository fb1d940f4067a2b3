"""Determines which certificates are needed and how to validate them (contract 9.1, 9.2).

Certificates are never ordered because of a name that a client sends in a TLS handshake.
"""

from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass

from smartgw.base.hostnames import WILDCARD
from smartgw.features.apps.queries import app_names, app_of_claim, get_app, is_internal_app
from smartgw.features.apps.records import app_key
from smartgw.features.domains.names import proof_domain
from smartgw.features.domains.proofs import DomainProof, delegation_target
from smartgw.features.domains.records import DomainClaim
from smartgw.routing.policy import AppState
from smartgw.state.config_state import ConfigState
from smartgw_certs.admission import ChallengeType


@dataclass(frozen=True, slots=True)
class Site:
    """A certificate that the gateways need.

    Attributes:
        names: The hostnames. The first one identifies the certificate.
        app_id: The app that it is for, or None for the gateway's own hostnames.
        txt_name: The name of the DNS challenge record if a tenant delegated it, or None.
    """

    names: tuple[str, ...]
    challenge_type: ChallengeType
    app_id: str | None = None
    txt_name: str | None = None


def own_sites(base_domains: Sequence[str], hostnames: Sequence[str]) -> Iterator[Site]:
    """Yield the sites for the base domains with their wildcards, and the gateway's hostnames."""
    for base in base_domains:
        yield Site((base, f"{WILDCARD}{base}"), ChallengeType.DNS)
    for name in hostnames:
        if name.partition(".")[2] not in base_domains:
            yield Site((name,), ChallengeType.HTTP)


class TenantSites:
    """The certificates that apps need, keyed by their first hostname.

    Pass in each changed app and domain. Both methods return the affected hostnames.
    """

    def __init__(self) -> None:
        self.sites: dict[str, Site] = {}
        self._names_by_key: dict[str, tuple[str, ...]] = {}
        self._claims: dict[str, dict[str, str]] = {}

    def apply_domain(self, state: ConfigState, key: str, base: str) -> Collection[str]:
        """Apply a change to the domain claim with this record key."""
        claim = state.get(key, DomainClaim)
        if claim is None or not claim.served:
            self._claims.get(app_of_claim(key), {}).pop(key, None)
            return self._put(key, [])
        self._claims.setdefault(claim.app_id, {})[key] = base
        internal = is_internal_app(state, claim.app_id)
        return self._put(key, [] if internal else [_site_for_claim(claim, base)])

    def apply_app(self, state: ConfigState, app_id: str) -> Collection[str]:
        """Apply a change to an app. Internal apps never appear in a certificate (14.3)."""
        app = get_app(state, app_id)
        is_public = app is not None and not is_internal_app(state, app_id)
        hostnames = app_names(state, app)[1] if app is not None and is_public else ()
        sites = [Site((name,), ChallengeType.HTTP, app_id) for name in hostnames]
        changed = self._put(app_key(app_id), sites)
        for key, base in [*self._claims.get(app_id, {}).items()]:
            changed.update(self.apply_domain(state, key, base))
        return changed

    def _put(self, key: str, sites: Sequence[Site]) -> set[str]:
        previous = self._names_by_key.pop(key, ())
        names = {site.names[0]: site for site in sites}
        changed = {name for name in previous if name not in names}
        for name in changed:
            self.sites.pop(name, None)
        for name, site in names.items():
            if self.sites.get(name) != site:
                self.sites[name] = site
                changed.add(name)
        if names:
            self._names_by_key[key] = tuple(names)
        return changed


def is_retired(site: Site, state: ConfigState) -> bool:
    """Return whether the site's app is retired or does not exist."""
    if site.app_id is None:
        return False
    app = get_app(state, site.app_id)
    return app is None or app.state is AppState.RETIRED


def _site_for_claim(claim: DomainClaim, base: str) -> Site:
    if claim.proof is DomainProof.DELEGATION:
        target = delegation_target(claim.token, base)
        return Site((claim.domain,), ChallengeType.DNS, claim.app_id, target)
    challenge_type = (
        ChallengeType.DNS if claim.domain != proof_domain(claim.domain) else ChallengeType.HTTP
    )
    return Site((claim.domain,), challenge_type, claim.app_id)
