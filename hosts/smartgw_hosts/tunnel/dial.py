"""Connects to a gateway and performs the tunnel handshake."""

import asyncio
import base64
import contextlib
import re
import ssl
from collections.abc import Sequence
from typing import Final, NamedTuple, cast
from urllib.parse import unquote, urlsplit
lazy from urllib.request import getproxies, proxy_bypass

from smartgw_hosts import pinned_tls
from smartgw_hosts.http.heads import (
    PASS,
    HeaderClassifier,
    HeadLimits,
    MessageRefused,
    ResponseHead,
    parse_response,
)
from smartgw_hosts.http.tls_client import TlsClient
from smartgw_hosts.http.writer import FlushQueue
from smartgw_hosts.protocol.addresses import Address
from smartgw_hosts.protocol.identity import PublicKey
from smartgw_hosts.protocol.strict_json import parse_object
from smartgw_hosts.race import HandshakeTurns, race
from smartgw_hosts.resolver import RETRY_SECONDS, CachingResolver
from smartgw_hosts.segments import connect_with_small_segments
from smartgw_hosts.tunnel.handshake import (
    APP_REFUSAL_HEADER,
    APP_URL_HEADER,
    HANDSHAKE_FIXES,
    MANY_APPS_HEADER,
    MAX_HANDSHAKE_BYTES,
    NONCE_HEADER,
    PATH,
    PROTOCOL,
    Greeting,
    HandshakeReason,
    read_greeting,
)
from smartgw_hosts.tunnel.headers import header_pairs
from smartgw_hosts.tunnel.key_chain import CHAIN_HEADER, KeyLink, read_chain
from smartgw_hosts.tunnel.pins import PinnedKeys
from smartgw_hosts.verified_tls import verified_tls

_BOUNDS: Final = HeadLimits(head=16_384)
_MAX_BODY_BYTES: Final = 1 << 20
_NAMES: Final = HeaderClassifier(lambda _: PASS)
_APP_URL: Final = re.compile(rb"https?://[\w.:-]{1,260}/")
_MAX_RETRY_AFTER_SECONDS: Final = 60
_CHAIN_TIMEOUT: Final = 2.0
"""Shorter than the timeout of a dial, so that a silent server is reported for its wrong key."""
_LOOPBACK: Final = ("127.", "::1")


class TunnelRefused(Exception):
    """A gateway rejected the tunnel. The message is printable.

    Attributes:
        reason: a `HandshakeReason` value, or "" if the response was not from a gateway.
        fix: what the operator can do, or "".
        wait: seconds until another handshake may succeed, or 0 if unknown.
    """

    def __init__(self, status: int, reason: str, detail: str, wait: float) -> None:
        super().__init__(f"{status} {reason}: {detail}" if reason else f"status {status}")
        self.reason = reason
        self.fix = HANDSHAKE_FIXES[HandshakeReason(reason)] if reason in HANDSHAKE_FIXES else ""
        self.wait = wait


class GatewayConnection(asyncio.Protocol):
    """A connection to a gateway that has not yet been upgraded to a tunnel."""

    transport: asyncio.Transport
    url: Address
    app_refusal = ""
    """Why the gateway does not serve one of the host's apps, if it said so."""
    app_url = ""
    """The URL of the host's app, if the gateway sent one when it accepted the tunnel."""
    key: PublicKey | None = None
    """The pinned key that the gateway has proven, if any."""

    def __init__(self) -> None:
        self._data = b""
        self._ended = False
        self._changed = asyncio.Event()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast("asyncio.Transport", transport)
        # This is called again when TLS starts. Earlier bytes did not come from a verified gateway.
        self._data = b""

    def data_received(self, data: bytes) -> None:
        self._data += data
        self._changed.set()

    def connection_lost(self, exc: Exception | None) -> None:
        self._ended = True
        self._changed.set()

    def abort(self) -> None:
        self.transport.abort()

    async def greet(self, url: Address) -> Greeting:
        """Ask for the gateway's greeting. Raises OSError, TunnelRefused."""
        head = b"GET %b HTTP/1.1\r\nHost: %b\r\n\r\n" % (PATH, url.authority.encode())
        response, body = await self.send_request(head)
        if response.status != 200:
            raise _refusal(response, body)
        try:
            return read_greeting(body)
        except ValueError as error:
            raise OSError(f"the server is not a gateway that accepts tunnels: {error}") from None

    async def key_chain(self, url: Address) -> list[KeyLink]:
        """Ask for the cluster's key chain, which is not verified. Raises OSError or ValueError."""
        head = b"GET %b HTTP/1.1\r\nHost: %b\r\n%b: 1\r\n\r\n"
        _, body = await self.send_request(head % (PATH, url.authority.encode(), CHAIN_HEADER))
        return read_chain(body)

    async def upgrade(self, url: Address, message: bytes) -> tuple[asyncio.Transport, bytes]:
        """Send the signed message. Return the transport and any bytes after the response.

        Raises OSError or TunnelRefused.
        """
        headers = b"Connection: Upgrade\r\nUpgrade: %b\r\n" % PROTOCOL
        response, body = await self.send_request(_request(b"POST", url, headers, message))
        if response.status != 101 or PROTOCOL not in response.upgrade:
            raise _refusal(response, body)
        for name, value in header_pairs(response.lines):
            if name == APP_URL_HEADER and _APP_URL.fullmatch(value):
                self.app_url = value.decode()
            elif name == APP_REFUSAL_HEADER:
                self.app_refusal = ascii(value.decode("latin-1"))[1:-1]
        return self.transport, self._data

    async def check_in(self, url: Address, message: bytes) -> tuple[bytes, str]:
        """Send the signed message as a check-in. Return the response body and the next nonce.

        Raises OSError or TunnelRefused.
        """
        response, body = await self.send_request(_request(b"PUT", url, b"", message))
        if response.status != 200:
            raise _refusal(response, body)
        return body, dict(header_pairs(response.lines)).get(NONCE_HEADER, b"").decode("latin-1")

    async def send_request(
        self, request: bytes, *, bodiless: bool = False
    ) -> tuple[ResponseHead, bytes]:
        """Send a request and return the response. Raises OSError.

        Set `bodiless` if a 200 response has no body, as with CONNECT.
        """
        if not self._ended:
            self.transport.write(request)
        while (end := self._data.find(b"\r\n\r\n")) < 0:
            if len(self._data) > _BOUNDS.head:
                raise OSError("the response head is too large")
            await self._wait_for_data()
        try:
            head = parse_response(self._data[:end], _NAMES, _BOUNDS, b"GET")
        except MessageRefused as refused:
            raise OSError(f"the response is not valid HTTP: {refused}") from None
        self._data = self._data[end + 4 :]
        length = 0 if bodiless and head.status == 200 else head.length
        if length > _MAX_BODY_BYTES:
            raise OSError("the response body is too large")
        while len(self._data) < length:
            await self._wait_for_data()
        body, self._data = self._data[: max(0, length)], self._data[max(0, length) :]
        return head, body

    async def _wait_for_data(self) -> None:
        if self._ended:
            raise ConnectionResetError("the server closed the connection")
        self._changed.clear()
        await self._changed.wait()


def _request(method: bytes, url: Address, headers: bytes, message: bytes) -> bytes:
    """Return the request that carries a signed message."""
    if len(message) > MAX_HANDSHAKE_BYTES:
        headers += MANY_APPS_HEADER + b": 1\r\n"
    head = b"%b %b HTTP/1.1\r\nHost: %b\r\n%bContent-Length: %d\r\n\r\n"
    return head % (method, PATH, url.authority.encode(), headers, len(message)) + message


class GatewayDialer:
    """Dials gateways and authenticates them by pinned key or by certificate.

    Args:
        pins: the cluster's keys. If there are none, the gateway needs a valid certificate.
        tls: the context that verifies certificates. The default uses the system's CAs.
        insecure: allow plaintext connections to other machines.
    """

    def __init__(
        self, pins: PinnedKeys, tls: ssl.SSLContext | None, *, insecure: bool = False
    ) -> None:
        self._pins = pins
        self._tls = pinned_tls.host_client_context() if pins.keys else tls
        self._insecure = insecure
        # Hosts dial when a gateway is missing, which may have just restarted at a new address.
        self._resolver = CachingResolver(lifetime=RETRY_SECONDS)

    async def connect(
        self, urls: Sequence[Address], attempt: int, errors: dict[Address, OSError]
    ) -> GatewayConnection:
        """Connect to the first URL at which a gateway answers. Raises OSError.

        Args:
            attempt: rotates the IP addresses of each name.
            errors: see `race`.
        """
        turns = HandshakeTurns()
        return await race(
            list(dict.fromkeys(urls)),
            lambda url: self._connect_url(url, attempt, turns),
            GatewayConnection.abort,
            errors,
        )

    async def _connect_url(
        self, url: Address, attempt: int, turns: HandshakeTurns
    ) -> GatewayConnection:
        proxy = _proxy_for(url)
        addresses = await self._resolver.resolve((proxy or url).host)
        first = attempt % len(addresses)
        return await race(
            addresses[first:] + addresses[:first],
            lambda ip: self._connect_ip(url, proxy, ip, turns),
            GatewayConnection.abort,
            errors={},
        )

    async def _connect_ip(
        self, url: Address, proxy: _ForwardProxy | None, ip: str, turns: HandshakeTurns
    ) -> GatewayConnection:
        if url.scheme == "http" and not self._insecure and not ip.startswith(_LOOPBACK):
            raise OSError("connections without TLS are allowed only to this machine; use https://")
        port = (proxy or url).port
        # A forward proxy resolves the name itself, and may have several addresses of its own.
        async with turns.connecting(ip if proxy is None else f"{url.host} via {ip}", url.port):
            _, connection = await connect_with_small_segments(GatewayConnection, ip, port)
            connection.url = url
            try:
                if proxy is not None:
                    await _connect_through_proxy(connection, url, proxy)
                if url.scheme == "https":
                    async with turns.turn():
                        await self._secure(connection, url)
                    if self._pins.keys:
                        await self._check_key(connection, url)
            except BaseException:
                connection.transport.abort()
                raise
        return connection

    async def _secure(self, connection: GatewayConnection, url: Address) -> None:
        if self._tls is None:
            self._tls = verified_tls()
        if connection.transport.is_closing():
            raise ConnectionResetError("the server closed the connection")
        loop = asyncio.get_running_loop()
        client = TlsClient(loop, FlushQueue(loop), self._tls, url.host, connection)
        connection.transport.set_protocol(client)
        client.connection_made(connection.transport)
        secured = await client.established()
        if secured.is_closing():
            raise ConnectionResetError("the server closed the connection")
        if self._pins.keys:
            connection.key = pinned_tls.peer_public_key(secured.get_extra_info("ssl_object"))

    async def _check_key(self, connection: GatewayConnection, url: Address) -> None:
        """Check that the server's key is pinned, or succeeds a pinned key. Raises KeyNotPinned."""
        key = connection.key
        if key is not None and self._pins.is_unknown(key):
            # The server is not trusted yet, and this request tells it nothing about the host.
            with contextlib.suppress(OSError, ValueError):
                async with asyncio.timeout(_CHAIN_TIMEOUT):
                    self._pins.follow(await connection.key_chain(url), key)
        self._pins.verify(key)


class _ForwardProxy(NamedTuple):
    """A forward proxy. `credentials` is a header line including CRLF, or empty."""

    host: str
    port: int
    credentials: bytes


def _proxy_for(url: Address) -> _ForwardProxy | None:
    """Return the proxy that the environment names for a URL (`HTTPS_PROXY`, `NO_PROXY`)."""
    proxy_url = getproxies().get("https")
    if url.scheme != "https" or not proxy_url or proxy_bypass(url.host):
        return None
    try:
        parts = urlsplit(proxy_url if "://" in proxy_url else f"http://{proxy_url}")
        port = parts.port or 80
        if parts.scheme != "http" or not parts.hostname or "@" in "".join(parts[2:]):
            raise ValueError
    except ValueError:  # its message may quote a part of the password
        raise OSError(
            "HTTPS_PROXY must be http://[USER:PASSWORD@]HOST:PORT, with a percent-encoded password"
        ) from None
    credentials = b""
    if parts.username is not None:
        secret = f"{unquote(parts.username)}:{unquote(parts.password or '')}".encode()
        credentials = b"Proxy-Authorization: Basic %b\r\n" % base64.b64encode(secret)
    return _ForwardProxy(parts.hostname, port, credentials)


async def _connect_through_proxy(
    connection: GatewayConnection, url: Address, proxy: _ForwardProxy
) -> None:
    """Have a forward proxy connect to the gateway (RFC 9110 9.3.6)."""
    target = url.authority.encode()
    head = b"CONNECT %b HTTP/1.1\r\nHost: %b\r\n%b\r\n" % (target, target, proxy.credentials)
    response, _ = await connection.send_request(head, bodiless=True)
    if response.status != 200:
        fix = f"check that it allows CONNECT to {url.authority}"
        if response.status in (401, 407):
            fix = "check the user and password in HTTPS_PROXY"
        raise OSError(
            f"the forward proxy {proxy.host} responded with status {response.status}; {fix}"
        )


def _refusal(response: ResponseHead, body: bytes) -> TunnelRefused:
    try:
        error = parse_object(body).get("error")
    except ValueError:
        error = None
    details = error if isinstance(error, dict) else {}
    reason, detail = str(details.get("reason", "")), ascii(details.get("detail", ""))[1:-1]
    wait = next(
        (value for name, value in header_pairs(response.lines) if name == b"retry-after"), b""
    )
    known_reason = reason if reason in set(HandshakeReason) else ""
    seconds = min(int(wait), _MAX_RETRY_AFTER_SECONDS) if wait.isdigit() else 0
    return TunnelRefused(response.status, known_reason, detail[:500], seconds)
