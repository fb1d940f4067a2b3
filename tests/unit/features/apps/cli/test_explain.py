"""10.4, 12.4: What `smartgw explain` takes, and what it makes of a slip."""

import pytest

from smartgw.cli.errors import CommandError
from smartgw.features.apps.cli.explain import followed, nearest_hostname, requested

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
        ("a b", "a b", "/"),  # what is no hostname is the gateway's to refuse
        ("", "", "/"),
    ],
)
def test_what_an_address_bar_gives(pasted: str, host: str, path: str) -> None:
    """10.4: A pasted URL is asked about as a browser would ask for it, without its password."""
    assert requested(pasted) == (host, path)


@pytest.mark.parametrize(
    "pasted", ["ftp://shop.example/", "file:///etc", "https://\u0300a.example/"]
)
def test_what_no_browser_would_send_here(pasted: str) -> None:
    """10.4: What no gateway is asked for is told as such."""
    with pytest.raises(CommandError):
        requested(pasted)


@pytest.mark.parametrize(
    ("typed", "meant"),
    [
        ("shpo.smart-app.example", "shop.smart-app.example"),
        ("SHOOP.smart-app.example:8080", "shop.smart-app.example"),
        ("blgo", "blog.smart-app.example"),
        ("shop.smart-ap.example", "shop.smart-app.example"),
        ("www.shoe.example", "www.shoes.example"),
        # Alike for their domain alone.
        ("zebra.smart-app.example", None),
        ("", None),
    ],
)
def test_the_nearest_hostname(typed: str, meant: str | None) -> None:
    """12.4: A mistyped hostname is answered with the nearest one."""
    assert nearest_hostname(typed, NAMES) == meant


def test_who_answers_comes_first() -> None:
    """10.4: A request is followed to the cluster that answers it, whose word is the first line."""
    attempts = [{"cluster": "west", "role": "owner"}, {"cluster": "east", "role": "local"}]
    sent_on = {"outcome": "forwarded", "reason": None, "attempts": attempts}
    east, north = ({"cluster": cluster, **sent_on} for cluster in ("east", "north"))
    west = {"cluster": "west", "outcome": "refused", "reason": "rate_limited", "attempts": []}
    assert followed([east, north, west]) == [west, east, north]
    assert followed([west, east]) == [west, east]
    assert followed([east, north]) == [east, north]
    assert followed([]) == []


def test_no_cluster_has_a_host() -> None:
    """10.4: Where all clusters would send it on, the client gets 503 and not the next cluster."""
    west, east = (
        {
            "cluster": here,
            "outcome": "forwarded",
            "reason": None,
            "attempts": [{"cluster": there, "role": "peer"}],
        }
        for here, there in (("west", "east"), ("east", "west"))
    )
    first, second = followed([west, east])
    assert (first["cluster"], first["status"], first["reason"]) == ("west", 503, "no_upstream")
    assert second is east
    # Of a cluster that was not asked nobody knows.
    assert followed([west]) == [west]
