"""Tests that a connection flood cannot lock a gateway out of a host."""

import pytest

from smartgw_hosts.sidecar.server import ConnectionSlots

IDLE = "idle".__eq__


def test_challenge_flood_does_not_lock_out_a_gateway() -> None:
    """Anyone can send a challenge, so the busiest address loses an idle connection."""
    slots: ConnectionSlots[str] = ConnectionSlots(4, lambda connection: connection != "a0")
    for connection in ("g0", "a0", "a1", "a2"):
        assert slots.enter(connection, connection[0]) == (True, None)
        assert slots.opened(connection, proven=True)
    assert slots.enter("g1", "g") == (True, "a1")
    assert slots.opened("g1", proven=True)
    assert sorted(slots.all()) == ["a0", "a2", "g0", "g1"]


def test_silent_connections_are_evicted() -> None:
    """Unidentified connections are evicted oldest first."""
    slots: ConnectionSlots[str] = ConnectionSlots(8, IDLE)
    for number in range(8):
        assert slots.enter(f"c{number}", f"a{number}") == (True, None)
    assert slots.enter("g", "gateway") == (True, "c0")
    assert slots.opened("g", proven=True)
    assert not slots.opened("c0", proven=True), "it has gone"
    assert slots.enter("d", "b") == (True, "c1")
    assert len(slots) == 8
    assert sorted(slots.all()) == ["c2", "c3", "c4", "c5", "c6", "c7", "d", "g"]


def test_half_of_the_slots_are_reserved_for_challenges() -> None:
    """Half of the slots are reserved for challenges."""
    slots: ConnectionSlots[str] = ConnectionSlots(8, IDLE)
    for number in range(5):
        slots.enter(f"c{number}", f"a{number}")
    assert [slots.opened(f"c{number}", proven=False) for number in range(5)] == [True] * 4 + [False]
    slots.leave("c4")
    for number in range(4):
        assert slots.enter(f"g{number}", "gateway") == (True, None)
        assert slots.opened(f"g{number}", proven=True)
    assert slots.enter("one too many", "gateway") == (False, None)
    slots.leave("c0")
    assert slots.enter("the next", "gateway") == (True, None)
    assert slots.opened("the next", proven=False)


def test_an_address_holds_a_quarter() -> None:
    """One address can hold at most a quarter of the unidentified connections."""
    slots: ConnectionSlots[str] = ConnectionSlots(8, IDLE)
    assert slots.enter("c0", "a") == (True, None)
    assert slots.enter("c1", "a") == (True, None)
    assert slots.enter("c2", "a") == (False, None)
    assert slots.opened("c0", proven=False)
    assert slots.enter("c2", "a") == (False, None)
    assert slots.opened("c1", proven=True), "it counts no more"
    assert slots.enter("c2", "a") == (True, None)
    slots.leave("c0")
    slots.leave("c0")
    assert slots.enter("c3", "a") == (True, None)
    assert slots.enter("c4", "a") == (False, None)


@pytest.mark.parametrize("proven", [True, False])
def test_only_the_first_request_counts(proven: bool) -> None:
    """A connection's first request classifies it permanently."""
    slots: ConnectionSlots[str] = ConnectionSlots(2, IDLE)
    slots.enter("c", "a")
    assert slots.opened("c", proven=proven)
    assert slots.opened("c", proven=not proven)
    assert slots.enter("d", "a")[0] is proven
