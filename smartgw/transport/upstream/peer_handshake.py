"""The handshake with a peer's gateway, and the forward token on each request (contract 4.5)."""

import asyncio
import os
import ssl

from smartgw.routing.clusters.forward_tokens import (
    MAX_REMAINING_MS,
    NONCE_BYTES,
    Keyring,
    TokenSigner,
)
from smartgw.routing.clusters.peer_hello import PATH, Handshake, finish, hello
from smartgw.routing.rules.document import SomeHosts
from smartgw.routing.snapshot import VirtualHost
from smartgw.transport import headers
from smartgw.transport.exchange import Exchange
from smartgw.transport.upstream.http1_client import Marking
from smartgw_hosts.http.heads import RequestHead
from smartgw_hosts.ownership.clusters import Cluster, Gateway
from smartgw_hosts.pinned_tls import key_of
from smartgw_hosts.protocol.addresses import authority_of
from smartgw_hosts.protocol.challenge import Proof, Verdict

# The receiver ends a connection that nothing has come on for as long as it says. Ours ends before,
# with time for a request that is on its way.
_PART_OF_KEPT = 0.8


class PeerOpening(Marking):
    """See `Opening` and `Marking` in `smartgw.transport.upstream.http1_client`.

    Attributes:
        link: the state of the peer connection, None before the handshake.
        kept: seconds that the connection may be idle.
    """

    __slots__ = (
        "_cluster",
        "_counter",
        "_gateway",
        "_loop",
        "_nonce",
        "_offset_ms",
        "_ring",
        "_sealer",
        "_url",
        "kept",
        "link",
    )

    def __init__(
        self,
        cluster: Cluster,
        gateway: Gateway,
        ring: Keyring,
        loop: asyncio.AbstractEventLoop,
    ) -> None:
        self._cluster = cluster
        self._gateway = gateway
        self._url = gateway.url
        self._ring = ring
        self._loop = loop
        self._nonce = b""
        self._counter = 0
        self._offset_ms = 0
        self.kept = 0.0
        self.link: Handshake | None = None
        self._sealer: TokenSigner | None = None

    def question(self, transport: asyncio.Transport) -> bytes | Verdict:
        """Return the handshake request, or refuse if the TLS certificate is not the peer's."""
        tls: ssl.SSLObject | None = transport.get_extra_info("ssl_object")
        if tls is not None and key_of(tls) not in self._cluster.keys:
            return Verdict(
                Proof.BAD_SIGNATURE, "speaks TLS with a key that the directory does not list"
            )
        # A new one for each connection: the first address of a name may be somebody else's.
        self._nonce = os.urandom(NONCE_BYTES)
        value = hello(self._ring, self._cluster.id, self._nonce)
        if value is None:
            return Verdict(Proof.REFUSED, "the directory lists no key of this peer")
        host = authority_of(self._gateway.host, self._gateway.port).encode()
        return (
            b"POST %b HTTP/1.1\r\nHost: %b\r\nx-smartgw-link: %b\r\nContent-Length: 0\r\n\r\n"
        ) % (PATH, host, value)

    def judge(self, status: int, body: bytes) -> Verdict:
        if status != 200:
            hint = ": it does not list our key, or does not know the directory yet"
            return Verdict(Proof.BAD_STATUS, f"status {status}{hint if status == 404 else ''}")
        found = finish(body.strip(), self._ring, self._cluster.id, self._nonce)
        if not isinstance(found, Handshake):
            return Verdict(Proof.BAD_SIGNATURE, f"does not prove its cluster's key: {found.value}")
        self.link = found
        self._sealer = TokenSigner(found.key, found.nonce)
        self.kept = found.kept * _PART_OF_KEPT
        self._offset_ms = found.time_ms - int(self._loop.time() * 1000)
        return Verdict(Proof.OK)

    @property
    def key(self) -> bytes | None:
        """The id of the key that both sides proved, None before the handshake."""
        return None if self.link is None else self.link.key.key_id

    def head(self, exchange: Exchange, request: RequestHead) -> bytes:
        sealer, view = self._sealer, exchange.view
        asked, kind = exchange.asked, exchange.forward
        assert sealer is not None, "nothing is carried before the opening"
        assert asked is not None, "only what has a vhost is carried"
        assert kind is not None, "the path says why it goes to a peer"
        assert view is not None, "only a list names peers"
        epoch = view.epoch
        assert epoch is not None, "only a list names peers"
        now = self._loop.time()
        left = int((exchange.until - now) * 1000)
        self._counter += 1
        exchange.track_attempts().peer_url = self._url
        sealed = sealer.seal(
            kind,
            exchange.downstream.client_address.caller_scheme(request),
            epoch,
            exchange.client,
            asked.app_id,
            int(now * 1000) + self._offset_ms,
            max(0, min(left, MAX_REMAINING_MS)),
            self._counter,
            request.method,
            request.authority,
            request.target,
            None if exchange.routed is None else _chosen(exchange, asked),
            exchange.consumer,
            # Gateways of the version before know nothing of it, and serve apps that need it not.
            asked.policy.terms is not None and exchange.inside,
        )
        return headers.forward_head(
            request, sealed, exchange.forwarding, exchange.request_id, exchange.upgrade
        )


def _chosen(exchange: Exchange, asked: VirtualHost) -> SomeHosts | None:
    """Return which hosts a route has chosen, or None if the hostname tells the peer enough."""
    if isinstance(asked.upstream, SomeHosts):
        return asked.upstream
    vhost = exchange.vhost
    return None if vhost is None or vhost.app_id == asked.app_id else SomeHosts()
