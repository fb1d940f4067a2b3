"""Formats numbers and names for messages."""

from collections.abc import Iterable


def summarize_names(names: Iterable[str], limit: int = 5, *, is_partial: bool = False) -> str:
    """Return a short list, such as "a, b and 3 more". A partial list gets no count."""
    listed = list(names)
    if len(listed) <= limit:
        return ", ".join(listed)
    more = "more" if is_partial else f"{len(listed) - limit:,} more"
    return f"{', '.join(listed[:limit])} and {more}"


def pluralize(number: int, noun: str) -> str:
    """Return a number with a noun, such as "1 request" or "6,000 requests"."""
    return f"{number:,} {noun}" if number == 1 else f"{number:,} {noun}s"
