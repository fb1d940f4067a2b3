"""The choice of a cluster's primary Valkey."""

from types import SimpleNamespace
from typing import cast

from smartgw.features.gateways.records import Machine
from smartgw.machine.supervisor.valkey.election import HOLD_DOWN, MAX_MISSES, Election

ALL_UP = {"a": 100, "b": 200, "c": 200}
A_DOWN = {"b": 200, "c": 200}


def choose(election: Election, probes: dict[str, int], rounds: int = 1, **states: str) -> set[str]:
    """Return the machines that are chosen in some rounds with the same probes."""
    machines = [
        cast(Machine, SimpleNamespace(id=name, state=states.get(name, "active"))) for name in "abc"
    ]
    chosen = set()
    for _ in range(rounds):
        election.update(machines, probes)
        chosen.add("" if election.primary is None else election.primary.machine_id)
    return chosen


def test_the_oldest_server_of_an_active_machine_wins() -> None:
    assert choose(Election(), {"a": 300, "b": 200, "c": 200}) == {"b"}
    assert choose(Election(), ALL_UP, a="leaving", b="joining") == {"c"}
    assert choose(Election(), {"b": 200}, b="joining") == {"b"}
    assert choose(Election(), {}) == {""}


def test_a_primary_is_replaced_only_after_several_misses_and_stays_replaced() -> None:
    election = Election()
    assert choose(election, ALL_UP) == {"a"}
    assert choose(election, A_DOWN, MAX_MISSES - 1) == {"a"}
    assert choose(election, A_DOWN) == {"b"}
    assert choose(election, {**ALL_UP, "a": 900}, 2 * HOLD_DOWN) == {"b"}


def test_a_flapping_link_causes_one_switch_and_a_healed_one_converges() -> None:
    election = Election()
    choose(election, ALL_UP)
    choose(election, A_DOWN, MAX_MISSES)
    for _ in range(5):
        assert choose(election, ALL_UP, HOLD_DOWN - 1) | choose(election, A_DOWN) == {"b"}
    choose(election, ALL_UP, HOLD_DOWN)
    assert choose(election, ALL_UP) == choose(Election(), ALL_UP) == {"a"}
