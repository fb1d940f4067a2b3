"""Tests that caching HTTP/2 header blocks does not change the result (contract 3.5, 3.6)."""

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
    """3.6: cached headers are validated as strictly as new headers."""
    http2_fields._sections.clear()
    first = outcome(fields, headers.request_names(()), done)
    known = headers.request_names(())
    http2_fields.read_request(section(path=b"/"), True, known, HeadLimits())
    assert outcome(fields, known, done) == first


def test_never_indexed_header_stays_never_indexed() -> None:
    """3.5: a never-indexed header keeps its flag, even if it was also sent without it."""
    plain = http2_fields.plain_fields([b"X-Key: abc", b"Connection: close", b"X-Key: abc"])
    assert plain == [(b"x-key", b"abc")] * 2
    assert not any(isinstance(field, NeverIndexedHeader) for field in plain)
    (secret,) = http2_fields.plain_fields([http2_fields._NeverIndexed(b"X-Key: abc")])
    assert isinstance(secret, NeverIndexedHeader)
    assert not isinstance(http2_fields.plain_fields([b"X-Key: abc"])[0], NeverIndexedHeader)
