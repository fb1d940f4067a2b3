"""Tests request head parsing against RFC 9110, RFC 9112 and known attacks.

Framing and Connection are covered in test_http1_framing.py, and responses in
test_http1_answers.py. tests/support/fuzzing/http1.py compares the results with other parsers.
"""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from smartgw_hosts.http.heads import (
    CAPTURED,
    HTTP_11,
    LINE_BYTES,
    MARK,
    PASS,
    HeaderClassifier,
    HeadLimits,
    MessageRefused,
    check_partial,
    is_token,
    parse_request,
)
from tests.support.hosts.heads import (
    HOST,
    REQUEST_LINE,
    TCHAR,
    header_kind,
    parse,
    rejection_status,
)

# ---- the request line ----


@pytest.mark.parametrize(
    "target",
    [
        b"/",
        b"//x",
        b"/a%2Fb%27c%3Bd/%2520?x=%21&y=a+b",
        b"/?",
        b"/p?",
        b"/.",
        b"/a/../b",
        b"/%zz",
        b"/%00%0d%0aX-Inj:%201",
        b'/|{}[]^`"<>\\',
        "/é".encode(),
        b"/\xff\xfe",
        b"/http://b/",
        b"/?http://b/",
    ],
)
@pytest.mark.parametrize("method", [b"GET", b"get", b"BREW", b"M-SEARCH", b"A_B", b"X" * 64])
def test_method_and_target_pass(method: bytes, target: bytes) -> None:
    """Method and target pass byte for byte (`%2F`, `%27`, `//x`, an empty query)."""
    request = parse(method + b" " + target + b" HTTP/1.1", HOST)
    assert (request.method, request.target, request.version) == (method, target, HTTP_11)
    assert request.authority == b"a.example"


@pytest.mark.parametrize(
    "line",
    [
        b"",
        b" ",
        b"GET",
        b"GET /",
        b"GET / ",
        b"GET  / HTTP/1.1",
        b"GET /  HTTP/1.1",
        b"GET / HTTP/1.1 ",
        b" GET / HTTP/1.1",
        b"GET\t/ HTTP/1.1",
        b"GET /\tx HTTP/1.1",
        b"GET / x HTTP/1.1",
        b"GET /p\x00 HTTP/1.1",
        b"GET /p\x7f HTTP/1.1",
        b"GET /p\x0b HTTP/1.1",
        b"GET /p\rHTTP/1.1",
        b"GET / HTTP/1.1\r",
        b"GET /\nHTTP/1.1",
        b"G\x00T / HTTP/1.1",
        b"G(T / HTTP/1.1",
        b"G\xffT / HTTP/1.1",
        b" / HTTP/1.1",
        b"X" * 65 + b" / HTTP/1.1",
        b"GET / http/1.1",
        b"GET / HTTP/11.1",
        b"GET / HTTP/1.10",
        b"GET / HTTP/1",
        b"GET / HTTP/1.x",
        b"GET / HTTP/x.1",
        b"GET / HTTP/+1.1",
        b"GET / HTTPS/1.1",
        b"GET / HTTP/1.1;",
        b"GET / \xff",
        b"GET p HTTP/1.1",
        b"GET * HTTP/1.1",
        b"GET a.example HTTP/1.1",
        b"GET a.example:80 HTTP/1.1",
        b"GET ?x HTTP/1.1",
        b"GET \\ HTTP/1.1",
        b"GET /p#frag HTTP/1.1",
        b"GET http://a.example/#f HTTP/1.1",
        b"GET # HTTP/1.1",
        b"OPTIONS ** HTTP/1.1",
        b"SSH-2.0-OpenSSH_9.2",
        b"PROXY TCP4 127.0.0.9 127.0.0.1 1 2",
        b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03",
    ],
)
def test_broken_request_lines(line: bytes) -> None:
    """R36: a malformed request line is rejected, never repaired."""
    assert rejection_status(line, HOST) == 400


@pytest.mark.parametrize(
    ("version", "status"),
    [(b"HTTP/2.0", 505), (b"HTTP/0.9", 505), (b"HTTP/1.2", 505), (b"HTTP/3.1", 505)],
)
def test_other_versions(version: bytes, status: int) -> None:
    """RFC 9110 15.6.6: a well-formed but unsupported version gets a 505."""
    assert rejection_status(b"GET / " + version, HOST) == status
    assert rejection_status(b"PRI * HTTP/2.0") == 505


@pytest.mark.parametrize(
    ("method", "target", "forwarded", "authority"),
    [
        (b"GET", b"http://b.example/p?q", b"/p?q", b"b.example"),
        (b"GET", b"http://b.example", b"/", b"b.example"),
        (b"GET", b"http://b.example/", b"/", b"b.example"),
        (b"GET", b"http://b.example?q", b"/?q", b"b.example"),
        (b"GET", b"http://b.example?", b"/?", b"b.example"),
        (b"GET", b"http://b.example//x", b"//x", b"b.example"),
        (b"GET", b"http://b.example?/x", b"/?/x", b"b.example"),
        (b"GET", b"HTTP://B.Example:8080/p", b"/p", b"B.Example:8080"),
        (b"GET", b"https://b.example:/p", b"/p", b"b.example:"),
        (b"GET", b"http://[::1]:80/p", b"/p", b"[::1]:80"),
        (b"GET", b"http://x@b.example/p", b"/p", b"x@b.example"),
        (b"GET", b"http://a.example\\@b.example/", b"/", b"a.example\\@b.example"),
        (b"GET", b"http://http://b.example/", b"//b.example/", b"http:"),
        (b"OPTIONS", b"http://b.example", b"*", b"b.example"),
        (b"OPTIONS", b"http://b.example/", b"/", b"b.example"),
        (b"OPTIONS", b"http://b.example?q", b"/?q", b"b.example"),
        (b"CONNECT", b"b.example:443", b"b.example:443", b"b.example:443"),
    ],
)
def test_absolute_form(method: bytes, target: bytes, forwarded: bytes, authority: bytes) -> None:
    """An absolute-form target overrides and replaces the Host header."""
    request = parse(method + b" " + target + b" HTTP/1.1", b"X-A: 1", HOST, b"X-B: 2")
    assert (request.target, request.authority) == (forwarded, authority)
    assert request.lines == [b"X-A: 1", b"Host: " + authority, b"X-B: 2"]


@pytest.mark.parametrize(
    "target",
    [
        *(b"ftp://a.example/", b"http:/a.example/", b"http:a.example", b"://a.example/"),
        *(b"http://", b"http:///p", b"http://?q", b"ws://a.example/", b"httpx://a.example/"),
        *(b"unix:/x", b"http//a.example", b"h\xf6ttp://a.example/", b"http%3a//a.example/"),
    ],
)
def test_no_absolute_form(target: bytes) -> None:
    """A target that is neither a path nor an http URL with a host is refused."""
    assert rejection_status(b"GET " + target + b" HTTP/1.1", HOST) == 400


def test_asterisk_form() -> None:
    """RFC 9112 3.2.4: OPTIONS * is routed by the Host header."""
    request = parse(b"OPTIONS * HTTP/1.1", HOST)
    assert (request.target, request.authority) == (b"*", b"a.example")


# ---- Host ----


@pytest.mark.parametrize(
    "lines",
    [
        (),
        (b"Host:",),
        (b"Host: \t",),
        (b"Host: a b",),
        (b"Host: a\tb",),
        (b"Host: a,b",),
        (b"Host: a, b",),
        (HOST, HOST),
        (HOST, b"Host: b"),
        (b"Host: b", HOST),
        (HOST, b"HOST: b"),
        (HOST, b"hOST:"),
        (HOST, b"X-A: 1", b"host: b"),
        (b"Host : a",),
        (b" Host: a",),
        (b"Host\t: a",),
        (b"Host",),
        (b"H_ost: a",),
        (b"Host_: a",),
        (b"Host: a\r\n b",),
        (b"Host:\r\n a",),
        (b"Host: a\x00",),
        (b"Host: a\nHost: b",),
        (b"Host: a\rHost: b",),
    ],
)
@pytest.mark.parametrize("line", [REQUEST_LINE, b"GET http://a.example/ HTTP/1.1"])
def test_not_exactly_one_host(line: bytes, lines: tuple[bytes, ...]) -> None:
    """HTTP/1.1 needs exactly one Host, with an absolute-form target too: else 400."""
    assert rejection_status(line, *lines) == 400


@pytest.mark.parametrize(
    "host",
    [
        *(b"x@evil", b"[::1", b"::1]", b"a:b", b"a:80:81", b"a:-1", b"a/b", b"a?b", b"a#b"),
        *(b"a%2eb", "bücher.example".encode(), b"a;b", b"a\\b", b'"a"', b"a|b", b"http://a"),
    ],
)
def test_invalid_host_beside_absolute_form(host: bytes) -> None:
    """An invalid Host is a 400 (RFC 9112 3.2), though the target's authority would win."""
    assert rejection_status(b"GET http://a.example/ HTTP/1.1", b"Host: " + host) == 400


@pytest.mark.parametrize("host", [b"a", b"A.Example.:8080", b"[::1]:80", b"127.0.0.1", b"a_b:"])
def test_valid_host_beside_absolute_form(host: bytes) -> None:
    """A valid Host may differ from the absolute-form target; the target wins."""
    assert parse(b"GET http://b.example/ HTTP/1.1", b"Host: " + host).authority == b"b.example"


def test_http10_host() -> None:
    """HTTP/1.0 needs a host as well, from Host or from an absolute-form target."""
    assert rejection_status(b"GET / HTTP/1.0") == 400
    assert rejection_status(b"GET / HTTP/1.0", HOST, HOST) == 400
    assert parse(b"GET / HTTP/1.0", HOST).authority == b"a.example"
    request = parse(b"GET http://b/ HTTP/1.0", b"X-A: 1", b"X-Mark: 1")
    assert request.authority == b"b"
    assert request.lines == [b"Host: b", b"X-A: 1", b"X-Mark: 1"]
    assert [request.lines[index] for index in request.marked] == [b"X-Mark: 1"]


# ---- header lines ----


@pytest.mark.parametrize("byte", range(256))
def test_every_byte(byte: int) -> None:
    """R36: a name is a token, a value has no control character; each of 256 bytes is tried."""
    probe = bytes([byte])
    in_name = rejection_status(REQUEST_LINE, HOST, b"X" + probe + b"A: 1")
    assert in_name == (0 if probe in TCHAR or probe == b":" else 400)
    in_value = rejection_status(REQUEST_LINE, HOST, b"X-A: 1" + probe + b"2")
    assert in_value == (0 if byte == 9 or 32 <= byte != 127 else 400)
    assert (probe in LINE_BYTES) == (in_value == 0)


@pytest.mark.parametrize(
    "line",
    [b"NoColon", b": v", b" X: folded", b"\tX: folded", b"X : 1", b"X\t: 1", b"X Y: 1", b"(X): 1"],
)
@pytest.mark.parametrize("index", [0, 1, 2])
def test_malformed_header_lines(line: bytes, index: int) -> None:
    """R36: a space before the colon, a missing colon or name, or folding gets a 400."""
    lines = [HOST, b"X-A: 1"]
    lines.insert(index, line)
    assert rejection_status(REQUEST_LINE, *lines) == 400


def test_values_pass_unchanged() -> None:
    """Header order, duplicates, spelling and whitespace are preserved."""
    lines = [b"x-a:1", b"X-A:  2 ", HOST, b"X-a:", b"X:: :", b"X-B: \xe4\xff", b"X-A:\t3"]
    assert parse(REQUEST_LINE, *lines).lines == lines


def test_kinds() -> None:
    """Headers are noted, marked or dropped by name; `_` is treated as `-` and dropped."""
    request = parse(
        REQUEST_LINE,
        b"X-Read: 1",
        HOST,
        b"X-Drop: 1",
        b"X-Mark: 1",
        b"x-read:\t2 ",
        b"X-MARK: 2",
        b"X_Read: 3",
        b"X_Mark: 3",
        b"X_Drop: 3",
        b"X_Other: 4",
        b"x-mark: 5",
    )
    assert request.captured == {CAPTURED: b"1, 2"}
    assert request.lines == [HOST, b"X-Mark: 1", b"X-MARK: 2", b"X_Other: 4", b"x-mark: 5"]
    assert request.marked == [1, 2, 4]


def test_name_cache_is_bounded() -> None:
    """Made-up names use bounded memory, and long names are not cached."""
    names = HeaderClassifier(header_kind, max_bytes=1_700)
    for number in range(1000):
        assert names[b"X-%d" % number] == PASS
        assert len(names.kinds) <= 10
    assert names[b"X" * 65] == PASS
    assert b"X" * 65 not in names.kinds
    with pytest.raises(MessageRefused):
        names[b"X Y"]
    assert b"X Y" not in names.kinds


def test_line_cache_is_bounded_and_holds_only_valid_lines() -> None:
    """Malformed lines are rejected every time."""
    names = HeaderClassifier(header_kind, max_bytes=1_700)
    for number in range(1000):
        assert names.classify_line(b"X-Mark: %d" % number) == MARK
        assert 0 < len(names.lines) <= 10
    assert names.classify_line(long := b"X: " + b"y" * 1000) == PASS
    assert long not in names.lines
    for line in (b"X-Mark: 999\n", b"X-Mark: \0", b"X-Mark", b"X-Mark : 1", b"") * 2:
        with pytest.raises(MessageRefused):
            names.classify_line(line)


@given(st.binary(max_size=8))
def test_tokens(text: bytes) -> None:
    """R36: a token is one or more of the characters of RFC 9110 5.6.2."""
    assert is_token(text) == (bool(text) and all(byte in TCHAR for byte in text))


# ---- bounds ----


def test_bounds() -> None:
    """The limits are a 32 KiB head, 100 headers, a 16 KiB line and an 8 KiB target."""
    target = b"/" + b"a" * 8191
    assert parse(b"GET " + target + b" HTTP/1.1", HOST).target == target
    assert rejection_status(b"GET " + target + b"a HTTP/1.1", HOST) == 414
    field = b"X: " + b"a" * 16381
    assert parse(REQUEST_LINE, HOST, field).lines[1] == field
    assert rejection_status(REQUEST_LINE, HOST, field + b"a") == 431
    assert len(parse(REQUEST_LINE, HOST, *[b"X: 1"] * 99).lines) == 100
    assert rejection_status(REQUEST_LINE, HOST, *[b"X: 1"] * 100) == 431
    head = [REQUEST_LINE, HOST, field, b"Y: "]
    rest = 32_768 - len(b"\r\n".join(head))
    assert rejection_status(*head[:-1], head[-1] + b"a" * rest) == 0
    assert rejection_status(*head[:-1], head[-1] + b"a" * (rest + 1)) == 431
    assert rejection_status(*head, *[b"X: 1"] * 200) == 431


# ---- incomplete heads ----


INVALID_PREFIXES = [
    (b"GET / HTTP/1.1\n", 400),
    (b"GET / HTTP/1.1\r\r", 400),
    (b"GET / HTTP/1.1\r\nHost: a\n", 400),
    (b"GET / HTTP/1.1\r\nX: a\rb", 400),
    (b"GET / HTTP/1.1\r\nX: a\x00", 400),
    (b"\x16\x03\x01\x02\x00\x01", 400),
    (b"SSH-2.0-OpenSSH_9.2\r\n", 400),
    (b"PROXY TCP4 127.0.0.9 127.0.0.1 1 2\r\n", 400),
    (b"GET p HTTP/1.1\r\n", 400),
    (b"GET /\r\n", 400),
    (b"PRI * HTTP/2.0\r\n", 505),
    (b"GET /" + b"a" * 8192 + b" HTTP/1.1\r\n", 414),
    (b"GET /" + b"a" * 40_000, 414),
    (b"GET / HTTP/1.1\r\nX: " + b"a" * 40_000, 431),
]


@pytest.mark.parametrize(("data", "status"), INVALID_PREFIXES)
def test_refused_at_once(data: bytes, status: int) -> None:
    """A prefix that can never become valid is rejected without waiting for the timeout."""
    with pytest.raises(MessageRefused) as refusal:
        check_partial(data, HeadLimits())
    assert refusal.value.status == status
    check_partial(data[:1], HeadLimits()) if data[:1] == b"G" else None


def test_every_prefix_of_a_valid_head_is_accepted() -> None:
    """Every prefix of a valid head is accepted."""
    target = b"/" + b"a" * 19
    head = b"POST " + target + b" HTTP/1.1\r\nHost: a\r\nX-A: 1\r\nContent-Length: 3"
    bounds = HeadLimits(head=len(head), fields=3, field_line=17, target=len(target))
    assert parse_request(head, HeaderClassifier(header_kind), bounds).length == 3
    complete = head + b"\r\n\r\n"
    for end in range(len(complete)):
        check_partial(complete[:end], bounds)
    with pytest.raises(MessageRefused):
        check_partial(complete[:-1] + b"x", HeadLimits(head=len(head) - 1))


TRICKY_BYTES = st.sampled_from(
    [b"\r\n", b"\r", b"\n", b" ", b"\t", b":", b"\0", b"Host: a", REQUEST_LINE, b"\xff"]
)
HEADS = st.lists(TRICKY_BYTES | st.binary(max_size=6), max_size=12).map(b"".join)


@given(HEADS, st.integers(0, 200))
def test_parser_never_crashes(head: bytes, cut: int) -> None:
    """Any input is parsed or rejected with a valid status."""
    for call in (
        lambda: parse_request(head, HeaderClassifier(header_kind), HeadLimits()),
        lambda: check_partial(head[:cut], HeadLimits()),
    ):
        status = 400
        try:
            call()
        except MessageRefused as refusal:
            status = refusal.status
        assert status in (400, 414, 417, 431, 505)


@given(HEADS)
def test_partial_parsing_is_no_stricter_than_full_parsing(head: bytes) -> None:
    """A head whose prefix is rejected is also rejected when complete."""
    try:
        parse_request(head, HeaderClassifier(header_kind), HeadLimits())
    except MessageRefused:
        return
    for end in range(len(head) + 1):
        check_partial(head[:end], HeadLimits())


FIELDS = st.lists(
    st.sampled_from(
        [
            b"Accept: */*",
            b"Connection: close",
            b"Connection: x-a",
            b"Content-Length: 0",
            b"Content-Length: 2",
            b"Expect: 100-continue",
            b"Host: b",
            b"Upgrade: websocket",
            b"X-A: 1",
            b"x_a: 2",
            b"X-B:\t3 ",
        ]
    ),
    max_size=4,
)
FIRST = st.sampled_from([b"Host: a", b"Host: a.b:80", b"Host: a,b", b"Host: ", b"host: a", b"X: y"])
LINES = st.sampled_from(
    [b"GET / HTTP/1.1", b"GET /\t HTTP/1.1", b"GET / HTTP/1.0", b"HEAD http://c/ HTTP/1.1"]
)


@given(st.lists(st.tuples(LINES, FIRST, FIELDS), min_size=2, max_size=6))
def test_header_cache_does_not_affect_parsing(
    heads: list[tuple[bytes, bytes, list[bytes]]],
) -> None:
    """Header cache does not affect parsing."""
    names = HeaderClassifier(header_kind)
    for line, first, fields in heads + heads[:1] * 2:
        head = b"\r\n".join([line, first, *fields])
        results = []
        for known in (names, HeaderClassifier(header_kind)):
            try:
                request = parse_request(head, known, HeadLimits())
                results.append(tuple(getattr(request, name) for name in request.__slots__))
            except MessageRefused as refusal:
                results.append((refusal.status, refusal.reason))
        assert results[0] == results[1]


VOLATILE = (b"X-Mark", b"X_Mark", b"X-A", b"Host")


@given(
    st.sampled_from([b"X-Mark", b"x-mark", b"X-MARK", b"X_Mark", b"X-Marks", b"X-A", b"Host", b""]),
    st.sampled_from([b":", b": ", b" :", b""]),
    st.binary(max_size=4),
)
def test_volatile_headers_are_validated_like_any_other(
    name: bytes, colon: bytes, value: bytes
) -> None:
    """Bypassing the line cache changes neither the kind of a line nor its rejection."""

    def classify(names: HeaderClassifier) -> object:
        try:
            return names.classify_line(name + colon + value)
        except MessageRefused as refusal:
            return refusal.status, refusal.reason

    expected = classify(HeaderClassifier(header_kind))
    assert classify(HeaderClassifier(header_kind, volatile=VOLATILE)) == expected


def test_volatile_headers_are_not_cached() -> None:
    """Values that never repeat do not evict the lines that do."""
    names = HeaderClassifier(header_kind, volatile=VOLATILE)
    for line in (b"X-Mark: 1", b"x-mark: 2", b"X-A: 3", b"X-Able: 4"):
        names.classify_line(line)
    assert list(names.lines) == [b"X-Able: 4"]


@given(st.text(" \ta\xff", max_size=5))
def test_captured_values_lose_only_surrounding_whitespace(text: str) -> None:
    """RFC 9110 5.5: spaces and tabs around a value are not part of it."""
    value = text.encode("latin-1")
    head = b"GET / HTTP/1.1\r\nHost: a\r\nX:" + value
    request = parse_request(head, HeaderClassifier(lambda _: CAPTURED), HeadLimits())
    assert request.captured == {CAPTURED: value.strip(b" \t")}


@pytest.mark.parametrize(
    ("valid", "other"),
    [
        (b"X-A: 1\r\nHost: a", b"Host: b\r\nX-A: 1\r\nHost: a"),
        (b"Host: a\r\nX-A: 1", b"X-A: 1"),
    ],
)
def test_cached_headers_need_exactly_one_host(valid: bytes, other: bytes) -> None:
    """RFC 9112 3.2: a cache hit must not skip the Host count check."""
    names = HeaderClassifier(header_kind)
    parse_request(b"GET / HTTP/1.1\r\n" + valid, names, HeadLimits())
    with pytest.raises(MessageRefused, match="Host header"):
        parse_request(b"GET / HTTP/1.1\r\n" + other, names, HeadLimits())
