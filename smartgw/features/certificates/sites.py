"""Determines which certificates are needed and how to validate them.

Certificates are never ordered because of a name that a client sends in a TLS handshake.
"""

from collections.abc import Collection, Iterator, Sequence, Set
from dataclasses import dataclass
from itertools import filterfalse

from smartgw.base.hostnames import WILDCARD, is_wildcard
from smartgw.base.reserved_names import Reserved
from smartgw.features.apps.labeled_hostnames import LabeledHostname
from smartgw.features.apps.queries import (
    app_names,
    app_of_claim,
    get_app,
    is_internal_app,
)
from smartgw.features.apps.records import app_key
from smartgw.features.domains.names import proof_domain
from smartgw.features.domains.proofs import DomainProof, delegation_target
from smartgw.features.domains.records import DomainClaim
from smartgw.routing.app_config import AppState
from smartgw.state.config_state import ConfigState
from smartgw_certs.admission import ChallengeType


@dataclass(frozen=True, slots=True)
class Site:
    """A certificate that the gateways need.

    Attributes:
        names: The hostnames. The first one identifies the certificate.
        app_id: The app that it is for, or None for the gateway's own hostnames.
        txt_name: The name of the DNS challenge record if a tenant delegated it, or None.
        allowed_alias: For a custom domain, the only name to which it may delegate that record.
        under_base: Whether it stands in for the missing wildcard certificate of a base domain.
        tenant: If `under_base`, the tenant to charge even if the app has just been deleted.
    """

    names: tuple[str, ...]
    challenge_type: ChallengeType
    app_id: str | None = None
    txt_name: str | None = None
    allowed_alias: str | None = None
    under_base: bool = False
    tenant: str | None = None


def own_sites(
    base_domains: Sequence[str],
    hostnames: Sequence[str],
    *,
    without_wildcard: Set[str],
    separate: Set[str],
) -> Iterator[Site]:
    """Yield the sites for the base domains with their wildcards, and the gateway's hostnames.

    `without_wildcard` contains the base domains whose wildcard certificate cannot be obtained.
    `separate` contains those that have an app's certificate, and therefore need only the wildcard.
    """
    for base in base_domains:
        wildcard = f"{WILDCARD}{base}"
        yield Site((wildcard,) if base in separate else (base, wildcard), ChallengeType.DNS)
    for name in hostnames:
        parent = name.partition(".")[2]
        if parent not in base_domains or parent in without_wildcard:
            yield Site((name,), ChallengeType.HTTP)


class TenantSites:
    """The certificates that apps need, keyed by their first hostname.

    Pass in each changed app and domain. Both methods return the affected hostnames.

    Attributes:
        without_wildcard: The base domains under which each app needs its own certificate.
        reserved: The names that no app can have.
    """

    def __init__(self) -> None:
        self.sites: dict[str, Site] = {}
        self.without_wildcard: Set[str] = frozenset()
        self.reserved = Reserved()
        self._names_by_key: dict[str, tuple[str, ...]] = {}
        self._keys: dict[str, str] = {}
        self._claims: dict[str, dict[str, str]] = {}

    def apply_domain(self, state: ConfigState, key: str, base: str) -> Collection[str]:
        """Apply a change to the domain claim or labeled hostname with this record key."""
        app_id = app_of_claim(key)
        record = state.record(key)
        if isinstance(record, LabeledHostname):
            site = Site((record.hostname,), ChallengeType.HTTP, app_id)
        elif isinstance(record, DomainClaim) and record.served:
            site = _site_for_claim(record, base)
        else:
            self._claims.get(app_id, {}).pop(key, None)
            return self._put(key, [])
        self._claims.setdefault(app_id, {})[key] = base
        return self._put(key, [] if is_internal_app(state, app_id) else [site])

    def apply_app(self, state: ConfigState, app_id: str) -> Collection[str]:
        """Apply a change to an app. Internal apps never appear in a certificate."""
        app = get_app(state, app_id)
        sites = []
        # A CA can reach neither a named listener nor all the names of a wildcard over HTTP.
        if app and app.acme and app.listener is None and not is_internal_app(state, app_id):
            hostnames = filterfalse(is_wildcard, app_names(state, app)[1])
            sites = [Site((name,), ChallengeType.HTTP, app_id) for name in hostnames]
        if self.without_wildcard and (label := self._public_label(state, app_id)) is not None:
            tenant = None if app is None else app.tenant
            sites += [
                Site(
                    (f"{label}.{base}",), ChallengeType.HTTP, app_id, under_base=True, tenant=tenant
                )
                for base in self.without_wildcard
            ]
        changed = self._put(app_key(app_id), sites)
        for key, base in [*self._claims.get(app_id, {}).items()]:
            changed.update(self.apply_domain(state, key, base))
        return changed

    def names_of(self, app_id: str) -> Iterator[str]:
        """Yield the names of an app's certificates."""
        for key in (app_key(app_id), *self._claims.get(app_id, ())):
            yield from self._names_by_key.get(key, ())

    def _public_label(self, state: ConfigState, app_id: str) -> str | None:
        """Return the label at which an app is served, or None."""
        label = None
        if (app := get_app(state, app_id)) is not None:
            label = app_names(state, app)[0]
        if label is None or self.reserved.has_label(label) or is_internal_app(state, app_id):
            return None
        return label

    def _put(self, key: str, sites: Sequence[Site]) -> set[str]:
        previous = self._names_by_key.pop(key, ())
        names = {site.names[0]: site for site in sites}
        changed = {name for name in previous if name not in names}
        for name in changed:
            # The name may have moved to a record that was applied before this one.
            if self._keys.get(name) == key:
                del self._keys[name]
                del self.sites[name]
        self._keys.update(dict.fromkeys(names, key))
        for name, site in names.items():
            if self.sites.get(name) != site:
                self.sites[name] = site
                changed.add(name)
        if names:
            self._names_by_key[key] = tuple(names)
        return changed


def is_retired(site: Site, state: ConfigState) -> bool:
    """Return whether the site's app is retired or no longer exists."""
    if site.app_id is None:
        return False
    app = get_app(state, site.app_id)
    return not site.under_base if app is None else app.state is AppState.RETIRED


def _site_for_claim(claim: DomainClaim, base: str) -> Site:
    target = delegation_target(claim.token, base)
    if claim.proof is DomainProof.DELEGATION:
        return Site((claim.domain,), ChallengeType.DNS, claim.app_id, target)
    if claim.domain != proof_domain(claim.domain):
        return Site((claim.domain,), ChallengeType.DNS, claim.app_id, allowed_alias=target)
    return Site((claim.domain,), ChallengeType.HTTP, claim.app_id)
