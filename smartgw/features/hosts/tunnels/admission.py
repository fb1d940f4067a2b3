"""Decides whether a gateway accepts a tunnel."""

from collections.abc import Mapping
from dataclasses import dataclass

from smartgw.features.hosts.tokens import EnrollmentToken
from smartgw.routing.tunnels import HandshakeNonce
from smartgw_hosts.protocol.addresses import parse_address
from smartgw_hosts.protocol.enrollment import Enrollment
from smartgw_hosts.protocol.messages import Description
from smartgw_hosts.shell import shell
from smartgw_hosts.tunnel.handshake import HandshakeReason, HandshakeRefused, TunnelHandshake


@dataclass(frozen=True, slots=True)
class TunnelTrust:
    """The inputs for authorizing a tunnel handshake. The mappings may be live views.

    Attributes:
        names: the lowercase hostnames and IP addresses at which this gateway may be dialed.
        enrollments: enrollments by host ID, or None if they have not been loaded yet.
        tokens: enrollment tokens by ID.
        can_store: whether new enrollments can be written to the shared state.
        verifier: whether the platform's verifier can approve hosts that are not enrolled.
    """

    cluster: str
    names: frozenset[str]
    enrollments: Mapping[str, Enrollment] | None
    tokens: Mapping[str, EnrollmentToken]
    can_store: bool
    verifier: bool = False

    def is_enrolled(self, handshake: TunnelHandshake) -> bool:
        """Return whether a handshake identifies an enrolled host and its key."""
        enrollment = (self.enrollments or {}).get(handshake.claims.host_id)
        return enrollment is not None and enrollment.key == handshake.description.key

    def has_valid_token(self, handshake: TunnelHandshake, wall: float) -> bool:
        """Return whether a handshake has a token that can enroll its host at `wall` (Unix time)."""
        try:
            _valid_token(handshake, self, wall)
        except HandshakeRefused:
            return False
        return True


@dataclass(frozen=True, slots=True)
class AcceptedTunnel:
    """An accepted tunnel.

    Attributes:
        apps: the announced apps that the host may serve.
        token: the token that enrolls the host, or None if it is already enrolled. The gateway
            stores the enrollment before it responds.
        unconfirmed: whether the verifier still has to approve the host and its apps.
    """

    handshake: TunnelHandshake
    apps: tuple[str, ...]
    token: EnrollmentToken | None = None
    unconfirmed: bool = False


def authorize_handshake(
    handshake: TunnelHandshake,
    nonce: HandshakeNonce | None,
    trust: TunnelTrust,
    now: float,
    wall: float,
) -> AcceptedTunnel:
    """Validate a handshake. Raises HandshakeRefused for the first failed check.

    Args:
        nonce: this connection's nonce, or None if the host did not request one.
        now: monotonic seconds.
        wall: Unix seconds.
    """
    claims, description = handshake.claims, handshake.description
    host_id = claims.host_id
    if nonce is None or not nonce.consume(handshake.nonce, now):
        raise HandshakeRefused(
            HandshakeReason.BAD_NONCE, "the nonce has expired or belongs to another connection"
        )
    if handshake.cluster != trust.cluster:
        raise HandshakeRefused(
            HandshakeReason.WRONG_CLUSTER, f"this gateway belongs to cluster {trust.cluster}"
        )
    # The names come from the shared state too, and a host gives up if its address is wrong.
    if trust.enrollments is None:
        raise HandshakeRefused(HandshakeReason.NOT_READY, "enrollments have not been loaded yet")
    dialed = parse_address(description.address).host
    if dialed not in trust.names:
        raise HandshakeRefused(
            HandshakeReason.WRONG_ADDRESS, f"{dialed} is not a name of this gateway"
        )
    enrollment = trust.enrollments.get(host_id)
    if enrollment is not None and enrollment.cluster != trust.cluster:
        enrollment = None
    issued = (handshake.token or "").partition(".")[0] in trust.tokens
    unconfirmed = enrollment is None and trust.verifier and not issued
    if unconfirmed:
        enrollment = Enrollment(host_id, description.key, trust.cluster, ("*",))
    if enrollment is None and handshake.token is None:
        raise not_enrolled()
    if enrollment is not None and enrollment.key != description.key:
        if not _shares_ephemeral_token(handshake, trust, enrollment):
            raise not_enrolled()
        enrollment = None  # the host joins again, which succeeds only if its predecessor is gone
    if not handshake.is_signed_by(description.key):
        detail = f"not signed by key {description.key.key_id} for this host and cluster"
        raise HandshakeRefused(HandshakeReason.BAD_SIGNATURE, detail)
    token = None
    if enrollment is None:
        token = _valid_token(handshake, trust, wall)
        enrollment = Enrollment(
            host_id, description.key, trust.cluster, token.apps, policy=token.policy
        )
    elif enrollment.expires is not None and enrollment.expires <= wall:
        raise HandshakeRefused(
            HandshakeReason.EXPIRED_ENROLLMENT, "the host's enrollment has expired"
        )
    _check_policy(handshake, trust, enrollment)
    return AcceptedTunnel(handshake, allowed_apps(enrollment, description), token, unconfirmed)


def allowed_apps(enrollment: Enrollment, description: Description) -> tuple[str, ...]:
    """Return the apps that a host may serve. Raises HandshakeRefused if there are none.

    An agent announces no apps. Its containers are checked when it lists them.
    """
    found = enrollment.allowed(description.apps)
    if not (found or description.agent):
        raise HandshakeRefused(
            HandshakeReason.APP_REFUSED, "the host is not allowed to serve any of its apps"
        )
    return found


def _check_policy(handshake: TunnelHandshake, trust: TunnelTrust, enrollment: Enrollment) -> None:
    """Raise HandshakeRefused if an earlier enrollment would hide the policy of a host's token."""
    token = _presented_token(handshake, trust)
    if token is None or token.policy in ("", enrollment.policy):
        return
    # The apps that a token names exactly got its policy when it was created.
    if any("*" in app or app not in token.apps for app in enrollment.apps):
        raise HandshakeRefused(
            HandshakeReason.OTHER_POLICY,
            f"the join token requires policy {token.policy}, but this host is already enrolled "
            "without it; to let it join again, run: "
            f"{shell(t'smartgw hosts revoke {enrollment.host_id}')}",
        )


def _presented_token(handshake: TunnelHandshake, trust: TunnelTrust) -> EnrollmentToken | None:
    """Return the token whose secret a handshake contains, or None."""
    token_id, _, secret = (handshake.token or "").partition(".")
    token = trust.tokens.get(token_id)
    return token if token is not None and token.matches(secret) else None


def _shares_ephemeral_token(
    handshake: TunnelHandshake, trust: TunnelTrust, enrollment: Enrollment
) -> bool:
    """Return whether a handshake contains the ephemeral token that created an enrollment."""
    token = _presented_token(handshake, trust)
    if token is None or not token.ephemeral:
        return False
    return (enrollment.host_id, enrollment.key) in token.hosts


def _valid_token(handshake: TunnelHandshake, trust: TunnelTrust, wall: float) -> EnrollmentToken:
    """Validate and return the token of a handshake. Raises HandshakeRefused."""
    token = _presented_token(handshake, trust)
    if token is None or not handshake.claims.host_id.startswith(token.prefix):
        raise not_enrolled()
    if handshake.description.key.key_id in token.revoked:
        raise host_revoked()
    if token.is_exhausted(wall) and not token.must_replace(handshake.claims.host_id, wall):
        raise token_exhausted()
    if not trust.can_store:
        raise HandshakeRefused(
            HandshakeReason.STATE_UNAVAILABLE, "the enrollment cannot be stored now"
        )
    return token


def not_enrolled() -> HandshakeRefused:
    """Return the single error used for unknown hosts, wrong keys and unknown tokens."""
    return HandshakeRefused(HandshakeReason.NOT_ENROLLED, "no such host is enrolled with this key")


def token_exhausted() -> HandshakeRefused:
    """Return the error for a token that has expired or has no uses left."""
    return HandshakeRefused(
        HandshakeReason.TOKEN_OVER, "the enrollment token is used up or has expired"
    )


def predecessor_connected() -> HandshakeRefused:
    """Return the error for a host that can join once a host of its ephemeral token is gone."""
    detail = (
        "connected hosts hold this host's ID or every use of its ephemeral token; stop one, or "
        "use another --id or a token with more --uses"
    )
    return HandshakeRefused(HandshakeReason.OVERLOADED, detail)


def host_revoked() -> HandshakeRefused:
    """Return the error for a revoked host that presents the token with which it had joined."""
    return HandshakeRefused(HandshakeReason.NOT_ENROLLED, "this host was revoked")
