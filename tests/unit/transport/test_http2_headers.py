"""Tests the conversion between HTTP/2 header blocks and heads."""

import pytest
from ngh2 import NeverIndexedHeader

from smartgw.transport import headers, http2_fields
from smartgw_hosts.http.heads import HeaderClassifier, HeadLimits, MessageRefused, RequestHead

Fields = tuple[tuple[bytes, bytes], ...]
REST = ((b"user-agent", b"test"), (b"accept", b"*/*"), (b"cookie", b"a=1"), (b"cookie", b"b=2"))


def section(method: bytes = b"GET", path: bytes = b"/a?b", host: bytes = b"shop.test") -> Fields:
    pseudo = ((b":method", method), (b":scheme", b"https"), (b":authority", host), (b":path", path))
    return (*(field for field in pseudo if field[1]), *REST)


def outcome(fields: Fields, names: HeaderClassifier, done: bool) -> object:
    try:
        head = http2_fields.read_request(fields, done, names, HeadLimits(target=100))
    except MessageRefused as refused:
        return refused.status, refused.reason
    return [getattr(head, name) for name in RequestHead.__slots__]


@pytest.mark.parametrize("done", [True, False])
@pytest.mark.parametrize(
    "fields",
    [
        section(),
        section(host=b"SHOP.test:8443"),
        section(host=b"\xe4.test"),
        section(b"POST"),
        section(b"get"),
        section(b"G ET"),
        section(b"CONNECT", b"", b"shop.test:443"),
        section(b"OPTIONS", b"*"),
        section(path=b"https://other.test/"),
        section(path=b"/a b HTTP/1.1"),
        section(path=b"/a\r\nx: y"),
        section(path=b"/a#b"),
        section(path=b"/" + 100 * b"a"),
    ],
)
def test_cached_headers_are_validated_as_strictly(fields: Fields, done: bool) -> None:
    """Cached headers are validated as strictly as new headers."""
    first = outcome(fields, headers.request_names(()), done)
    known = headers.request_names(())
    http2_fields.read_request(section(path=b"/"), True, known, HeadLimits())
    assert outcome(fields, known, done) == first


def test_never_indexed_header_stays_never_indexed() -> None:
    """A never-indexed header keeps its flag, even if it was also sent without it."""
    plain = http2_fields.plain_fields([b"X-Key: abc", b"Connection: close", b"X-Key: abc"])
    assert plain == [(b"x-key", b"abc")] * 2
    assert not any(isinstance(field, NeverIndexedHeader) for field in plain)
    (secret,) = http2_fields.plain_fields([http2_fields._NeverIndexed(b"X-Key: abc")])
    assert isinstance(secret, NeverIndexedHeader)
    assert not isinstance(http2_fields.plain_fields([b"X-Key: abc"])[0], NeverIndexedHeader)


@pytest.mark.parametrize("text", [b"a\r\nx: y", b"a\r\n b", b"a\nx: y", b"a\r", b"a\0"])
@pytest.mark.parametrize("name", [b"accept", b"cookie", b"etag"])
def test_line_breaks_in_values_are_rejected(name: bytes, text: bytes) -> None:
    """A value never becomes two lines, and is never repaired like a folded line."""
    with pytest.raises(MessageRefused) as refused:
        http2_fields.read_request(
            (*section(), (name, text)), True, headers.request_names(()), HeadLimits()
        )
    assert refused.value.status == 400
    fields = ((b":status", b"200"), (name, text))
    with pytest.raises(MessageRefused):
        http2_fields.read_response(fields, True, headers.response_names(), HeadLimits(), b"GET")


def test_head_limit_applies_to_the_equivalent_http1_head() -> None:
    """The size limit is exact."""
    size = len(
        b"GET /a?b HTTP/1.1\r\nHost: shop.test\r\nuser-agent: test\r\naccept: */*\r\n"
        b"cookie: a=1; b=2"
    )
    names = headers.request_names(())
    http2_fields.read_request(section(), True, names, HeadLimits(head=size))
    with pytest.raises(MessageRefused) as refused:
        http2_fields.read_request(section(), True, names, HeadLimits(head=size - 1))
    assert refused.value.status == 431


@pytest.mark.parametrize("names", [[], [b"cookie"], [b"x-key"], [b"cookie", b"x-key"]])
def test_only_never_indexed_request_headers_are_marked(names: list[bytes]) -> None:
    """One never-indexed cookie marks the joined Cookie header."""
    fields = (*section(), *(NeverIndexedHeader(name, b"c=3") for name in names))
    request = http2_fields.read_request(fields, True, headers.request_names(()), HeadLimits())
    sent = http2_fields.plain_fields(request.lines)
    assert {field[0] for field in sent if isinstance(field, NeverIndexedHeader)} == set(names)


@pytest.mark.parametrize("name", [b"ETag", b"etag", b"ETAG", b"Set-Cookie", b"RateLimit"])
@pytest.mark.parametrize("text", [b" a b", b"a b", b"  a b", b" \ta b\t", b" a b "])
def test_values_are_sent_without_surrounding_whitespace(name: bytes, text: bytes) -> None:
    """HTTP/2 forbids whitespace around a value (RFC 9113 8.2.1)."""
    assert http2_fields.plain_fields([name + b":" + text]) == [(name.lower(), b"a b")]


@pytest.mark.parametrize(
    ("status", "phrase"), [(b"200", b" OK"), (b"103", b" Early Hints"), (b"299", b" Unknown")]
)
def test_a_response_gets_a_reason_phrase_for_http1_clients(status: bytes, phrase: bytes) -> None:
    fields = ((b":status", status),)
    head = http2_fields.read_response(fields, True, headers.response_names(), HeadLimits(), b"GET")
    assert head.phrase == phrase
