"""Input handling and typo suggestions in `smartgw explain`."""

import pytest

from smartgw.features.traffic.cli.explain import (
    nearest_hostname,
    sort_by_serving_cluster,
)

NAMES = ("shop.smart-app.example", "blog.smart-app.example", "www.shoes.example")


@pytest.mark.parametrize(
    ("typed", "expected"),
    [
        ("shpo.smart-app.example", "shop.smart-app.example"),
        ("SHOOP.smart-app.example:8080", "shop.smart-app.example"),
        ("blgo", "blog.smart-app.example"),
        ("shop.smart-ap.example", "shop.smart-app.example"),
        ("www.shoe.example", "www.shoes.example"),
        # Similar only in their domain.
        ("zebra.smart-app.example", None),
        ("", None),
    ],
)
def test_the_nearest_hostname(typed: str, expected: str | None) -> None:
    """A mistyped hostname suggests the closest match."""
    assert nearest_hostname(typed, NAMES) == expected


def test_answering_cluster_comes_first() -> None:
    """The first line shows the result from the cluster that answers."""
    east, north, west = (
        {"cluster": cluster, "verdict": {"cluster": "west"}}
        for cluster in ("east", "north", "west")
    )
    assert sort_by_serving_cluster([east, north, west]) == [west, east, north]
    assert sort_by_serving_cluster([east, north]) == [east, north]
    assert sort_by_serving_cluster([]) == []
