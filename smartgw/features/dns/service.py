"""The gateway's DNS server: its zones, sockets and API answers.

The server answers queries only after all zones are loaded and the addresses of their GATEWAYS
records are known, so that it never denies an existing name. It runs in the control process, where
the sockets have their own thread, so that queries do not wait for management work.
"""

import asyncio
import logging
import secrets
import time
from collections.abc import Iterable, Iterator, Sequence
from hashlib import blake2b
from typing import Any, Final

lazy import uvloop

from smartgw.base.os import descriptors
from smartgw.base.os.executor import BackgroundExecutor
from smartgw.base.os.loop_thread import LoopThread
from smartgw.base.wording import summarize_names
from smartgw.features.dns.catalog import Zones
from smartgw.features.dns.settings import DnsConfig
from smartgw.features.dns.store import ZoneStore
from smartgw.settings.gateway import Settings
from smartgw.settings.values import Networks, split_host_port
from smartgw.state.interface import StateStore
from smartgw.state.problems import CHANGE_NOT_APPLIED
from smartgw.telemetry.metrics import Family, by_label, counter, gauge
from smartgw.telemetry.problem import Finding
from smartgw.transport.listeners import DNS_TCP, DNS_UDP, ListeningSocket
from smartgw_dns.forwarder import MAX_CONCURRENT_QUERIES, Forwarder
from smartgw_dns.respond import Responder
from smartgw_dns.server import MAX_TCP_CONNECTIONS, Server
from smartgw_dns.zones.catalog import ZoneCatalog
from smartgw_dns.zones.declarations import AddressSource, with_addresses
from smartgw_dns.zones.zone import Zone, text_of
from smartgw_hosts.protocol import addresses
from smartgw_hosts.protocol.identity import Identity
from smartgw_hosts.tasks import Tasks
lazy from smartgw_dns.authority import NameServerClient

_COOKIE_CONTEXT: Final = b"smartgw/dns-cookies/v1"

_log = logging.getLogger(__name__)


class Nameserver:
    """The authoritative DNS server. Create it on its event loop.

    Args:
        listeners: The UDP and TCP socket pairs to serve.
        store: The state store that holds the zones, or None.
        identity: The cluster identity, which lets gateways accept each other's DNS cookies.

    Attributes:
        executor: Runs work on large zones in a thread.
        zones: The active zones as they are stored. Use `catalog` to look up addresses.
        store: Writes zones. None if there is no state store.
        declaring: The zones that have GATEWAYS records, by origin.
        address_source: Provides the addresses of those records. See `refresh_addresses`.
        responder: Answers the DNS messages that arrive through the API.
        forwarder: Forwards queries to other resolvers. None if forwarding is off.
        resolved: The number of queries answered through the API, by caller role.
    """

    def __init__(
        self,
        settings: Settings,
        listeners: Sequence[ListeningSocket],
        store: StateStore | None,
        identity: Identity | None,
    ) -> None:
        dns = settings.section(DnsConfig)
        self.executor = BackgroundExecutor()
        self._settings = settings
        self.zones = Zones(self._changed, self.executor)
        self.declaring: dict[bytes, Zone] = {}
        self.address_source: AddressSource = lambda _entry, _declaration: {}
        self._stored = ZoneCatalog()
        self._may_answer = store is None
        self.store = None if store is None else ZoneStore(store, self.zones, self.executor)
        secret = _cookie_secret(identity)
        self.responder = Responder(secret, 0, time.time)
        self._socket_responder = Responder(secret, dns.response_rate_limit, time.time)
        spare_descriptors = descriptors.auxiliary_file_limit()
        self.forwarder = _forwarder(dns)
        self._lookup_resolvers: list[tuple[str, int]] = []
        self._lookup_networks: Networks = ()
        self._clients: list[NameServerClient] = []
        self.resolved = {"session": 0, "service": 0}
        self._server: Server | None = None
        if listeners:
            datagram, stream = (
                [item.socket for item in listeners if item.name == name]
                for name in (DNS_UDP, DNS_TCP)
            )
            pairs = list(zip(datagram, stream, strict=True))
            connections = min(MAX_TCP_CONNECTIONS, spare_descriptors)
            self._server = Server(self._socket_responder, pairs, connections=connections)
            # Started now, because a later thread would inherit the process's lowered priority.
            self._thread = LoopThread("dns", uvloop.new_event_loop)
        self._tasks = Tasks()
        self._serving: asyncio.Task[None] | None = None
        self._released = False

    def configure(self, settings: Settings) -> None:
        """Apply the rate limit and the resolvers."""
        before = self._settings.section(DnsConfig)
        dns = settings.section(DnsConfig)
        self._settings = settings
        self._socket_responder.rates.configure(dns.response_rate_limit)
        if dns.resolvers != before.resolvers:
            self.forwarder = _forwarder(dns)

    def configure_lookups(self, resolvers: Sequence[str], private_networks: Networks) -> None:
        """Set how the clients from `new_client` find other name servers, and where those may be."""
        self._lookup_resolvers = [*map(split_host_port, resolvers)]
        self._lookup_networks = private_networks
        for client in self._clients:
            client.resolvers = self._lookup_resolvers

    def check_address(self, address: str) -> str | None:
        """Return why an address from another zone must not be contacted, or None if it may be."""
        return addresses.check_public_ip(address, networks=self._lookup_networks)

    def new_client(self) -> NameServerClient:
        """Return a client for querying the name servers of any zone."""
        client = NameServerClient(lambda: self.catalog, self._lookup_resolvers, self.check_address)
        self._clients.append(client)
        return client

    async def release(self) -> None:
        """Stop serving the sockets, so that the next generation can take over."""
        released, self._released = self._released, True
        if not released and self._serving is not None and self._server is not None:
            await asyncio.gather(self._serving, return_exceptions=True)
            await self._thread.run(self._server.stop())

    async def stop(self) -> None:
        """Stop the server. Safe to call more than once."""
        await self.release()
        if self._server is not None:
            await self._thread.close()
        if self.store is not None:
            await self.store.stop()
        await self.zones.stop()

    # ---- answers ----

    @property
    def catalog(self) -> ZoneCatalog:
        """The zones as they are served, with the current addresses of their GATEWAYS records."""
        return self.responder.catalog

    @property
    def answering(self) -> bool:
        """Whether the zones and their addresses are known, so that queries are answered."""
        return self.known and self._may_answer

    async def refresh_addresses(self) -> None:
        """Serve the addresses that `address_source` returns now."""
        for origin in list(self.declaring):
            if (served := self.catalog.zones.get(origin)) is not None:
                updated = with_addresses(served, self.address_source)
                if updated is not served:
                    self._publish(self.catalog.changed([updated]))
            await asyncio.sleep(0)

    def _publish(self, catalog: ZoneCatalog) -> None:
        # A catalog is immutable, so both threads can read it.
        self.responder.catalog = self._socket_responder.latest = catalog

    def _changed(self, stored: ZoneCatalog) -> None:
        changed: list[Zone] = []
        removed: list[bytes] = []
        for origin in stored.zones.differing(self._stored.zones):
            self.declaring.pop(origin, None)
            if (zone := stored.zones.get(origin)) is None:
                removed.append(origin)
                continue
            changed.append(with_addresses(zone, self.address_source))
            if zone.declared:
                self.declaring[origin] = zone
        self._stored = stored
        self._publish(self.catalog.changed(changed, removed))
        if self._may_answer or not self.declaring:
            self.start_answering()

    def start_answering(self) -> None:
        """Answer queries as soon as the zones are loaded, because no addresses are missing."""
        self._may_answer = True
        if self.known and self._serving is None and self._server is not None and not self._released:
            self._serving = self._tasks.once(self._serve(self._server), name="DNS server start")

    async def _serve(self, server: Server) -> None:
        await self._thread.run(server.start())
        listen_text = ", ".join(f"{host} port {port}" for host, port in server.addresses)
        _log.info("DNS: serving %d zones at %s", self.zones.count, listen_text)

    # ---- status ----

    @property
    def known(self) -> bool:
        """Whether all zones have been loaded."""
        return self.zones.known or self.store is None

    def errors(self) -> Iterator[Finding]:
        """Yield the current findings for the zones."""
        if errors := self.zones.errors:
            zones = summarize_names([text_of(origin) for origin in sorted(errors)])
            facts = {
                "why": f"The latest version of {len(errors)} DNS zones could not be applied: "
                f"{zones} ({errors[min(errors)]}).",
                "effect": "The previous versions are still served.",
                "next": "Check the gateway log for the error, then write the zone again.",
            }
            yield Finding(CHANGE_NOT_APPLIED, facts)

    def status(self) -> dict[str, Any]:
        """Return the DNS section of the gateway status."""
        server = self._server
        counts = None if server is None else server.counts
        bound = () if server is None else server.addresses
        return {
            "listen": [f"{host} port {port}" for host, port in bound],
            "known": self.known,
            "zones": self.zones.count,
            "records": self.zones.records,
            "waiting": self.zones.waiting,
            "errors": {text_of(origin): error for origin, error in self.zones.errors.items()},
            "recursion": self.forwarder is not None,
            "queries": 0 if counts is None else counts.queries_udp + counts.queries_tcp,
            "limited": self._socket_responder.rates.limited,
            "resolved": dict(self.resolved),
        }

    def families(self) -> Iterable[Family]:
        """Return the metrics."""
        zones = self.zones
        yield gauge("smartgw_dns_zones", "Active DNS zones.", zones.count)
        yield gauge("smartgw_dns_records", "DNS records in all active zones.", zones.records)
        yield gauge(
            "smartgw_dns_invalid_zones",
            "DNS zones whose latest version is invalid.",
            len(zones.errors),
        )
        if self._server is not None:
            yield from _wire_families(self._server)
            limited = self._socket_responder.rates.limited
            yield counter(
                "smartgw_dns_rate_limited_total",
                "DNS responses that exceeded the response rate limit.",
                limited,
            )
            yield counter(
                "smartgw_dns_queries_dropped_total",
                "Unusual DNS packets dropped because the time budget for parsing them was used up.",
                self._socket_responder.unread,
            )
        yield by_label(
            "smartgw_dns_api_queries_total",
            "DNS queries resolved through the HTTP API.",
            "role",
            self.resolved,
        )
        if self.forwarder is not None:
            yield by_label(
                "smartgw_dns_forwarded_total",
                "DNS queries forwarded to upstream resolvers.",
                "outcome",
                self.forwarder.counts,
            )


def _wire_families(server: Server) -> Iterable[Family]:
    counts = server.counts
    queries = {"udp": counts.queries_udp, "tcp": counts.queries_tcp}
    yield by_label("smartgw_dns_queries_total", "DNS queries received.", "transport", queries)
    answers = {"udp": counts.answered_udp, "tcp": counts.answered_tcp}
    yield by_label("smartgw_dns_responses_total", "DNS responses sent.", "transport", answers)
    yield counter(
        "smartgw_dns_send_errors_total", "DNS responses that could not be sent.", counts.unsent
    )
    yield gauge("smartgw_dns_connections", "Open DNS TCP connections.", len(server.connections))
    yield counter(
        "smartgw_dns_connections_rejected_total",
        "DNS TCP connections rejected because of a connection limit.",
        counts.connections_rejected,
    )


def _forwarder(dns: DnsConfig) -> Forwarder | None:
    if not dns.resolvers:
        return None
    limit = min(MAX_CONCURRENT_QUERIES, descriptors.auxiliary_file_limit())
    return Forwarder([*map(split_host_port, dns.resolvers)], max_concurrent=limit)


def _cookie_secret(identity: Identity | None) -> bytes:
    """Derive the cluster's 32-byte cookie secret, or generate a random one without an identity."""
    if identity is None:
        return secrets.token_bytes(32)
    # This context is never signed for any other purpose, so its signature stays secret.
    return blake2b(identity.sign(_COOKIE_CONTEXT, b""), digest_size=32).digest()
