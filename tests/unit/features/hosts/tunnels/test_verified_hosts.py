"""Tests how long a platform verifier's approval remains valid."""

from dataclasses import replace

from smartgw.features.hosts.tunnels.joining import (
    FRESH_APPROVAL_SECONDS,
    STALE_APPROVAL_SECONDS,
    HostClaim,
    VerifiedHosts,
)
from smartgw.state.config_state import ConfigState
from smartgw_hosts.protocol.enrollment import Enrollment
from tests.support.gateways.gateway import identity_of

KEY = identity_of("pod-1").public_key
CLAIM = HostClaim("pod-1", KEY, "token")
ENROLLMENT = Enrollment("pod-1", KEY, "eu-1", ("shop",))


def confirmed() -> VerifiedHosts:
    hosts = VerifiedHosts(on_change=lambda _: None)
    hosts.confirm(CLAIM, ENROLLMENT, "default", 0.0)
    return hosts


def test_approval_is_cached() -> None:
    """An approval is cached for five minutes, or for an hour per key in an outage."""
    hosts, other = confirmed(), replace(CLAIM, token="another")
    assert hosts.is_approved(CLAIM, FRESH_APPROVAL_SECONDS - 1)
    assert not hosts.is_approved(CLAIM, FRESH_APPROVAL_SECONDS)
    assert not hosts.is_approved(other, 1.0)
    assert hosts.is_approved(other, STALE_APPROVAL_SECONDS - 1, unavailable=True)
    assert not hosts.is_approved(CLAIM, STALE_APPROVAL_SECONDS, unavailable=True)
    other_key_claim = replace(CLAIM, key=identity_of("pod-2").public_key)
    assert not hosts.is_approved(other_key_claim, 1.0, unavailable=True)


def test_connected_host_is_reverified() -> None:
    """Hosts are rechecked every five minutes, or sooner after no reply."""
    hosts, connected = confirmed(), {"pod-1"}
    assert hosts.due(connected, FRESH_APPROVAL_SECONDS - 1) == []
    assert hosts.due(connected, FRESH_APPROVAL_SECONDS) == [CLAIM]
    assert hosts.due(connected, FRESH_APPROVAL_SECONDS + 1) == []
    assert hosts.due(connected, 2 * STALE_APPROVAL_SECONDS) == [CLAIM]
    assert hosts.enrollment("pod-1", ConfigState()) == ENROLLMENT
    hosts.deny(replace(CLAIM, token="another"))
    assert hosts.enrollment("pod-1", ConfigState()) == ENROLLMENT
    hosts.deny(CLAIM)
    assert hosts.enrollment("pod-1", ConfigState()) is None


def test_every_possible_change_of_an_enrollment_is_reported() -> None:
    changed: list[str] = []
    hosts = VerifiedHosts(changed.append)
    hosts.confirm(CLAIM, ENROLLMENT, "default", 0.0)
    hosts.invalidate(["unrelated"])
    assert changed == ["pod-1"]
    hosts.invalidate(ENROLLMENT.apps[:1])
    hosts.invalidate()
    hosts.deny(CLAIM)
    hosts.invalidate(ENROLLMENT.apps)
    assert changed == ["pod-1"] * 4


def test_disconnected_host_is_forgotten() -> None:
    """The entry is removed once its one-hour approval has expired."""
    hosts = confirmed()
    assert hosts.due((), STALE_APPROVAL_SECONDS - 1) == []
    assert len(hosts) == 1
    assert hosts.due((), STALE_APPROVAL_SECONDS) == []
    assert len(hosts) == 0
