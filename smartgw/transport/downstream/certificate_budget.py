"""Decides how many certificates a process keeps loaded, each with its TLS context."""

from typing import Final

from smartgw.transport.downstream.memory_levels import ECONOMIZE

MIN_CACHED: Final = 1_000
CERTIFICATE_BYTES: Final = 24 << 10
_MAX_SHARE: Final = 0.25
_GROWS_BELOW: Final = 0.4
"""Below `ECONOMIZE`, so that the cache alone never makes a process economize."""
_MAX_DROPPED: Final = 500
"""Freeing more contexts in one step would hold up requests."""


def cache_capacity(cached: int, used: int, limit: int) -> int:
    """Return the capacity until the next check, for a process that uses `used` of `limit` bytes."""
    if ECONOMIZE.is_reached(used, limit):
        return max(MIN_CACHED, cached - _MAX_DROPPED)
    spare = max(0, int(limit * _GROWS_BELOW) - used) // CERTIFICATE_BYTES
    return max(MIN_CACHED, min(cached + spare, int(limit * _MAX_SHARE) // CERTIFICATE_BYTES))
