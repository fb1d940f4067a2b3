"""Tests building and parsing the head of a request forwarded to a peer."""

from collections.abc import Callable

import pytest
from hypothesis import assume, given
from hypothesis import strategies as st

from smartgw.transport import headers
from smartgw.transport.client_address import ForwardedHeaders
from smartgw.transport.headers import FORWARD, FORWARDED_HOST, PEER_HELLO, REQUEST_ID, VIA
from smartgw_hosts.http.heads import HeadLimits, MessageRefused, RequestHead, parse_request

NAMES = headers.request_names(())
FORWARDING = ForwardedHeaders("eu-1", ())
LINES = FORWARDING.lines("203.0.113.9", b"https", b"shop.test")


def request(*lines: bytes, line: bytes = b"GET /p?q HTTP/1.1") -> RequestHead:
    """Parse a client request using the gateway's header names."""
    return parse_request(b"\r\n".join([line, b"Host: shop.test", *lines]), NAMES, HeadLimits())


def received(head: bytes) -> RequestHead:
    """Parse a forwarded head as the receiving peer does."""
    assert head.endswith(b"\r\n\r\n")
    assert b"\r\n\r\n" not in head[:-4]
    return headers.parse_forward(head[:-4], NAMES, HeadLimits())


@pytest.mark.parametrize("line", [b"GET http://a.test/x%2F? HTTP/1.1", b"OPTIONS * HTTP/1.1"])
def test_signed_request_fields_arrive_unchanged(line: bytes) -> None:
    """The tag covers the method, authority and target, so they must not change."""
    sent = request(b"X-A: 1", b"Via: 1.1 cdn", b"X-A: 2", line=line)
    lines = FORWARDING.lines("203.0.113.9", b"https", sent.authority)
    at_peer = received(headers.forward_head(sent, b"bWFyaw==", lines, b"id-1", None))
    assert (at_peer.method, at_peer.target) == (sent.method, sent.target)
    assert at_peer.authority == sent.authority
    assert (at_peer.captured[FORWARD], at_peer.captured[REQUEST_ID]) == (b"bWFyaw==", b"id-1")
    # Order, duplicates and Via are preserved; only the forward token identifies the client.
    assert at_peer.lines == [*sent.lines, b"Via: 1.1 eu-1"]
    assert set(at_peer.captured) == {FORWARD, REQUEST_ID, VIA}


def test_original_host_is_preserved() -> None:
    """If a route rewrites Host, the peer still passes the original host to the app."""
    sent = request()
    changed = sent.copy(sent.method, sent.target, b"pay.test", [b"Host: pay.test"])
    at_peer = received(headers.forward_head(changed, b"m", LINES, b"i", None))
    assert at_peer.authority == b"pay.test"
    assert at_peer.captured[FORWARDED_HOST] == b"shop.test"


def test_framing_upgrade_and_trailers_are_forwarded() -> None:
    """Streams and upgrades work the same through a peer as locally."""
    posted = request(b"Transfer-Encoding: chunked", b"Expect: 100-continue", b"TE: trailers")
    head = headers.forward_head(posted, b"m", LINES, b"i", None)
    at_peer = received(head)
    assert at_peer.length == posted.length
    assert at_peer.expect
    assert headers.wants_trailers(at_peer)
    upgrade_request = request(b"Connection: Upgrade", b"Upgrade: websocket")
    at_peer = received(headers.forward_head(upgrade_request, b"m", LINES, b"i", b"websocket"))
    assert at_peer.upgrade == (b"websocket",)


def test_per_request_headers_are_excluded_from_the_cache() -> None:
    """Each request has its own token, which must not evict the cached client headers."""
    names = headers.trusted_request_names()
    sent = request(b"X-A: 1", line=b"GET / HTTP/1.1")
    for number in range(3):
        head = headers.forward_head(sent, b"mark%d" % number, LINES, b"id-%d" % number, None)
        at_peer = headers.parse_forward(head[:-4], names, HeadLimits())
        assert at_peer.captured[FORWARD] == b"mark%d" % number
        assert list(names.lines) == [*sent.lines, LINES[-1]]


_SOME_LINES = (b"x-smartgw-forward: m", b"X-Request-Id: i", b"Host: a", b"X-A: 1", b"no colon")


@given(st.lists(st.sampled_from(_SOME_LINES), max_size=5))
def test_a_head_of_a_peer_is_read_like_any_other(lines: list[bytes]) -> None:
    """A peer's request is parsed like any other, with any number of forward tokens."""
    assume(lines.count(b"X-Request-Id: i") < 2)

    def read(parse: Callable[..., RequestHead]) -> object:
        try:
            found = parse(b"\r\n".join([b"GET / HTTP/1.1", *lines]), NAMES, HeadLimits())
        except MessageRefused as refused:
            return refused.status
        assert parse is parse_request or FORWARD in found.captured
        return found.authority, found.lines, {FORWARD: b"", **found.captured}

    assert read(headers.parse_forward) == read(parse_request)


@pytest.mark.parametrize("name", [b"x-smartgw-forward", b"X-SmartGW-Peer-Hello"])
def test_forward_tokens_never_reach_a_host(name: bytes) -> None:
    """Forward tokens never reach a host."""
    sent = request(b"X-A: 1", name + b": x", name + b": y", b"X-B: 2")
    assert sent.lines == [b"Host: shop.test", b"X-A: 1", b"X-B: 2"]
    assert list(sent.captured) == [FORWARD if b"forward" in name else PEER_HELLO]
    assert list(sent.captured.values()) == [b"x, y"]
