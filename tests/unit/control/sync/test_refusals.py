"""Tests which configuration is active while a gateway rejects changes."""

import json

import pytest
from hypothesis import given
from hypothesis import strategies as st

from smartgw.control.sync.nacks import PROBATION_SECONDS, ChangeFilter, NackReason
from smartgw.features.apps.queries import app_tenant, changed_apps, get_app, get_rules, name_holder
from smartgw.features.apps.records import App, RulesHead
from smartgw.routing.access_config import AppAccessConfig
from smartgw.routing.app_config import AppState
from smartgw.state.config_state import ConfigState, Draft, KeyValueEntry, StateDiff
from smartgw.state.kinds import Record, encode, key_of


def rules(app_id: str, number: int, *, missing_plugin: bool = False) -> RulesHead:
    plugins = [{"python": {"file": "geo.py"}}] if missing_plugin else []
    return RulesHead(
        app_id, json.dumps({"routes": [{"name": number, "plugins": plugins}]}).encode()
    )


def make_refusals(files: set[str]) -> ChangeFilter:
    refusals = ChangeFilter(files.__contains__)
    refusals.apply(ConfigState(), StateDiff(), 0.0)
    return refusals


def apply_changes(refusals: ChangeFilter, *changes: list[Record]) -> StateDiff:
    """Deliver several changes at once."""
    draft, revision = Draft(refusals.target), refusals.target.revision
    for change in changes:
        commit = revision + len(change)
        for record in change:
            revision += 1
            draft.apply_entry(KeyValueEntry(key_of(record), encode(record), revision, 0.0, commit))
    return refusals.apply(*draft.build(revision, "b"), 0.0)


CHANGES = st.dictionaries(st.sampled_from("abcde"), st.booleans(), min_size=1, max_size=3)


# The expected state comes from the generations that a rejection lists, and it lists at most 17.
@given(st.lists(st.lists(CHANGES, min_size=1, max_size=3), max_size=5))
def test_change_is_applied_atomically(bursts: list[list[dict[str, bool]]]) -> None:
    """Even with overlapping changes, exactly the accepted ones are active."""
    files: set[str] = set()
    refusals, generation = make_refusals(files), 0
    history: dict[int, list[Record]] = {}
    table: dict[str, bytes | None] = {}
    for burst in bursts:
        for change in burst:
            generation += len(change)
            history[generation] = [
                rules(app, generation, missing_plugin=bad) for app, bad in change.items()
            ]
        difference = apply_changes(refusals, *[*history.values()][-len(burst) :])
        table |= {app: get_rules(refusals.active, app) for app in changed_apps(difference)}
        refused = {number for entry in refusals.refused for number in entry.generations}
        applied = [
            entry
            for number, records in history.items()
            if number not in refused
            for entry in records
        ]
        expected = {
            entry.app_id: entry.content for entry in applied if isinstance(entry, RulesHead)
        }
        assert {app: content for app, content in table.items() if content} == expected
        assert b"python" not in b"".join(expected.values())
    files.add("geo.py")
    refusals.retry(0.0, NackReason.MISSING_PLUGIN)
    assert refusals.active is refusals.target


def test_facts_are_not_held_back() -> None:
    """Facts apply both within a rejected change and after it."""
    refusals, closed = make_refusals(set()), AppAccessConfig(anyone=False, keys=True)
    apply_changes(refusals, [App("a", limit=1)])
    apply_changes(
        refusals,
        [App("a", limit=2), App("b", limit=2, access=closed), rules("a", 1, missing_plugin=True)],
    )
    apply_changes(refusals, [App("a", limit=2, state=AppState.SUSPENDED)])
    assert get_app(refusals.active, "a") == App("a", limit=1, state=AppState.SUSPENDED)
    assert get_app(refusals.active, "b") is None
    assert [entry.generations for entry in refusals.refused] == [(4,)]


@pytest.mark.parametrize(
    "restricted",
    [
        App("a", state=AppState.SUSPENDED),
        App("a", access=AppAccessConfig(anyone=False, keys=True)),
        App("a", access=AppAccessConfig(internal=True)),
    ],
)
def test_rejected_change_does_not_expose_an_app(restricted: App) -> None:
    """Only a later, separate change can expose the app."""
    refusals = make_refusals(set())
    apply_changes(refusals, [restricted])
    apply_changes(refusals, [App("a"), rules("a", 1, missing_plugin=True)])
    assert get_app(refusals.active, "a") == restricted
    apply_changes(refusals, [restricted])
    apply_changes(refusals, [App("a")])
    assert get_app(refusals.active, "a") == App("a")


def test_no_app_is_held_for_another_tenant() -> None:
    """The tenant determines which keys grant access and which secrets rules
    can read.
    """
    refusals, closed = make_refusals(set()), AppAccessConfig(anyone=False, keys=True)
    apply_changes(refusals, [App("a", tenant="acme"), rules("a", 1)])
    apply_changes(
        refusals, [App("b", tenant="acme", access=closed), rules("a", 2, missing_plugin=True)]
    )
    assert app_tenant(refusals.active, "b") is None
    apply_changes(refusals, [App("a", tenant="beta")])
    assert app_tenant(refusals.active, "a") == "beta"
    assert get_rules(refusals.active, "a") == get_rules(refusals.target, "a")


@pytest.mark.parametrize(
    "later", [App("other", label="freed"), RulesHead("other", b'{"upstreams":{"u":{"app":"new"}}}')]
)
def test_dependent_change_is_held_back(later: Record) -> None:
    """A change is held back if it needs a name or app that a rejected change affects."""
    refusals = make_refusals(set())
    apply_changes(refusals, [App("a", label="freed"), App("other")])
    apply_changes(refusals, [App("a"), App("new"), rules("a", 1, missing_plugin=True)])
    apply_changes(refusals, [later])
    assert [entry.generations for entry in refusals.refused] == [(5, 6)]
    assert (name_holder(refusals.active, "freed"), get_rules(refusals.active, "other")) == (
        "a",
        None,
    )


def test_new_gateway_keeps_unsupported_rules() -> None:
    """Without earlier rules, unsupported rules are kept and reported."""
    refusals = ChangeFilter(lambda _: False)
    apply_changes(refusals, [App("a"), rules("a", 1, missing_plugin=True)])
    assert get_rules(refusals.active, "a") == get_rules(refusals.target, "a")
    assert [entry.reason for entry in refusals.refused] == [NackReason.MISSING_PLUGIN]


def test_crashes_are_blamed_on_the_preceding_change() -> None:
    """Changes between crashes or over a minute old are not blamed."""
    refusals = make_refusals(set())
    for app_id in "ab":
        apply_changes(refusals, [rules(app_id, 1)])
        refusals.record_crash(1.0)
    apply_changes(refusals, [rules("c", 1)])
    refusals.record_crash(1.0)
    refusals.tick(1.0 + PROBATION_SECONDS)
    refusals.record_crash(2.0 + PROBATION_SECONDS)
    assert [get_rules(refusals.active, app) is None for app in "abc"] == [True, False, False]
