"""Issues probe nonces, and probes hostnames that are new or have a new certificate.

Each gateway probes independently until the hostname is verified.
"""

import asyncio
import logging
import secrets
import ssl
import time
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from itertools import filterfalse
from typing import Any, Final

from smartgw.base.hostnames import is_wildcard
from smartgw.control.context import Context
from smartgw.control.health.heartbeat import MAX_GATEWAYS, GatewayReport
from smartgw.control.workers.data_plane import DataPlane
from smartgw.features.apps.queries import app_tenant, changed_apps, get_app, name_holder
from smartgw.features.certificates.data.probe_nonce import (
    NONCE_RANDOM_BYTES,
    ProbedGateway,
    make_nonce,
    nonce_expiry,
)
from smartgw.features.certificates.data.probes import PROBED_GATEWAY
from smartgw.features.certificates.probes.addresses import resolve_addresses
from smartgw.features.certificates.probes.client import MAX_ADDRESSES, probe_address
from smartgw.features.certificates.probes.findings import (
    ANY_LABEL,
    ProbeObservation,
    ProbeTicket,
    fingerprint,
    probe_result,
)
from smartgw.features.certificates.settings import CertsConfig
from smartgw.features.domains.settings import DomainsConfig
from smartgw.routing.table import domain_of
from smartgw.settings.keys import load_cluster_identity
from smartgw.settings.values import split_host_port
from smartgw.state.config_state import ConfigState, StateDiff
from smartgw.state.interface import MAX_CHANGE
from smartgw_certs.pending import PendingOrder
from smartgw_hosts.backoff import backoff_delay
from smartgw_hosts.protocol import addresses
from smartgw_hosts.protocol.identity import PublicKey
from smartgw_hosts.resolver import CachingResolver
from smartgw_hosts.tasks import cancel_and_wait
from smartgw_hosts.ticks import next_tick


@dataclass(slots=True)
class ProbeState:
    """The probe state of a changed hostname.

    Attributes:
        result: The last result, as JSON values.
        due: The monotonic time of the next probe, or infinity once the hostname is verified.
        attempts: The number of probes so far.
    """

    result: dict[str, Any]
    due: float
    attempts: int = 0


class ProbeQueue:
    """Holds at most `limit` hostnames, evicting from the tenant that has the most."""

    def __init__(self, limit: int) -> None:
        self._limit = limit
        self._tenant_of: dict[str, str] = {}
        self._by_tenant: dict[str, dict[str, ProbeState]] = {}

    def __iter__(self) -> Iterator[ProbeState]:
        for names in self._by_tenant.values():
            yield from names.values()

    def add(self, name: str, tenant: str, probe_state: ProbeState) -> None:
        """Add or replace a hostname."""
        self.remove(name)
        self._tenant_of[name] = tenant
        self._by_tenant.setdefault(tenant, {})[name] = probe_state
        if len(self._tenant_of) > self._limit:
            largest = max(self._by_tenant.values(), key=len)
            self.remove(next(iter(largest)))

    def remove(self, name: str) -> None:
        """Remove a hostname if it is present."""
        tenant = self._tenant_of.pop(name, None)
        if tenant is not None:
            del self._by_tenant[tenant][name]
            if not self._by_tenant[tenant]:
                del self._by_tenant[tenant]

    def next_due(self, now: float) -> tuple[str, ProbeState] | None:
        """Return the most overdue hostname of the next tenant in round-robin order, or None."""
        for tenant, names in self._by_tenant.items():
            name, probe_state = min(names.items(), key=lambda item: item[1].due)
            if probe_state.due <= now:
                self._by_tenant[tenant] = self._by_tenant.pop(tenant)
                return name, probe_state
        return None


MAX_NAMES: Final = 1_000
_NONCE_SECONDS: Final = 120.0
_PROPAGATION_SECONDS: Final = 0.3
"""Seconds for a new nonce to reach the other gateways."""
_FIRST_DELAY_SECONDS, _MAX_DELAY_SECONDS = 5.0, 3600.0
"""The initial and maximum delay between probes of a changed name. The delay doubles each time."""
_log = logging.getLogger(__name__)


class Probes:
    """The probe service. Create it on its event loop and pass it each applied state change."""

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
        self._state: ConfigState | None = None
        self._orders: dict[str, PendingOrder] = {}
        self._names = ProbeQueue(MAX_NAMES)
        self._resolver = CachingResolver()
        self._task = asyncio.create_task(self._run(), name="probes")
        gateway.heartbeat.on_report.append(self._on_report)
        gateway.heartbeat.reporters.append(lambda: {"nonce": self._nonce})

    async def stop(self) -> None:
        """Stop probing."""
        await cancel_and_wait(self._task)

    async def ticket(self, hostname: str) -> ProbeTicket:
        """Return the expected results and a nonce that stays valid for at least a minute."""
        settings, now = self._gateway.settings, time.time()
        generation = self._gateway.applier.active_state.generation
        if nonce_expiry(self._nonce) < now + _NONCE_SECONDS / 2:
            random_bytes = secrets.token_bytes(NONCE_RANDOM_BYTES)
            self._nonce = make_nonce(now + _NONCE_SECONDS, random_bytes, self._identity)
        self._publish(self._nonce)
        self._gateway.heartbeat.report_now()
        await asyncio.sleep(_PROPAGATION_SECONDS)
        https = settings.listen.https
        port = split_host_port((https or settings.listen.http)[0])[1]
        if https:
            port = self._gateway.settings.section(CertsConfig).redirect_port or port
        certificate = self._fingerprint(hostname)
        return ProbeTicket(hostname, self._nonce, generation, certificate, bool(https), port)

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

    def results(self) -> list[dict[str, Any]]:
        """Return the last result for each changed hostname, the unverified ones first."""
        results = (item.result for item in self._names)
        return sorted(results, key=lambda result: (result["state"], result["hostname"]))

    # ---- nonces ----

    def _on_report(self, report: GatewayReport) -> None:
        if report.name == self._name or nonce_expiry(report.nonce) > time.time():
            self._publish(report.nonce)

    def _publish(self, nonce: str) -> None:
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

    # ---- tracking changes ----

    def apply(self, new_state: ConfigState, diff: StateDiff) -> None:
        """Queue probes for the hostnames that a state change adds. Full reloads are ignored."""
        before, self._state = self._state, new_state
        if before is not None and len(changed_apps(diff)) <= MAX_CHANGE:
            old_names, new_names = (
                _hostnames(state, changed_apps(diff)) for state in (before, new_state)
            )
            for name in old_names - new_names:
                self._names.remove(name)
            self._queue_probes(new_names - old_names)

    def orders_changed(self, changes: Mapping[str, PendingOrder | None]) -> None:
        """Track certificate orders, and probe their hostnames when they finish (value None)."""
        for key, order in changes.items():
            if order is not None:
                self._orders[key] = order
            elif key in self._orders:
                self._queue_probes(self._orders.pop(key).names)

    def _queue_probes(self, names: Iterable[str]) -> None:
        for name in names if self._gateway.settings.section(DomainsConfig).probe else ():
            initial_result = {
                "state": "unverified",
                "expected": None,
                "observed": (),
                "findings": (),
            }
            due = time.monotonic() + _FIRST_DELAY_SECONDS
            probe_state = ProbeState({"hostname": name, **initial_result}, due)
            self._names.add(name, self._tenant_of(name), probe_state)

    def _tenant_of(self, hostname: str) -> str:
        """Return the tenant that serves a hostname, or "" for the gateway's own names."""
        if self._state is None:
            return ""
        return app_tenant(self._state, name_holder(self._state, hostname) or "") or ""

    # ---- probing ----

    async def _run(self) -> None:
        certificates = self._plane.local.listeners.certificates
        uploaded = () if certificates is None else certificates.from_files
        while True:
            await next_tick(1.0)
            if certificates is not None and uploaded is not certificates.from_files:
                before, uploaded = uploaded, certificates.from_files
                self._queue_probes(name for item in {*uploaded} - {*before} for name in item.names)
            if (due := self._names.next_due(time.monotonic())) is None:
                continue
            name, probe_state = due
            try:
                probe_state.result = await self._probe(name.replace("*.", ANY_LABEL))
            except Exception:  # an unexpected error must not stop the other probes
                _log.exception("%s could not be probed", name)
            probe_state.attempts += 1
            delay = backoff_delay(probe_state.attempts, _FIRST_DELAY_SECONDS, _MAX_DELAY_SECONDS)
            verified = probe_state.result["state"] == "verified"
            probe_state.due = float("inf") if verified else time.monotonic() + delay

    async def _probe(self, hostname: str) -> dict[str, Any]:
        resolvers = [*map(split_host_port, self._gateway.settings.section(DomainsConfig).resolvers)]
        resolved, error = await resolve_addresses(hostname, resolvers, self._resolver)
        ticket = await self.ticket(hostname)
        probes = (self._probe_address(ticket, address) for address in resolved[:MAX_ADDRESSES])
        return probe_result(ticket, await asyncio.gather(*probes), error)

    async def _probe_address(self, ticket: ProbeTicket, address: str) -> ProbeObservation:
        # A tenant's DNS records could point to our internal machines.
        if (
            addresses.check_public_ip(
                address, networks=self._gateway.settings.section(DomainsConfig).private_networks
            )
            is not None
        ):
            return ProbeObservation(
                address, "not probed: the address is private and outside domains.private_networks"
            )
        return await probe_address(ticket, address)


def _hostnames(state: ConfigState, changed: Iterable[str]) -> set[str]:
    """Return the custom hostnames of these apps and domains.

    Labels under a base domain are omitted because they need no DNS record of their own. An
    app's wildcards and named listeners have no known address to probe.
    """
    names: set[str] = set()
    for app_id in changed:
        if (domain := domain_of(app_id)) is not None and name_holder(state, domain) is not None:
            names.add(domain)
        elif (app := get_app(state, app_id)) is not None and app.listener is None:
            names.update(filterfalse(is_wildcard, app.hostnames))
    return names
