"""Tracks the NATS users of hosts, and revokes those whose enrollment has ended.

Comparing users with enrollments covers every way in which an enrollment can end, including its
expiry and a restore.
"""

from dataclasses import replace
from itertools import islice
from typing import Final

from smartgw.features.gateways.records import INSTALLATION_KEY, NATS_USERS, Installation, NatsUser
from smartgw.features.hosts.records import TOKENS, binding_enrollment, enrollment_key
from smartgw.features.hosts.tokens import EnrollmentToken
from smartgw.state.config_state import ConfigState, StateChange
from smartgw_hosts.tunnel.handshake import HandshakeReason, HandshakeRefused

MAX_REVOKED: Final = 500
"""The number of users that are revoked by name. It exceeds the hosts of one join token."""


def registration(state: ConfigState, user: NatsUser) -> StateChange:
    """Return the change that records a host's NATS user.

    Raises:
        HandshakeRefused: The host has another user, or the user belongs to another host. A host
            could otherwise flood the revocation list, or put another host's user on it.
    """
    for other in state.listed_records(NATS_USERS.prefix, NatsUser):
        is_same_host = other.host_id == user.host_id and replace(other, key=user.key) == user
        if is_same_host != (other.key == user.key):
            detail = "a host must always use the same nats_user, and no other host may use it"
            raise HandshakeRefused(HandshakeReason.BAD_KEY, detail)
    return {NATS_USERS.key(user): user}


def revocation(state: ConfigState, now: float) -> StateChange:
    """Return the change that revokes the users of hosts not enrolled at Unix time `now`."""
    installation = state.get(INSTALLATION_KEY, Installation)
    if installation is None or not state.listed(NATS_USERS.prefix):
        return {}
    joined = {
        (token.cluster, host_id, key.text)
        for token in state.listed_records(TOKENS, EnrollmentToken)
        for host_id, key in token.hosts
    }

    def is_enrolled(user: NatsUser) -> bool:
        own = binding_enrollment(state, enrollment_key(user.cluster, user.host_id))
        if own is None:
            return (user.cluster, user.host_id, user.host_key) in joined
        return own.key.text == user.host_key and (own.expires is None or now < own.expires)

    users = state.listed_records(NATS_USERS.prefix, NatsUser)
    ended = list(islice((user for user in users if not is_enrolled(user)), MAX_REVOKED))
    if not ended:
        return {}
    revoked = (*installation.revoked_users, *(user.key for user in ended))
    installation = replace(
        installation,
        revoked_users=revoked[-MAX_REVOKED:],
        revocation_count=installation.revocation_count + len(ended),
    )
    return {**dict.fromkeys(map(NATS_USERS.key, ended)), INSTALLATION_KEY: installation}
