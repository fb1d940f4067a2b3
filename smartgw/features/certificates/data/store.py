"""Keeps a process's certificates in sync with files, settings and shared state.

This module is imported only when `listen.https` is set, because its libraries use 7 MiB.
"""

import asyncio
from collections.abc import Iterable, Iterator, Mapping
from functools import partial
from pathlib import Path

from smartgw.base.os import memory
from smartgw.base.permissions import DEFAULT_TENANT
from smartgw.features.certificates.data.files import POLL_SECONDS, WatchedCertificates
from smartgw.features.certificates.data.source_plan import SourcePlan
from smartgw.features.certificates.data.supplied import ServedCertificate
from smartgw.features.certificates.settings import AcmeConfig, CertificateFiles, CertsConfig
from smartgw.proxy.https import HttpsRules
from smartgw.proxy.worker.data_plane import Extension, LocalDataPlane
from smartgw.proxy.worker.topics import merge_into
from smartgw.settings.gateway import Settings
from smartgw.settings.keys import load_encryptor
from smartgw.telemetry.problem import Finding
from smartgw.transport.downstream.certificate_budget import MIN_CACHED, cache_capacity
from smartgw.transport.downstream.certificates import ServerCertificates, silence_invalid_names
from smartgw.transport.downstream.https import ALPN_PROTOCOLS, HttpsServer
from smartgw.transport.downstream.tls_server import Handshakes
from smartgw.transport.peer_tls import ClusterTls, placeholder_pem
from smartgw_certs.pending import PendingOrder
from smartgw_hosts.pinned_tls import HOST_PROTOCOL
from smartgw_hosts.tasks import Tasks
from smartgw_hosts.ticks import next_tick
lazy from smartgw.features.certificates.data.cache import CertificateCache


class Https(Extension):
    """The HTTPS server and its certificates."""

    def __init__(self, plane: LocalDataPlane) -> None:
        settings, proxy = plane.settings, plane.proxy
        self._files = settings.section(CertsConfig).files
        self._watched = _load_files(self._files)
        self._certificates = ServerCertificates(
            settings.base_domain,
            lambda name: proxy.targets.snapshot.serves(name.encode()),
            ALPN_PROTOCOLS,
        )
        self._managed: CertificateCache | None = None
        self._supplied: dict[str, ServedCertificate] = {}
        self._pending_orders: dict[str, PendingOrder] = {}
        self._make_encryptor = partial(load_encryptor, settings)
        self._apply_file_certificates()
        self._tasks = Tasks()
        identity = plane.listeners.identity
        self._listener = plane.listeners.server
        self._server = HttpsServer(
            Handshakes(self._listener),
            self._certificates,
            accept_host=None
            if identity is None
            else ClusterTls(identity, settings.cluster, [HOST_PROTOCOL]).accept,
        )
        if identity is not None:
            plane.listeners.serve_hosts(self._server.host_protocol)
        # A new machine downloads the installer by IP address, and verifies its checksum.
        self._certificates.set_placeholder(placeholder_pem(), without_sni=identity is not None)
        self._targets = proxy.targets
        self._source_plan = SourcePlan() if settings.state.sources else None
        self._rules = HttpsRules(self._certificates.has_valid, self._is_planned)
        self.configure(settings)
        proxy.filters.serve_https(self._rules)
        plane.listeners.serve_https(self._server.protocol, self._certificates)

    def start(self) -> None:
        """Start watching the certificate files."""
        silence_invalid_names()
        self._tasks.supervise(self._watch_files, name="certificate files")

    async def stop(self) -> None:
        """Stop watching the certificate files."""
        await self._tasks.stop()
        if self._managed is not None:
            self._managed.close()

    def configure(self, settings: Settings) -> None:
        """Apply settings to new connections. A changed file list takes effect within a second."""
        certs = settings.section(CertsConfig)
        port = certs.redirect_port or int(settings.listen.https[0].rpartition(":")[2])
        self._rules.configure(redirect=certs.redirect, port=port)
        self._listener.hsts = certs.hsts_max_age
        self._certificates.base_domain = settings.base_domain
        self._files = certs.files
        self._acme = settings.section(AcmeConfig)

    def _is_planned(self, hostname: bytes) -> bool:
        """Return whether the gateways order a certificate for a hostname.

        This uses the routing table, because the scheduler learns of a name after it is served.
        """
        snapshot = self._targets.snapshot
        is_under_base = hostname in snapshot.bases or hostname.partition(b".")[2] in snapshot.bases
        is_platform_name = is_under_base or hostname in snapshot.own
        if is_platform_name:
            # A remote gateway never receives the platform's certificates.
            return self._source_plan is None and bool(self._acme.directories)
        app = snapshot.lookup_exact(hostname)
        if app is None or not app.config.acme:
            return False
        if self._source_plan is None:
            return bool(self._acme.directories) and self._acme.custom_domains
        patterns = (hostname, b"*." + hostname.partition(b".")[2])
        is_domain = any(snapshot.domains.get(pattern) is not None for pattern in patterns)
        tenant = app.tenant or DEFAULT_TENANT
        return self._source_plan.includes(tenant, is_verified_domain=is_domain)

    def set_source_plan(self, plan: SourcePlan) -> None:
        """Set which certificates this remote gateway can expect."""
        self._source_plan = plan

    def serve_records(self, records: Path) -> None:
        """Serve the managed certificates stored in the given record file."""
        if self._managed is None or self._managed.path != records:
            if self._managed is not None:
                self._managed.close()
            encryptor = self._make_encryptor()
            assert encryptor is not None, "an encryption key must be configured"
            self._managed = CertificateCache(records, encryptor)
            self._managed.on_replaced = self._certificates.drop_contexts
            self._certificates.set_lookup(self._managed.find, self._managed.peek)

    def update_orders(self, changes: Mapping[str, PendingOrder | None]) -> None:
        """Answer the ACME challenges of changed orders. None removes an order."""
        merge_into(self._pending_orders, changes)
        orders = self._pending_orders.values()
        self._rules.set_pending_orders(orders)
        self._certificates.set_ordered_names(
            name for order in orders if order.answers for name in order.names
        )
        if self._managed is not None:
            # The API reports a certificate as valid from the moment that its order ends.
            self._managed.forget_lookups()

    def update_supplied(self, changes: Mapping[str, ServedCertificate | None]) -> None:
        """Serve the changed certificates that are not for a named listener."""
        removed = [self._supplied.pop(key) for key in changes if key in self._supplied]
        added = {key: new for key, new in changes.items() if new and new.listener is None}
        self._supplied |= added
        self._certificates.replace(removed, added.values())

    def _apply_file_certificates(self) -> None:
        previous, current = set(self._certificates.from_files), self._watched.current
        self._certificates.replace(previous - set(current), set(current) - previous)
        self._certificates.from_files = current

    def faults(self) -> Iterator[Finding]:
        """Return the findings for the watched certificate files."""
        return self._watched.faults()

    def _fit_caches(self) -> None:
        """Let the certificates in use take spare memory, and give it back when it gets scarce."""
        if (cached := self._certificates.cached) < MIN_CACHED:
            return
        limit = self._listener.overload.pressure.limit
        capacity = cache_capacity(cached, memory.used(limit), limit)
        self._certificates.resize(capacity)
        if self._managed is not None:
            self._managed.resize(capacity)

    async def _watch_files(self) -> None:
        files = self._files
        while True:
            await next_tick(POLL_SECONDS)
            self._fit_caches()
            with self._tasks.guard("certificate files"):
                # Use a thread, because reading thousands of files would stall traffic.
                if self._files != files:
                    files = self._files
                    self._watched = await asyncio.to_thread(_load_files, files)
                    self._apply_file_certificates()
                elif len(files) > 0 and await asyncio.to_thread(self._watched.poll):
                    self._apply_file_certificates()


def _load_files(files: Iterable[CertificateFiles]) -> WatchedCertificates:
    return WatchedCertificates((pair.certificate, pair.key) for pair in files)
