"""The unit of time that limits and their headers share."""

from typing import Final

SECOND: Final = 1_000_000
"""Times are whole microseconds."""
