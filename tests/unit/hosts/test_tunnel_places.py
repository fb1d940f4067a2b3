"""places.py: which gateway processes a host dials, and when."""

import pytest

from smartgw_hosts.tunnel.places import MOST_UNMET, TunnelPlan, read_places

URL = "https://gw-2.example:8443"


def test_each_place_gets_its_tunnels() -> None:
    """13.6: by its own URL, else by the common address until step a has named every place."""
    plan = TunnelPlan(2)
    assert plan.start(0.0) == [None]
    assert plan.start(0.0) == []
    plan.opened("a")
    plan.dialled(None, 0.0, 0.5, useful=True)
    plan.told("a", {"a": None, "b": URL, "c": None})
    assert set(plan.start(0.0)) == {None, URL}
    for place, target in (("a", None), ("b", URL)):
        plan.opened(place)
        plan.dialled(target, 1.0, 0.5, useful=True)
    assert set(plan.missing()) == {"b", "c"}
    plan.opened("b")
    assert plan.start(1.0) == [None]
    # It met a place that has enough: again at once, then soon.
    plan.dialled(None, 1.0, 0.5, useful=False)
    assert plan.start(1.0) == [None]
    plan.dialled(None, 1.0, 0.5, useful=False)
    assert plan.pause(1.0) == pytest.approx(0.1)
    for _ in range(2):
        plan.opened("c")
    assert plan.pause(1.0) is None


def test_dials_become_rarer() -> None:
    """13.7: at a random moment of the next second, then of 2, 4 and up to 30 s."""
    plan = TunnelPlan(1)
    plan.start(0.0)
    plan.opened("a")
    plan.dialled(None, 0.0, 1.0, useful=True)
    plan.told("a", {"a": None})
    plan.ended("a", 0.0, 1.0, served=True)
    now, waits = 0.0, []
    for _ in range(7):
        wait = plan.pause(now)
        assert wait is not None
        waits.append(wait)
        now += wait
        assert plan.start(now) == [None]
        plan.failed(None, now, 1.0)
    assert waits == [1, 2, 4, 8, 16, 30, 30]


def test_a_place_that_no_dial_meets_is_reported() -> None:
    """13.6: after 20 dials in a row."""
    plan = TunnelPlan(1)
    plan.opened("a")
    plan.told("a", {"a": None, "b": None})
    for _ in range(MOST_UNMET):
        assert not plan.unmet
        plan.met("a")
    assert plan.unmet == {"b"}
    plan.met("b")
    assert not plan.unmet


@pytest.mark.parametrize("url", [None, URL])
def test_a_gateway_that_starts_anew_is_dialled_at_once(url: str | None) -> None:
    """13.6: it waits for its hosts, which have dialled its predecessor in vain."""
    plan, now = TunnelPlan(1), 0.0
    plan.opened("a")
    plan.told("a", {"a": "https://gw-1.example", "b": url})
    for _ in range(8):
        assert plan.start(now) == [url]
        plan.failed(url, now, 1.0)
        wait = plan.pause(now)
        assert wait is not None
        now += wait
    assert plan.start(now) == [url]
    plan.failed(url, now, 1.0)
    assert plan.start(now) == []
    plan.told("a", {"a": "https://gw-1.example", "c": url})
    assert plan.start(now) == [url]


def test_a_gateway_that_ends_during_a_renewal_is_dialled_no_more() -> None:
    """13.6: when its last old tunnel has ended, the host asks the common address anew."""
    plan = TunnelPlan(1)
    plan.opened("a")
    plan.told("a", {"a": URL})
    plan.renew()
    assert plan.missing() == {"a": URL}
    plan.forget("a")
    assert plan.start(0.0) == [None]


@pytest.mark.parametrize(
    "body", [b"[]", b"{}", b'{"places": [1]}', b'{"places": [{"id": "a", "url": "x"}]}']
)
def test_places_are_read_strictly(body: bytes) -> None:
    """13.6: a malformed list changes nothing."""
    with pytest.raises(ValueError, match=r"."):
        read_places(body)
    assert read_places(b'{"places": [{"id": "a"}, {"id": "b", "url": "%b"}]}' % URL.encode()) == {
        "a": None,
        "b": URL,
    }


def test_the_only_gateway_is_replaced() -> None:
    """13.11: one that drains names no place. Its successor gets tunnels before its own end."""
    plan = TunnelPlan(1)
    plan.start(0.0)
    plan.opened("a")
    plan.dialled(None, 0.0, 1.0, useful=True)
    plan.told("a", {"a": None})
    assert plan.pause(0.0) is None
    plan.told("a", {})
    assert plan.start(1.0) == [None]
    plan.opened("b")
    plan.dialled(None, 1.0, 1.0, useful=True)
    plan.told("b", {"b": None})
    assert plan.pause(1.0) is None
