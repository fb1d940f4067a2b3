"""Tests the wording of messages."""

from smartgw.base.wording import pluralize


def test_counts_are_pluralized_correctly() -> None:
    """Counts are pluralized correctly."""
    assert [pluralize(n, "request") for n in (0, 1, 2, 6000)] == [
        *("0 requests", "1 request", "2 requests", "6,000 requests")
    ]
