"""The stored claims to custom domains (contract 7.4).

A check without a new result is not written. So a record has the present state, and the last new
result of each cluster.
"""

from collections.abc import Iterator, Mapping, Set
from dataclasses import dataclass
from typing import Any, Final

from smartgw.base.hostnames import WILDCARD, is_hostname
from smartgw.features.apps.queries import ROUTING, app_of_claim, apps_below
from smartgw.features.apps.records import APPS, app_key
from smartgw.features.domains.lifecycle import SERVED, ClaimState, Life
from smartgw.features.domains.proofs import DomainProof, ProofFault, ProofFinding, ProofVerdict
from smartgw.routing.table import domain_id
from smartgw.state.desired import Desired, Draft, Entry, record_of
from smartgw.state.kinds import Kind, claims_of
from smartgw_hosts.protocol.ids import check_app_id, check_id
from smartgw_hosts.protocol.strict_json import check_members

DOMAINS: Final = "domains"
PROBERS: Final = "probers"
MAX_CLUSTERS: Final = 64
MAX_SEEN: Final = 300
"""Characters of what a look has found in place of a proof."""
_TOKEN_CHARACTERS: Final = frozenset("abcdefghijklmnopqrstuvwxyz234567")
TOKEN_BYTES: Final = 20
_MEMBERS = frozenset(
    ("v", "domain", "app_id", "token", "state", "mapped", "since", "asked", "proof", "zone")
) | {"looks", "taken"}
_PROBER_MEMBERS = frozenset(("v", "cluster", "gateway", "at"))
_LOOK_MEMBERS = frozenset(("at", "proof", "verdict", "reason", "seen"))


@dataclass(frozen=True, slots=True)
class Look:
    """The last new result of a cluster's checks. `proof` is the decisive one."""

    at: float
    proof: DomainProof
    finding: ProofFinding


@dataclass(frozen=True, slots=True)
class DomainClaim:
    """An app's claim to a domain.

    Attributes:
        domain: in the form of `names.canonical_domain`.
        token: empty after the app is deleted, so that a later claim gets a new one.
        since: start of the state, Unix seconds.
        asked: when a check was last requested. The intervals between checks start again then.
        proof: the last successful proof.
        zone: the domain's DNS zone, if known.
        looks: the last new result of each cluster by its id.
        taken: another app has proven the domain and took it over.
    """

    domain: str
    app_id: str
    token: str
    state: ClaimState
    mapped: bool
    since: float
    asked: float
    proof: DomainProof | None = None
    zone: str = ""
    looks: tuple[tuple[str, Look], ...] = ()
    taken: bool = False

    @property
    def served(self) -> bool:
        """Whether the app holds the domain, so that no other app can."""
        return self.state in SERVED

    @property
    def claims(self) -> tuple[str, ...]:
        """The unique names of this record."""
        return (self.domain,) if self.served else ()

    @property
    def life(self) -> Life:
        """Return the claim as a `Life`, without the time of its next check."""
        return Life(
            self.state, self.mapped, self.since, next_look=None, token=self.token, proof=self.proof
        )


@dataclass(frozen=True, slots=True)
class DomainProber:
    """A gateway that checks domains. It renews this record every few hours, `at` Unix seconds.

    The gateways of a cluster divide the daily checks by these records.
    """

    cluster: str
    gateway: str
    at: float


def prober_key(cluster: str, gateway: str) -> str:
    """Return the key of a gateway that checks domains."""
    return f"{PROBERS}.{cluster}.{gateway}"


def prober_members(prober: DomainProber) -> dict[str, Any]:
    """Return the stored members, without the version."""
    return {"cluster": prober.cluster, "gateway": prober.gateway, "at": prober.at}


def prober_of(members: Mapping[str, Any]) -> DomainProber:
    """Parse the result of `prober_members`. Raises ValueError."""
    check_members(members, _PROBER_MEMBERS)
    return DomainProber(
        check_id("cluster", members["cluster"]),
        check_id("gateway", members["gateway"]),
        _time(members, "at"),
    )


def domain_key(domain: str, app_id: str) -> str:
    """Return the key of a claim, with both parts in hex, because NATS subjects allow few
    characters.
    """
    return f"{DOMAINS}.{domain.encode().hex()}.{app_id.encode().hex()}"


def claim_of_key(key: str) -> tuple[str, str] | None:
    """Return the domain and the app of a key from `domain_key`, or None for any other key."""
    kind, *names = key.split(".")
    if kind != DOMAINS:
        return None
    try:
        domain, app_id = (bytes.fromhex(name).decode() for name in names)
    except ValueError:
        return None
    return domain, app_id


def claim_members(claim: DomainClaim) -> dict[str, Any]:
    """Return the stored members, without the version."""
    return {
        "domain": claim.domain,
        "app_id": claim.app_id,
        "token": claim.token,
        "state": claim.state.value,
        "mapped": claim.mapped,
        "since": claim.since,
        "asked": claim.asked,
        "proof": None if claim.proof is None else claim.proof.value,
        "zone": claim.zone,
        "looks": {
            cluster: {
                "at": look.at,
                "proof": look.proof.value,
                "verdict": look.finding.verdict.value,
                "reason": None if look.finding.reason is None else look.finding.reason.value,
                "seen": look.finding.seen,
            }
            for cluster, look in claim.looks
        },
        "taken": claim.taken,
    }


def claim_of(members: Mapping[str, Any]) -> DomainClaim:
    """Parse the result of `claim_members`. Raises ValueError."""
    check_members(members, _MEMBERS)
    domain, token, zone = (_text(members, name) for name in ("domain", "token", "zone"))
    if not is_hostname(domain.removeprefix(WILDCARD)):
        raise ValueError("domain: must be A-labels in lower case")
    if token and not (len(token) == 32 and _TOKEN_CHARACTERS.issuperset(token)):
        raise ValueError("token: must be 32 characters of base32 in lower case, or empty")
    if type(members["mapped"]) is not bool or type(members["taken"]) is not bool:
        raise ValueError("mapped, taken: must be true or false")
    looks = members["looks"]
    if not isinstance(looks, dict) or len(looks) > MAX_CLUSTERS:
        raise ValueError(f"looks: must be an object with {MAX_CLUSTERS} clusters at most")
    proof = members["proof"]
    return DomainClaim(
        domain,
        app_id=check_app_id(members["app_id"]),
        token=token,
        state=ClaimState(_text(members, "state")),
        mapped=members["mapped"],
        since=_time(members, "since"),
        asked=_time(members, "asked"),
        proof=None if proof is None else DomainProof(proof),
        zone=zone,
        looks=tuple(
            sorted((check_id("cluster", name), _look(look)) for name, look in looks.items())
        ),
        taken=members["taken"],
    )


def _look(members: object) -> Look:
    if not isinstance(members, dict):
        raise ValueError("looks: must hold objects")
    check_members(members, _LOOK_MEMBERS)
    reason = members["reason"]
    finding = ProofFinding(
        ProofVerdict(_text(members, "verdict")),
        None if reason is None else ProofFault(reason),
        _text(members, "seen"),
    )
    return Look(_time(members, "at"), DomainProof(_text(members, "proof")), finding)


def _text(members: Mapping[str, Any], name: str) -> str:
    value = members[name]
    if not isinstance(value, str) or len(value) > MAX_SEEN:
        raise ValueError(f"{name}: must be text of {MAX_SEEN} characters at most")
    return value


def _time(members: Mapping[str, Any], name: str) -> float:
    value = members[name]
    if type(value) not in (int, float) or not 0 <= value < 1 << 40:
        raise ValueError(f"{name}: must be Unix seconds")
    return float(value)


def get_claim(desired: Desired, domain: str, app_id: str) -> DomainClaim | None:
    """Return the claim of an app to a domain, or None."""
    return desired.get(domain_key(domain, app_id), DomainClaim)


def _index_claim(draft: Draft, _key: str, old: Entry | None, new: Entry | None) -> None:
    had, has = claims_of(record_of(old)), claims_of(record_of(new))
    for domain in (*had, *has):
        draft.mark(ROUTING, domain_id(domain))
        if had != has and domain.startswith(WILDCARD):
            draft.mark_later(ROUTING, _below_wildcards, domain)


def _below_wildcards(desired: Desired, wildcards: Set[str]) -> Iterator[str]:
    return apps_below(desired, wildcards.__contains__)


KINDS: Final = (
    Kind(
        prefix=DOMAINS,
        model=DomainClaim,
        key=lambda claim: domain_key(claim.domain, claim.app_id),
        read=claim_of,
        write=claim_members,
        describe=lambda name: f"domain {bytes.fromhex(name.partition('.')[0]).decode()}",
        parent=lambda key: f"{APPS}.{key.rpartition('.')[2]}",
        references=lambda _, claim: (app_key(claim.app_id),),
        index=_index_claim,
        claims=lambda claim: claim.claims,
        claimant=app_of_claim,
        baseline=True,
    ),
    Kind(
        prefix=PROBERS,
        model=DomainProber,
        key=lambda prober: prober_key(prober.cluster, prober.gateway),
        read=prober_of,
        write=prober_members,
        versioned=False,
        baseline=True,
    ),
)
