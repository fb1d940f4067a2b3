"""Formats numbers and names for messages."""

from collections.abc import Sequence

MAX_LISTED_NAMES = 5
"""The maximum number of names listed in an error message."""


def quoted_names(names: Sequence[str]) -> str:
    """Return the first few names as a list for an error message."""
    listed = ", ".join(f"'{name}'" for name in names[:MAX_LISTED_NAMES])
    return f"{listed}, ..." if len(names) > MAX_LISTED_NAMES else listed


def pluralize(number: int, noun: str) -> str:
    """Return a number with a noun, such as "1 request" or "6,000 requests"."""
    return f"{number:,} {noun}" if number == 1 else f"{number:,} {noun}s"
