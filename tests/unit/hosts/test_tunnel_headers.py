"""A host converts each stream to exactly one unambiguous HTTP/1.1 request."""

import tracemalloc

import pytest

from smartgw_hosts.http.heads import CHUNKED, MessageRefused, parse_request
from smartgw_hosts.protocol.headers import OWNER_HEADER
from smartgw_hosts.sidecar.app_connection import BOUNDS, SIDECAR_HEADERS
from smartgw_hosts.tunnel.headers import RequestConverter

Headers = list[tuple[bytes, bytes]]
POST = [(b":method", b"POST"), (b":scheme", b"https"), (b":authority", b"shop"), (b":path", b"/")]


@pytest.fixture
def converter() -> RequestConverter:
    return RequestConverter(SIDECAR_HEADERS, BOUNDS)


@pytest.mark.parametrize(
    ("headers", "done", "lines", "length"),
    [
        ([(b"a", b"1"), (b"b", b""), (b"a", b"2")], True, [b"a: 1", b"b: ", b"a: 2"], 0),
        ([(b"cookie", b"a=1"), (b"cookie", b"b=2")], True, [b"cookie: a=1; b=2"], 0),
        ([(b"content-length", b"5")], False, [b"content-length: 5"], 5),
        ([(b"content_length", b"5")], False, [b"Transfer-Encoding: chunked"], CHUNKED),
        ([(b"expect", b"100-continue")], True, [b"expect: 100-continue"], 0),
        ([(b"host", b"x"), (OWNER_HEADER, b"x"), (b"transfer_encoding", b"chunked")], True, [], 0),
    ],
)
def test_the_app_and_the_host_agree_on_a_request(
    converter: RequestConverter, headers: Headers, done: bool, lines: list[bytes], length: int
) -> None:
    expected = b"\r\n".join([b"POST / HTTP/1.1", b"Host: shop", *lines])
    parsed = parse_request(expected, SIDECAR_HEADERS, BOUNDS)
    for _ in ("new names", "cached names"):
        request, head = converter.convert(POST + headers, done, b"")
        assert head == expected + b"\r\n\r\n"
        assert request.length == parsed.length == length
        assert request.expect == parsed.expect


@pytest.mark.parametrize(
    ("headers", "status"),
    [
        ([(b"a", b"1\r\ncontent-length: 5")], 400),
        ([(b"cookie", b"1\n")], 400),
        ([(b"a", b"\0")], 400),
        ([(b"content-length: 5", b"")], 400),
        ([(b"content-length", b"5")] * 2, 400),
        ([(b"content-length", b"+5")], 400),
        ([(b"transfer-encoding", b"chunked")], 400),
        ([(b"connection", b"a")], 400),
        ([(b":path", b"/ HTTP/1.1\r\na: /")], 400),
        ([(b":path", b"http://other/")], 400),
        ([(b":authority", b"a,b")], 400),
        ([(b":protocol", b"a\r\nb: c")], 400),
        ([(b":protocol", b"a"), (b"x-smartgw-method", b"GET /a")], 400),
        ([(b"expect", b"more")], 417),
        ([(b"a", b"1")] * BOUNDS.fields, 431),
        ([(b"a", b"1" * BOUNDS.field_line)], 431),
        ([(b"a", b"1" * (BOUNDS.head // 4))] * 4, 431),
    ],
)
def test_an_ambiguous_or_oversized_request_is_refused(
    converter: RequestConverter, headers: Headers, status: int
) -> None:
    for _ in ("new names", "cached names"):
        with pytest.raises(MessageRefused) as refused:
            converter.convert(POST + headers, True, b"")
        assert refused.value.status == status


@pytest.mark.extended
@pytest.mark.parametrize(("count", "length"), [(20_000, 60), (200, 10_000)])
def test_unique_header_names_use_bounded_memory(
    converter: RequestConverter, count: int, length: int
) -> None:
    tracemalloc.start()
    try:
        for start in range(0, count, 5):
            names = [(b"%d" % number).zfill(length) for number in range(start, start + 5)]
            converter.convert(POST + [(name, b"") for name in names], True, b"")
        retained, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert retained < 1_500_000
