"""Tests determining and forwarding the client's identity behind proxies."""

import ipaddress
from collections.abc import Sequence

import pytest
from hypothesis import given
from hypothesis import strategies as st

from smartgw.settings.cdn_networks import expand_cdns
from smartgw.transport import headers
from smartgw.transport.client_address import ForwardedHeaders
from smartgw_hosts.http.heads import HeadLimits, RequestHead, parse_request

TRUSTED = [ipaddress.ip_network(text) for text in ("10.0.0.0/8", "2001:db8::/32", "192.0.2.7/32")]
TRUSTING = ForwardedHeaders("eu-1", TRUSTED)
NAMES = headers.request_names(())


def request(*lines: bytes) -> RequestHead:
    """Parse a request with the given header lines."""
    head = b"\r\n".join([b"GET / HTTP/1.1", b"Host: shop.apps.test", *lines])
    return parse_request(head, NAMES, HeadLimits())


@pytest.mark.parametrize(
    ("peer", "trusted"),
    [
        *(("10.0.0.1", True), ("10.255.255.255", True), ("11.0.0.1", False), ("192.0.2.7", True)),
        *(("192.0.2.8", False), ("::ffff:10.1.2.3", True), ("::ffff:11.1.2.3", False)),
        *(("2001:db8::5", True), ("2001:DB8:0:0::5", True), ("2001:db9::5", False)),
        *(("::10.0.0.1", False), ("64:ff9b::10.0.0.1", False), ("2001:db8::1%eth0", False)),
        *(
            ("", False),
            ("unix", False),
            ("10.0.0", False),
            ("010.0.0.1", False),
            ("0xa.0.0.1", False),
        ),
    ],
)
def test_trusted_proxy_detection(peer: str, trusted: bool) -> None:
    """Proxies are matched by address, including IPv4-mapped addresses."""
    assert TRUSTING.trusts(peer) is trusted
    assert not ForwardedHeaders("eu-1", ()).trusts(peer)


@pytest.mark.parametrize(
    ("forwarded_for", "client"),
    [
        ([], "10.0.0.1"),
        ([b"203.0.113.9"], "203.0.113.9"),
        ([b" 203.0.113.9\t"], "203.0.113.9"),
        ([b"203.0.113.9, 10.9.9.9"], "203.0.113.9"),
        ([b"203.0.113.9,10.9.9.9,2001:db8::7 , 192.0.2.7"], "203.0.113.9"),
        ([b"203.0.113.9", b"10.9.9.9"], "203.0.113.9"),
        # Entries to the left of the last untrusted address may be forged.
        ([b"6.6.6.6, 203.0.113.9"], "203.0.113.9"),
        ([b"6.6.6.6", b"203.0.113.9, 10.9.9.9"], "203.0.113.9"),
        ([b"10.6.6.6, 203.0.113.9, 10.9.9.9"], "203.0.113.9"),
        # If all entries are trusted, the leftmost is the client.
        ([b"10.8.8.8, 10.9.9.9"], "10.8.8.8"),
        ([b"2001:db8::9"], "2001:db8::9"),
        # Addresses are normalized, so each client is counted once.
        ([b"::ffff:203.0.113.9"], "203.0.113.9"),
        ([b"::FFFF:cb00:7109, ::ffff:10.9.9.9"], "203.0.113.9"),
        ([b"2001:DB9:0:0::A"], "2001:db9::a"),
        ([b"203.0.113.9:55123"], "203.0.113.9"),
        ([b"[2001:db9::a]:55123"], "2001:db9::a"),
        ([b"[2001:db9::a]"], "2001:db9::a"),
        # After an invalid entry, the last valid address is used.
        ([b"garbage"], "10.0.0.1"),
        ([b"203.0.113.9, garbage"], "10.0.0.1"),
        ([b"garbage, 10.9.9.9"], "10.9.9.9"),
        ([b"203.0.113.9, , 10.9.9.9"], "10.9.9.9"),
        *(
            ([text], "10.0.0.1")
            for text in (
                *(b"", b",", b" , ", b"unknown", b"_hidden", b"203.0.113", b"203.0.113.9.", b"0"),
                *(b"203.0.113.09", b"0xcb.0.113.9", b"3405803785", b"203.0.113.9/32", b"::g"),
                *(b'"203.0.113.9"', b"203.0.113.9\xa0", b"\xb2.1.1.1", b"fe80::1%eth0", b"[::1"),
                *(
                    b"fe80::1%<script>",
                    b"2001:db9::a:55123:1:1:1:1:1",
                    b"203.0.113.9:",
                    b"[10.1.1.1",
                ),
                *(b"203.0.113.9:999999", b"203.0.113.9 6.6.6.6", b"for=203.0.113.9", b"1::2::3"),
            )
        ),
    ],
)
def test_client_of_a_trusted_proxy(forwarded_for: list[bytes], client: str) -> None:
    """X-Forwarded-For is read from the right up to the first untrusted address."""
    sent = request(*[b"X-Forwarded-For: " + value for value in forwarded_for])
    assert TRUSTING.reported_client("10.0.0.1", b"http", b"a", sent.captured)[0] == client


def client_behind_proxy(header_values: dict[int, bytes]) -> str:
    """Return the client address for a request from a trusted proxy."""
    return TRUSTING.reported_client("10.0.0.1", b"http", b"shop.apps.test", header_values)[0]


ADDRESSES = st.one_of(st.ip_addresses().map(str), st.sampled_from(["10.0.0.2", "x", ""]))


@given(st.lists(ADDRESSES, max_size=5), st.text(st.characters(max_codepoint=255), max_size=20))
def test_client_is_an_address(hops: list[str], garbage: str) -> None:
    """The result is always an IP address and is unaffected by entries that the client adds."""
    forwarded_for = ",".join(hops).encode()
    client = client_behind_proxy({headers.FORWARDED_FOR: forwarded_for})
    assert str(ipaddress.ip_address(client)) == client
    if not TRUSTING.trusts(client):
        spoofed = {headers.FORWARDED_FOR: garbage.encode("latin-1") + b"," + forwarded_for}
        assert client_behind_proxy(spoofed) == client


@pytest.mark.parametrize(
    ("peer", "authority", "node", "host"),
    [
        ("203.0.113.9", b"a.test", b"203.0.113.9", b"a.test"),
        ("203.0.113.9", b"a.test:8080", b"203.0.113.9", b'"a.test:8080"'),
        ("2001:db9::a", b"[::1]:80", b'"[2001:db9::a]"', b'"[::1]:80"'),
    ],
)
def test_lines_of_a_client(peer: str, authority: bytes, node: bytes, host: bytes) -> None:
    """X-Forwarded-* and Forwarded carry the gateway's own values, as in RFC 7239."""
    assert TRUSTING.lines(peer, b"https", authority) == [
        b"X-Forwarded-For: " + peer.encode(),
        b"X-Forwarded-Proto: https",
        b"X-Forwarded-Host: " + authority,
        b"Forwarded: for=" + node + b";host=" + host + b";proto=https",
        b"Via: 1.1 eu-1",
    ]


BALANCERS = {
    "nginx": ([b"X-Forwarded-For: 203.0.113.9", b"X-Forwarded-Proto: https"], b"https", None),
    "nginx, the address alone": ([b"X-Real-IP: 203.0.113.9"], b"http", None),
    "nginx, which lets a client's Forwarded pass": (
        [b"X-Forwarded-For: 6.6.6.6, 203.0.113.9", b"Forwarded: for=6.6.6.6;proto=https"],
        *(b"http", None),
    ),
    "HAProxy": ([b"Forwarded: proto=https;for=203.0.113.9"], b"https", None),
    "HAProxy, all options": (
        [b'Forwarded: proto=https;host="pub.test:8443";by=_lb;for="203.0.113.9:51234"'],
        *(b"https", b"pub.test:8443"),
    ),
    "Traefik": (
        [
            *(b"X-Forwarded-For: 203.0.113.9", b"X-Forwarded-Host: pub.test"),
            *(b"X-Forwarded-Proto: https", b"X-Real-Ip: 203.0.113.9"),
        ],
        *(b"https", b"pub.test"),
    ),
    "Traefik, a secure WebSocket": (
        [b"X-Forwarded-For: 203.0.113.9", b"X-Forwarded-Proto: wss"],
        *(b"https", None),
    ),
    "AWS, with the client's port": (
        [b"X-Forwarded-For: 203.0.113.9:51234", b"X-Forwarded-Proto: https"],
        *(b"https", None),
    ),
    "Google, whose own address comes last": (
        [b"X-Forwarded-For: 6.6.6.6,203.0.113.9,192.0.2.7", b"X-Forwarded-Proto: https"],
        *(b"https", None),
    ),
    "two in a row that append": (
        [
            *(b"X-Forwarded-For: 203.0.113.9, 10.9.9.9", b"X-Forwarded-Proto: https, http"),
            b"X-Forwarded-Host: pub.test, inner.test",
        ],
        *(b"https", b"pub.test"),
    ),
    "two in a row that append elements": (
        [b"Forwarded: for=203.0.113.9;proto=https;host=pub.test, for=10.9.9.9;proto=http"],
        *(b"https", b"pub.test"),
    ),
    "a client that says https to one that appends": (
        [b"X-Forwarded-For: 203.0.113.9", b"X-Forwarded-Proto: https, http"],
        *(b"http", None),
    ),
    "an element of the client's before it": (
        [b"Forwarded: for=6.6.6.6;proto=https, for=203.0.113.9"],
        *(b"http", None),
    ),
}


@pytest.mark.parametrize(("lines", "scheme", "host"), BALANCERS.values(), ids=BALANCERS)
def test_balancers_are_understood(
    lines: Sequence[bytes], scheme: bytes, host: bytes | None
) -> None:
    """The client, scheme and host are read in each format that load balancers use."""
    head = b"\r\n".join([b"GET / HTTP/1.1", b"Host: shop.apps.test", *lines])
    sent = parse_request(head, headers.trusted_request_names(), HeadLimits())
    forwarded_for = TRUSTING.reported_client("10.0.0.1", b"http", sent.authority, sent.captured)
    assert forwarded_for == ("203.0.113.9", scheme, host or b"shop.apps.test")


@pytest.mark.parametrize(
    "lines",
    [
        [],
        [b"X-Forwarded-For:", b"X-Forwarded-Proto: gopher", b"X-Forwarded-Host:", b"Forwarded:"],
        [b'X-Forwarded-Host: x";for=6.6.6.6;host="\\', b'Forwarded: for="unbalanced'],
        [b"Forwarded: for=unknown;proto=https, for=_hidden;proto=ftp"],
        [b"Forwarded: for=6.6.6.6;proto=https;" + b"a=b;" * 2000 + b"c=d"],
    ],
)
def test_missing_or_malformed_proxy_headers_are_ignored(lines: Sequence[bytes]) -> None:
    """The gateway falls back to the connection's own values."""
    sent = request(*lines)
    forwarded_for = TRUSTING.reported_client("10.0.0.1", b"http", sent.authority, sent.captured)
    assert forwarded_for == ("10.0.0.1", b"http", b"shop.apps.test")


@pytest.mark.parametrize(
    ("hops", "client"),
    [
        (b"198.51.100.1, 203.0.113.7, 104.16.0.1", "203.0.113.7"),
        (b"203.0.113.7, 2606:4700::1, 10.0.0.2", "203.0.113.7"),
        (b"198.51.100.1, 104.16.0.2, 104.16.0.1", "104.16.0.2"),
        (b"198.51.100.1, 10.0.0.5, 104.16.0.1", "104.16.0.1"),
        (b"::ffff:127.0.0.1, 104.16.0.1", "104.16.0.1"),
        (b"unknown, 104.16.0.1", "104.16.0.1"),
        (b"104.16.0.1", "104.16.0.1"),
        (b"198.51.100.1, 104.16.0.1, 203.0.113.7", "203.0.113.7"),
    ],
)
def test_a_cdn_is_trusted_for_one_public_address(hops: bytes, client: str) -> None:
    """Behind a load balancer, only the hop that the CDN appended counts."""
    forwarded = ForwardedHeaders("eu-1", ())
    forwarded.trust(TRUSTED, expand_cdns(["cloudflare"]))
    noted = request(b"X-Forwarded-For: " + hops).captured
    assert forwarded.reported_client("10.0.0.1", b"https", b"shop", noted)[0] == client
