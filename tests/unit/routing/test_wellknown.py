"""Tests that reserved paths are recognized in any spelling, and similar paths go to the app."""

import sys
import time
import unicodedata
from urllib.parse import quote, unquote_to_bytes

import pytest
from hypothesis import given
from hypothesis import strategies as st

from smartgw.routing import wellknown
from smartgw.routing.wellknown import is_reserved

RESERVED_TARGETS = [
    # The plain path, with and without a suffix.
    *("/.well-known/smartgw/challenge", "/.well-known/smartgw/"),
    *("/.well-known/smartgw-challenge/t", "/.well-known/smartgw/a/b?c#d", "/.well-known/smartgw/?"),
    # Percent-encoded once or repeatedly, including dots and slashes.
    *("/%2ewell-known/smartgw/x", "/%2Ewell%2Dknown/smartgw/x", "/.well-known%2Fsmartgw%2fx"),
    *("/.well-known/%73martgw/x", "/.well-known/smartg%77/", "/%2F.well-known/smartgw/x"),
    *("/.well-known/smartgw%2fx", "/%252ewell-known/smartgw/x", "/.well-known%252Fsmartgw/x"),
    *("/%25252ewell-known/smartgw/x", "/%2525252ewell-known/smartgw/x", "/.well-known/smart%67w/"),
    *("/%25%32%65well-known/smartgw/x", "/.well-known/smartgw%2Dchallenge/t"),
    # Different case, as on case-insensitive filesystems.
    *("/.WELL-KNOWN/smartgw/x", "/.well-known/SmartGW/x", "/.Well-Known/SMARTGW-Challenge/t"),
    # Dot segments.
    *("/./.well-known/smartgw/x", "/.well-known/./smartgw/x", "/a/../.well-known/smartgw/x"),
    *("/../.well-known/smartgw/x", "/../../../.well-known/smartgw/x"),
    *("/a/b/../../.well-known/smartgw/",),
    *("/.well-known/a/../smartgw/x", "/.well-known/smartgw/a/../x", "/.well-known/smartgw/."),
    *("/%2e/.well-known/smartgw/x", "/a/%2e%2e/.well-known/smartgw/x"),
    *("/a/.%2e/.well-known/smartgw/",),
    *("/a%2f..%2f.well-known/smartgw/x", "/a/%252e%252e/.well-known/smartgw/x"),
    *("/.well-known/../.well-known/smartgw/", "/.well-known/smartgw/../smartgw/x"),
    # Empty segments, which only some servers drop (RFC 3986 5.2.4).
    *("//.well-known/smartgw/x", "/.well-known//smartgw/x", "/.well-known/smartgw//x"),
    *("///.well-known///smartgw/",),
    *("/a//../../.well-known/smartgw/x", "/a//../.well-known/smartgw/x"),
    *("/.well-known/smartgw//../challenge", "/.well-known//../smartgw/x"),
    *("/.well-known/smartgw/%2f../x",),
    # URL parsers read `//name` as a host.
    *("//a/.well-known/smartgw/x", "/%2fa/.well-known/smartgw/x", "/\\a/.well-known/smartgw/x"),
    # Backslashes, which some servers treat as separators.
    *("/\\/a/.well-known/smartgw/", "/.well-known\\smartgw/x", "/.well-known%5Csmartgw%5cx"),
    *("/a\\..\\.well-known/smartgw/x", "/a/..\\.well-known/smartgw/x"),
    *("/.well-known/smartgw/..\\x",),
    # Path parameters, which some servers drop.
    *("/.well-known;a=b/smartgw/x", "/.well-known/smartgw;a/x", "/;a/.well-known/smartgw/x"),
    *("/a/..;b/.well-known/smartgw/x", "/.well-known/smartgw/..;/challenge"),
    *("/.;/.well-known/smartgw/",),
    *("/.well-known/a/..;/smartgw/x", "/.well-known%3b/smartgw/x"),
    # Encoded NUL, `?` and `#`, which end the path for some servers.
    *("/.well-known/smartgw/%00.png", "/.well-known/smartgw/%3fx", "/.well-known/smartgw/%23x/y"),
    *("/a%3f/%2e%2e/.well-known/smartgw/x", "/a%00/%2e%2e/.well-known/smartgw/x"),
    *("/a%23/../.well-known/smartgw/challenge", "/.well-known/smartgw/a%3f/../../../b"),
    # Spaces and dots at the end of names, which Windows drops.
    *("/.well-known%20/smartgw/x", "/.well-known/smartgw%20/x", "/.well-known./smartgw./x"),
    *("/%09.well-known/smartgw/x", "/a/%20..%20/.well-known/smartgw/x"),
    *("/.well-known/smartgw/%20..%20/x",),
    # Old and other encodings: overlong UTF-8, %u, compatibility forms.
    *("/%c0%aewell-known/smartgw/x", "/.well-known%c0%afsmartgw/x"),
    *("/%e0%80%aewell-known/smartgw/x",),
    *("/%u002ewell-known/smartgw/x", "/.well-known/%u0073martgw/x", "/%uff0ewell-known/smartgw/x"),
    *("/%ef%bc%8ewell-known/smartgw/x", "/\uff0ewell-known/smartgw/x"),
    *("/.well-known/\uff53martgw/x",),
    *("/.well-\u212anown/smartgw/x", "/.well-known/\u017fmartgw/x"),
    *("/%f0%80%80%aewell-known/smartgw/",),
]

APP_TARGETS = [
    *("/", "//", "/?", "/p", "/.well-known", "/.well-known/", "/.well-known/smartgwx/challenge"),
    *("/.well-known/smartgw", "/.well-known/smartgw-challenge", "/.well-known/smartgw?x=/y"),
    *("/x/../.well-known/smartgw", "/.well-known/smartgw/..", "/.well-known%2fsmartgw"),
    *("/.well-known/smartg/x", "/.well-known/smartgw-challenges/x", "/.well-known/xsmartgw/x"),
    *("/.well-known/smartgw_challenge/x", "/.well-known/smartgw-/x", "/well-known/smartgw/x"),
    *("/.well-knownx/smartgw/x", "/..well-known/smartgw/x", "/x.well-known/smartgw/x"),
    *("/x/.well-known/smartgw/challenge", "/.well-known/x/smartgw/challenge", "/smartgw/x"),
    *("/.well-known/acme-challenge/token", "/.well-known/openid-configuration", "/api/v3/admin"),
    *("/.well-known/smartgw/../x", "/.well-known/../smartgw/x", "/.well-known/a/smartgw/../x"),
    *("/.well-known/smartgw/../../x", "/x/../y/.well-known/smartgw/"),
    *("/.well-known/a/%2e%2e/b/smartgw/x",),
    *("/?/.well-known/smartgw/challenge", "/p?a=/.well-known/smartgw/"),
    *("/?%2f.well-known%2fsmartgw",),
    *("/x%2f.well-known%2fsmartgw", "/x/%2e/.well-known/smartgw", "/x;/.well-known/smartgw/"),
    *("/100%", "/%zz", "/%", "/%25", "/%25252525", "/a%2525b", "/é/.well-known/x", "/%e9%ff"),
    *("/.well-known.smartgw/x", "/.well-known-smartgw", "/.well-known%20smartgw/x", "*"),
]


@pytest.mark.parametrize("target", RESERVED_TARGETS)
def test_reserved(target: str) -> None:
    """Reserved paths are matched under every normalization that a host might apply."""
    assert is_reserved(target.encode())
    assert is_reserved(target.encode() + b"?x=1")


@pytest.mark.parametrize("target", APP_TARGETS)
def test_other_paths_belong_to_the_app(target: str) -> None:
    """Other paths belong to the app."""
    assert not is_reserved(target.encode())


def test_enough_spellings() -> None:
    """60 spellings of the reserved paths, and 30 that must pass."""
    assert len(set(RESERVED_TARGETS)) >= 60
    assert len(set(APP_TARGETS)) >= 30


def remove_dot_segments(path: str) -> str:
    """RFC 3986 5.2.4, word for word."""
    out: list[str] = []
    segments = path.split("/")[1:]
    for index, segment in enumerate(segments):
        last = index == len(segments) - 1
        if segment == "..":
            if out:
                out.pop()
            if last:
                out.append("")
        elif segment == ".":
            if last:
                out.append("")
        else:
            out.append(segment)
    return "/" + "/".join(out)


PIECES = st.sampled_from(
    [
        *("/", "/", "/", ".", "..", "/../", "//", ".well-known", "smartgw", "smartgw-challenge"),
        *("x", ";a", "\\", " ", "\0", "?", "#", "%", "é"),
    ]
)
PATHS = st.lists(PIECES, max_size=12).map(lambda pieces: "/" + "".join(pieces))


@given(PATHS, st.integers(0, 3), st.sets(st.sampled_from("./-swx;\\?# "), max_size=4))
def test_rfc_normalization_is_covered(path: str, times: int, safe: set[str]) -> None:
    """Any target that RFC 3986 normalizes to a reserved path is reserved."""
    target = path.replace("?", "%3f").replace("#", "%23") if not times else path
    for _ in range(times):
        target = quote(target, safe="".join({*safe, "/"} - {"?", "#", "%"}))
    decoded = target.encode()
    for _ in range(4):
        plain = remove_dot_segments(decoded.partition(b"?")[0].decode("utf-8", "replace"))
        if plain.startswith(("/.well-known/smartgw/", "/.well-known/smartgw-challenge/")):
            assert is_reserved(target.encode())
        decoded = unquote_to_bytes(decoded.partition(b"?")[0]).replace(b"?", b"%3f")


@given(st.lists(st.sampled_from(["a", "b.c", "well-known", "smartgw", "x-y"]), max_size=6))
def test_plain_paths_pass(segments: list[str]) -> None:
    """An already normalized path belongs to the app unless it has a reserved prefix."""
    path = "/" + "/".join(segments)
    assert not is_reserved(path.encode())
    assert not is_reserved(("/z/.well-known" + path).encode())
    assert is_reserved(("/.well-known/smartgw" + path).encode())
    assert not is_reserved(b"/.well-known/smartgw")


@given(st.binary(max_size=40))
def test_any_bytes(target: bytes) -> None:
    """Any target can be classified without an error."""
    assert is_reserved(b"/" + target) in (True, False)


@given(
    st.lists(st.sampled_from([b"%", b"%4", b"1", b"%41", b"=", b"==", b"\n", b"\r", b"%0a", b"x"]))
)
def test_escapes_are_decoded_as_everywhere(parts: list[bytes]) -> None:
    """Invalid escapes are left unchanged."""
    path = b"".join(parts)
    assert wellknown._decoded(path) == unquote_to_bytes(path)


@pytest.mark.extended
def test_all_unicode_lookalikes_are_known() -> None:
    """The list of lookalike characters is complete for this Python's Unicode version."""
    names = ".well-known", "smartgw-challenge"
    for code in range(128, sys.maxunicode + 1):
        char = chr(code)
        if unicodedata.category(char) in ("Cn", "Co"):
            continue  # unassigned or private use, so it has no normalized form
        decoded = unicodedata.normalize("NFKC", char).casefold()
        is_significant = (
            char.isspace() or not decoded.strip(" .") or any(decoded in name for name in names)
        )
        if is_significant or any(sign in decoded for sign in "/\\;?#\0"):
            assert not wellknown._FOREIGN.match(char), f"U+{code:04X}"
        if "." in decoded and is_significant:
            assert char.encode() in wellknown._PERIODS, f"U+{code:04X}"
        # The remaining characters normalize as quickly as ordinary letters.
        if not wellknown._FOREIGN.match(char) and not 0xD800 <= code < 0xE000:
            assert len(decoded) <= 4, f"U+{code:04X}"
            assert not unicodedata.combining(char), f"U+{code:04X}"


@pytest.mark.parametrize(
    "suspicious",
    [
        *(b"%z" * 300, b"%u002f" * 300, b"\xc0\xaf" * 300),
        b"/.well-known/smartgwx/" + b"a" * 1_100,
        "\u2026\u00e9".encode() * 1_700,
    ],
)
def test_expensive_targets_are_rejected(suspicious: bytes) -> None:
    """Constructs that are slow to normalize are limited."""
    assert is_reserved(b"/" + suspicious)
    assert not is_reserved(b"/" + suspicious[: len(suspicious) // 10])


def test_hostile_targets_cost_little() -> None:
    """A worst-case 8 KiB target costs no more than a few hundred requests."""
    hostile = [
        b"/.well-known/x/smartgw" + b"/..;a" * 1_600,
        b"/" + b"%25" * 2_600 + b".well-known/smartgw",
        b"/x/.well-known/xsmartgw/" + b"a\\b;c " * 1_300,
        b"/x/.well-known/xsmartgw/" + b";%2525252f" * 28,
        b"/%" + b"25" * 4_000 + b"2ewell-known/smartgw",
    ]
    for target in hostile:
        started = time.process_time()
        for _ in range(10):
            is_reserved(target)
        assert (time.process_time() - started) / 10 < 0.05
