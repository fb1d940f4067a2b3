"""Tests how long a platform verifier's approval remains valid (contract 13.5)."""

from dataclasses import replace

from smartgw.features.tunnels.joining import FRESH_SECONDS, KEPT_SECONDS, HostClaim, VerifiedHosts
from smartgw_hosts.protocol.enrollment import Enrollment
from tests.support.gateway import identity_of

KEY = identity_of("pod-1").public_key
CLAIM = HostClaim("pod-1", KEY, "token")
ENROLLMENT = Enrollment("pod-1", KEY, "eu-1", ("shop",))


def confirmed() -> VerifiedHosts:
    hosts = VerifiedHosts()
    hosts.confirm(CLAIM, ENROLLMENT, 0.0)
    return hosts


def test_a_yes_opens_tunnels_for_five_minutes_and_longer_while_nobody_answers() -> None:
    """13.5: it lasts five minutes for a key and token, or an hour for the key in an outage."""
    hosts, other = confirmed(), replace(CLAIM, token="another")
    assert hosts.counts(CLAIM, FRESH_SECONDS - 1)
    assert not hosts.counts(CLAIM, FRESH_SECONDS)
    assert not hosts.counts(other, 1.0)
    assert hosts.counts(other, KEPT_SECONDS - 1, away=True)
    assert not hosts.counts(CLAIM, KEPT_SECONDS, away=True)
    stranger = replace(CLAIM, key=identity_of("pod-2").public_key)
    assert not hosts.counts(stranger, 1.0, away=True)


def test_it_is_asked_again_while_a_tunnel_stands() -> None:
    """13.5: hosts are rechecked every five minutes, or sooner after no reply."""
    hosts, standing = confirmed(), {"pod-1"}
    assert hosts.due(standing, FRESH_SECONDS - 1) == []
    assert hosts.due(standing, FRESH_SECONDS) == [CLAIM]
    assert hosts.due(standing, FRESH_SECONDS + 1) == []
    assert hosts.due(standing, 2 * KEPT_SECONDS) == [CLAIM]
    assert hosts.enrollment("pod-1") == ENROLLMENT
    hosts.deny(replace(CLAIM, token="another"))
    assert hosts.enrollment("pod-1") == ENROLLMENT
    hosts.deny(CLAIM)
    assert hosts.enrollment("pod-1") is None


def test_a_host_that_has_gone_is_forgotten() -> None:
    """13.5: the entry is removed once its one-hour approval has expired."""
    hosts = confirmed()
    assert hosts.due((), KEPT_SECONDS - 1) == []
    assert len(hosts) == 1
    assert hosts.due((), KEPT_SECONDS) == []
    assert len(hosts) == 0
