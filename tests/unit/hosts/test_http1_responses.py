"""Tests response head parsing, so that a malformed response never reaches another client."""

import contextlib
from copy import copy

import pytest
from hypothesis import given
from hypothesis import strategies as st

from smartgw_hosts.http.heads import (
    CAPTURED,
    CHUNKED,
    UNTIL_CLOSE,
    HeaderClassifier,
    HeadLimits,
    MessageRefused,
)
from smartgw_hosts.http.heads import parse_response as parse
from tests.support.hosts.heads import TCHAR, header_kind, is_response_rejected, parse_response_lines

OK = b"HTTP/1.1 200 OK"


@pytest.mark.parametrize(
    ("line", "status", "phrase"),
    [
        (b"HTTP/1.1 200 OK", 200, b" OK"),
        (b"HTTP/1.1 200 ", 200, b" "),
        (b"HTTP/1.1 200", 200, b" "),
        (b"HTTP/1.0 404 Not  Found", 404, b" Not  Found"),
        (b"HTTP/1.1 599 a\tb \xff", 599, b" a\tb \xff"),
        (b"HTTP/1.1 100 Continue", 100, b" Continue"),
        (b"HTTP/1.1 200  OK", 200, b"  OK"),
    ],
)
def test_status_line(line: bytes, status: int, phrase: bytes) -> None:
    """The status and phrase are preserved, always with a space after the code (RFC 9112 4)."""
    head = parse_response_lines(line)
    assert (head.status, head.phrase) == (status, phrase)


@pytest.mark.parametrize(
    "line",
    [
        *(b"", b"HTTP/1.1", b"HTTP/1.1 ", b"HTTP/1.1  200 OK", b"HTTP/1.1\t200 OK", b"200 OK"),
        *(b"HTTP/1.1 2", b"HTTP/1.1 20", b"HTTP/1.1 20 OK", b"HTTP/1.1 5", b"HTTP/1.1 2 0 OK"),
        *(b"HTTP/1.1 2000 OK", b"HTTP/1.1 200OK", b"HTTP/1.1 200\tOK", b"HTTP/1.1 099 x"),
        *(b"HTTP/1.1 000 x", b"HTTP/1.1 600 x", b"HTTP/1.1 999 x", b"HTTP/1.1 -20 x"),
        *(b"HTTP/1.1 +20 x", b"HTTP/1.1 0x2 x", b"HTTP/1.1 abc x", b"HTTP/1.1 2\xb20 x"),
        *(b"HTTP/2.0 200 OK", b"HTTP/9.9 200 OK", b"HTTP/1.2 200 OK", b"http/1.1 200 OK"),
        *(b"HTTP/0.9 200 OK", b"ICY 200 OK", b" HTTP/1.1 200 OK", b"HTTP/1.1 200 a\rb"),
        *(b"HTTP/1.1 200 a\x00", b"HTTP/1.1 200 \x7f", b"HTTP/1.1 200 a\nX: b", b"GET / HTTP/1.1"),
    ],
)
def test_broken_status_lines(line: bytes) -> None:
    """A malformed status line results in a 502."""
    assert is_response_rejected(line, b"Content-Length: 0")


@pytest.mark.parametrize(
    ("line", "lines", "length", "keep_alive"),
    [
        (OK, [b"Content-Length: 5"], 5, True),
        (OK, [b"content-length:\t5 "], 5, True),
        (OK, [b"Content-Length: 0"], 0, True),
        (OK, [b"Transfer-Encoding: Chunked"], CHUNKED, True),
        (OK, [], UNTIL_CLOSE, False),
        (OK, [b"Connection: keep-alive"], UNTIL_CLOSE, False),
        (OK, [b"Content_Length: 5"], UNTIL_CLOSE, False),
        (OK, [b"Content-Length: 5", b"Connection: close"], 5, False),
        (OK, [b"Content-Length: 5", b"Connection: x, Close"], 5, False),
        (b"HTTP/1.0 200 OK", [b"Content-Length: 5"], 5, False),
        (b"HTTP/1.0 200 OK", [b"Content-Length: 5", b"Connection: Keep-Alive"], 5, True),
        (b"HTTP/1.0 200 OK", [b"Content-Length: 5", b"Connection: keep_alive"], 5, False),
        (b"HTTP/1.0 200 OK", [], UNTIL_CLOSE, False),
        (b"HTTP/1.1 204 No Content", [], 0, True),
        (b"HTTP/1.1 204 No Content", [b"Content-Length: 0"], 0, True),
        (b"HTTP/1.1 204 No Content", [b"Content-Length: 5"], 0, False),
        (b"HTTP/1.1 204 No Content", [b"Transfer-Encoding: chunked"], 0, False),
        (b"HTTP/1.1 304 Not Modified", [b"Content-Length: 5"], 0, True),
        (b"HTTP/1.1 304 Not Modified", [b"Transfer-Encoding: chunked"], 0, True),
        (b"HTTP/1.1 304 Not Modified", [], 0, True),
        (b"HTTP/1.1 205 Reset Content", [], UNTIL_CLOSE, False),
        (b"HTTP/1.1 100 Continue", [], 0, True),
        (b"HTTP/1.1 103 Early Hints", [b"Link: </a>"], 0, True),
    ],
)
def test_framing(line: bytes, lines: list[bytes], length: int, keep_alive: bool) -> None:
    """Framing follows RFC 9112 6.3, and a connection with doubtful framing is not reused."""
    head = parse_response_lines(line, *lines)
    assert (head.length, head.keep_alive) == (length, keep_alive)


@pytest.mark.parametrize("line", [b"Content-Length: 5", b"Transfer-Encoding: chunked", b"X: 1"])
def test_head_has_no_body(line: bytes) -> None:
    """A HEAD response has no body but keeps the Content-Length of the GET response."""
    head = parse_response_lines(OK, line, method=b"HEAD")
    assert (head.length, head.keep_alive) == (0, True)
    assert head.lines == ([] if line[:1] == b"T" else [line])


@pytest.mark.parametrize(
    "lines",
    [
        (b"Content-Length: 5", b"Content-Length: 6"),
        (b"Content-Length: 5", b"content-length: 5"),
        (b"Content-Length: 5, 5",),
        (b"Content-Length: +5",),
        (b"Content-Length:",),
        (b"Content-Length: " + b"1" * 19,),
        (b"Content-Length: 3", b"Transfer-Encoding: chunked"),
        (b"Transfer-Encoding: chunked", b"Content-Length: 3"),
        (b"Transfer-Encoding: chunked", b"Transfer-Encoding: chunked"),
        (b"Transfer-Encoding: gzip",),
        (b"Transfer-Encoding: gzip, chunked",),
        (b"Transfer-Encoding: chunked\t",),
        (b"Transfer-Encoding:",),
        (b"Content-Length : 5",),
        (b"X: a\rSet-Cookie: x=1",),
        (b"X: a\nSet-Cookie: x=1",),
        (b"X: a\x00b",),
        (b"Content-Length: 5", b" 6"),
        (b"Transfer-Encoding: chunked", b"\t, gzip"),
        (b"NoColon",),
        (b": x",),
        (b"X Y: 1",),
        (b"X\xff: 1",),
    ],
)
@pytest.mark.parametrize("method", [b"GET", b"HEAD"])
@pytest.mark.parametrize("line", [OK, b"HTTP/1.1 304 Not Modified", b"HTTP/1.1 103 x"])
def test_malformed_responses(line: bytes, method: bytes, lines: tuple[bytes, ...]) -> None:
    """R41: an ambiguous length, coding or header line results in a specific 502."""
    assert is_response_rejected(line, *lines, method=method)
    assert is_response_rejected(line, b"X-A: 1", *lines, method=method)


@pytest.mark.parametrize(
    ("lines", "passed"),
    [
        ((b"X : 1", b"Content-Length: 5"), [b"X: 1", b"Content-Length: 5"]),
        ((b"X\t : 1",), [b"X: 1"]),
        ((b"X: a", b" folded ", b"\ttwice", b"Y: b"), [b"X: a folded twice", b"Y: b"]),
        ((b"X: a", b" Content-Length: 5"), [b"X: a Content-Length: 5"]),
    ],
)
def test_repairable_headers_are_normalized(lines: tuple[bytes, ...], passed: list[bytes]) -> None:
    """Spaces before colons are removed and folds joined (RFC 9112 5.1, 5.2)."""
    assert parse_response_lines(OK, *lines).lines == passed


@pytest.mark.parametrize(
    ("line", "reason"),
    [
        (b"X Y: 1", "the header name 'X Y' is not a valid token"),
        (b"Set-Cookie", "header line 2 has no colon"),
        (b"Set-Cookie: a\x00b", "header line 2 contains a control character"),
        (
            b"<b>\xff" + b"x" * 90 + b": 1",
            "the header name '?b??" + "x" * 36 + "...' is not a valid token",
        ),
        (b"Content-Length: 5, 5", "Content-Length is not a number of at most 18 digits"),
    ],
)
def test_error_names_the_invalid_header(line: bytes, reason: str) -> None:
    """Error names the invalid header."""
    with pytest.raises(MessageRefused) as refused:
        parse_response_lines(OK, b"X-A: 1", line)
    assert refused.value.reason == reason
    assert is_response_rejected(OK, b" folded: onto nothing")


@pytest.mark.parametrize("status", [b"100", b"102", b"103", b"105", b"199", b"101"])
@pytest.mark.parametrize("line", [b"Content-Length: 6", b"Transfer-Encoding: chunked"])
def test_interim_response_with_a_body(status: bytes, line: bytes) -> None:
    """An interim response that declares a body has ambiguous framing."""
    assert is_response_rejected(b"HTTP/1.1 " + status + b" x", line)
    assert not is_response_rejected(b"HTTP/1.1 " + status + b" x", b"Content-Length: 0")


def test_coding_in_http10() -> None:
    """HTTP/1.0 has no transfer codings, so the framing is ambiguous."""
    assert is_response_rejected(b"HTTP/1.0 200 OK", b"Transfer-Encoding: chunked")


def test_lines() -> None:
    """Order and duplicates are kept; hop-by-hop and nominated headers are removed."""
    head = parse_response_lines(
        OK,
        b"X-Mark: 1",
        b"Upgrade: h2c",
        b"Set-Cookie: a",
        b"Connection: close, X-Own, Via",
        b"X-Drop: 1",
        b"x-own: 1",
        b"X-Mark: 2",
        b"Set-Cookie: b",
        b"Via: 1.1 v",
        b"X-Read: r",
        b"Content-Length: 1",
        b"X_Mark: 3",
        b"X-MARK: 4",
    )
    assert head.lines == [
        *(b"X-Mark: 1", b"Set-Cookie: a", b"X-Mark: 2", b"Set-Cookie: b", b"Via: 1.1 v"),
        *(b"Content-Length: 1", b"X-MARK: 4"),
    ]
    assert [head.lines[index][:6].lower() for index in head.marked] == [b"x-mark"] * 3
    assert head.captured == {CAPTURED: b"r"}
    assert head.upgrade == ()


MIX = st.lists(st.sampled_from([b"X-Mark: 1", b"X-A: 1", b"X-B: 2", b"X-Read: 1"]), max_size=6)


@given(MIX, MIX, st.sampled_from([b"", b"x-a", b"x-mark", b"x-b, content-length"]))
def test_bodiless_responses_have_no_content_length(
    before: list[bytes], after: list[bytes], options: bytes
) -> None:
    """RFC 9110 8.6: Content-Length is removed from 1xx and 204, and header indexes stay
    correct.
    """
    length = b"Content-Length: 0"
    head = parse_response_lines(
        b"HTTP/1.1 204 x", *before, length, *after, b"Connection: " + options
    )
    named = {option.strip() for option in options.split(b",")}
    remaining = [line for line in before + after if line[:6] != b"X-Read"]
    remaining = [line for line in remaining if line.partition(b":")[0].lower() not in named]
    assert head.lines == remaining
    assert head.marked == [index for index, line in enumerate(remaining) if line == b"X-Mark: 1"]


@pytest.mark.parametrize(
    ("line", "lines", "upgrade"),
    [
        (b"HTTP/1.1 101 x", [b"Connection: Upgrade", b"Upgrade: WebSocket"], (b"websocket",)),
        (b"HTTP/1.1 101 x", [b"Connection: upgrade", b"Upgrade: a", b"Upgrade: b"], (b"a", b"b")),
        (b"HTTP/1.1 101 x", [b"Upgrade: websocket"], ()),
        (b"HTTP/1.1 101 x", [b"Connection: upgrade"], ()),
        (b"HTTP/1.0 101 x", [b"Connection: upgrade", b"Upgrade: websocket"], ()),
    ],
)
def test_upgrade(line: bytes, lines: list[bytes], upgrade: tuple[bytes, ...]) -> None:
    """Bytes are relayed only after a correct 101, which HTTP/1.0 does not have."""
    assert parse_response_lines(line, *lines).upgrade == upgrade


@pytest.mark.parametrize("byte", range(256))
def test_every_byte(byte: int) -> None:
    """All 256 byte values are tried; names are tokens and control characters never pass."""
    probe = bytes([byte])
    assert is_response_rejected(OK, b"X" + probe + b"A: 1") != (probe in TCHAR or probe == b":")
    assert is_response_rejected(OK, b"X: " + probe) != (byte == 9 or 32 <= byte != 127)
    assert is_response_rejected(OK + probe) != (byte == 9 or 32 <= byte != 127)


def test_bounds() -> None:
    """Responses are limited to a 32 KiB head, 100 headers and a 16 KiB line."""
    assert len(parse_response_lines(OK, *[b"X: 1"] * 100).lines) == 100
    assert is_response_rejected(OK, *[b"X: 1"] * 101)
    assert not is_response_rejected(OK, b"X: " + b"a" * 16_381)
    assert is_response_rejected(OK, b"X: " + b"a" * 16_382)
    assert is_response_rejected(OK, *[b"X: " + b"a" * 16_000] * 3)


TRICKY_BYTES = st.sampled_from(
    [b"\r\n", b"\r", b"\n", b" ", b":", b"\0", b"HTTP/1.1 ", b"200", b"\xff"]
)


@given(st.lists(TRICKY_BYTES | st.binary(max_size=6), max_size=12).map(b"".join))
def test_parser_never_crashes(head: bytes) -> None:
    """Any response is parsed with a valid status or rejected."""
    status = 100
    with contextlib.suppress(MessageRefused):
        status = parse(head, HeaderClassifier(header_kind), HeadLimits(), b"GET").status
    assert 100 <= status <= 599


HEADS = [
    b"\r\n".join(lines)
    for lines in (
        (OK, b"Content-Length: 5", b"X-Mark: 1", b"Date: Thu, 01 Jan 1970 00:00:00 GMT"),
        (OK, b"Transfer-Encoding: chunked", b"Connection: close, x-a", b"X-A: 1"),
        (OK, b"Content-Length: 5", b"X-Read: 1"),
        (OK, b"Content-Length: 5", b"Content-Length: 5"),
        (b"HTTP/1.1 101 Switching", b"Connection: upgrade", b"Upgrade: websocket"),
    )
]


@given(
    st.lists(
        st.tuples(st.sampled_from(HEADS), st.sampled_from([b"GET", b"HEAD"])),
        min_size=3,
        max_size=12,
    )
)
def test_header_cache_does_not_affect_parsing(responses: list[tuple[bytes, bytes]]) -> None:
    """Cached results are identical and unaffected by mutation."""
    names = HeaderClassifier(header_kind)
    for head, method in responses:
        results = []
        for known in (names, HeaderClassifier(header_kind)):
            try:
                response = parse(head, known, HeadLimits(), method)
            except MessageRefused as refusal:
                results.append((refusal.status, refusal.reason))
                continue
            results.append(tuple(copy(getattr(response, name)) for name in response.__slots__))
            response.lines.append(b"X-Ours: 1")
            response.captured.clear()
        assert results[0] == results[1]


@pytest.mark.parametrize("line", [b" x", b"Connection:"])
def test_oversized_response_is_not_repaired(line: bytes) -> None:
    """Repairing an oversized head could be slow, so it is rejected."""
    with pytest.raises(MessageRefused) as refused:
        parse_response_lines(OK, b"X : 1", *[line + b"%d" % number for number in range(200)])
    assert refused.value.status == 431
