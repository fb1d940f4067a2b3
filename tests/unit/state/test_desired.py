"""Tests the shared state as an immutable value, including name ownership."""

from collections.abc import Iterable, Sequence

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
from smartgw.state.kinds import VERSION, Record, encode, key_of
from smartgw_hosts.protocol.enrollment import Enrollment
from smartgw_hosts.protocol.identity import Identity

KEY = Identity.from_seed(bytes(32)).public_key
NAMES = ["one.example", "two.example", "three.example"]
APPS = ["a", "b", "c", "D"]


def entry(record: Record, revision: int) -> KeyValueEntry:
    """Build the store entry for a record written at the given revision."""
    return KeyValueEntry(key_of(record), encode(record), revision, float(revision))


def taken(
    base: ConfigState,
    entries: Iterable[KeyValueEntry],
    sweep: FullSync | None = None,
    bucket: str = "b",
) -> tuple[ConfigState, StateDiff]:
    """Apply all entries as a single change."""
    draft = Draft(base)
    revision = base.revision
    for some in entries:
        draft.apply_entry(some, sweep)
        revision = max(revision, some.revision)
    if sweep is not None:
        for key, stored in base.records.items():
            if sweep.was_deleted(key, stored):
                draft.remove_if_missing(key, sweep)
    return draft.build(revision, bucket)


def same(one: ConfigState, other: ConfigState) -> bool:
    """Return whether two states are equal in every respect."""
    return (
        dict(one.records.items()) == dict(other.records.items())
        and dict(one.claims.items()) == dict(other.claims.items())
        and (one.digest, one.skipped, one.newer, one.contested)
        == (other.digest, other.skipped, other.newer, other.contested)
    )


def names_of(desired: ConfigState) -> dict[str, str]:
    """Map each routable name to the app that owns it."""
    found: dict[str, str] = {}
    for app in desired.all_of(App):
        label, hostnames = app_names(desired, app)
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
        value = {"gone": None, "newer": b'{"v":%d}' % (VERSION + 1), "broken": b"x"}.get(
            kind, encode(record)
        )
        found.append(KeyValueEntry(key_of(record), value, revision, float(revision)))
    return found


def last(history: Sequence[KeyValueEntry]) -> list[KeyValueEntry]:
    """Return the latest entry for each key, in the order the bucket would send them."""
    by_key = {some.key: some for some in history}
    return sorted(by_key.values(), key=lambda some: some.revision)


@given(writes())
def test_the_way_to_a_state_does_not_matter(history: list[KeyValueEntry]) -> None:
    """1.9, 7.5: the same records give the same state and digest at every gateway."""
    at_once, _ = taken(ConfigState(), history)
    from_the_end, _ = taken(ConfigState(), last(history))
    one_by_one = ConfigState()
    for some in history:
        before = one_by_one
        one_by_one, difference = taken(one_by_one, [some])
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
    assert same(at_once, from_the_end)
    assert same(at_once, one_by_one)
    readable = [some for some in at_once.records.values() if not isinstance(some, Skipped)]
    assert len(readable) + at_once.skipped == len(at_once.records)


@given(writes())
def test_of_two_that_claim_a_name_the_first_has_it(history: list[KeyValueEntry]) -> None:
    """3.3, 5: every gateway assigns a contested name to the same app."""
    desired, _ = taken(ConfigState(), history)
    claims: dict[str, list[tuple[int, str]]] = {}
    for app in desired.all_of(App):
        stored = desired.stored(app_key(app.app_id))
        assert stored is not None
        for name in app.claims:
            claims.setdefault(name, []).append((stored.revision, app.app_id))
    assert names_of(desired) == {name: min(some)[1] for name, some in claims.items()}
    assert {n: name_holder(desired, n) for n in claims} == names_of(desired)
    assert desired.contested == sum(len(some) > 1 for some in claims.values())


@given(writes(), st.data())
def test_a_missed_message_heals_itself(history: list[KeyValueEntry], data: st.DataObject) -> None:
    truth, _ = taken(ConfigState(), history)
    lost = data.draw(st.sets(st.sampled_from(history)))
    began = data.draw(st.integers(0, len(history)))
    heard = [some for some in history if some not in lost]
    desired, _ = taken(ConfigState(), [some for some in heard if some.revision <= began])
    # Individual changes arrive during the full read, both before and after their key is read.
    sweep = FullSync("b", began, replace=False)
    whole = last(history) if data.draw(st.booleans()) else last(history[:began])
    new = [some for some in history if some.revision > began]
    mixed = data.draw(st.permutations([(some, i) for i, some in enumerate([*whole, *new])]))
    order = {
        0: [p for p in mixed if p[1] < len(whole)],
        1: [p for p in mixed if p[1] >= len(whole)],
    }
    for some in order:
        order[some].sort(key=lambda pair: pair[1])
    merged = [order[int(index >= len(whole))].pop(0)[0] for _, index in mixed]
    desired, _ = taken(desired, merged, sweep)
    assert same(desired, truth)


@given(writes(), writes())
def test_another_bucket_takes_the_place_of_the_one_before(
    before: list[KeyValueEntry], after: list[KeyValueEntry]
) -> None:
    """A bucket restored from a backup is applied as one change, regardless of revisions."""
    old, _ = taken(ConfigState(), before)
    moved = [KeyValueEntry(some.key, some.value, some.revision, some.time + 0.5) for some in after]
    truth, _ = taken(ConfigState(), moved)
    new, difference = taken(old, last(moved), FullSync("other", len(after), replace=True), "other")
    assert same(new, truth)
    assert new.bucket == "other"
    differing = {a for a in APPS if old.stored(app_key(a)) != new.stored(app_key(a))}
    assert differing <= changed_apps(difference)


def test_reading_the_same_again_changes_nothing() -> None:
    """R09: a full resync of unchanged records affects no route."""
    history = [entry(register(app_id=app_id), n) for n, app_id in enumerate(APPS, 1)]
    desired, _ = taken(ConfigState(), history)
    for replace in (False, True):
        again, difference = taken(desired, history, FullSync("b", len(history), replace=replace))
        assert not difference
        assert same(again, desired)
        assert again.records is desired.records


def test_an_older_message_does_not_undo_a_newer_one() -> None:
    """1.2's sister: ."""
    new = entry(register(app_id="a", limit=5), 7)
    desired, _ = taken(ConfigState(), [new])
    for some in (entry(register(app_id="a"), 3), KeyValueEntry(new.key, None, 3, 3.0), new):
        unchanged, difference = taken(desired, [some])
        assert not difference
        assert same(unchanged, desired)


def test_a_name_goes_to_the_next_when_its_holder_lets_go() -> None:
    """3.3: a name has one owner even while conflicts are being resolved."""
    first = register(app_id="a", hostnames=["one.example"])
    second = register(app_id="b", hostnames=["one.example", "two.example"])
    desired, difference = taken(ConfigState(), [entry(first, 1), entry(second, 2)])
    assert app_names(desired, second) == ("b", ("two.example",))
    desired, difference = taken(desired, [entry(register(app_id="a"), 3)])
    assert changed_apps(difference) == {"a", "b"}
    assert app_names(desired, second) == ("b", ("one.example", "two.example"))
    assert desired.contested == 0


def test_what_is_stored_is_found() -> None:
    """2.4: apps are found by ID, and enrollments by key."""
    enrollment = Enrollment("h", KEY, "eu-1", ())
    desired, _ = taken(ConfigState(), [entry(register(app_id="aa"), 1), entry(enrollment, 2)])
    found = desired.stored(enrollment_key("eu-1", "h"))
    assert found is not None
    assert found.record == enrollment
    assert get_app(desired, "aa") == register(app_id="aa")


@pytest.mark.parametrize("key", ["domains.zz", "keys.a.b", "rollouts.x", "unknown.x"])
def test_features_never_get_the_key_of_an_unreadable_record(key: str) -> None:
    draft = Draft(ConfigState())
    draft.apply_entry(KeyValueEntry(key, b"{}", revision=1, time=0.0))
    desired, difference = draft.build(1, "bucket")
    assert desired.unreadable == {key}
    assert not difference
    assert not desired.full_diff()
