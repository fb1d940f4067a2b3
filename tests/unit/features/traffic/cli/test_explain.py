"""Input handling and typo suggestions in `smartgw explain`."""

import pytest

from smartgw.client.errors import CommandError
from smartgw.features.traffic.cli.explain import (
    nearest_hostname,
    sort_by_serving_cluster,
    split_url,
)

NAMES = ("shop.smart-app.example", "blog.smart-app.example", "www.shoes.example")


@pytest.mark.parametrize(
    ("pasted", "host", "path"),
    [
        ("shop.example", "shop.example", "/"),
        ("shop.example:8080", "shop.example:8080", "/"),
        ("http://shop.example", "shop.example", "/"),
        ("https://shop.example:1/b%2Fc?x=1&y=a/b?#top", "shop.example:1", "/b%2Fc?x=1&y=a/b?"),
        ("shop.example:8080/cart?item=7#pay", "shop.example:8080", "/cart?item=7"),
        ("shop.example?x=1", "shop.example", "/?x=1"),
        ("//shop.example/a", "shop.example", "/a"),
        ("  HTTPS://Shop.example/  ", "Shop.example", "/"),
        ("wss://shop.example/ws", "shop.example", "/ws"),
        ("https://ann:secret@shop.example/", "shop.example", "/"),
        ("https://ann@x:y@shop.example:1/@me", "shop.example:1", "/@me"),
        ("http://[2001:db8::1]:8080/a", "[2001:db8::1]:8080", "/a"),
        ("https://bücher.example:1/ß ?q=ä b", "xn--bcher-kva.example:1", "/%C3%9F%20?q=%C3%A4%20b"),
        ("https://faß.example/", "xn--fa-hia.example", "/"),
        ("a b", "a b", "/"),  # the gateway rejects invalid hostnames
        ("", "", "/"),
    ],
)
def test_pasted_url_is_parsed(pasted: str, host: str, path: str) -> None:
    """A URL is interpreted as a browser would send it, without its password."""
    assert split_url(pasted)[1:] == (host, path)


@pytest.mark.parametrize(
    ("prefix", "scheme"),
    [("", ""), ("//", ""), ("HTTP://", "http"), ("ws://", "http"), ("wss://", "https")],
)
def test_the_scheme_is_kept(prefix: str, scheme: str) -> None:
    assert split_url(f"{prefix}shop.example:8080/")[0] == scheme


@pytest.mark.parametrize(
    "pasted", ["ftp://shop.example/", "file:///etc", "https://\u0300a.example/"]
)
def test_unsupported_url_is_rejected(pasted: str) -> None:
    """Unsupported URL is rejected."""
    with pytest.raises(CommandError):
        split_url(pasted)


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
    attempts = [{"cluster": "west", "role": "owner"}, {"cluster": "east", "role": "local"}]
    forwarded = {"outcome": "forwarded", "reason": None, "attempts": attempts}
    east, north = ({"cluster": cluster, **forwarded} for cluster in ("east", "north"))
    west = {"cluster": "west", "outcome": "refused", "reason": "rate_limited", "attempts": []}
    assert sort_by_serving_cluster([east, north, west]) == [west, east, north]
    assert sort_by_serving_cluster([west, east]) == [west, east]
    assert sort_by_serving_cluster([east, north]) == [east, north]
    assert sort_by_serving_cluster([]) == []


def test_no_cluster_has_a_host() -> None:
    """If every cluster would forward the request, the client gets 503."""
    west, east = (
        {
            "cluster": cluster_id,
            "outcome": "forwarded",
            "reason": None,
            "attempts": [{"cluster": peer_id, "role": "peer"}],
        }
        for cluster_id, peer_id in (("west", "east"), ("east", "west"))
    )
    first, second = sort_by_serving_cluster([west, east])
    assert (first["cluster"], first["status"], first["reason"]) == ("west", 503, "no_upstream")
    assert second is east
    # The outcome is unknown for a cluster that was not queried.
    assert sort_by_serving_cluster([west]) == [west]
