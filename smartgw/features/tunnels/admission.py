"""Decides whether a gateway accepts a tunnel (contract 13.3)."""

from collections.abc import Mapping
from dataclasses import dataclass

from smartgw.features.hosts.tokens import EnrollmentToken
from smartgw.routing.tunnels import OpeningNonce
from smartgw_hosts.protocol.addresses import parse_address
from smartgw_hosts.protocol.enrollment import Enrollment
from smartgw_hosts.tunnel.opening import OpeningFault, OpeningRefused, TunnelOpening


@dataclass(frozen=True, slots=True)
class TunnelTrust:
    """What a gateway knows when it judges an opening. The mappings may be live views.

    Attributes:
        names: the hosts of the URLs by which it is dialed: names in lower case, or IP addresses.
        enrollments: by host id, None if none are known yet.
        boots: the newest boot of each host that has tunnels here.
        tokens: enrollment tokens by their id.
        can_store: the shared state takes new enrollments.
        verifier: the platform can confirm hosts without an enrollment.
    """

    cluster: str
    names: frozenset[str]
    enrollments: Mapping[str, Enrollment] | None
    boots: Mapping[str, int]
    tokens: Mapping[str, EnrollmentToken]
    can_store: bool
    verifier: bool = False

    def knows(self, opening: TunnelOpening) -> bool:
        """Return whether an opening names an enrolled host with its key (contract 13.12)."""
        enrollment = (self.enrollments or {}).get(opening.claims.host_id)
        return enrollment is not None and enrollment.key == opening.description.key

    def invites(self, opening: TunnelOpening, wall: float) -> bool:
        """Return whether an opening has a token that can enroll its host. `wall`: Unix seconds."""
        try:
            _valid_token(opening, self, wall)
        except OpeningRefused:
            return False
        return True


@dataclass(frozen=True, slots=True)
class Admission:
    """An accepted tunnel.

    Attributes:
        apps: the apps that the host may serve, of those that it named.
        token: the token that enrolls the host, None if it is enrolled. The gateway stores the
            enrollment before it answers.
        unconfirmed: the verifier decides about the host and its apps.
    """

    opening: TunnelOpening
    apps: tuple[str, ...]
    token: EnrollmentToken | None = None
    unconfirmed: bool = False


def judge(
    opening: TunnelOpening, nonce: OpeningNonce | None, trust: TunnelTrust, now: float, wall: float
) -> Admission:
    """Accept an opening. Raises OpeningRefused with the first fault in the order of 13.3.

    Args:
        nonce: that of this connection, None if the host did not ask for one.
        now: monotonic seconds.
        wall: Unix seconds.
    """
    claims, described = opening.claims, opening.description
    host_id = claims.host_id
    if nonce is None or not nonce.take(opening.nonce, now):
        raise OpeningRefused(OpeningFault.BAD_NONCE, "not a fresh nonce of this connection")
    if opening.cluster != trust.cluster:
        detail = f"this gateway is of cluster {trust.cluster}"
        raise OpeningRefused(OpeningFault.WRONG_CLUSTER, detail)
    dialed = parse_address(described.address).host
    if dialed not in trust.names:
        detail = f"{dialed} is no name of this gateway"
        raise OpeningRefused(OpeningFault.WRONG_ADDRESS, detail)
    if trust.enrollments is None:
        raise OpeningRefused(OpeningFault.NOT_READY, "no enrollments are known yet")
    enrollment = trust.enrollments.get(host_id)
    if enrollment is not None and enrollment.cluster != trust.cluster:
        enrollment = None
    issued = (opening.token or "").partition(".")[0] in trust.tokens
    unconfirmed = enrollment is None and trust.verifier and not issued
    if unconfirmed:
        enrollment = Enrollment(host_id, described.key, trust.cluster, ("*",))
    if enrollment is None and opening.token is None:
        raise not_enrolled()
    if enrollment is not None and enrollment.key != described.key:
        raise not_enrolled()
    if not opening.is_signed_by(described.key):
        detail = f"not signed by key {described.key.key_id} for this host and cluster"
        raise OpeningRefused(OpeningFault.BAD_SIGNATURE, detail)
    token = None
    if enrollment is None:
        token = _valid_token(opening, trust, wall)
        enrollment = Enrollment(host_id, described.key, trust.cluster, token.apps)
    elif enrollment.expires is not None and enrollment.expires <= wall:
        raise OpeningRefused(OpeningFault.EXPIRED_ENROLLMENT, "the host's enrollment is over")
    apps = allowed_apps(enrollment, described.apps)
    if not unconfirmed:
        check_boot(opening, trust.boots)
    return Admission(opening, apps, token, unconfirmed)


def check_boot(opening: TunnelOpening, boots: Mapping[str, int]) -> None:
    """Raise OpeningRefused if a newer process of the host has tunnels. `boots`: see `TunnelTrust`.

    Call it again after a wait. Who is unconfirmed may not learn this before.
    """
    if opening.claims.boot < boots.get(opening.claims.host_id, 0):
        detail = "a newer process of this host has tunnels here"
        raise OpeningRefused(OpeningFault.SUPERSEDED_BOOT, detail)


def allowed_apps(enrollment: Enrollment, apps: tuple[str, ...]) -> tuple[str, ...]:
    """Return those of a host's apps that it may serve. Raises OpeningRefused if there is none."""
    found = enrollment.allowed(apps)
    if not found:
        raise OpeningRefused(OpeningFault.APP_REFUSED, "the host may serve none of its apps")
    return found


def _valid_token(opening: TunnelOpening, trust: TunnelTrust, wall: float) -> EnrollmentToken:
    """Return the token of an opening. Raises OpeningRefused."""
    token_id, _, secret = (opening.token or "").partition(".")
    token = trust.tokens.get(token_id)
    if token is None or not token.matches(secret):
        raise not_enrolled()
    if not opening.claims.host_id.startswith(token.prefix):
        raise not_enrolled()
    if token.is_over(wall):
        raise token_over()
    if not trust.can_store:
        detail = "the enrollment cannot be stored now"
        raise OpeningRefused(OpeningFault.STATE_UNAVAILABLE, detail)
    return token


def not_enrolled() -> OpeningRefused:
    """Return the one answer for unknown hosts, other keys and unknown tokens."""
    return OpeningRefused(OpeningFault.NOT_ENROLLED, "no such host is enrolled with this key")


def token_over() -> OpeningRefused:
    """Return the answer for a token that has expired or has no uses left."""
    return OpeningRefused(OpeningFault.TOKEN_OVER, "the enrollment token is used up or too old")
