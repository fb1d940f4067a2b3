"""How many certificates a process keeps loaded."""

import pytest

from smartgw.transport.downstream.certificate_budget import (
    CERTIFICATE_BYTES,
    MIN_CACHED,
    cache_capacity,
)

MIB = 1 << 20


def settled(cached: int, other_bytes: int, limit: int) -> int:
    """Return the size of a cache that visitors fill again after each check."""
    for _ in range(100):
        cached = cache_capacity(cached, other_bytes + cached * CERTIFICATE_BYTES, limit)
    return cached


def test_a_2_gb_machine_keeps_the_certificates_of_10_000_customers():
    assert settled(MIN_CACHED, other_bytes=300 * MIB, limit=1_400 * MIB) >= 10_000


def test_the_cache_takes_at_most_a_quarter_of_the_limit():
    assert settled(MIN_CACHED, other_bytes=0, limit=1_000 * MIB) * CERTIFICATE_BYTES <= 250 * MIB


@pytest.mark.parametrize("cached", [MIN_CACHED, 10_000])
def test_a_process_without_spare_memory_keeps_only_the_minimum(cached):
    assert settled(cached, other_bytes=700 * MIB, limit=1_400 * MIB) == MIN_CACHED
