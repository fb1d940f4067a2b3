"""The PROXY protocol: header parsing, and which senders are trusted."""

import ipaddress
from collections.abc import Iterator

import pytest
from hypothesis import given
from hypothesis import strategies as st

from smartgw.transport.downstream.proxy_protocol import (
    InvalidProxyHeader,
    ProxyHeader,
    parse_proxy_header,
)
from tests.support.gateways.gateway import Cluster, Gateway, MakeHost

SIGNATURE = b"\r\n\r\n\x00\r\nQUIT\n"


def version_2(client: str, command: int = 1, extra: bytes = b"") -> bytes:
    """A version 2 header for a client that connected over TCP."""
    ip = ipaddress.ip_address(client)
    family = 0x11 if ip.version == 4 else 0x21
    body = ip.packed * 2 + bytes(4) + extra
    return SIGNATURE + bytes([0x20 | command, family]) + len(body).to_bytes(2, "big") + body


VALID_HEADERS = [
    (b"PROXY TCP4 192.0.2.1 192.0.2.2 1 65535\r\n", "192.0.2.1"),
    (b"PROXY TCP6 2001:db8::1 ::1 1 2\r\n", "2001:db8::1"),
    (b"PROXY TCP6 ::ffff:192.0.2.1 ::1 1 2\r\n", "192.0.2.1"),
    (b"PROXY UNKNOWN\r\n", None),
    (b"PROXY UNKNOWN ffff:: ffff:: 65535 65535\r\n", None),
    (version_2("192.0.2.1"), "192.0.2.1"),
    (version_2("2001:db8::1", extra=b"\x04\x00\x01x"), "2001:db8::1"),
    (version_2("192.0.2.1", command=0), None),
    (SIGNATURE + b"\x21\x31\x00\xd8" + bytes(216), None),
]


@pytest.mark.parametrize(("header", "client"), VALID_HEADERS)
def test_headers(header: bytes, client: str | None) -> None:
    """PROXY protocol v1 and v2 headers provide the client's address."""
    local = header == version_2("192.0.2.1", command=0)
    assert parse_proxy_header(header + b"GET /") == ProxyHeader(client, len(header), local)
    for end in range(len(header)):
        assert parse_proxy_header(header[:end]) is None


INVALID_HEADERS = [
    b"GET / HTTP/1.1\r\n",
    b"PROXY TCP4 192.0.2.1 192.0.2.2 1\r\n",
    b"PROXY TCP4 2001:db8::1 192.0.2.2 1 2\r\n",
    b"PROXY TCP4 192.0.2.1 192.0.2.2 1 65536\r\n",
    b"PROXY TCP4 192.0.2.1 192.0.2.2 -1 2\r\n",
    b"PROXY TCP5 192.0.2.1 192.0.2.2 1 2\r\n",
    b"PROXY  TCP4 192.0.2.1 192.0.2.2 1 2\r\n",
    b"proxy TCP4 192.0.2.1 192.0.2.2 1 2\r\n",
    b"PROXY TCP4 " + b"1" * 200,
    SIGNATURE + b"\x11\x11\x00\x0c" + bytes(12),
    SIGNATURE + b"\x22\x11\x00\x0c" + bytes(12),
    SIGNATURE + b"\x21\x11\x00\x08" + bytes(8),
    SIGNATURE + b"\x21\x11\xff\xff",
]


@pytest.mark.parametrize("data", INVALID_HEADERS)
def test_malformed_headers(data: bytes) -> None:
    """Anything that is not a valid PROXY header is rejected."""
    with pytest.raises(InvalidProxyHeader):
        parse_proxy_header(data)


@given(st.binary(max_size=80), st.sampled_from([b"", b"PROXY ", b"PROXY TCP4 ", SIGNATURE]))
def test_arbitrary_input_raises_no_unexpected_exception(data: bytes, start: bytes) -> None:
    """Any input is parsed as a complete header, treated as incomplete, or rejected."""
    try:
        header = parse_proxy_header(start + data)
    except InvalidProxyHeader:
        return
    assert header is None or header.size <= len(start + data)


@pytest.fixture(scope="module")
def behind_balancer(cluster: Cluster) -> Iterator[Gateway]:
    """A gateway that accepts PROXY headers from a load balancer on loopback."""
    gateway = cluster.gateway(
        {"listen": {"proxy_protocol": True}, "proxy": {"trusted_proxies": ["127.0.0.0/8"]}}
    )
    yield gateway
    gateway.stop()


@pytest.mark.parametrize(
    ("header", "client"), [VALID_HEADERS[0], VALID_HEADERS[1], VALID_HEADERS[5]]
)
def test_client_address_comes_from_proxy_header(
    behind_balancer: Gateway, make_host: MakeHost, header: bytes, client: str
) -> None:
    """X-Forwarded-For comes from a trusted peer's PROXY header, never from the client."""
    host = make_host()
    with behind_balancer.downstream() as downstream:
        downstream.send(
            header,
            f"GET / HTTP/1.1\r\nHost: {host.hostname}\r\n"
            "X-Forwarded-For: 203.0.113.9\r\n\r\n".encode(),
        )
        assert downstream.read_response().status == 200
    assert host.upstream.requests[-1].header("x-forwarded-for") == client


def test_connection_without_proxy_header_is_rejected(
    behind_balancer: Gateway, make_host: MakeHost
) -> None:
    """A connection that does not start with a PROXY header is not served."""
    host = make_host()
    with behind_balancer.downstream() as downstream:
        downstream.send(f"GET / HTTP/1.1\r\nHost: {host.hostname}\r\n\r\n".encode())
        assert downstream.closed()
    assert not host.upstream.requests


FORGED_HEADERS = (
    "X-Forwarded-For: 203.0.113.9\r\nX-Forwarded-Proto: https\r\n"
    "X-Forwarded-Host: forged.test\r\nForwarded: for=203.0.113.9;host=forged.test\r\n"
)


@pytest.mark.parametrize(
    "header", [b"PROXY UNKNOWN\r\n", b"PROXY UNKNOWN ffff:: ffff:: 1 2\r\n", VALID_HEADERS[8][0]]
)
def test_client_with_unknown_address_is_not_trusted(
    behind_balancer: Gateway, make_host: MakeHost, header: bytes
) -> None:
    """A client whose address the load balancer does not know is not trusted like the load
    balancer, so its forwarding headers are replaced.
    """
    host = make_host()
    with behind_balancer.downstream() as downstream:
        downstream.send(
            header, f"GET / HTTP/1.1\r\nHost: {host.hostname}\r\n{FORGED_HEADERS}\r\n".encode()
        )
        assert downstream.read_response().status == 200
    (request,) = host.upstream.requests
    assert b"203.0.113.9" not in request.head
    assert b"forged.test" not in request.head
    assert request.header("x-forwarded-proto") == "http"


@pytest.mark.parametrize(
    "forwarded_host", ['a";for="6.6.6.6', "a;for=6.6.6.6", 'a\\";for=6.6.6.6', "a, b;c=d"]
)
def test_trusted_proxy_values_cannot_inject_into_forwarded(
    behind_balancer: Gateway, make_host: MakeHost, forwarded_host: str
) -> None:
    """A Host value reported by a trusted proxy cannot inject parameters into Forwarded."""
    host = make_host()
    with behind_balancer.downstream() as downstream:
        downstream.send(
            # The load balancer connects on its own behalf and is a trusted proxy.
            version_2("127.0.0.1", command=0),
            f"GET / HTTP/1.1\r\nHost: {host.hostname}\r\nX-Forwarded-For: 1.2.3.4\r\n"
            f"X-Forwarded-Host: {forwarded_host}\r\nForwarded: "
            'for=9.9.9.9;host="x\r\n\r\n'.encode(),
        )
        assert downstream.read_response().status == 200
    (request,) = host.upstream.requests
    forwarded = f"for=1.2.3.4;host={host.hostname};proto=http"
    assert request.header_values("forwarded") == [forwarded.encode()]
    assert request.header("x-forwarded-host") == host.hostname
    assert request.header("x-forwarded-for") == "1.2.3.4"
