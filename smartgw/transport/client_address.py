"""Determines the client of a downstream connection (contract 3.5).

The address comes from the socket, from a trusted proxy, or from the forward token of a peer's
gateway (4.5).
"""

import asyncio
from collections.abc import Sequence
from ipaddress import IPv4Network, IPv6Network

from smartgw.base.client_ip import ip_of
from smartgw.routing.clusters.forward_tokens import ForwardToken
from smartgw.transport.forward_marks import ForwardVerifier, LinkEnd
from smartgw.transport.forwarded import ForwardedHeaders
from smartgw.transport.headers import FORWARDED_HOST, LINK
from smartgw_certs.choice import Certificate
from smartgw_hosts.http.heads import RequestHead


class ClientAddress:
    """The other end of a downstream connection, and the clients that it may speak for.

    Attributes:
        peer: IP address of the other end, or the address that a trusted load balancer reported.
        scheme: b"http" or b"https".
        cluster: the peer cluster of a peer connection, empty for a client's.
        vouched: the connection belongs to a peer's gateway, which forwards for many clients.
        trusted: the other end is a configured proxy, which forwards for many clients.
        certificate: the certificate that the client was sent, None without TLS and for peers.
        covered: the last requested hostname that this certificate covers.
        server_name: the name in the client's TLS handshake (SNI), in lower case. Empty without one.
        edge: the networks that may connect to `listen.edge`, None on any other listener.
        inside: the client is inside the platform, at `listen.trusted`, and needs no credential.
        hsts: seconds for Strict-Transport-Security, or None.
    """

    __slots__ = (
        "_authority",
        "_client",
        "_forwarded",
        "_lines",
        "_scheme",
        "_stranger",
        "_verifier",
        "_version",
        "certificate",
        "cluster",
        "covered",
        "edge",
        "hsts",
        "inside",
        "link",
        "peer",
        "scheme",
        "server_name",
        "trusted",
        "vouched",
    )

    def __init__(
        self,
        forwarded: ForwardedHeaders,
        verifier: ForwardVerifier,
        scheme: bytes,
        client: str | None = None,
        stranger: bool = False,
    ) -> None:
        """Args:
        client: the address that a trusted load balancer reported. None: use the socket's.
        stranger: do not trust forwarding fields, whatever the address is.
        """
        self._forwarded = forwarded
        self._verifier = verifier
        self.scheme = scheme
        self.peer = client or ""
        self.cluster = ""
        self.vouched = False
        self.trusted = False
        self.certificate: Certificate | None = None
        self.covered = b""
        self.server_name = b""
        self.edge: Sequence[IPv4Network | IPv6Network] | None = None
        self.inside = False
        self.hsts: int | None = None
        self.link: LinkEnd | None = None
        self._client = ""
        self._scheme = self._authority = b""
        self._version = 0
        self._lines: list[bytes] = []
        self._stranger = stranger

    def connected(self, transport: asyncio.BaseTransport) -> bool:
        """Read the address from the socket, unless it is known.

        Return False if that fails, or if the address may not connect here.
        """
        self.peer = self.peer or address_of(transport)
        if self.edge is not None:
            ip = ip_of(self.peer)
            if ip is None or not any([ip in network for network in self.edge]):
                return False
        self.trusted = not self._stranger and self._forwarded.trusts(self.peer)
        return bool(self.peer)

    def open_link(self, request: RequestHead, kept: float) -> bytes | None:
        """Return the response body for a gateway that opens a peer connection, None for other
        requests.

        `kept`: seconds before we close an idle connection.
        """
        if self.link is not None:
            return None
        opened = self._verifier.open(request, request.noted[LINK], kept)
        if opened is None:
            return None
        self.link, answer = opened
        self.cluster = self.link.cluster
        return answer

    def forwarding(self, request: RequestHead) -> tuple[str, list[bytes]]:
        """Return the client's address, and the field lines that report it to the host."""
        client, scheme, host = self.peer, self.scheme, request.authority
        if self.trusted:
            client, scheme, host = self._forwarded.told(client, scheme, host, request.noted)
        return client, self._told(client, scheme, host, request.version)

    def _told(self, client: str, scheme: bytes, authority: bytes, version: int) -> list[bytes]:
        """Return the field lines about a client. Often they are those of the last request."""
        same = client == self._client and scheme == self._scheme and version == self._version
        if not same or authority != self._authority:
            self._client = client
            self._scheme = scheme
            self._authority = authority
            self._version = version
            self._lines = self._forwarded.lines(client, scheme, authority, version)
        return self._lines

    def caller_scheme(self, request: RequestHead) -> bytes:
        """Return b"http" or b"https": how the client connected, possibly to a trusted proxy."""
        if self.trusted:
            told = self._forwarded.told(self.peer, self.scheme, b"", request.noted)
            return told[1]
        return self.scheme

    def marked_forwarding(self, request: RequestHead, mark: ForwardToken) -> list[bytes]:
        """Return the field lines that report the client of a forwarded request to the host."""
        host = request.noted.get(FORWARDED_HOST, request.authority)
        return self._told(mark.client, mark.scheme, host, request.version)

    def mark(self, request: RequestHead, sent: bytes) -> ForwardToken | None:
        """Verify the forward token of a request. Return None if it is invalid (contract 4.5).

        `sent` is the value of `x-smartgw-forward`.
        """
        mark = self._verifier.judge(self.link, request, sent)
        if mark is not None and not self.vouched:
            # Only now is it sure that the link's opening was not a recorded one.
            self.vouched = True
            self._verifier.on_vouched(self.peer)
        return mark


def address_of(transport: asyncio.BaseTransport) -> str:
    """Return the peer's IP address, with an IPv4-mapped one as IPv4.

    It is empty if the peer has reset the connection, because the kernel no longer knows it then.
    """
    peername = transport.get_extra_info("peername")
    address = str(peername[0]) if isinstance(peername, tuple) else ""
    return address.removeprefix("::ffff:") if "." in address else address
