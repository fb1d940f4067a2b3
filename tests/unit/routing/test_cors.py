"""Tests which origins may read an app's responses, and the CORS headers that allow it."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from smartgw.routing import cors
from smartgw.routing.app_config import DEFAULT_CONFIG, AppConfig

SHOP = b"https://shop.example"
LISTED = AppConfig(origins=frozenset((SHOP, b"http://localhost:5173")))
UNLISTED = AppConfig(origins=frozenset((b"https://other.example",)))
OPTED_OUT = AppConfig(origins=frozenset((SHOP,)), cors_passthrough=True)

REFUSED = [
    *(b"https://shop.example.", b"https://SHOP.example", b"HTTPS://shop.example"),
    *(b"https://shop.example/", b"https://shop.example:443", b"http://shop.example"),
    *(b"https://a.shop.example", b"https://shop.example.evil.example", b"shop.example", b""),
    *(b"https://shop.example, https://shop.example", b"https://shop.example http://x", b"*"),
    *(b"http://localhost", b"http://localhost:51730", b"null", b"https://shop.exampl\xe9"),
]


def parse_headers(lines: list[bytes]) -> dict[bytes, bytes]:
    """Parse header lines into a dict with lowercase names, failing on duplicates."""
    found: dict[bytes, bytes] = {}
    for line in b"\r\n".join(lines).split(b"\r\n"):
        name, _, value = line.partition(b":")
        assert name.lower() not in found
        found[name.lower()] = value.strip()
    return found


def names(value: bytes) -> list[bytes]:
    """Split a list of header names and lowercase them."""
    return [name.strip().lower() for name in value.split(b",")]


def apply_cors(config: AppConfig, origin: bytes | None, *lines: bytes) -> list[bytes]:
    """Return the app's response headers after the gateway has applied CORS."""
    result = list(lines)
    starts = (b"set-cookie:", b"vary:", b"access-control-")
    marked = [index for index, line in enumerate(result) if line.lower().startswith(starts)]
    cors.apply_config(config, origin, result, marked)
    return result


# ---- allowed origins ----


@pytest.mark.parametrize("origin", sorted(LISTED.origins))
def test_listed_origins(origin: bytes) -> None:
    """An origin on the app's list is allowed."""
    assert cors.allows(LISTED, origin)


@pytest.mark.parametrize("origin", REFUSED)
def test_other_origins(origin: bytes) -> None:
    """Origins must match exactly, including scheme, case and port."""
    assert not cors.allows(LISTED, origin)


def test_null_origin_is_never_allowed() -> None:
    """Every sandboxed frame sends `null`, so listing it has no effect."""
    assert not cors.allows(AppConfig(origins=frozenset((b"null",))), b"null")


def test_no_origin_is_allowed_by_default() -> None:
    """No origin is allowed by default."""
    assert not cors.allows(UNLISTED, SHOP)
    assert not cors.allows(LISTED, None)


# ---- preflights ----


def test_preflight() -> None:
    """A listed origin may use the requested method and headers for 600 s."""
    lines = cors.preflight(LISTED, SHOP, b"PATCH", b"authorization,x-request-id")
    assert parse_headers(lines) == {
        b"vary": b"Origin",
        b"access-control-allow-origin": SHOP,
        b"access-control-allow-credentials": b"true",
        b"access-control-allow-methods": b"PATCH",
        b"access-control-allow-headers": b"authorization,x-request-id",
        b"access-control-max-age": b"600",
    }


@pytest.mark.parametrize("origin", REFUSED)
def test_refused_preflight(origin: bytes) -> None:
    """An origin that is not listed gets no allow headers."""
    lines = cors.preflight(LISTED, origin, b"GET", b"x-a")
    assert parse_headers(lines) == {b"vary": b"Origin", b"access-control-max-age": b"600"}


@pytest.mark.parametrize("method", [b"", b"GET, POST", b"G T", b"GET\t"])
def test_preflight_with_an_invalid_method(method: bytes) -> None:
    """An invalid method is not allowed."""
    assert b"access-control-allow-methods" not in parse_headers(
        cors.preflight(LISTED, SHOP, method, b"")
    )


@pytest.mark.parametrize("requested", [b"", b"a b", b"a,,b", b",", b"a;b", b"x-\xe9", b"a\x0bb"])
def test_preflight_with_invalid_header_names(requested: bytes) -> None:
    """An invalid header list is not echoed."""
    result = parse_headers(cors.preflight(LISTED, SHOP, b"PUT", requested))
    assert result[b"access-control-allow-methods"] == b"PUT"
    assert b"access-control-allow-headers" not in result


# ---- responses ----


def test_response_to_a_listed_origin() -> None:
    """The gateway's Access-Control-Allow-Origin replaces the app's CORS headers."""
    lines = apply_cors(
        LISTED,
        SHOP,
        b"Access-Control-Allow-Origin: *",
        b"X-A: 1",
        b"access-control-allow-credentials: false",
        b"Access-Control-Expose-Headers: X-A",
        b"ACCESS-CONTROL-ALLOW-ORIGIN: https://evil.example",
        b"X-B: 2",
    )
    assert lines[:2] == [b"X-A: 1", b"X-B: 2"]
    result = parse_headers(lines)
    assert result[b"access-control-allow-origin"] == SHOP
    assert result[b"access-control-allow-credentials"] == b"true"
    assert result[b"vary"] == b"Origin"
    exposed = names(result[b"access-control-expose-headers"])
    for name in (b"x-ratelimit-limit", b"ratelimit", b"x-failover-cluster", b"x-request-id"):
        assert name in exposed


@pytest.mark.parametrize("origin", [None, *REFUSED])
@pytest.mark.parametrize("config", [LISTED, UNLISTED])
def test_response_to_other_origins(config: AppConfig, origin: bytes | None) -> None:
    """CORS headers are removed, and Vary includes Origin."""
    app_header = b"Access-Control-Allow-Origin: " + (origin or b"*")
    assert apply_cors(config, origin, app_header, b"X-A: 1") == [b"X-A: 1", b"Vary: Origin"]


@pytest.mark.parametrize(
    ("app_lines", "sent"),
    [
        ([b"Vary: Accept-Encoding"], [b"Vary: Accept-Encoding, Origin"]),
        ([b"vary:accept,\tCookie"], [b"vary:accept,\tCookie, Origin"]),
        ([b"Vary: Origin"], [b"Vary: Origin"]),
        ([b"Vary: Accept, ORIGIN"], [b"Vary: Accept, ORIGIN"]),
        ([b"Vary: X-Origin"], [b"Vary: X-Origin, Origin"]),
        ([b"Vary: origin", b"Vary: Accept"], [b"Vary: origin", b"Vary: Accept"]),
        ([b"Vary: A", b"Vary: B"], [b"Vary: A", b"Vary: B, Origin"]),
        ([b"Vary:"], [b"Vary: Origin"]),
        ([b"Vary: *"], [b"Vary: *", b"Vary: Origin"]),
        ([b"Vary: Accept", b"Vary: *"], [b"Vary: Accept, Origin", b"Vary: *"]),
        ([], [b"Vary: Origin"]),
    ],
)
def test_vary(app_lines: list[bytes], sent: list[bytes]) -> None:
    """`Origin` is added to the app's Vary header exactly once."""
    app_header = [b"Access-Control-Max-Age: 5", b"X-A: 1"]
    expected = [*sent, b"X-A: 1"] if app_lines else [b"X-A: 1", *sent]
    if app_lines == [b"Vary: *"]:
        expected = [b"Vary: *", b"X-A: 1", b"Vary: Origin"]
    assert apply_cors(UNLISTED, None, *app_lines, *app_header) == expected


def test_app_without_a_list_handles_cors_itself() -> None:
    """App without a list handles CORS itself."""
    lines = [b"Access-Control-Allow-Origin: *", b"X-A: 1"]
    assert apply_cors(DEFAULT_CONFIG, SHOP, *lines) == lines
    assert cors.gateway_error_headers(DEFAULT_CONFIG, SHOP) == [b"Vary: Origin"]


def test_cors_passthrough() -> None:
    """The app's CORS headers pass through, and the gateway adds none."""
    lines = [b"Access-Control-Allow-Origin: *", b"Vary: Accept", b"Access-Control-Max-Age: 5"]
    assert apply_cors(OPTED_OUT, SHOP, *lines) == lines
    assert apply_cors(OPTED_OUT, None, b"X-A: 1") == [b"X-A: 1"]


def test_interim_responses() -> None:
    """The app's CORS headers are removed, and none are added."""
    lines = [b"Link: </a>", b"Access-Control-Allow-Origin: *", b"Vary: Accept"]
    original = list(lines)
    cors.remove(UNLISTED, original, [1, 2])
    assert original == [lines[0], lines[2]]
    original = list(lines)
    cors.remove(OPTED_OUT, original, [1, 2])
    assert original == lines


def test_gateway_errors() -> None:
    """Gateway errors have CORS headers, even if the app handles CORS itself."""
    for policy in (LISTED, OPTED_OUT):
        result = parse_headers(cors.gateway_error_headers(policy, SHOP))
        assert result[b"access-control-allow-origin"] == SHOP
        assert result[b"vary"] == b"Origin"
    assert cors.gateway_error_headers(LISTED, b"https://evil.example") == [b"Vary: Origin"]
    assert cors.gateway_error_headers(UNLISTED, None) == [b"Vary: Origin"]


NAMES = ("Vary", "vary", "Access-Control-Allow-Origin", "Access-Control-X", "Set-Cookie", "X-A")
VALUES = ("*", "Origin", "accept", "Origin, accept", "", "https://shop.example")


@given(
    st.lists(st.tuples(st.sampled_from(NAMES), st.sampled_from(VALUES)), max_size=8),
    st.sampled_from([None, SHOP, b"https://evil.example"]),
    st.sampled_from([LISTED, UNLISTED]),
)
def test_any_response(
    given_lines: list[tuple[str, str]], origin: bytes | None, config: AppConfig
) -> None:
    """Listed origins get one allow-origin header, Vary gains at most one `Origin`, and
    other headers are unchanged.
    """
    lines = [f"{name}: {value}".encode() for name, value in given_lines]
    result = b"\r\n".join(apply_cors(config, origin, *lines)).split(b"\r\n")
    allowed = cors.allows(config, origin)
    found = [line for line in result if line.lower().startswith(b"access-control-allow-origin:")]
    assert found == ([b"Access-Control-Allow-Origin: " + SHOP] if allowed else [])
    assert [line for line in result if line[:3] in (b"X-A", b"Set")] == [
        line for line in lines if line[:3] in (b"X-A", b"Set")
    ]

    def vary_values(lines: list[bytes]) -> list[bytes]:
        value = b",".join(line[5:] for line in lines if line.lower().startswith(b"vary:"))
        return sorted(name for name in names(value) if name)

    app_vary = vary_values(lines)
    assert vary_values(result) == sorted(
        app_vary if b"origin" in app_vary else [*app_vary, b"origin"]
    )
