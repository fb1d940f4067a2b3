"""Text that people paste."""

import pytest

from smartgw.base.pasted import Search, read_pasted_url, request_id_in, request_text

ID = "4be1c0a8d2f3e596-27"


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
    assert read_pasted_url(pasted)[1:] == (host, path)


@pytest.mark.parametrize(
    ("prefix", "scheme"),
    [("", ""), ("//", ""), ("HTTP://", "http"), ("ws://", "http"), ("wss://", "https")],
)
def test_the_scheme_is_kept(prefix: str, scheme: str) -> None:
    assert read_pasted_url(f"{prefix}shop.example:8080/")[0] == scheme


@pytest.mark.parametrize(
    "pasted", ["ftp://shop.example/", "file:///etc", "https://\u0300a.example/"]
)
def test_unsupported_url_is_rejected(pasted: str) -> None:
    """Unsupported URL is rejected."""
    with pytest.raises(ValueError, match=r"scheme|hostname"):
        read_pasted_url(pasted)


@pytest.mark.parametrize(
    ("pasted", "expected"),
    [
        (f" {ID}.", ID),
        (ID.upper(), ID.upper()),
        (f"Request ID: {ID}", ID),
        (f"This site is unavailable.\nRequest ID: {ID}.\n", ID),
        ("X-Request-Id: Order_7", "Order_7"),
        (f'{{"status": 503, "request_id": "{ID}"}}', ID),
        ("shop-1", None),
        ("request-id-service", None),
        ("/api?request_id=7", None),
    ],
)
def test_a_request_id_is_found_in_its_surroundings(pasted: str, expected: str | None) -> None:
    assert request_id_in(pasted) == expected


@pytest.mark.parametrize(
    ("pasted", "expected"),
    [
        ("https://Shop.example:8443/Cart?item=7#pay", "shop.example/Cart"),
        ("<https://shop.example>", "shop.example/"),
        ("/cart?item=7", "/cart"),
        ("GET shop.example/cart", "GET shop.example/cart"),
        (" 203.0.113.7 ", "203.0.113.7"),
        ("2001:db8::1", "2001:db8::1"),
        ("ann@example.com", "ann@example.com"),
    ],
)
def test_requests_are_searched_as_they_are_stored(pasted: str, expected: str) -> None:
    assert request_text(pasted) == expected


@pytest.mark.parametrize(
    ("pasted", "field", "expected"),
    [
        ("https://Shop.example:8443/cart?a=b", "shop.example", True),
        ("shop.example.", "shop.example", True),
        ("bücher.example", "xn--bcher-kva.example", True),
        (' "Acme Corp" ', "customer=acme corp", True),
        ("https://crm.example/7", "link=https://crm.example/7", True),
        ("ann@example.com", "shop.example.com", False),
        ("https://", "shop.example", False),
        ("", "shop.example", True),
    ],
)
def test_a_search_matches_names_and_labels(pasted: str, field: str, expected: bool) -> None:
    assert Search.of(pasted).matches(field) == expected


@pytest.mark.parametrize("text", ["BÜCHER", "ücher.de", "xn--bcher", "https://Bücher.de/cart"])
def test_an_international_name_is_found_in_either_spelling(text: str) -> None:
    assert Search.of(text).matches("xn--9", "www.xn--bcher-kva.de")
    assert not Search.of(text).matches("xn--9", "bucher.de")
