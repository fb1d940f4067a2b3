"""Tests the ownership formula against the reference vectors."""

import hashlib
import json
from collections import Counter
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from smartgw_hosts.ownership.clusters import directory_hash, owner, owner_index, sorted_ids
from tests.support.paths import DATA_DIR

CASES: dict[str, Any] = json.loads((DATA_DIR / "owner.json").read_text())
IDS = st.lists(st.text(st.characters(exclude_categories=["Cs"]), max_size=8), min_size=1)


@pytest.mark.parametrize("count", ["1", "2", "4", "7"])
@pytest.mark.parametrize("vector", CASES["vectors"], ids=lambda v: v["app_id"][:20] or "empty")
def test_vectors(vector: dict[str, Any], count: str) -> None:
    """owner(app_id) = S[u32be(sha256(utf8(app_id))[0:4]) mod N]: vectors for N = 1, 2, 4, 7
    (some of its strings are not valid ids; the function takes any).
    """
    ids = CASES["clusters"][count]
    app_id = vector["app_id"]
    assert hashlib.sha256(app_id.encode()).hexdigest()[:8] == vector["sha256_first4"]
    assert owner_index(app_id, int(count)) == vector["index"][count]
    assert owner(app_id, reversed(ids)) == ids[vector["index"][count]]


@pytest.mark.parametrize("case", CASES["sorting"])
def test_ids_are_sorted_by_their_bytes(case: dict[str, list[str]]) -> None:
    """S is the ids sorted by their bytes, ascending."""
    assert list(sorted_ids(case["given"])) == case["sorted"]


def test_owners_are_spread_evenly() -> None:
    """100,000 ids at N = 7 spread within 3 % of even."""
    ids = [f"c{number}" for number in range(7)]
    owners = Counter(owner(f"app-{number}", ids) for number in range(100_000))
    assert set(owners) == set(ids)
    assert all(abs(count * 7 / 100_000 - 1) < 0.03 for count in owners.values())


@given(st.text(st.characters(exclude_categories=["Cs"])), IDS, st.randoms())
def test_the_order_of_the_list_changes_nothing(app_id: str, ids: list[str], random: Any) -> None:
    """Order and duplicates affect neither the owners nor the directory hash."""
    shuffled = [*ids, ids[0]]
    random.shuffle(shuffled)
    assert owner(app_id, shuffled) == owner(app_id, ids)
    assert directory_hash(shuffled) == directory_hash(ids)
    assert owner(app_id, ids) in ids


@given(IDS)
def test_ids_sort_as_their_bytes_do(ids: list[str]) -> None:
    """IDs sort by their bytes, not by locale, length or UTF-16 order."""
    encoded = [text.encode() for text in sorted_ids(ids)]
    assert encoded == sorted({text.encode() for text in ids})


def test_directory_hash_covers_the_ids() -> None:
    """The hash is the first 16 hex digits of sha256 over the sorted ids joined by `\\n`."""
    assert directory_hash(["b", "a"]) == hashlib.sha256(b"a\nb").hexdigest()[:16]
    assert directory_hash([]) == "e3b0c44298fc1c14"
    assert directory_hash(["a", "b"]) != directory_hash(["a", "b", "c"])


def test_undefined_owner_is_an_error() -> None:
    """There is no owner without clusters or for invalid UTF-8."""
    with pytest.raises(ValueError, match="without any clusters"):
        owner("shop", [])
    with pytest.raises(ValueError, match="surrogates"):
        owner("\ud800", ["a"])
    with pytest.raises(ValueError, match="surrogates"):
        sorted_ids(["a", "\ud800"])
