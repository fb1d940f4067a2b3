"""Stored records for custom domain claims.

A check result is written only when it differs from the previous result, so each record holds the
claim's current state and the last result change for each cluster.
"""

from collections.abc import Callable, Iterator
from dataclasses import asdict, dataclass, replace
from typing import Annotated, Final

from pydantic import Field

from smartgw.base.codec import OPTIONAL, sorted_pairs, stored_as
from smartgw.base.hostnames import WILDCARD, is_hostname
from smartgw.control.api.models import AppId, Id, Model, checked_by
from smartgw.features.apps.domain_keys import DOMAINS, claim_of_key, domain_key
from smartgw.features.apps.going_back import keeps_other_tenant
from smartgw.features.apps.queries import (
    ROUTING,
    app_of_claim,
    app_tenant,
    apps_under_wildcards,
    get_app,
    name_holder,
    serving_app,
)
from smartgw.features.apps.records import APPS, Labels, app_key
from smartgw.features.domains.lifecycle import ENDED_STATES, SERVED, ClaimLifecycle, ClaimState
from smartgw.features.domains.proofs import DomainProof, ProofFailure, ProofFinding, ProofVerdict
from smartgw.routing.app_config import AppState
from smartgw.routing.table import domain_id
from smartgw.state.config_state import (
    ConfigState,
    Draft,
    Entry,
    GoingBack,
    Kept,
    LinkedKind,
    record_of,
)
from smartgw.state.effects import Effect
from smartgw.state.kinds import Kind, claims_of
from smartgw.state.lookups import BY_APP, BY_LABEL, Lookup

_BY_REDIRECT: Final = Lookup()
PROBERS: Final = "probers"
MAX_CLUSTERS: Final = 64
MAX_SEEN_CHARS: Final = 300
"""The maximum length of the unexpected value stored with a failed check."""
TOKEN_BYTES: Final = 20
MAX_LABELS: Final = 16

DomainLabels = Annotated[Labels, Field(max_length=MAX_LABELS)]
_Time = Annotated[float, Field(ge=0, lt=1 << 40)]
_Text = Annotated[str, Field(max_length=MAX_SEEN_CHARS)]


@dataclass(frozen=True, slots=True)
class ClusterCheck:
    """A cluster's check result as of its last change. `proof` is the deciding proof."""

    at: float
    proof: DomainProof
    finding: ProofFinding


class _StoredCheck(Model):
    """The stored form of a `ClusterCheck`, with the fields of its finding inlined."""

    at: _Time
    proof: DomainProof
    verdict: ProofVerdict
    reason: ProofFailure | None
    seen: _Text


def _check_domain(domain: str) -> None:
    if not is_hostname(domain.removeprefix(WILDCARD)):
        raise ValueError("must consist of lowercase A-labels")


def _check_redirect(target: str) -> None:
    if target and not is_hostname(target):
        raise ValueError("must consist of lowercase A-labels")


_Check = Annotated[
    ClusterCheck,
    stored_as(
        _StoredCheck,
        load=lambda stored: ClusterCheck(
            stored.at, stored.proof, ProofFinding(stored.verdict, stored.reason, stored.seen)
        ),
        dump=lambda check: _StoredCheck.model_construct(
            at=check.at, proof=check.proof, **asdict(check.finding)
        ),
    ),
]


@dataclass(frozen=True, slots=True)
class DomainClaim:
    """An app's claim to a domain.

    Attributes:
        domain: The domain, as returned by `names.canonical_domain`.
        token: The verification token. Cleared when the app is deleted.
        since: When the current state began, in Unix seconds.
        requested_at: When a check was last requested. The backoff restarts from this time.
        proof: The last successful proof.
        zone: The domain's DNS zone, if known.
        checks: Each cluster's latest check result, by cluster ID. It can include removed clusters,
            so read it through `checked_by_members`.
        taken: Whether another app has proven the domain and taken it over.
        mapped: False while the domain is only reserved. It never becomes false again.
        paused: Whether visitors are refused. The claim still holds the domain and its certificate.
        redirect_to: The app's domain to which visitors are sent, or empty.
        delegated: Whether it was added to an app with passwords by a caller who cannot change
            that app. Nobody can sign in there, unless the app lists the domain.
    """

    domain: Annotated[str, checked_by(_check_domain)]
    app_id: AppId
    token: Annotated[str, Field(pattern="^([a-z2-7]{32})?$")]
    state: ClaimState
    mapped: bool
    since: _Time
    requested_at: _Time
    proof: DomainProof | None = None
    zone: _Text = ""
    checks: Annotated[
        tuple[tuple[str, ClusterCheck], ...],
        sorted_pairs(Annotated[dict[Id, _Check], Field(max_length=MAX_CLUSTERS)]),
    ] = ()
    taken: bool = False
    labels: Annotated[tuple[tuple[str, str], ...], sorted_pairs(DomainLabels), OPTIONAL] = ()
    paused: Annotated[bool, OPTIONAL] = False
    redirect_to: Annotated[str, checked_by(_check_redirect), OPTIONAL] = ""
    delegated: Annotated[bool, OPTIONAL] = False

    @property
    def admits_visitors(self) -> bool:
        """Whether the domain is to be served once it is proven. The API calls this `mapped`."""
        return self.mapped and not self.paused

    @property
    def served(self) -> bool:
        """Whether the app holds the domain, so that no other app can."""
        return self.state in SERVED

    @property
    def has_ended(self) -> bool:
        """Whether the app no longer holds the domain or waits for it."""
        return self.state in ENDED_STATES

    @property
    def claims(self) -> tuple[str, ...]:
        """The names that this record holds exclusively."""
        return (self.domain,) if self.served else ()

    def is_proven_by(self, proof: DomainProof | None, value: str) -> bool:
        """Return whether a cluster's latest check found the record with this method and value."""
        return any(
            check.proof is proof
            and check.finding.verdict is ProofVerdict.PROVEN
            and check.finding.seen in ("", value)  # only a CNAME record can have several values
            for _, check in self.checks
        )

    @property
    def life(self) -> ClaimLifecycle:
        """The claim's lifecycle state, without the time of its next check."""
        return ClaimLifecycle(
            self.state, self.mapped, self.since, next_check=None, token=self.token, proof=self.proof
        )

    def checked_by_members(self, is_member: Callable[[str], bool]) -> DomainClaim:
        """Return the claim without the results of clusters that are not members."""
        checks = tuple((cluster, check) for cluster, check in self.checks if is_member(cluster))
        return self if len(checks) == len(self.checks) else replace(self, checks=checks)


@dataclass(frozen=True, slots=True)
class DomainProber:
    """A gateway that checks domains. It refreshes `at` (Unix seconds) every few hours.

    A cluster's gateways use these records to divide the daily checks among themselves.
    """

    cluster: Id
    gateway: Id
    at: _Time


def prober_key(cluster: str, gateway: str) -> str:
    """Return the key of a gateway that checks domains."""
    return f"{PROBERS}.{cluster}.{gateway}"


def get_claim(state: ConfigState, domain: str, app_id: str) -> DomainClaim | None:
    """Return an app's claim to a domain, or None."""
    return state.get(domain_key(domain, app_id), DomainClaim)


def _index_claim(draft: Draft, _key: str, old: Entry | None, new: Entry | None) -> None:
    old_claims, new_claims = claims_of(record_of(old)), claims_of(record_of(new))
    for domain in (*old_claims, *new_claims):
        draft.mark(ROUTING, domain_id(domain))
        if old_claims != new_claims and domain.startswith(WILDCARD):
            draft.mark_later(ROUTING, apps_under_wildcards, domain)


def _redirect_effects(state: ConfigState, target: DomainClaim, outcome: str) -> Iterator[Effect]:
    for claim in state.find(DomainClaim, _BY_REDIRECT, target.domain):
        if claim.app_id == target.app_id and claim.served and not claim.paused:
            message = f"{claim.domain} redirects to {target.domain}, so its visitors {outcome}"
            yield Effect(domain_key(claim.domain, claim.app_id), "notice", message)


def _claim_effects(before: ConfigState, after: ConfigState, key: str) -> Iterator[Effect]:
    old, new = before.get(key, DomainClaim), after.get(key, DomainClaim)
    if old is None or old.has_ended:
        return
    if get_app(after, old.app_id) is None:
        message = (
            f"domain {old.domain} is deleted with app {old.app_id}, which invalidates its DNS "
            "records"
        )
        yield Effect(key, "removed", message, needs_force=True)
    elif old.served and (new is None or not new.served):
        yield Effect(key, "removed", f"app {old.app_id} is no longer served as {old.domain}")
        yield from _redirect_effects(after, old, "will reach the app without a redirect")
    elif old.served and new is not None and new.paused and not old.paused:
        yield from _redirect_effects(after, old, "get an error too")


def _keep_paused(back: GoingBack, key: str) -> Iterator[Kept]:
    """Keep a domain paused, even if it has moved since, and out of another tenant's app."""
    old = back.older.get(key, DomainClaim)
    if old is None or old.paused or old.has_ended:
        return
    holder = name_holder(back.newest, old.domain) if old.served else None
    new = get_claim(back.newest, old.domain, holder or old.app_id)
    if new is not None and new.paused:
        paused = replace(old, mapped=True, paused=True)
        yield Kept(key, f"domain {old.domain} stays paused", {key: paused})
    elif (new is None or new.has_ended) and keeps_other_tenant(back, old.app_id):
        message = f"domain {old.domain} stays removed, because its app has another tenant"
        yield Kept(key, message, {key: back.newest.record(key)})


def _format_version(claim: DomainClaim) -> int:
    if claim.delegated:
        return 3
    return 2 if claim.paused or claim.redirect_to else 1


KINDS: Final = (
    LinkedKind(
        prefix=DOMAINS,
        model=DomainClaim,
        key=lambda claim: domain_key(claim.domain, claim.app_id),
        describe=lambda name: f"domain {bytes.fromhex(name.partition('.')[0]).decode()}",
        parent=lambda key: f"{APPS}.{key.rpartition('.')[2]}",
        references=lambda _, claim: (app_key(claim.app_id),),
        index=_index_claim,
        effects=_claim_effects,
        keep_closed=_keep_paused,
        version=3,
        version_of=_format_version,
        claims=lambda claim: claim.claims,
        claimant=app_of_claim,
        lookups={
            BY_LABEL: lambda claim: [*map("=".join, claim.labels)],
            BY_APP: lambda claim: (claim.app_id,),
            _BY_REDIRECT: lambda claim: (claim.redirect_to,) if claim.redirect_to else (),
        },
        listed=lambda _: True,
        quota="domains",
        path=lambda key: (
            None if (claim := claim_of_key(key)) is None else "domains/{1}/{0}".format(*claim)
        ),
    ),
    Kind(
        prefix=PROBERS,
        model=DomainProber,
        key=lambda prober: prober_key(prober.cluster, prober.gateway),
        versioned=False,
    ),
)


def suspended_holder(state: ConfigState, claim: DomainClaim) -> str | None:
    """Return the app serving a claim's domain if it is a suspended app of the same tenant."""
    app = get_app(state, serving_app(state, claim.domain) or "")
    if app is None or app.state is not AppState.SUSPENDED:
        return None
    return app.app_id if app.effective_tenant == app_tenant(state, claim.app_id) else None
