"""Tests how apps share the concurrent domain checks."""

from collections import Counter

from hypothesis import given
from hypothesis import strategies as st

from smartgw.features.domains.scheduler import LookTurns


@given(st.lists(st.tuples(st.sampled_from("abcd"), st.integers(0, 30), st.booleans())))
def test_an_app_without_a_look_always_gets_one(events: list[tuple[str, int, bool]]) -> None:
    """7.6: an app with no running check starts one at once; each queued claim runs once."""
    turns, under_way, waiting = LookTurns(8), Counter[str](), set[tuple[str, str]]()
    for app, n, ends in events:
        if ends and under_way[app]:
            turns.end(app)
            under_way[app] -= 1
        else:
            turns.wait(app, str(n), first=n == 0)
            waiting.add((app, str(n)))
        while (turn := turns.begin()) is not None:
            waiting.remove(turn)
            under_way[turn[0]] += 1
        assert under_way.total() <= 8
        assert all(under_way[app] for app, _ in waiting)


def test_apps_take_turns() -> None:
    """7.6: an app with many domains does not block an app that queued later."""
    turns = LookTurns(3)
    for n in range(3):
        turns.wait("many", str(n))
    turns.wait("few", "x")
    assert [turns.begin() for _ in range(3)] == [("many", "0"), ("few", "x"), None]
    turns.wait("many", "now", first=True)
    turns.end("few")
    turns.end("many")
    assert turns.begin() == ("many", "now")


def test_the_apps_of_a_tenant_take_turns_within_its_share() -> None:
    turns = LookTurns(4)
    for key in ("a1", "a2", "a3"):
        turns.wait("acme", key, app_id="a")
    turns.wait("acme", "b1", app_id="b")
    assert [turns.begin() for _ in range(3)] == [("acme", "a1"), ("acme", "b1"), None]
