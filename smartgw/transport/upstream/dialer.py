"""Opens connections to hosts and to gateways of other clusters.

The dialer checks that the address is allowed, sets up TLS, and sends the challenge with which a
host and the gateway prove their keys.
"""

import asyncio
import errno
import ipaddress
import logging
import os
import socket
import ssl
import time
from collections.abc import Callable, Coroutine, Iterable, Sequence
from typing import Any, NamedTuple

from smartgw.base.os import descriptors
from smartgw.base.os.exhaustion import exhausted
from smartgw.routing.rules.document import UpstreamUrl
from smartgw.routing.rules.egress import Networks, cluster_ip_networks, tenant_refusal, tenant_via
from smartgw.routing.table import HostUpdate
from smartgw.settings.keys import load_cluster_identity, load_remote_identity
from smartgw.transport.exchange_handler import ExchangeHandler
from smartgw.transport.headers import (
    api_response_names,
    bounds_for_peers,
    peer_response_names,
    response_names,
)
from smartgw.transport.timeouts import DeadlineChecker
from smartgw.transport.upstream.http1_client import ForwardSigner, KeyHandshake, UpstreamConnection
from smartgw.transport.upstream.issue_clock import IssueClock
from smartgw_hosts.cache import KIB, MIB, Memo
from smartgw_hosts.http.heads import HeaderClassifier, HeadLimits
from smartgw_hosts.http.tls_client import TlsClient
from smartgw_hosts.ownership.clusters import GatewayAddress
from smartgw_hosts.pinned_tls import key_hash
from smartgw_hosts.protocol.addresses import (
    AddressRefused,
    check_external_ip,
    check_host_ip,
    endpoints,
    parse_address,
)
from smartgw_hosts.protocol.challenge import (
    NONCE_BYTES,
    Challenge,
    Proof,
    Verdict,
    request,
    verify_response,
)
from smartgw_hosts.protocol.identity import PublicKey
from smartgw_hosts.protocol.refusals import ChallengeRefusal
from smartgw_hosts.resolver import MAX_LOOKUP_THREADS, CachingResolver
from smartgw_hosts.segments import connect_with_small_segments
from smartgw_hosts.verified_tls import verified_tls
lazy from smartgw.settings.gateway import Settings

_RECOVERY_SECONDS = 10.0
_MAX_ADDRESSES = 4
"""Maximum number of addresses to try for one name."""
_NAMES_PER_TENANT = 512
"""Maximum number of cached or pending DNS lookups for one tenant's upstream URLs."""
UNIX = "unix:"
"""Scheme for the gateway's own API, which needs no verification."""
# How the details of some verdicts begin.
DNS_FAILURE = "DNS lookup"
TLS_FAILURE = "TLS"
UNTRUSTED_CERTIFICATE = "certificate"


_log = logging.getLogger(__name__)

_UNREACHABLE_ERRNOS = (errno.EHOSTUNREACH, errno.ENETUNREACH, errno.ETIMEDOUT, errno.EHOSTDOWN)
"""Errors that mean the machine is down. A running machine would refuse the connection."""


class ConnectFailed(Exception):
    """No verified connection could be opened, and no part of a request was sent.

    Attributes:
        silent: there was no response at all, not even a refusal.
        dropped: the other side accepted the connection, but closed it before proving its key.
    """

    def __init__(self, verdict: Verdict, *, silent: bool = False, dropped: bool = False) -> None:
        super().__init__(verdict.detail)
        self.verdict = verdict
        self.silent = silent
        self.dropped = dropped


class ChallengeFields(NamedTuple):
    """What the control process adds to its challenges of hosts.

    Attributes:
        notice_for: Returns the notice of placements for a host ID.
        cluster_keys: Returns the keys that hosts should pin.
    """

    notice_for: Callable[[str], str]
    cluster_keys: Callable[[], Sequence[PublicKey]]


class HostHandshake:
    """The handshake in which a host proves its key. See `http1_client.KeyHandshake`."""

    def __init__(self, challenge: Challenge, request_bytes: bytes) -> None:
        self._challenge = challenge
        self._request = request_bytes

    def build_request(self, transport: asyncio.Transport) -> bytes:
        return self._request

    def verify(self, status: int, body: bytes) -> Verdict:
        return verify_response(self._challenge, status, body)


VerdictFuture = asyncio.Future[Verdict]
type Connect = Callable[[str, VerdictFuture], Coroutine[Any, Any, UpstreamConnection]]
"""Opens a connection to an IP address. The future receives the verification result."""
type AddressFilter = Callable[[Sequence[str]], Sequence[str]]
"""Filters the IP addresses of a name to those that may be dialed. Raises AddressRefused if none
remains.
"""
type SocketAddresses = frozenset[tuple[str, int]]
"""IP addresses and ports."""


class Dialer:
    """Opens all connections to hosts, for requests and for verifications."""

    def __init__(
        self,
        settings: Settings,
        loop: asyncio.AbstractEventLoop,
        checker: DeadlineChecker,
        bounds: HeadLimits,
        on_lost: Callable[[], None],
        challenge: ChallengeFields | None = None,
    ) -> None:
        """`on_lost` is called whenever a connection has closed."""
        self.handler: ExchangeHandler
        self._on_lost = on_lost
        self._host_names = response_names()
        self._peer_names = peer_response_names()
        self._api_names = api_response_names()
        # Each lookup needs a file descriptor.
        threads = max(2, min(MAX_LOOKUP_THREADS, descriptors.auxiliary_file_limit()))
        self.hosts = CachingResolver(threads)
        self.peers = CachingResolver(threads)
        """`hosts` resolves host addresses, with a quota per host ID. `peers` resolves peer
        gateways.
        """
        self.urls = CachingResolver(threads, names_per_owner=_NAMES_PER_TENANT)
        """Resolves the hostnames of upstream URLs, with a quota per tenant."""
        self._recovering: asyncio.TimerHandle | None = None
        self._own: SocketAddresses = frozenset()
        self._gateways: SocketAddresses = frozenset()
        self._loop = loop
        self._checker = checker
        self.bounds = bounds
        self._peer_bounds = bounds_for_peers(bounds)
        self._challenge_fields = challenge or ChallengeFields(lambda host_id: "", tuple)
        self._identity = load_remote_identity(settings) or load_cluster_identity(settings)
        self.configure(settings)

    def configure(self, settings: Settings) -> None:
        """Apply settings to new connections."""
        self._connect_timeout = settings.upstream.connect_timeout
        self._challenge_timeout = settings.upstream.challenge_timeout
        self._networks = settings.host_networks
        self._external_networks = settings.external_networks
        self._gateway = settings.gateway
        self._cluster = settings.cluster
        self.tenant_via = tenant_via(settings.cluster, settings.base_domains)
        self._issue_clock = IssueClock()
        self._tls_ca = settings.upstream.tls_ca
        self._tls: ssl.SSLContext | None = None
        self._url_tls: dict[bool, ssl.SSLContext] = {}

    def set_gateway_addresses(self, own: SocketAddresses, listed: SocketAddresses) -> None:
        """Set the addresses of gateways, which are never dialed as hosts."""
        self._own = own
        self._gateways = own | listed

    def cache_addresses(self, host: HostUpdate) -> None:
        """Cache the IP addresses that the control process resolved for a host.

        The DNS server may be unreachable by the time the first connection is needed.
        """
        if host.resolved:
            name = parse_address(host.address).host
            self.hosts.learn(name, host.resolved, host.host_id)

    async def dial(self, host_id: str, address: str, key: PublicKey) -> UpstreamConnection:
        """Open a connection to a host, which must answer a challenge.

        Raises:
            ConnectFailed: nothing but a challenge was sent.
        """
        # flush first, because connecting would delay pending writes
        self.handler.flush_queue.flush_all()
        clock = self._issue_clock
        issued = clock.offset(time.monotonic(), time.time())
        try:
            return await self._dial_once(host_id, address, key)
        except ConnectFailed as failed:
            stale = failed.verdict.refusal is ChallengeRefusal.STALE
            if not stale or not clock.try_other_offset(issued, time.monotonic(), time.time()):
                raise
        return await self._dial_once(host_id, address, key)

    async def dial_unix(self, path: str) -> UpstreamConnection:
        """Open a connection to the gateway's own API. Raises ConnectFailed."""
        proven: VerdictFuture = self._loop.create_future()
        try:
            async with asyncio.timeout(self._connect_timeout):
                _, connection = await self._loop.create_unix_connection(
                    lambda: self._connection(self._api_names, handshake=None, proven=proven), path
                )
        except OSError, TimeoutError:
            raise ConnectFailed(Verdict(Proof.UNREACHABLE, "the API is not responding")) from None
        return connection

    async def dial_gateway(
        self,
        gateway: GatewayAddress,
        tls: ssl.SSLContext | None,
        handshake: KeyHandshake,
        signer: ForwardSigner,
    ) -> UpstreamConnection:
        """Open a verified connection to a gateway of the directory.

        Raises ConnectFailed: no request was sent.
        """

        async def connect(ip: str, proven: VerdictFuture) -> UpstreamConnection:
            connection = self._connection(self._peer_names, handshake, proven, signer)
            await self._open(
                protocol=connection,
                ip=ip,
                port=gateway.port,
                tls=tls,
                name=gateway.host,
                small_segments=True,
            )
            return connection

        return await self._dial_name(
            name=gateway.host,
            owner="",
            resolver=self.peers,
            allowed=list,
            connect=connect,
            prove=True,
        )

    async def dial_url(
        self,
        url: UpstreamUrl,
        pinned: bytes | None,
        networks: Networks | None = None,
        tenant: str = "",
        ca: str | None = None,
        *,
        allow_cluster_ips: bool = False,
        min_timeout: float = 0.0,
    ) -> UpstreamConnection:
        """Open a connection to an upstream URL.

        Args:
            pinned: the hash of the key that the server must have, instead of a valid certificate.
            networks, allow_cluster_ips: see `allowed`.
            ca: PEM certificates that replace the default CAs.
            min_timeout: seconds to allow even if `upstream.connect_timeout` is shorter.

        Raises:
            ConnectFailed: nothing was sent.
        """

        def allowed(addresses: Sequence[str]) -> Sequence[str]:
            return self.allowed(url, addresses, networks, allow_cluster_ips=allow_cluster_ips)

        async def connect(ip: str, proven: VerdictFuture) -> UpstreamConnection:
            tls = None
            if url.https:
                tls = self.tls_for_urls(pinned) if ca is None else _TLS_BY_CA[ca]
            connection = self._connection(self._host_names, handshake=None, proven=proven)
            try:
                transport = await self._open(
                    protocol=connection, ip=ip, port=url.port, tls=tls, name=url.host
                )
            except ssl.SSLCertVerificationError as error:
                raise AddressRefused(f"{UNTRUSTED_CERTIFICATE}: {error.verify_message}") from None
            self._reject_own_listener(transport, url.port)
            if pinned is not None and key_hash(transport.get_extra_info("ssl_object")) != pinned:
                transport.abort()
                raise AddressRefused("the server's TLS key does not match the pinned key")
            return connection

        owner = url_owner(tenant)
        return await self._dial_name(
            name=url.host,
            owner=owner,
            resolver=self.urls,
            allowed=allowed,
            connect=connect,
            prove=False,
            min_timeout=min_timeout,
        )

    def allowed(
        self,
        url: UpstreamUrl,
        addresses: Iterable[str],
        networks: Networks | None,
        *,
        allow_cluster_ips: bool = False,
    ) -> Sequence[str]:
        """Return the IP addresses of an upstream URL that may be dialed. Raises AddressRefused.

        `networks` are those granted to the tenant that owns the URL, or None for a platform URL.
        With `allow_cluster_ips`, a Kubernetes Service's address counts as part of `host_networks`.
        """
        chosen: list[str] = []
        refusals: dict[str, None] = {}
        for ip in addresses:
            cluster_ips = cluster_ip_networks(url.host, ip) if allow_cluster_ips else ()
            host_networks = (*self._networks, *cluster_ips)
            if networks is not None:
                refusal = tenant_refusal(
                    ip,
                    url.port,
                    https=url.https,
                    granted=networks,
                    host_networks=host_networks,
                    external_networks=self._external_networks,
                    gateways=self._gateways,
                )
            elif url.https:
                external = self._external_networks
                refusal = check_external_ip(
                    ip, url.port, host_networks, own=self._gateways, allowed=external
                )
            else:
                refusal = check_host_ip(ip, url.port, host_networks, self._gateways)
            if refusal is None:
                chosen.append(ip)
            else:
                refusals[refusal] = None
        if not chosen:
            raise AddressRefused("; ".join(refusals))
        return chosen

    async def _dial_once(self, host_id: str, text: str, key: PublicKey) -> UpstreamConnection:
        try:
            address = parse_address(text)
        except AddressRefused as refused:
            raise ConnectFailed(Verdict(Proof.ADDRESS_REFUSED, refused.reason)) from None

        def allowed(addresses: Sequence[str]) -> Sequence[str]:
            return [
                endpoint.ip
                for endpoint in endpoints(address, addresses, self._networks, self._gateways)
            ]

        async def connect(ip: str, proven: VerdictFuture) -> UpstreamConnection:
            challenge = self._challenge(host_id, text, key)
            fields = self._challenge_fields
            signed = request(
                challenge, fields.notice_for(host_id), self._identity, fields.cluster_keys()
            )
            tls = self._tls_context() if address.scheme == "https" else None
            connection = self._connection(
                self._host_names, HostHandshake(challenge, signed), proven
            )
            transport = await self._open(
                protocol=connection, ip=ip, port=address.port, tls=tls, name=address.host
            )
            self._reject_own_listener(transport, address.port)
            return connection

        return await self._dial_name(
            name=address.host,
            owner=host_id,
            resolver=self.hosts,
            allowed=allowed,
            connect=connect,
            prove=True,
        )

    async def _dial_name(
        self,
        name: str,
        owner: str,
        resolver: CachingResolver,
        allowed: AddressFilter,
        connect: Connect,
        *,
        prove: bool,
        min_timeout: float = 0.0,
    ) -> UpstreamConnection:
        """Try each IP address of a hostname, and return the first verified connection.

        Raises the ConnectFailed of the last attempt.
        """
        seconds = max(self._connect_timeout, min_timeout)
        deadline = self._loop.time() + seconds
        failures: dict[str, ConnectFailed] = {}
        while True:
            addresses = await self._resolve(resolver, name, owner, allowed, prove, seconds)
            untried = [ip for ip in addresses if ip not in failures][:_MAX_ADDRESSES]
            for ip in untried:
                try:
                    connection = await self._connect_and_verify(ip, connect, seconds / len(untried))
                except ConnectFailed as failed:
                    if failed.verdict.refusal in (
                        ChallengeRefusal.STALE,
                        ChallengeRefusal.WRONG_ADDRESS,
                    ):
                        raise  # the host itself responded, so other addresses will not help
                    if failed.verdict.reason is Proof.NOT_TRIED:
                        raise
                    failures[ip] = failed
                    resolver.reject(name, ip, owner)
                else:
                    resolver.accept(name, ip, owner, proven=prove)
                    return connection
            if not untried or self._loop.time() > deadline:
                raise failures.popitem()[1]
            # The name may have moved, so after a failure the resolver looks it up again.

    async def _resolve(
        self,
        resolver: CachingResolver,
        name: str,
        owner: str,
        allowed: AddressFilter,
        prove: bool,
        seconds: float,
    ) -> Sequence[str]:
        """Return the allowed addresses of a name, at least one. Raises ConnectFailed."""
        try:
            async with asyncio.timeout(seconds):
                return allowed(await resolver.resolve(name, owner, proven=prove))
        except AddressRefused as refused:
            raise ConnectFailed(Verdict(Proof.ADDRESS_REFUSED, refused.reason)) from None
        except TimeoutError:
            raise ConnectFailed(Verdict(Proof.TIMEOUT, f"{DNS_FAILURE} timed out")) from None
        except OSError:
            raise ConnectFailed(Verdict(Proof.UNREACHABLE, f"{DNS_FAILURE} failed")) from None

    async def _connect_and_verify(
        self, ip: str, connect: Connect, seconds: float
    ) -> UpstreamConnection:
        """Connect and verify within `seconds`. Raises ConnectFailed for any failure."""
        proven: VerdictFuture = self._loop.create_future()
        try:
            async with asyncio.timeout(seconds):
                connection = await connect(ip, proven)
        except AddressRefused as refused:
            raise ConnectFailed(Verdict(Proof.ADDRESS_REFUSED, refused.reason)) from None
        except TimeoutError:
            verdict = Verdict(Proof.TIMEOUT, "connection timed out")
            raise ConnectFailed(verdict, silent=True) from None
        except ssl.SSLError as error:
            raise ConnectFailed(
                Verdict(Proof.UNREACHABLE, f"{TLS_FAILURE}: {error.reason}")
            ) from None
        except OSError as error:
            if text := exhausted(error, ip):
                self._report_exhaustion(text)
                raise ConnectFailed(Verdict(Proof.NOT_TRIED, text)) from None
            detail = os.strerror(error.errno) if error.errno and error.errno > 0 else "no address"
            verdict = Verdict(Proof.UNREACHABLE, detail)
            dropped = error.errno in (errno.ECONNRESET, errno.EPIPE)
            raise ConnectFailed(
                verdict, silent=error.errno in _UNREACHABLE_ERRNOS, dropped=dropped
            ) from None
        try:
            async with asyncio.timeout(self._challenge_timeout):
                verdict = await proven
        except TimeoutError:
            connection.transport.abort()
            detail = "the challenge timed out"
            raise ConnectFailed(Verdict(Proof.TIMEOUT, detail), silent=True) from None
        except asyncio.CancelledError:
            connection.transport.abort()
            raise
        if not verdict.ok:
            raise ConnectFailed(verdict, dropped=verdict.reason is Proof.UNREACHABLE)
        return connection

    def _report_exhaustion(self, text: str) -> None:
        """Log port or descriptor exhaustion once, and report it in the status until it ends."""
        if self._recovering is None:
            _log.warning("Cannot open connections to hosts and peers: %s", text)
        else:
            self._recovering.cancel()
        self.handler.counters.sockets_exhausted = 1
        self._recovering = self._loop.call_later(_RECOVERY_SECONDS, self._recovered)

    def _recovered(self) -> None:
        self._recovering = None
        self.handler.counters.sockets_exhausted = 0
        _log.info("Connections to hosts and peers can be opened again")

    async def _open(
        self,
        protocol: asyncio.Protocol,
        ip: str,
        port: int,
        tls: ssl.SSLContext | None,
        name: str,
        *,
        small_segments: bool = False,
    ) -> asyncio.Transport:
        """Connect a protocol. `name` is the TLS server name. Raises OSError, including for TLS."""
        connect = connect_with_small_segments if small_segments else self._loop.create_connection
        if tls is None:
            return (await connect(lambda: protocol, ip, port))[0]
        client = TlsClient(
            self._loop,
            self.handler.flush_queue,
            context=tls,
            server_name=name,
            app_protocol=protocol,
        )
        await connect(lambda: client, ip, port)
        return await client.established()

    def _challenge(self, host_id: str, address: str, key: PublicKey) -> Challenge:
        return Challenge(
            nonce=os.urandom(NONCE_BYTES),
            gateway_id=self._gateway,
            cluster_id=self._cluster,
            host_id=host_id,
            address=address,
            key=key,
            issued_ms=self._issue_clock.now_ms(time.monotonic(), time.time()),
        )

    def _connection(
        self,
        names: HeaderClassifier,
        handshake: KeyHandshake | None,
        proven: VerdictFuture,
        signer: ForwardSigner | None = None,
    ) -> UpstreamConnection:
        def on_proof(_: UpstreamConnection, verdict: Verdict) -> None:
            if not proven.done():
                proven.set_result(verdict)

        bounds = self.bounds if signer is None else self._peer_bounds
        return UpstreamConnection(
            self.handler,
            self._loop,
            self._checker,
            bounds,
            names,
            handshake,
            on_proof,
            self._on_lost,
            signer,
        )

    def _reject_own_listener(self, transport: asyncio.Transport, own_port: int) -> None:
        """Raise AddressRefused if the gateway connected to one of its own wildcard listeners."""
        if self._is_wildcard_port(own_port):
            local_address, remote = (
                transport.get_extra_info("sockname"),
                transport.get_extra_info("peername"),
            )
            if local_address and remote and local_address[0] == remote[0]:
                transport.abort()
                raise AddressRefused(f"port {own_port} belongs to the gateway itself")

    def is_own_listener(self, ip: str, port: int) -> bool:
        """Return whether this address belongs to one of the gateway's wildcard listeners."""
        if not self._is_wildcard_port(port):
            return False
        with socket.socket(socket.AF_INET6 if ":" in ip else socket.AF_INET) as probe:
            try:
                probe.bind((ip, 0))
            except OSError:
                return False
        return True

    def _is_wildcard_port(self, port: int) -> bool:
        return any(own == port and ipaddress.ip_address(ip).is_unspecified for ip, own in self._own)

    def _tls_context(self) -> ssl.SSLContext:
        if self._tls is None:
            self._tls = verified_tls(cadata=self._tls_ca)
        return self._tls

    def tls_for_urls(self, pinned: bytes | None) -> ssl.SSLContext:
        """Return the TLS context for upstream URLs.

        It trusts the system's CAs and the CAs configured for hosts.
        """
        context = self._url_tls.get(pinned is not None)
        if context is None:
            context = verified_tls()
            if pinned is not None:
                context.check_hostname = False
                context.verify_mode = ssl.CERT_NONE
            elif self._tls_ca is not None:
                context.load_verify_locations(cadata=self._tls_ca)
            context.set_alpn_protocols(["http/1.1"])
            self._url_tls[pinned is not None] = context
        return context


def _tls_for_ca(ca: str) -> ssl.SSLContext:
    """Return a TLS context that trusts only these PEM certificates."""
    try:
        context = verified_tls(cadata=ca)
    except ssl.SSLError:
        raise AddressRefused("`ca` is not a well-formed PEM file") from None
    context.set_alpn_protocols(["http/1.1"])
    return context


_TLS_BY_CA = Memo(_tls_for_ca, 4 * MIB, lambda ca: 20 * KIB + 6 * len(ca))


def url_owner(tenant: str) -> str:
    """Return a tenant's owner ID for `Dialer.urls`. An empty ID would mean no owner."""
    return f"tenant {tenant}"
