"""Issues probe nonces, and probes a hostname from this gateway."""

import asyncio
import secrets
import ssl
import time
from collections.abc import Sequence
from dataclasses import replace
from typing import Final

from smartgw.control.context import Context
from smartgw.control.health.heartbeat import MAX_GATEWAYS, GatewayReport
from smartgw.control.workers.data_plane import DataPlane
from smartgw.features.certificates.data.probe_nonce import (
    NONCE_RANDOM_BYTES,
    ProbedGateway,
    make_nonce,
    nonce_expiry,
    verify_answer,
)
from smartgw.features.certificates.data.probes import PROBED_GATEWAY
from smartgw.features.certificates.probes.addresses import resolve_addresses
from smartgw.features.certificates.probes.client import MAX_ADDRESSES, probe_address
from smartgw.features.certificates.probes.findings import (
    ANY_LABEL,
    ProbeObservation,
    ProbeTicket,
    fingerprint,
)
from smartgw.features.certificates.probes.verdict import PRIVATE_ADDRESS, Routing, evaluate_probe
from smartgw.features.certificates.settings import AcmeConfig, CertsConfig
from smartgw.features.domains.settings import DomainsConfig
from smartgw.settings.keys import load_cluster_identity
from smartgw.settings.values import split_host_port
from smartgw_hosts.protocol import addresses
from smartgw_hosts.protocol.identity import PublicKey
from smartgw_hosts.resolver import CachingResolver

_NONCE_SECONDS: Final = 120.0
_PROPAGATION_SECONDS: Final = 0.3
"""Seconds for a new nonce to reach the other gateways."""
_LOOKUP_TIMEOUT_SECONDS: Final = 10.0
_OWN_ADDRESSES_TTL_SECONDS: Final = 10.0
_LOOPBACK: Final = frozenset(("127.0.0.1", "::1"))
"""The addresses of an installation that has only names below localhost."""


class Probes:
    """The probe service. Create it on its event loop."""

    def __init__(self, gateway: Context, plane: DataPlane) -> None:
        self._gateway = gateway
        self._plane = plane
        self._name = f"{gateway.settings.cluster}/{gateway.settings.gateway}"
        self._identity = load_cluster_identity(gateway.settings)
        # A remote gateway has only its cluster's public keys.
        self._keys = [*map(PublicKey.parse, gateway.settings.state.public_keys)]
        if self._identity is not None:
            self._keys.append(self._identity.public_key)
        self._nonce = ""
        self._published = ProbedGateway(self._name, -1, frozenset(), ())
        self._nonce_ready_at = 0.0
        self._hairpins = False
        self._resolves_names = False
        self._own_addresses: frozenset[str] = frozenset()
        self._own_addresses_expire_at = 0.0
        gateway.heartbeat.on_report.append(self._on_report)
        gateway.heartbeat.reporters.append(lambda: {"nonce": self._nonce})

    async def ticket(self, hostname: str) -> ProbeTicket:
        """Return the expected results and a nonce that stays valid for at least a minute."""
        settings, now = self._gateway.settings, time.time()
        generation = self._gateway.applier.active_state.generation
        if nonce_expiry(self._nonce) < now + _NONCE_SECONDS / 2:
            random_bytes = secrets.token_bytes(NONCE_RANDOM_BYTES)
            self._nonce = make_nonce(now + _NONCE_SECONDS, random_bytes, self._identity)
            self._nonce_ready_at = time.monotonic() + _PROPAGATION_SECONDS
            self._gateway.heartbeat.report_now()
        nonce = self._nonce
        self.publish(nonce)
        await asyncio.sleep(max(0.0, self._nonce_ready_at - time.monotonic()))
        https = settings.listen.https
        port = split_host_port((https or settings.listen.http)[0])[1]
        if https:
            port = self._gateway.settings.section(CertsConfig).redirect_port or port
        certificate = self._fingerprint(hostname)
        return ProbeTicket(hostname, nonce, generation, certificate, bool(https), port)

    async def reaches_gateways(self, domain: str) -> bool:
        """Return whether a request for a domain gets an answer that one of our gateways signed."""
        hostname = domain.replace("*.", ANY_LABEL)
        resolved, _ = await self._resolve(hostname)
        if not resolved:
            return False
        ticket = await self.ticket(hostname)
        # A domain that has no certificate yet is reachable only over plain HTTP.
        http_port = self._gateway.settings.section(AcmeConfig).http_port
        for attempt in (ticket, replace(ticket, https=False, port=http_port)):
            probes = (self._probe_address(attempt, ip) for ip in resolved)
            for answer in await asyncio.gather(*probes):
                if verify_answer(answer.signature, ticket.nonce, hostname, self._published.keys):
                    return True
        return False

    def _fingerprint(self, hostname: str) -> str | None:
        """Return the SHA-256 of a hostname's certificate in hex, or None without a valid one."""
        certificates = self._plane.local.listeners.certificates
        certificate = None if certificates is None else certificates.find_valid(hostname)
        if certificate is not None and certificate.load is not None:
            certificate = certificate.load()
        if certificate is None:
            return None
        first, footer, _ = certificate.chain.decode().partition("-----END CERTIFICATE-----")
        return fingerprint(ssl.PEM_cert_to_DER_cert(first + footer))

    # ---- nonces ----

    def _on_report(self, report: GatewayReport) -> None:
        if report.name == self._name or nonce_expiry(report.nonce) > time.time():
            self.publish(report.nonce)

    def publish(self, nonce: str = "") -> None:
        """Give the workers the current generation and keys, and another nonce to answer."""
        applier, now = self._gateway.applier, time.time()
        report, generation = applier.report, applier.active_state.generation
        if report is not None and report.refused:
            generation = report.generation
        nonces = [item for item in (nonce, *self._published.nonces) if nonce_expiry(item) > now][
            :MAX_GATEWAYS
        ]
        keys = [key for cluster_keys in self._gateway.view.keys.values() for key in cluster_keys]
        keys += dict.fromkeys((*self._keys, *self._gateway.view.own_keys))
        probed_gateway = ProbedGateway(self._name, generation, frozenset(nonces), tuple(keys))
        if probed_gateway != self._published:
            self._published = probed_gateway
            self._plane.publish(PROBED_GATEWAY, probed_gateway)

    # ---- probing ----

    async def probe(self, pattern: str, previous: Routing) -> Routing:
        """Find out where a hostname or wildcard leads, given the result of its last probe."""
        hostname = pattern.replace("*.", ANY_LABEL)
        resolved, error = await self._resolve(hostname)
        if not resolved:
            return await self._without_address(error, previous)
        ticket = await self.ticket(hostname)
        probes = (self._probe_address(ticket, address) for address in sorted(resolved))
        observations = await asyncio.gather(*probes)
        own_addresses = self._own_addresses
        if not self._hairpins or any(item.gateway is None for item in observations):
            own_addresses = await self._find_own_addresses()
        if not self._public_names():
            own_addresses = _LOOPBACK
        routing = evaluate_probe(
            ticket,
            observations,
            own_addresses=own_addresses,
            hairpins=self._hairpins or previous.hairpins,
        )
        if own_addresses:  # otherwise, the result says nothing about other hostnames
            self._hairpins |= routing.hairpins
        return routing

    async def _without_address(self, error: str, previous: Routing) -> Routing:
        """Blame the hostname's DNS only if this gateway's resolver works for other names."""
        own_addresses = await self._find_own_addresses(fresh=bool(error))
        if error:
            return Routing(failure="resolver_failed", detail=error) if own_addresses else previous
        is_configured = self._gateway.settings.section(DomainsConfig).resolvers
        if is_configured or self._resolves_names or previous.ever_reached:
            return Routing(failure="no_address")
        return previous

    async def _find_own_addresses(self, *, fresh: bool = False) -> frozenset[str]:
        """Return the addresses of the installation according to DNS."""
        if fresh or time.monotonic() >= self._own_addresses_expire_at:
            answers = await asyncio.gather(*map(self._resolve, self._public_names()))
            self._own_addresses = frozenset(ip for resolved, _ in answers for ip in resolved)
            self._own_addresses_expire_at = time.monotonic() + _OWN_ADDRESSES_TTL_SECONDS
        return self._own_addresses

    def _public_names(self) -> list[str]:
        settings = self._gateway.settings
        names = [*settings.hostnames, *(ANY_LABEL + base for base in settings.base_domains)]
        return [name for name in names if not name.endswith(".localhost")]

    async def _resolve(self, hostname: str) -> tuple[Sequence[str], str]:
        """Return a hostname's addresses, and the resolver's error or ""."""
        resolvers = [*map(split_host_port, self._gateway.settings.section(DomainsConfig).resolvers)]
        try:
            async with asyncio.timeout(_LOOKUP_TIMEOUT_SECONDS):
                # An empty cache, because a probe often follows a correction of the DNS records.
                resolved, error = await resolve_addresses(hostname, resolvers, CachingResolver())
        except TimeoutError:
            return (), "the lookup timed out"
        if resolved and not hostname.endswith(".localhost"):
            self._resolves_names = True
        return resolved[:MAX_ADDRESSES], error

    async def _probe_address(self, ticket: ProbeTicket, address: str) -> ProbeObservation:
        # A tenant's DNS records could point to our internal machines.
        if (
            addresses.check_public_ip(
                address, networks=self._gateway.settings.section(DomainsConfig).private_networks
            )
            is not None
        ):
            return ProbeObservation(address, PRIVATE_ADDRESS)
        return await probe_address(ticket, address)
