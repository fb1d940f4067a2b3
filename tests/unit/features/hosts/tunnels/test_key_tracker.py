"""Which hosts count as having the cluster's keys."""

import time
from unittest.mock import Mock

import pytest

from smartgw.features.hosts.dialed import TunneledHosts
from smartgw.features.hosts.registry.pool import Pool
from smartgw.features.hosts.tunnels import keys
from smartgw.features.hosts.tunnels.keys import KeyTracker, PinState, ReportedPins
from smartgw_hosts.protocol.enrollment import Enrollment
from tests.support.gateways.gateway import identity_of

OLD, NEW, HOST_KEY = (identity_of(name).public_key for name in ("old", "new", "host"))


@pytest.fixture
def tracker(monkeypatch: pytest.MonkeyPatch) -> KeyTracker:
    """The tracker of a cluster that is rotating its key, and has one enrolled host."""
    monkeypatch.setattr(keys, "load_cluster_identity", lambda _: identity_of("old"))
    pool = Pool("eu-1")
    pool.enroll([Enrollment("gpu-7", HOST_KEY, "eu-1", ("*",))], time.monotonic(), time.time())
    gateway = Mock(settings=Mock(cluster="eu-1"), view=Mock(own_keys=(NEW, OLD)))
    gateway.extensions.members_of.return_value = ()
    return KeyTracker(gateway, pool, TunneledHosts(2.0, 300.0))


def states(tracker: KeyTracker) -> dict[str, PinState]:
    return {host.host_id: host.state for host in tracker.host_pins()}


def test_the_key_in_use_comes_first(tracker: KeyTracker) -> None:
    assert tracker.cluster_keys == (OLD, NEW)


def test_a_host_is_at_risk_until_it_reports_both_keys(tracker: KeyTracker) -> None:
    assert states(tracker) == {"gpu-7": PinState.UNKNOWN}
    tracker.remember("gpu-7", ReportedPins(HOST_KEY, (OLD,), enrolled=True))
    assert states(tracker) == {"gpu-7": PinState.MISSING_KEY}
    (finding,) = tracker.findings()
    assert finding.facts["why"] == "these hosts have not confirmed both keys: gpu-7"
    tracker.remember("gpu-7", ReportedPins(HOST_KEY, (OLD, NEW), enrolled=True))
    assert states(tracker) == {"gpu-7": PinState.READY}
    assert not list(tracker.findings())


def test_a_report_from_a_former_holder_of_the_id_does_not_count(tracker: KeyTracker) -> None:
    former = identity_of("former").public_key
    tracker.remember("gpu-7", ReportedPins(former, (OLD, NEW), enrolled=True))
    assert states(tracker) == {"gpu-7": PinState.UNKNOWN}


def test_the_oldest_report_is_forgotten_first(
    tracker: KeyTracker, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(keys, "_MAX_REMEMBERED", 2)
    for host_id in ("a", "b", "a", "c"):
        tracker.remember(host_id, ReportedPins(HOST_KEY, (OLD,), enrolled=False))
    assert list(states(tracker)) == ["a", "c", "gpu-7"]
