"""Tests the shared state as an immutable value, including name ownership."""

from collections.abc import Iterable, Sequence
from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from smartgw.features.apps.queries import app_names, changed_apps, get_app, name_holder
from smartgw.features.apps.records import App, app_key, register
from smartgw.features.hosts.records import ENROLLMENTS, TOKENS, enrollment_key
from smartgw.state.config_state import (
    ConfigState,
    Draft,
    FullSync,
    KeyValueEntry,
    Skipped,
    StateDiff,
)
from smartgw.state.kinds import Record, encode, key_of
from smartgw_hosts.protocol.enrollment import Enrollment
from smartgw_hosts.protocol.identity import Identity

KEY = Identity.from_seed(bytes(32)).public_key
NAMES = ["one.example", "two.example", "three.example"]
APPS = ["a", "b", "c", "D"]


def entry(record: Record, revision: int) -> KeyValueEntry:
    """Build the store entry for a record written at the given revision."""
    return KeyValueEntry(key_of(record), encode(record), revision, float(revision))


def apply_entries(
    base: ConfigState,
    entries: Iterable[KeyValueEntry],
    sweep: FullSync | None = None,
    bucket: str = "b",
) -> tuple[ConfigState, StateDiff]:
    """Apply all entries as a single change."""
    draft = Draft(base)
    revision = base.revision
    for kv_entry in entries:
        draft.apply_entry(kv_entry, sweep)
        revision = max(revision, kv_entry.revision)
    if sweep is not None:
        for key, stored in base.records.items():
            if sweep.was_deleted(key, stored):
                draft.remove_if_missing(key, sweep)
    return draft.build(revision, bucket)


def states_equal(left: ConfigState, right: ConfigState) -> bool:
    """Return whether two states are equal in every respect."""
    return (
        dict(left.records.items()) == dict(right.records.items())
        and dict(left.claims.items()) == dict(right.claims.items())
        and (left.digest, left.skipped, left.newer, left.contested)
        == (right.digest, right.skipped, right.newer, right.contested)
    )


def names_of(state: ConfigState) -> dict[str, str]:
    """Map each routable name to the app that owns it."""
    found: dict[str, str] = {}
    for app in state.all_of(App):
        label, hostnames = app_names(state, app)
        for name in ([] if label is None else [label]) + list(hostnames):
            assert name not in found, "one label, one app"
            found[name] = app.app_id
    return found


@st.composite
def writes(draw: st.DrawFn) -> list[KeyValueEntry]:
    """Generate a bucket history with increasing revisions."""
    found = []
    for revision in range(1, draw(st.integers(1, 25)) + 1):
        app_id = draw(st.sampled_from(APPS))
        kind = draw(st.sampled_from(["app", "app", "app", "gone", "newer", "broken", "host"]))
        record: Record = register(
            app_id=app_id,
            label=draw(st.sampled_from([None, None, "a", "shared"])),
            hostnames=draw(st.lists(st.sampled_from(NAMES), max_size=3)),
        )
        if kind == "host":
            record = Enrollment(app_id, KEY, "eu-1", ("*",))
        value = {"gone": None, "newer": b'{"v":99}', "broken": b"x"}.get(kind, encode(record))
        found.append(KeyValueEntry(key_of(record), value, revision, float(revision)))
    return found


def latest_entries(history: Sequence[KeyValueEntry]) -> list[KeyValueEntry]:
    """Return the latest entry for each key, in the order the bucket would send them."""
    by_key = {kv_entry.key: kv_entry for kv_entry in history}
    return sorted(by_key.values(), key=lambda kv_entry: kv_entry.revision)


@given(writes())
def test_state_is_independent_of_history(history: list[KeyValueEntry]) -> None:
    """The same records give the same state and digest at every gateway."""
    at_once, _ = apply_entries(ConfigState(), history)
    from_latest, _ = apply_entries(ConfigState(), latest_entries(history))
    one_by_one = ConfigState()
    for kv_entry in history:
        before = one_by_one
        one_by_one, difference = apply_entries(one_by_one, [kv_entry])
        changed = {
            app_id
            for app_id in APPS
            if before.stored(app_key(app_id)) != one_by_one.stored(app_key(app_id))
            or {n for n, a in names_of(before).items() if a == app_id}
            != {n for n, a in names_of(one_by_one).items() if a == app_id}
        }
        assert changed <= changed_apps(difference)
        assert set(before.all_of(Enrollment)) == set(one_by_one.all_of(Enrollment)) or (
            difference.of(ENROLLMENTS) or difference.of(TOKENS)
        )
    assert states_equal(at_once, from_latest)
    assert states_equal(at_once, one_by_one)
    readable = [
        kv_entry for kv_entry in at_once.records.values() if not isinstance(kv_entry, Skipped)
    ]
    assert len(readable) + at_once.skipped == len(at_once.records)


@given(writes())
def test_first_claim_to_a_name_wins(history: list[KeyValueEntry]) -> None:
    """Every gateway assigns a contested name to the same app."""
    state, _ = apply_entries(ConfigState(), history)
    claims: dict[str, list[tuple[int, str]]] = {}
    for app in state.all_of(App):
        stored = state.stored(app_key(app.app_id))
        assert stored is not None
        for name in app.claims:
            claims.setdefault(name, []).append((stored.revision, app.app_id))
    assert names_of(state) == {name: min(kv_entry)[1] for name, kv_entry in claims.items()}
    assert {n: name_holder(state, n) for n in claims} == names_of(state)
    assert state.contested == sum(len(kv_entry) > 1 for kv_entry in claims.values())


@given(writes(), st.data())
def test_full_sync_recovers_missed_messages(
    history: list[KeyValueEntry], data: st.DataObject
) -> None:
    expected_state, _ = apply_entries(ConfigState(), history)
    lost = data.draw(st.sets(st.sampled_from(history)))
    sync_start = data.draw(st.integers(0, len(history)))
    delivered = [kv_entry for kv_entry in history if kv_entry not in lost]
    state, _ = apply_entries(
        ConfigState(), [kv_entry for kv_entry in delivered if kv_entry.revision <= sync_start]
    )
    # Individual changes arrive during the full read, both before and after their key is read.
    sweep = FullSync("b", sync_start, replace=False)
    full_read = (
        latest_entries(history)
        if data.draw(st.booleans())
        else latest_entries(history[:sync_start])
    )
    new = [kv_entry for kv_entry in history if kv_entry.revision > sync_start]
    mixed = data.draw(
        st.permutations([(kv_entry, i) for i, kv_entry in enumerate([*full_read, *new])])
    )
    order = {
        0: [p for p in mixed if p[1] < len(full_read)],
        1: [p for p in mixed if p[1] >= len(full_read)],
    }
    for kv_entry in order:
        order[kv_entry].sort(key=lambda pair: pair[1])
    merged = [order[int(index >= len(full_read))].pop(0)[0] for _, index in mixed]
    state, _ = apply_entries(state, merged, sweep)
    assert states_equal(state, expected_state)


@given(writes(), writes())
def test_restored_bucket_replaces_the_state(
    before: list[KeyValueEntry], after: list[KeyValueEntry]
) -> None:
    """A bucket restored from a backup is applied as one change, regardless of revisions."""
    old, _ = apply_entries(ConfigState(), before)
    moved = [
        KeyValueEntry(kv_entry.key, kv_entry.value, kv_entry.revision, kv_entry.time + 0.5)
        for kv_entry in after
    ]
    expected_state, _ = apply_entries(ConfigState(), moved)
    new, difference = apply_entries(
        old, latest_entries(moved), FullSync("other", len(after), replace=True), "other"
    )
    assert states_equal(new, expected_state)
    assert new.bucket == "other"
    differing = {a for a in APPS if old.stored(app_key(a)) != new.stored(app_key(a))}
    assert differing <= changed_apps(difference)


def test_reading_the_same_again_changes_nothing() -> None:
    """R09: a full resync of unchanged records affects no route."""
    history = [entry(register(app_id=app_id), n) for n, app_id in enumerate(APPS, 1)]
    state, _ = apply_entries(ConfigState(), history)
    for is_new_bucket in (False, True):
        resynced, difference = apply_entries(
            state, history, FullSync("b", len(history), replace=is_new_bucket)
        )
        assert not difference
        assert states_equal(resynced, state)
        assert resynced.records is state.records


def test_an_older_message_does_not_undo_a_newer_one() -> None:
    new = entry(register(app_id="a", limit=5), 7)
    state, _ = apply_entries(ConfigState(), [new])
    for kv_entry in (entry(register(app_id="a"), 3), KeyValueEntry(new.key, None, 3, 3.0), new):
        unchanged, difference = apply_entries(state, [kv_entry])
        assert not difference
        assert states_equal(unchanged, state)


def test_released_name_goes_to_the_next_claimant() -> None:
    """A name has one owner even while conflicts are being resolved."""
    first = register(app_id="a", hostnames=["one.example"])
    second = register(app_id="b", hostnames=["one.example", "two.example"])
    state, difference = apply_entries(ConfigState(), [entry(first, 1), entry(second, 2)])
    assert app_names(state, second) == ("b", ("two.example",))
    state, difference = apply_entries(state, [entry(register(app_id="a"), 3)])
    assert changed_apps(difference) == {"a", "b"}
    assert app_names(state, second) == ("b", ("one.example", "two.example"))
    assert state.contested == 0


def test_stored_records_can_be_looked_up() -> None:
    """Apps are found by ID, and enrollments by key."""
    enrollment = Enrollment("h", KEY, "eu-1", ())
    state, _ = apply_entries(ConfigState(), [entry(register(app_id="aa"), 1), entry(enrollment, 2)])
    found = state.stored(enrollment_key("eu-1", "h"))
    assert found is not None
    assert found.record == enrollment
    assert get_app(state, "aa") == register(app_id="aa")


@pytest.mark.parametrize("key", ["domains.zz", "keys.a.b", "rollouts.x", "unknown.x"])
def test_features_never_get_the_key_of_an_unreadable_record(key: str) -> None:
    draft = Draft(ConfigState())
    draft.apply_entry(KeyValueEntry(key, b"{}", revision=1, time=0.0))
    state, difference = draft.build(1, "bucket")
    assert state.unreadable == {key}
    assert not difference
    assert not state.full_diff()


@given(writes(), st.data())
def test_a_restore_reports_only_what_it_changes(
    history: list[KeyValueEntry], data: st.DataObject
) -> None:
    """The same writes in any other order give the state that a new gateway would read."""
    old, _ = apply_entries(ConfigState(), history)
    kept = data.draw(st.permutations([item for item in latest_entries(history) if item.value]))
    restored = [replace(item, revision=100 + number) for number, item in enumerate(kept)]
    new, difference = apply_entries(old, restored, FullSync("other", 99, replace=True), "other")
    assert states_equal(new, apply_entries(ConfigState(), restored)[0])
    before, after = names_of(old), names_of(new)
    moved = {
        names[name] for names in (before, after) for name in names if before[name] != after[name]
    }
    assert moved <= changed_apps(difference)
    assert old.contested or old.skipped or not difference
