"""Caches stay within their bounds, and refused input leaves nothing behind."""

import gc
import os
import pickle
import tracemalloc
from collections.abc import Callable
from contextlib import suppress

import pytest

from smartgw_hosts.cache import KIB, MAX_TOTAL_BYTES, MIB, Cache, Memo
from smartgw_hosts.protocol.addresses import parse_address
from smartgw_hosts.protocol.identity import Identity, PublicKey, encode64


def test_a_cache_stays_within_its_limit() -> None:
    cache: Cache[int, bytes] = Cache(10 * KIB)
    for number in range(100):
        cache.put(number, bytes(KIB), KIB)
        assert number in cache.entries
        assert len(cache.entries) < 10


def test_an_oversized_entry_evicts_nothing() -> None:
    cache: Cache[str, int] = Cache(KIB)
    cache.put("small", 1, 0)
    cache.put("large", 2, KIB)
    assert cache.entries == {"small": 1}


def test_floods_share_one_limit_and_spare_a_small_cache() -> None:
    small: Cache[int, None] = Cache(MIB)
    small.put(0, None, 0)
    flooded: list[Cache[int, None]] = [Cache(MAX_TOTAL_BYTES) for _ in range(3)]
    for number in range(100):
        for cache in flooded:
            cache.put(number, None, MIB // 2)
            assert sum(each.size for each in flooded) <= MAX_TOTAL_BYTES
    assert 0 in small.entries


def test_a_copy_starts_empty() -> None:
    cache: Cache[int, int] = Cache(KIB)
    cache.put(1, 1, 0)
    copy = pickle.loads(pickle.dumps(cache))
    assert (copy.entries, copy.size, copy.max_bytes) == ({}, 0, KIB)


def test_a_memo_keeps_results_but_not_refused_input() -> None:
    memo: Memo[str, int] = Memo(int, KIB, len)
    assert memo["12"] == 12
    with pytest.raises(ValueError, match="twelve"):
        memo["twelve"]
    assert memo == {"12": 12}


def valid_key() -> str:
    return Identity.from_seed(os.urandom(32)).public_key.text


@pytest.mark.extended
@pytest.mark.parametrize(
    "parse",
    [
        lambda: PublicKey.parse("ed25519:" + encode64(os.urandom(6_000))),
        lambda: PublicKey.parse(os.urandom(32).hex()),
        lambda: PublicKey.parse(valid_key()),
        lambda: parse_address(f"http://h{os.urandom(8).hex()}.example:80"),
    ],
    ids=["long key", "random point", "valid key", "valid address"],
)
def test_keys_and_addresses_that_nobody_uses_are_not_kept(parse: Callable[[], object]) -> None:
    tracemalloc.start(20)
    try:
        for _ in range(1_000):
            with suppress(ValueError):
                parse()
        gc.collect()
        snapshot = tracemalloc.take_snapshot()
    finally:
        tracemalloc.stop()
    # Threads of other tests' fixtures allocate memory too.
    from_this_test = tracemalloc.Filter(True, __file__, all_frames=True)
    assert len(snapshot.filter_traces([from_this_test]).traces) < 300


def test_keys_and_addresses_in_use_are_parsed_once() -> None:
    text = valid_key()
    key, address = PublicKey.parse(text), parse_address("http://host.example:80")
    assert PublicKey.parse(text) is key
    assert parse_address("http://host.example:80") is address
