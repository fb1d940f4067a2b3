"""Tests the persistent map of smartgw_dns/zones/zone.py."""

from hypothesis import given
from hypothesis import strategies as st

from smartgw_dns.zones.zone import BytesMap

KEYS = st.binary(min_size=1, max_size=2)
CHANGES = st.dictionaries(KEYS, st.one_of(st.none(), st.integers()), max_size=300)


@given(st.lists(CHANGES, max_size=6))
def test_table_matches_a_dict_and_is_immutable(rounds: list[dict[bytes, int]]) -> None:
    """Editing a zone creates a new version."""
    table: BytesMap[int] = BytesMap()
    model: dict[bytes, int] = {}
    versions = [(table, dict(model))]
    for changes in rounds:
        table = table.changed(changes)
        model.update(changes)
        model = {key: value for key, value in model.items() if value is not None}
        versions.append((table, dict(model)))
    for version, expected in versions:
        assert dict(version.items()) == expected
        assert version.size == len(expected)
        assert all(version.get(key) == value for key, value in expected.items())
        assert version.get(b"none of them") is None


def test_a_change_copies_one_part_in_a_large_table() -> None:
    """A new version shares structure with the previous one."""
    empty: BytesMap[int] = BytesMap()
    before = empty.changed({b"%d" % n: n for n in range(100_000)})
    after = before.changed({b"500": -1})
    shared = sum(a is b for a, b in zip(before._parts, after._parts, strict=True))
    assert shared == len(before._parts) - 1
    assert max(map(len, before._parts)) < 150
