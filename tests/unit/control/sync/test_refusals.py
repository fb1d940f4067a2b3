"""Tests which configuration is active while a gateway rejects changes (contract 16.3,
16.4, 16.7).
"""

import json

import pytest
from hypothesis import given
from hypothesis import strategies as st

from smartgw.control.sync.nacks import TRIAL_SECONDS, NackReason, Refusals
from smartgw.features.apps.queries import app_tenant, changed_apps, get_app, get_rules, name_holder
from smartgw.features.apps.records import App, RulesHead
from smartgw.routing.access_policy import AppTerms
from smartgw.routing.policy import AppState
from smartgw.state.desired import Desired, Draft, KeyValueEntry, StateDifference
from smartgw.state.kinds import Record, encode, key_of


def rules(app_id: str, number: int, *, lacking: bool = False) -> RulesHead:
    plugins = [{"python": {"file": "geo.py"}}] if lacking else []
    return RulesHead(
        app_id, json.dumps({"routes": [{"name": number, "plugins": plugins}]}).encode()
    )


def started(files: set[str]) -> Refusals:
    refusals = Refusals(files.__contains__)
    refusals.follow(Desired(), StateDifference(), 0.0)
    return refusals


def arrive(refusals: Refusals, *changes: list[Record]) -> StateDifference:
    """Deliver several changes at once."""
    draft, revision = Draft(refusals.wanted), refusals.wanted.revision
    for change in changes:
        commit = revision + len(change)
        for record in change:
            revision += 1
            draft.take(KeyValueEntry(key_of(record), encode(record), revision, 0.0, commit))
    return refusals.follow(*draft.done(revision, "b"), 0.0)


CHANGES = st.dictionaries(st.sampled_from("abcde"), st.booleans(), min_size=1, max_size=3)


@given(st.lists(st.lists(CHANGES, min_size=1, max_size=3), max_size=6))
def test_a_change_is_in_force_as_a_whole_or_not_at_all(bursts: list[list[dict[str, bool]]]) -> None:
    """16.4: even with overlapping changes, exactly the accepted ones are active."""
    files: set[str] = set()
    refusals, generation = started(files), 0
    history: dict[int, list[Record]] = {}
    table: dict[str, bytes | None] = {}
    for burst in bursts:
        for change in burst:
            generation += len(change)
            history[generation] = [
                rules(app, generation, lacking=bad) for app, bad in change.items()
            ]
        difference = arrive(refusals, *[*history.values()][-len(burst) :])
        table |= {app: get_rules(refusals.in_force, app) for app in changed_apps(difference)}
        refused = {number for one in refusals.refused for number in one.generations}
        taken = [one for number, some in history.items() if number not in refused for one in some]
        expected = {one.app_id: one.content for one in taken if isinstance(one, RulesHead)}
        assert {app: content for app, content in table.items() if content} == expected
        assert b"python" not in b"".join(expected.values())
    files.add("geo.py")
    refusals.retry(0.0, NackReason.MISSING_PLUGIN)
    assert refusals.in_force is refusals.wanted


def test_facts_are_not_held_back() -> None:
    """16.3: facts apply both within a rejected change and after it."""
    refusals, closed = started(set()), AppTerms(anyone=False, keys=True)
    arrive(refusals, [App("a", limit=1)])
    arrive(
        refusals, [App("a", limit=2), App("b", limit=2, terms=closed), rules("a", 1, lacking=True)]
    )
    arrive(refusals, [App("a", limit=2, state=AppState.SUSPENDED)])
    assert get_app(refusals.in_force, "a") == App("a", limit=1, state=AppState.SUSPENDED)
    assert get_app(refusals.in_force, "b") == App("b", terms=closed)
    assert [one.generations for one in refusals.refused] == [(4,)]


@pytest.mark.parametrize(
    "shut",
    [
        App("a", state=AppState.SUSPENDED),
        App("a", terms=AppTerms(anyone=False, keys=True)),
        App("a", terms=AppTerms(internal=True)),
    ],
)
def test_a_refused_change_opens_no_app(shut: App) -> None:
    """16.3: only a later, separate change can expose the app."""
    refusals = started(set())
    arrive(refusals, [shut])
    arrive(refusals, [App("a"), rules("a", 1, lacking=True)])
    assert get_app(refusals.in_force, "a") == shut
    arrive(refusals, [shut])
    arrive(refusals, [App("a")])
    assert get_app(refusals.in_force, "a") == App("a")


def test_no_app_is_held_for_another_tenant() -> None:
    """16.3, 16.16: the tenant determines which keys grant access and which secrets rules
    can read.
    """
    refusals, closed = started(set()), AppTerms(anyone=False, keys=True)
    arrive(refusals, [App("a", tenant="acme"), rules("a", 1)])
    arrive(refusals, [App("b", tenant="acme", terms=closed), rules("a", 2, lacking=True)])
    assert app_tenant(refusals.in_force, "b") == "acme"
    arrive(refusals, [App("a", tenant="beta")])
    assert app_tenant(refusals.in_force, "a") == "beta"
    assert get_rules(refusals.in_force, "a") == get_rules(refusals.wanted, "a")


@pytest.mark.parametrize(
    "later", [App("other", label="freed"), RulesHead("other", b'{"upstreams":{"u":{"app":"new"}}}')]
)
def test_what_builds_on_a_refused_change_waits_with_it(later: Record) -> None:
    """16.4: the change needs a name or an app that a rejected change affects."""
    refusals = started(set())
    arrive(refusals, [App("a", label="freed"), App("other")])
    arrive(refusals, [App("a"), App("new"), rules("a", 1, lacking=True)])
    arrive(refusals, [later])
    assert [one.generations for one in refusals.refused] == [(5, 6)]
    assert (name_holder(refusals.in_force, "freed"), get_rules(refusals.in_force, "other")) == (
        "a",
        None,
    )


def test_a_new_gateway_drops_no_guard() -> None:
    """16.4, 14.3: without earlier rules, unsupported rules are kept and reported."""
    refusals = Refusals(lambda _: False)
    arrive(refusals, [App("a"), rules("a", 1, lacking=True)])
    assert get_rules(refusals.in_force, "a") == get_rules(refusals.wanted, "a")
    assert [one.reason for one in refusals.refused] == [NackReason.MISSING_PLUGIN]


def test_deaths_count_against_the_change_before_the_first() -> None:
    """16.7: changes between crashes or over a minute old are not blamed."""
    refusals = started(set())
    for app_id in "ab":
        arrive(refusals, [rules(app_id, 1)])
        refusals.died(1.0)
    arrive(refusals, [rules("c", 1)])
    refusals.died(1.0)
    refusals.pass_time(1.0 + TRIAL_SECONDS)
    refusals.died(2.0 + TRIAL_SECONDS)
    assert [get_rules(refusals.in_force, app) is None for app in "abc"] == [True, False, False]
