"""Tests how apps share the concurrent domain checks."""

from collections import Counter

from hypothesis import given
from hypothesis import strategies as st

from smartgw.features.domains.scheduler import FairSlots


@given(st.lists(st.tuples(st.sampled_from("abcd"), st.integers(0, 30), st.booleans())))
def test_idle_app_always_gets_a_check(events: list[tuple[str, int, bool]]) -> None:
    """An app with no running check starts one at once; each queued claim runs once."""
    scheduler, running, waiting = FairSlots(8), Counter[str](), set[tuple[str, str]]()
    for app, n, ends in events:
        if ends and running[app]:
            scheduler.release(app)
            running[app] -= 1
        else:
            scheduler.enqueue(app, str(n), first=n == 0)
            waiting.add((app, str(n)))
        while (check := scheduler.acquire_next()) is not None:
            waiting.remove(check)
            running[check[0]] += 1
        assert running.total() <= 8
        assert all(running[app] for app, _ in waiting)


def test_apps_take_turns() -> None:
    """An app with many domains does not block an app that queued later."""
    scheduler = FairSlots(3)
    for n in range(3):
        scheduler.enqueue("many", str(n))
    scheduler.enqueue("few", "x")
    assert [scheduler.acquire_next() for _ in range(3)] == [("many", "0"), ("few", "x"), None]
    scheduler.enqueue("many", "now", first=True)
    scheduler.release("few")
    scheduler.release("many")
    assert scheduler.acquire_next() == ("many", "now")


def test_the_apps_of_a_tenant_take_turns_within_its_share() -> None:
    scheduler = FairSlots(4)
    for key in ("a1", "a2", "a3"):
        scheduler.enqueue("acme", key, app_id="a")
    scheduler.enqueue("acme", "b1", app_id="b")
    assert [scheduler.acquire_next() for _ in range(3)] == [("acme", "a1"), ("acme", "b1"), None]
