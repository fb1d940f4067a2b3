"""Tests the immutable map (smartgw/base/persistent_map.py)."""

import tracemalloc

from hypothesis import given
from hypothesis import strategies as st

from smartgw.base.persistent_map import PersistentMap

CHANGES = st.lists(
    st.lists(st.tuples(st.integers(0, 30), st.one_of(st.none(), st.integers()))), max_size=8
)


@given(CHANGES)
def test_edits_match_a_dict_and_preserve_earlier_versions(
    changes: list[list[tuple[int, int | None]]],
) -> None:
    shards: PersistentMap[str, int] = PersistentMap()
    model: dict[str, int] = {}
    before: list[tuple[PersistentMap[str, int], dict[str, int]]] = []
    for batch in changes:
        before.append((shards, dict(model)))
        edit = shards.edit()
        for number, value in batch:
            key = str(number)
            if value is None:
                edit.drop(key)
                model.pop(key, None)
            else:
                edit.put(key, value)
                model[key] = value
            assert edit.get(key) == model.get(key)
        shards = edit.done()
    for mapping, expected in [*before, (shards, model)]:
        assert dict(mapping.items()) == expected
        assert len(mapping) == len(expected)
        assert sorted(mapping) == sorted(expected)
        assert sorted(mapping.values()) == sorted(expected.values())
        assert all(key in mapping and mapping.get(key) == expected[key] for key in expected)
        assert "absent" not in mapping
        assert mapping.get("absent") is None


def test_empty_edit_returns_the_same_map() -> None:
    shards: PersistentMap[str, int] = PersistentMap()
    edit = shards.edit()
    edit.drop("absent")
    assert edit.done() is shards


def test_an_emptied_mapping_keeps_no_shards() -> None:
    keys = range(3_000)
    tracemalloc.start()
    try:
        builder = PersistentMap[int, None]().edit()
        builder.put_new(keys, None)
        builder = builder.done().edit()
        for key in keys:
            builder.drop(key)
        emptied = builder.done()
        del builder
        kept, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert not emptied
    assert kept < 100_000
