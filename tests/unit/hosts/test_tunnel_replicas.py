"""Tests which gateway replicas a host dials, and when."""

from pathlib import Path

import pytest

from smartgw_hosts.tunnel.known_gateways import KnownGateways
from smartgw_hosts.tunnel.replicas import (
    MAX_MISSED_DIALS,
    RETIRED_SECONDS,
    TunnelPlan,
    read_replicas,
)

URL = "https://gw-2.example:8443"


def test_each_replica_gets_a_tunnel() -> None:
    """Replicas are dialed by their own URL, or else through the shared address."""
    plan = TunnelPlan()
    assert plan.start(0.0) == [None]
    assert plan.start(0.0) == []
    plan.connected.add("a")
    plan.dialed(None, 0.0, 0.5, useful=True)
    plan.record_replicas("a", {"a": None, "b": URL, "c": None})
    assert set(plan.start(0.0)) == {None, URL}
    plan.connected.add("b")
    plan.dialed(URL, 1.0, 0.5, useful=True)
    assert set(plan.missing()) == {"c"}
    # The dial reached a replica that has a tunnel, so it is repeated shortly.
    plan.dialed(None, 1.0, 0.5, useful=False)
    assert plan.pause(1.0) == pytest.approx(0.05)
    plan.connected.add("c")
    assert plan.pause(1.0) is None


def test_a_host_waits_for_the_first_list_before_it_dials_again() -> None:
    plan = TunnelPlan([URL])
    assert set(plan.start(0.0)) == {None, URL}
    plan.connected.add("a")
    plan.dialed(None, 0.0, 0.5, useful=True)
    plan.dialed(URL, 0.0, 0.5, useful=False)
    assert plan.pause(0.0) is None
    plan.record_replicas("a", {"a": URL, "b": None})
    assert plan.start(0.0) == [None]


def test_a_dial_has_a_connection_for_each_replica_at_its_url() -> None:
    """Replicas that have their tunnels count too, because they also accept connections."""
    plan = TunnelPlan()
    assert plan.connections(None) == 1
    plan.connected.add("a")
    plan.record_replicas("a", {"a": URL, "b": URL, "c": URL, "d": None, "e": None})
    assert (plan.connections(URL), plan.connections(None)) == (3, 2)
    plan.connected.add("d")
    plan.connected.add("e")
    assert plan.connections(None) == 1
    plan.record_replicas("a", {str(number): URL for number in range(1_000)})
    assert plan.connections(URL) == 64


def test_dials_back_off() -> None:
    """The jittered delay grows from 1 s to 2, 4 and at most 10 s."""
    plan = TunnelPlan()
    plan.start(0.0)
    plan.connected.add("a")
    plan.dialed(None, 0.0, 1.0, useful=True)
    plan.record_replicas("a", {"a": None})
    plan.ended("a", 0.0, 1.0, served=True)
    now, waits = 0.0, []
    for _ in range(7):
        wait = plan.pause(now)
        assert wait is not None
        waits.append(wait)
        now += wait
        assert plan.start(now) == [None]
        plan.failed(None, now, 1.0)
    assert waits == [1, 2, 4, 8, 10, 10, 10]


def test_unreachable_replica_is_reported() -> None:
    """A replica is reported after 20 consecutive dials miss it."""
    plan = TunnelPlan()
    plan.connected.add("a")
    plan.record_replicas("a", {"a": None, "b": None})
    for _ in range(MAX_MISSED_DIALS):
        assert not plan.unreached
        plan.record_reached({"a"})
    assert plan.unreached == {"b"}
    plan.record_reached({"a", "b"})
    assert not plan.unreached


@pytest.mark.parametrize("url", [None, URL])
def test_restarted_gateway_is_dialed_at_once(url: str | None) -> None:
    """A restarted gateway waits for hosts that had been backing off."""
    plan, now = TunnelPlan(), 0.0
    plan.connected.add("a")
    plan.record_replicas("a", {"a": "https://gw-1.example", "b": url})
    for _ in range(8):
        assert plan.start(now) == [url]
        plan.failed(url, now, 1.0)
        wait = plan.pause(now)
        assert wait is not None
        now += wait
    assert plan.start(now) == [url]
    plan.failed(url, now, 1.0)
    assert plan.start(now) == []
    plan.record_replicas("a", {"a": "https://gw-1.example", "c": url})
    assert plan.start(now) == [url]


def test_gateway_that_stops_during_a_renewal_is_dropped() -> None:
    """After its last tunnel closes, the host redials the shared address."""
    plan = TunnelPlan()
    plan.connected.add("a")
    plan.record_replicas("a", {"a": URL})
    plan.connected.clear()
    assert plan.missing() == {"a": URL}
    plan.forget("a")
    assert plan.start(0.0) == [None]


@pytest.mark.parametrize(
    "body", [b"[]", b"{}", b'{"replicas": [1]}', b'{"replicas": [{"id": "a", "url": "x"}]}']
)
def test_replica_list_is_parsed_strictly(body: bytes) -> None:
    """A malformed list changes nothing."""
    with pytest.raises(ValueError, match=r"."):
        read_replicas(body)
    assert read_replicas(
        b'{"replicas": [{"id": "a"}, {"id": "b", "url": "%b"}]}' % URL.encode()
    ) == {
        "a": None,
        "b": URL,
    }


def test_the_only_gateway_is_replaced() -> None:
    """A draining gateway lists no replicas, and its successor is connected first."""
    plan = TunnelPlan()
    plan.start(0.0)
    plan.connected.add("a")
    plan.dialed(None, 0.0, 1.0, useful=True)
    plan.record_replicas("a", {"a": None})
    assert plan.pause(0.0) is None
    plan.record_replicas("a", {})
    assert plan.start(1.0) == [None]
    plan.connected.add("b")
    plan.dialed(None, 1.0, 1.0, useful=True)
    plan.record_replicas("b", {"b": None})
    assert plan.pause(1.0) is None


def connected(replicas: dict[str, str | None], search: list[str] | None) -> TunnelPlan:
    """Return a plan with a tunnel to every replica, as listed by replica "a"."""
    plan = TunnelPlan()
    for replica in replicas:
        plan.connected.add(replica)
    plan.record_replicas("a", replicas, search)
    return plan


def longest_pause(plan: TunnelPlan) -> float:
    """Simulate many dials that reach a known replica, and return the last delay."""
    now = wait = 100.0
    for _ in range(MAX_MISSED_DIALS + 10):
        now += wait
        assert plan.start(now) == [None]
        plan.dialed(None, now, 1.0, useful=False)
        wait = plan.pause(now) or 0.0
    return wait


def test_a_search_backs_off_at_once_if_no_replica_is_missing() -> None:
    """Quick redials by every host would keep a restarted gateway overloaded."""
    plan = connected({"a": None}, search=[])
    now, waits = 0.0, []
    for _ in range(5):
        assert plan.start(now) == [None]
        plan.dialed(None, now, 1.0, useful=False)
        waits.append(plan.pause(now) or 0.0)
        now += waits[-1]
    assert waits == [1, 2, 4, 8, 10]


def test_a_search_continues_until_the_list_is_complete() -> None:
    """The search is slow unless a replica is known to be missing."""
    plan = connected({"a": None, "b": None}, search=[])
    assert longest_pause(plan) == 10
    assert not plan.search_failing
    plan.record_replicas("a", {"a": None}, [])
    assert plan.pause(1e6) == 0
    plan.ended("b", 0.0, 0.0, served=True)
    assert plan.search_failing
    assert plan.start(1e6) == [None]
    plan.dialed(None, 1e6, 1.0, useful=False)
    assert plan.pause(1e6) == 2
    plan.record_replicas("a", {"a": None})
    assert plan.pause(1e6) is None
    assert not plan.search_failing


def test_a_search_includes_a_gateway_that_left_within_a_day() -> None:
    """A search includes recently departed gateways, which may restart without NATS."""
    own_url = "https://gw-1.example:8443"
    plan = connected({"a": own_url}, search=[URL])
    plan.record_replicas("a", {"a": own_url})
    assert plan.start(0.0) == []
    assert plan.known_urls() == [own_url]
    plan.record_replicas("a", {"a": own_url}, [])
    assert set(plan.start(RETIRED_SECONDS - 1)) == {None, URL}
    plan.failed(URL, 0.0, 0.0)
    assert plan.start(RETIRED_SECONDS) == []


def test_stored_urls_belong_to_one_configuration(tmp_path: Path) -> None:
    """A host that joins another installation does not dial the old one."""
    path = tmp_path / "gateways"
    KnownGateways(path, ["https://one.example"]).save([URL])
    assert KnownGateways(path, ["https://one.example"]).urls == [URL]
    assert KnownGateways(path, ["https://other.example"]).urls == []
    path.write_text("[")
    assert KnownGateways(path, ["https://one.example"]).urls == []


def test_saving_learned_urls_follows_no_link(tmp_path: Path) -> None:
    victim = tmp_path / "victim"
    victim.write_text("intact")
    (tmp_path / "gateways.new").symlink_to(victim)
    KnownGateways(tmp_path / "gateways", []).save([URL])
    assert victim.read_text() == "intact"
    assert KnownGateways(tmp_path / "gateways", []).urls == [URL]
