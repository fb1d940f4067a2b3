"""Tests that one tenant's cookies never reach another tenant."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from smartgw.transport import headers

BASES = (b"smart-app.test", b"apps.example.co.uk")


@pytest.mark.parametrize(
    "domain",
    [
        *(
            "smart-app.test",
            ".smart-app.test",
            "SMART-APP.Test",
            "test",
            ".test",
            "smart-app.test.",
        ),
        *("apps.example.co.uk", "example.co.uk", ".co.uk", "uk", "..smart-app.test", ".", "", " "),
        *('"smart-app.test"', '".smart-app.test"', '"', '" smart-app.test "', "\tsmart-app.test\t"),
        *(
            "smart%2dapp.test",
            "%74est",
            "smart-app%2Etest",
            "\uff53mart-app.test",
            "smart-app\u3002test",
        ),
        *(
            "smart-app.test/",
            "smart-app.test:80",
            "smart-app.test, x=y",
            "x smart-app.test",
            "*.test",
        ),
        *("a=b", "[::1]", "smart-app.test\\", "http://smart-app.test"),
    ],
)
@pytest.mark.parametrize("name", ["Domain", "domain", "DOMAIN", " Domain ", "\tdomain\t"])
def test_wide_cookies(domain: str, name: str) -> None:
    """Domain is removed if a browser could read it as a base domain or a parent of one."""
    line = f"Set-Cookie: a=b;{name}={domain}; Path=/; Secure".encode()
    assert headers.without_wide_domain(line, BASES) == b"Set-Cookie: a=b; Path=/; Secure"


@pytest.mark.parametrize(
    "line",
    [
        "Set-Cookie: a=b",
        "Set-Cookie: a=b; Path=/domain; Secure; HttpOnly",
        "Set-Cookie: Domain=test",
        "Set-Cookie: domain=smart-app.test; Path=/",
        "Set-Cookie: a=b; Domain=shop.smart-app.test",
        "set-cookie: a=b; Domain=.Shop.Smart-App.Test.; Path=/",
        "Set-Cookie: a=b; Domain=x.shop.smart-app.test",
        "Set-Cookie: a=b; Domain=example.org",
        "Set-Cookie: a=b; Domain=smart-app.test.evil.org",
        "Set-Cookie: a=b; Domain=xsmart-app.test",
        "Set-Cookie: a=b; Domain=app.test",
        "Set-Cookie: a=b; Domain=-app.test",
        "Set-Cookie: a=b; Domain=k",
        "Set-Cookie: a=b; Domain=smart-app.tes",
        "Set-Cookie: a=b; Domain=127.0.0.1",
        "Set-Cookie: a=b; Domains=test; XDomain=test; Path=Domain=test",
        'Set-Cookie: a="b; Path=/; x"',
        "Set-Cookie: ",
        "Set-Cookie: ;;",
    ],
)
def test_cookies_that_pass(line: str) -> None:
    """Every other cookie passes byte for byte."""
    assert headers.without_wide_domain(line.encode(), BASES) == line.encode()


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        ("a=b; Domain=shop.smart-app.test; Domain=test", "a=b; Domain=shop.smart-app.test"),
        ("a=b; Domain=test; Domain=shop.smart-app.test", "a=b; Domain=shop.smart-app.test"),
        ("a=b; Domain=test; Path=/; domain=.smart-app.test; DOMAIN=", "a=b; Path=/"),
        ("a=b; Domain", "a=b"),
        ("a=b; Domain; Secure", "a=b; Secure"),
        ('a="x; Domain=test"', 'a="x'),
        ("Domain=test; Domain=test", "Domain=test"),
    ],
)
def test_cookies_with_several_domains(line: str, expected: str) -> None:
    """Every Domain attribute is checked, because browsers use the last and ignore quotes."""
    cookie = b"Set-Cookie: " + line.encode()
    assert headers.without_wide_domain(cookie, BASES) == b"Set-Cookie: " + expected.encode()


@given(st.text('domain=;. \t"tesabr-pT%', max_size=40))
def test_no_cookie_reaches_a_base(attributes: str) -> None:
    """Parsed as in RFC 6265 5.2, no remaining cookie covers a base domain."""
    line = headers.without_wide_domain(b"Set-Cookie: a=b;" + attributes.encode(), BASES)
    for attribute in line.decode().split(";")[1:]:
        name, _, value = attribute.partition("=")
        if name.strip(" \t").lower() == "domain":
            domain = value.strip(" \t").lower().removeprefix(".")
            assert domain
            assert not any(f".{base.decode()}".endswith(f".{domain}") for base in BASES)
