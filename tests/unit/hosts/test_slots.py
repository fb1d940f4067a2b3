"""Tests that a connection flood cannot lock a gateway out of a host."""

import pytest

from smartgw_hosts.sidecar.server import ConnectionSlots

IDLE = "idle".__eq__


def test_an_address_that_has_challenges_answered_keeps_no_gateway_out() -> None:
    """3.11: anyone can send a challenge, so the busiest address loses an idle connection."""
    places: ConnectionSlots[str] = ConnectionSlots(4, lambda one: one != "a0")
    for one in ("g0", "a0", "a1", "a2"):
        assert places.enter(one, one[0]) == (True, None)
        assert places.opened(one, proven=True)
    assert places.enter("g1", "g") == (True, "a1")
    assert places.opened("g1", proven=True)
    assert sorted(places.all()) == ["a0", "a2", "g0", "g1"]


def test_a_crowd_that_says_nothing_gives_way() -> None:
    """3.11: unidentified connections are evicted oldest first."""
    places: ConnectionSlots[str] = ConnectionSlots(8, IDLE)
    for number in range(8):
        assert places.enter(f"c{number}", f"a{number}") == (True, None)
    assert places.enter("g", "gateway") == (True, "c0")
    assert places.opened("g", proven=True)
    assert not places.opened("c0", proven=True), "it has gone"
    assert places.enter("d", "b") == (True, "c1")
    assert len(places) == 8
    assert sorted(places.all()) == ["c2", "c3", "c4", "c5", "c6", "c7", "d", "g"]


def test_half_of_the_places_are_for_those_who_open_with_a_challenge() -> None:
    """3.11: half of the slots are reserved for challenges."""
    places: ConnectionSlots[str] = ConnectionSlots(8, IDLE)
    for number in range(5):
        places.enter(f"c{number}", f"a{number}")
    assert [places.opened(f"c{number}", proven=False) for number in range(5)] == [True] * 4 + [
        False
    ]
    places.leave("c4")
    for number in range(4):
        assert places.enter(f"g{number}", "gateway") == (True, None)
        assert places.opened(f"g{number}", proven=True)
    assert places.enter("one too many", "gateway") == (False, None)
    places.leave("c0")
    assert places.enter("the next", "gateway") == (True, None)
    assert places.opened("the next", proven=False)


def test_an_address_holds_a_quarter() -> None:
    """3.11: one address can hold at most a quarter of the unidentified connections."""
    places: ConnectionSlots[str] = ConnectionSlots(8, IDLE)
    assert places.enter("c0", "a") == (True, None)
    assert places.enter("c1", "a") == (True, None)
    assert places.enter("c2", "a") == (False, None)
    assert places.opened("c0", proven=False)
    assert places.enter("c2", "a") == (False, None)
    assert places.opened("c1", proven=True), "it counts no more"
    assert places.enter("c2", "a") == (True, None)
    places.leave("c0")
    places.leave("c0")
    assert places.enter("c3", "a") == (True, None)
    assert places.enter("c4", "a") == (False, None)


@pytest.mark.parametrize("proven", [True, False])
def test_only_the_opening_counts(proven: bool) -> None:
    """3.11: a connection's first request classifies it permanently."""
    places: ConnectionSlots[str] = ConnectionSlots(2, IDLE)
    places.enter("c", "a")
    assert places.opened("c", proven=proven)
    assert places.opened("c", proven=not proven)
    assert places.enter("d", "a")[0] is proven
