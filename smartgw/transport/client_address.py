"""Determines the client of a request, and writes the forwarding headers.

Trusted proxies report the client in X-Forwarded-For, Forwarded or X-Real-IP, in this order of
preference. A host always gets one address, scheme and host, however many proxies there are.

The address comes from the socket, from a trusted proxy or CDN, or from the forward token of a
peer's gateway.
"""

import asyncio
import os
import re
import time
from collections.abc import Callable, Sequence
from ipaddress import IPv4Address, IPv4Network, IPv6Address, IPv6Network, ip_address, ip_network
from typing import Final

from smartgw.base.client_ip import pack_ipv4, parse_client_ip
from smartgw.base.hostnames import hostname_of
from smartgw.routing.clusters import peer_hello
from smartgw.routing.clusters.forward_tokens import NONCE_BYTES, ForwardToken, Keyring, verify
from smartgw.routing.clusters.recent_changes import NO_RECENT_CHANGES, RecentChanges
from smartgw.routing.clusters.recent_moves import NO_RECENT_MOVES, RecentMoves
from smartgw.telemetry.counters import Counters
from smartgw.telemetry.labels import TokenFault
from smartgw.transport.headers import (
    FORWARDED,
    FORWARDED_FOR,
    FORWARDED_HOST,
    FORWARDED_PROTO,
    PEER_HELLO,
    REAL_IP,
)
from smartgw_certs.selection import Certificate
from smartgw_hosts.http.heads import HTTP_11, RequestHead, is_token

MAX_HOPS: Final = 32
"""Maximum number of proxy hops to evaluate, starting with the nearest."""
_MAX_ELEMENTS_BYTES: Final = 4_096
# Traefik reports `ws` or `wss` for a WebSocket handshake.
_SCHEMES: Final = {b"http": b"http", b"https": b"https", b"ws": b"http", b"wss": b"https"}

# An address followed by a port, as some proxies write it.
_WITH_PORT: Final = re.compile(r"\[([0-9A-Fa-f:.]+)\](?::[0-9]{1,5})?|([0-9.]+):[0-9]{1,5}")
_PAIR = rb"[!#$%&'*+.^_`|~0-9A-Za-z-]+=(?:[!#$%&'*+.^_`|~0-9A-Za-z-]+|\"(?:[^\"\\]|\\.)*\")"
_ELEMENT = _PAIR + rb"(?:;" + _PAIR + rb")*"
_ELEMENTS: Final = re.compile(_ELEMENT + rb"(?:[ \t]*,[ \t]*" + _ELEMENT + rb")*\Z")
_PARTS: Final = re.compile(rb"([^=;, \t]+)=(?:\"((?:[^\"\\]|\\.)*)\"|([^;, \t]+))([ \t]*,)?")
_ESCAPED: Final = re.compile(rb"\\(.)")

type NotedHeaders = dict[int, bytes]


class _NetworkSet:
    """Networks in which IPv4 addresses are looked up without `ipaddress`, which is slow."""

    def __init__(self, networks: Sequence[IPv4Network | IPv6Network]) -> None:
        self._networks = tuple(networks)
        self._ipv4_ranges = [
            (int(network.network_address), int(network.broadcast_address))
            for network in networks
            if network.version == 4
        ]

    def contains(self, address: str) -> bool:
        return bool(self._networks) and self.identify(address)[1]

    def identify(self, text: str) -> tuple[str, bool]:
        """Return an address in canonical form (empty if invalid), and whether it is in the set."""
        if packed := pack_ipv4(text):
            number = packed[0] << 24 | packed[1] << 16 | packed[2] << 8 | packed[3]
            return text, any(first <= number <= last for first, last in self._ipv4_ranges)
        ip = _address(text) if text else None
        if ip is None:
            return "", False
        return str(ip), any(ip in network for network in self._networks)


_INTERNAL_NETWORKS: Final = (
    "0.0.0.0/8",
    "10.0.0.0/8",
    "100.64.0.0/10",
    "127.0.0.0/8",
    "169.254.0.0/16",
    "172.16.0.0/12",
    "192.168.0.0/16",
    "::/127",
    "fc00::/7",
    "fe80::/10",
)
_INTERNAL: Final = _NetworkSet([ip_network(text) for text in _INTERNAL_NETWORKS])
"""No visitor of a CDN has such an address, and access rules often grant them privileges."""


class ForwardedHeaders:
    """Reads and writes forwarding headers. `trusted` lists the networks of trusted proxies."""

    def __init__(self, cluster: str, trusted: Sequence[IPv4Network | IPv6Network]) -> None:
        self._cluster = cluster.encode()
        self.trust(trusted, ())

    def trust(
        self,
        proxies: Sequence[IPv4Network | IPv6Network],
        cdns: Sequence[IPv4Network | IPv6Network],
    ) -> None:
        """Replace the networks of trusted proxies and CDNs."""
        self._trusted = _NetworkSet(proxies)
        self._cdns = _NetworkSet(cdns)

    def trusts(self, address: str) -> bool:
        """Return whether an address belongs to a trusted proxy."""
        return self._trusted.contains(address)

    def is_cdn(self, address: str) -> bool:
        """Return whether an address belongs to a configured CDN."""
        return self._cdns.contains(address)

    def reported_client(
        self, peer: str, scheme: bytes, authority: bytes, noted: NotedHeaders
    ) -> tuple[str, bytes, bytes]:
        """Return the client's address, scheme and host, as reported by a trusted proxy.

        The client is the last address that is not a trusted proxy. Scheme and host come from the
        same element, because the client may have written earlier ones. The connection supplies
        missing values.
        """
        schemes = _split(noted.get(FORWARDED_PROTO, b""))
        hosts = _split(noted.get(FORWARDED_HOST, b""))
        hops = _split(noted.get(FORWARDED_FOR, b""))
        if not hops and (elements := _elements(noted.get(FORWARDED, b""))):
            hops = [element.get(b"for", b"") for element in elements]
            schemes = schemes or [element.get(b"proto", b"") for element in elements]
            hosts = hosts or [element.get(b"host", b"") for element in elements]
        client, index = self._client(peer, hops or [noted.get(REAL_IP, b"")])
        if self._cdns.contains(client):
            client = _cdn_visitor(client, hops[: -1 - index])
        if schemes:
            scheme = _SCHEMES.get(_value_at(schemes, index).lower(), scheme)
        reported_host = _value_at(hosts, index)
        if reported_host and reported_host != authority and hostname_of(reported_host) is not None:
            authority = reported_host
        return client, scheme, authority

    def _client(self, peer: str, hops: list[bytes]) -> tuple[str, int]:
        """Return the last address that is not a trusted proxy, and its index from the end."""
        client, index = peer, 0
        for number, hop in enumerate(reversed(hops)):
            address, is_trusted = self._trusted.identify(hop.decode("latin-1"))
            if not address:
                break
            client = address
            index = number
            if not is_trusted:
                break
        return client, index

    def lines(
        self, client: str, scheme: bytes, authority: bytes, version: int = HTTP_11
    ) -> list[bytes]:
        """Return the header lines that identify a client to a host: X-Forwarded-*, Forwarded, Via.

        `version` is the HTTP version of the request.
        """
        address = client.encode()
        node = b'"[%b]"' % address if ":" in client else address
        host = authority
        if not is_token(host):
            # A value from a trusted peer may have originated anywhere, so it is escaped (RFC 9110
            # 5.6.4). This runs before the hostname is validated, so avoid a regular expression,
            # which would take 1 us per quote.
            host = b'"%b"' % host.replace(b"\\", b"\\\\").replace(b'"', b'\\"')
        return [
            b"X-Forwarded-For: " + address,
            b"X-Forwarded-Proto: " + scheme,
            b"X-Forwarded-Host: " + authority,
            b"Forwarded: for=%b;host=%b;proto=%b" % (node, host, scheme),
            b"Via: %d.%d %b" % (version // 10, version % 10, self._cluster),
        ]


def _cdn_visitor(cdn: str, hops: list[bytes]) -> str:
    """Return the public address that a CDN appended to `hops`, or else the CDN's own address.

    Earlier hops never count, because anyone can send requests from within a CDN's networks.
    """
    address, is_internal = _INTERNAL.identify(hops[-1].decode("latin-1") if hops else "")
    return address if address and not is_internal else cdn


def _split(value: bytes) -> list[bytes]:
    """Return the last elements of a comma-separated list, which the nearest proxies added."""
    if not value:
        return []
    if _COMMA not in value:
        return [value.strip(b" \t")]
    return [part.strip(b" \t") for part in value.rsplit(b",", MAX_HOPS)[-MAX_HOPS:]]


def _value_at(values: list[bytes], index: int) -> bytes:
    """Return the list element for the client's hop.

    If a proxy replaced the header instead of appending to it, there is only one element.
    """
    if not values:
        return b""
    return values[-1 - index] if index < len(values) else values[0]


def _elements(value: bytes) -> list[dict[bytes, bytes]]:
    """Return the elements of a Forwarded header (RFC 7239 4), with lower-case names.

    A malformed header yields no elements, because a malformed part could hide or forge another.
    """
    if not value or len(value) > _MAX_ELEMENTS_BYTES or not _ELEMENTS.match(value):
        return []
    elements: list[dict[bytes, bytes]] = [{}]
    for name, quoted, token, separator in _PARTS.findall(value):
        elements[-1][name.lower()] = token or _ESCAPED.sub(rb"\1", quoted)
        if separator:
            elements.append({})
    return elements[-MAX_HOPS:]


def _address(text: str) -> IPv4Address | IPv6Address | None:
    """Parse an IP address, converting an IPv4-mapped address to IPv4."""
    match = _WITH_PORT.fullmatch(text)
    if match is not None:
        text = match[1] or match[2]
    try:
        ip = ip_address(text)
    except ValueError:
        return None
    if isinstance(ip, IPv6Address):
        # An IPv6 zone has meaning only on its own machine, and may contain arbitrary text.
        return None if ip.scope_id is not None else ip.ipv4_mapped or ip
    return ip


_COMMA: Final = 0x2C
"""Searching for a byte by its integer value is ten times faster."""


class PeerConnectionState:
    """The receiving end of a peer connection, with the state needed to detect replays.

    Attributes:
        cluster: the cluster whose gateway opened the connection.
        nonce: random value that was issued to the sender when it connected.
        counter: counter of the last valid token.
    """

    __slots__ = ("cluster", "counter", "nonce")

    def __init__(self, cluster: str, nonce: bytes) -> None:
        self.cluster = cluster
        self.nonce = nonce
        self.counter = 0


class ForwardVerifier:
    """Verifies the handshakes and forward tokens of incoming peer connections.

    Its clock starts at the wall clock time and then advances monotonically. Senders synchronize
    with it when they connect, so a wall clock jump on either side does not invalidate tokens.
    """

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        counters: Counters,
        on_peer_verified: Callable[[str], None],
    ) -> None:
        """`on_peer_verified` gets a connection's address after its first valid token."""
        self.on_peer_verified = on_peer_verified
        self.keyring: Keyring | None = None
        """The keys shared with the clusters in the cluster directory, or None if there is none."""
        self._loop = loop
        self._counters = counters
        self._offset = time.time() - loop.time()
        self._recent_moves = NO_RECENT_MOVES
        self._recent_changes = NO_RECENT_CHANGES

    def set_recent_moves(self, moves: RecentMoves) -> None:
        """Set the moves that a gateway can ask for in its handshake."""
        self._recent_moves = moves

    def set_recent_changes(self, changes: RecentChanges) -> None:
        """Set the changes that a gateway can ask about in its handshake."""
        self._recent_changes = changes

    def open(
        self, request: RequestHead, hello: bytes, idle_timeout: float
    ) -> tuple[PeerConnectionState, bytes] | None:
        """Accept a peer connection.

        A sender that cannot prove a cluster's key gets the same response as for any reserved path.

        Args:
            request: the first request on the connection.
            hello: the value of `x-smartgw-peer-hello`.
            idle_timeout: seconds before the gateway closes an idle connection.

        Returns:
            The connection's state and the response body, or None if this is not a valid handshake.
        """
        keyring = self.keyring
        if keyring is None or request.target != peer_hello.PATH:
            return None
        if request.method != b"POST" or request.length or not request.keep_alive:
            return None
        nonce = os.urandom(NONCE_BYTES)
        answer = peer_hello.accept(
            value=hello,
            ring=keyring,
            link_nonce=nonce,
            now_ms=self._now_ms(),
            idle_timeout=idle_timeout,
            recent_moves=self._recent_moves,
            recent_changes=self._recent_changes,
        )
        if isinstance(answer, TokenFault):
            self._counters.peer_connections_rejected[answer] += 1
            return None
        self._counters.peer_connections_accepted += 1
        return PeerConnectionState(answer[0], nonce), answer[1]

    def verify_token(
        self, peer_connection: PeerConnectionState | None, request: RequestHead, token: bytes
    ) -> ForwardToken | None:
        """Return the valid forward token of a request, or None, and count the result.

        `peer_connection` is the request's connection, and `token` the value of `x-smartgw-forward`.
        """
        result: ForwardToken | TokenFault
        if peer_connection is None or self.keyring is None:
            result = TokenFault.NO_PEER_CONNECTION
        elif _COMMA in token:
            result = TokenFault.MULTIPLE_TOKENS
        else:
            result = verify(
                value=token,
                keys=self.keyring,
                method=request.method,
                authority=request.authority,
                target=request.target,
                nonce=peer_connection.nonce,
                last_counter=peer_connection.counter,
                now_ms=self._now_ms(),
            )
        if isinstance(result, TokenFault):
            self._counters.forward_tokens_rejected[result] += 1
            return None
        assert peer_connection is not None
        peer_connection.counter = result.counter
        self._counters.forward_tokens_accepted += 1
        return result

    def _now_ms(self) -> int:
        return int((self._loop.time() + self._offset) * 1000)


class ClientAddress:
    """The remote end of a downstream connection, and the clients that it may represent.

    Attributes:
        peer: IP address of the remote end, or the address that a trusted load balancer reported.
        scheme: b"http" or b"https".
        cluster: the peer cluster of a peer connection; empty for a client connection.
        verified_peer: the remote end is a peer's gateway, which forwards for many clients.
        trusted: the remote end is a configured proxy, which forwards for many clients.
        cdn: the remote end is a configured CDN, which is trusted only for the client's address.
        certificate: the certificate sent to the client; None without TLS and for peers.
        covered: the last requested hostname that this certificate covers.
        server_name: the SNI name from the TLS handshake, in lower case, or empty.
        edge: the networks that may connect to `listen.edge`; None on any other listener.
        private: the client connected to `listen.private`, and needs no credential.
        peer_port: TLS used no site's certificate, so apps are served only to peer gateways.
        accepts_peers: whether the connection may become a peer connection.
        tunnels_only: like `peer_port`, but on the HTTPS port. Not even the API is served, because
            the client may have bypassed a load balancer or its rules for server names.
        listener: the named listener that the client connected to; empty on any other listener.
        hsts: seconds for Strict-Transport-Security, or None.
    """

    __slots__ = (
        "_authority",
        "_client",
        "_forwarded",
        "_lines",
        "_scheme",
        "_untrusted",
        "_verifier",
        "_version",
        "accepts_peers",
        "cdn",
        "certificate",
        "cluster",
        "covered",
        "edge",
        "hsts",
        "listener",
        "peer",
        "peer_connection",
        "peer_port",
        "private",
        "scheme",
        "server_name",
        "trusted",
        "tunnels_only",
        "verified_peer",
    )

    def __init__(
        self,
        forwarded: ForwardedHeaders,
        verifier: ForwardVerifier,
        scheme: bytes,
        client: str | None = None,
        untrusted: bool = False,
    ) -> None:
        """Describe a new connection.

        Args:
            client: the address that a trusted load balancer reported, or None to use the socket's.
            untrusted: ignore forwarding headers, regardless of the address.
        """
        self._forwarded = forwarded
        self._verifier = verifier
        self.scheme = scheme
        self.peer = client or ""
        self.cluster = ""
        self.verified_peer = False
        self.trusted = False
        self.cdn = False
        self.certificate: Certificate | None = None
        self.covered = b""
        self.server_name = b""
        self.edge: Sequence[IPv4Network | IPv6Network] | None = None
        self.private = False
        self.peer_port = False
        self.accepts_peers = True
        self.tunnels_only = False
        self.listener = b""
        self.hsts: int | None = None
        self.peer_connection: PeerConnectionState | None = None
        self._client = ""
        self._scheme = self._authority = b""
        self._version = 0
        self._lines: list[bytes] | None = None
        self._untrusted = untrusted

    def connected(self, transport: asyncio.BaseTransport) -> bool:
        """Read the address from the socket, unless it is already known.

        Return False if that fails, or if the address may not connect to this listener.
        """
        self.peer = self.peer or remote_address(transport)
        if self.edge is not None:
            ip = parse_client_ip(self.peer)
            if ip is None or not any([ip in network for network in self.edge]):
                return False
        self.trusted = not self._untrusted and self._forwarded.trusts(self.peer)
        self.cdn = not self._untrusted and self._forwarded.is_cdn(self.peer)
        return bool(self.peer)

    def accept_peer_handshake(self, request: RequestHead, idle_timeout: float) -> bytes | None:
        """Accept a peer handshake and return its response body, or None for any other request.

        `idle_timeout` is the number of seconds before the gateway closes an idle connection.
        """
        if self.peer_connection is not None or not self.accepts_peers:
            return None
        opened = self._verifier.open(request, request.captured[PEER_HELLO], idle_timeout)
        if opened is None:
            return None
        self.peer_connection, answer = opened
        self.cluster = self.peer_connection.cluster
        return answer

    def forwarding(self, request: RequestHead) -> tuple[str, list[bytes]]:
        """Return the client's address, and the header lines that report it to the host."""
        client, scheme, host = self.peer, self.scheme, request.authority
        if self.trusted:
            client, scheme, host = self._forwarded.reported_client(
                client, scheme, host, request.captured
            )
        elif self.cdn:
            client = _cdn_visitor(client, _split(request.captured.get(FORWARDED_FOR, b"")))
        return client, self._forwarding_lines(client, scheme, host, request.version)

    def _forwarding_lines(
        self, client: str, scheme: bytes, authority: bytes, version: int
    ) -> list[bytes]:
        """Return the forwarding header lines, reusing those of the last request if possible."""
        same = client == self._client and scheme == self._scheme and version == self._version
        if same and authority == self._authority and self._lines is not None:
            return self._lines
        lines = self._forwarded.lines(client, scheme, authority, version)
        # Many connections stay idle after one request, and the lines would take half a KiB each.
        is_first_request = not self._client
        self._client = client
        if not is_first_request:
            self._scheme = scheme
            self._authority = authority
            self._version = version
            self._lines = lines
        return lines

    def caller_scheme(self, request: RequestHead) -> bytes:
        """Return the scheme that the client used, even if it came through a trusted proxy."""
        if self.trusted and (FORWARDED_PROTO in request.captured or FORWARDED in request.captured):
            reported = self._forwarded.reported_client(
                self.peer, self.scheme, b"", request.captured
            )
            return reported[1]
        return self.scheme

    def peer_forwarding_lines(self, request: RequestHead, token: ForwardToken) -> list[bytes]:
        """Return the header lines that report the client of a forwarded request to the host."""
        host = request.captured.get(FORWARDED_HOST, request.authority)
        return self._forwarding_lines(token.client, token.scheme, host, request.version)

    def verify_forward_token(self, request: RequestHead, token: bytes) -> ForwardToken | None:
        """Verify the forward token of a request. Return None if it is invalid.

        `token` is the value of `x-smartgw-forward`.
        """
        forward_token = self._verifier.verify_token(self.peer_connection, request, token)
        if forward_token is not None and not self.verified_peer:
            # Only a valid token proves that the handshake was not replayed.
            self.verified_peer = True
            self._verifier.on_peer_verified(self.peer)
        return forward_token


def remote_address(transport: asyncio.BaseTransport) -> str:
    """Return the remote IP address, converting an IPv4-mapped address to IPv4.

    The result is empty if the connection was reset, because the kernel then discards the address.
    """
    peername = transport.get_extra_info("peername")
    address = str(peername[0]) if isinstance(peername, tuple) else ""
    return address.removeprefix("::ffff:") if "." in address else address


def serves_many_clients(address: ClientAddress) -> bool:
    """Return whether a connection comes from a proxy, a CDN or another gateway."""
    # `edge` is set on the listener that only configured front proxies may connect to.
    return address.edge is not None or address.trusted or address.cdn or address.verified_peer
