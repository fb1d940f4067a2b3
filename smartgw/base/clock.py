"""The time unit shared by rate limits and their headers."""

from typing import Final

SECOND: Final = 1_000_000
"""Times are integer microseconds."""
