"""Keeps the routing table and the workers up to date with the tunneled hosts.

The service runs in the control process.
"""

import asyncio
import logging
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any, Final

from smartgw.control.context import Context
from smartgw.control.health.heartbeat import REPORT_SECONDS
from smartgw.control.tenants.records import TENANTS
from smartgw.features.apps.queries import TENANT_CONFIGS, changed_apps
from smartgw.features.hosts.cache import DiscoveryState
from smartgw.features.hosts.data.extension import (
    ADMIT,
    CHECK_IN,
    DRAINING,
    ENDED,
    LINKS,
    NOTICE,
    POLL,
    POLLED,
    REPLICAS,
    ROUND_TRIPS,
    SUSPENDED,
)
from smartgw.features.hosts.dialed import TunneledHosts
from smartgw.features.hosts.notices import notice_for
from smartgw.features.hosts.registration import Registrar
from smartgw.features.hosts.registry.records import HostRecord
from smartgw.features.hosts.trust import EnrollmentRegistry
from smartgw.features.hosts.tunnels.addresses import ClusterAddresses
from smartgw.features.hosts.tunnels.enrollments import HostGrants, JoinTokens
from smartgw.features.hosts.tunnels.handover import TunnelHandover
from smartgw.features.hosts.tunnels.handshakes import TunnelAdmission, tenant_holder
from smartgw.features.hosts.tunnels.inventories import InventoryPoller
from smartgw.features.hosts.tunnels.keys import KeyTracker
from smartgw.features.hosts.tunnels.readiness import TunnelReadiness
from smartgw.features.hosts.tunnels.replicas import Siblings, own_replicas
from smartgw.proxy.worker.topics import WORKER_EXITED, Handlers
from smartgw.routing.tunnels import (
    AdmittedTunnel,
    EndedTunnel,
    HandshakeRequest,
    PollResult,
    RefusedTunnel,
    TunnelReplica,
)
from smartgw.state.config_state import ConfigState, StateDiff
from smartgw.telemetry.problem import Finding
from smartgw_hosts.protocol.placement import MAX_TUNNEL_NOTICE_BYTES
from smartgw_hosts.protocol.rate_limited_log import RateLimitedLogger
from smartgw_hosts.tasks import Tasks
from smartgw_hosts.ticks import next_tick
from smartgw_hosts.tunnel.inventory import (
    split_host_id,
)

POLL_INTERVAL: Final = 0.5
"""Polling interval for enrollments and replicas, so that changes apply within a second."""
_BATCH_SIZE: Final = 64
"""Hosts to update before yielding to the event loop, which takes about ten milliseconds."""

_log = logging.getLogger(__name__)


class HostTunnels:
    """Connects the parts that manage this gateway's tunnels, and publishes what they change.

    Args:
        state: the discovery state, whose pool holds the enrollments.
        trust: the enrollments and tokens in the shared state, which this object maintains.
        hosts: the table of tunneled hosts, which this object maintains.
        registrar: knows why an app is not served.
        on_hosts: called with the changed hosts and the IDs of removed hosts.
        serving: see `KnownHosts.serving`.
    """

    def __init__(
        self,
        gateway: Context,
        state: DiscoveryState,
        trust: EnrollmentRegistry,
        hosts: TunneledHosts,
        registrar: Registrar,
        on_hosts: Callable[[Sequence[HostRecord], Sequence[str]], None],
        serving: Callable[[str], Iterable[HostRecord]],
    ) -> None:
        self._gateway = gateway
        self._trust = trust
        self.hosts = hosts
        self._on_hosts = on_hosts
        self.siblings = Siblings(gateway)
        self.tokens = JoinTokens(gateway, trust, hosts, self.siblings)
        self._grants = HostGrants(gateway, state.pool, hosts, registrar)
        self.keys = KeyTracker(gateway, state.pool, hosts)
        self.addresses = ClusterAddresses(gateway, self.siblings, self.keys)
        self.admission = TunnelAdmission(
            gateway,
            state.pool,
            hosts,
            tokens=self.tokens,
            grants=self._grants,
            keys=self.keys,
            addresses=self.addresses,
            on_admitted=self._publish_and_poll,
            has_all_hosts=lambda: bool(own_replicas(gateway)) and not self.readiness.wait_reasons(),
            serving=serving,
        )
        self.readiness = TunnelReadiness(gateway, state, hosts, self.siblings)
        self.handover = TunnelHandover(hosts, self._grants.inherit)
        self.inventories = InventoryPoller(
            hosts,
            send=lambda command: gateway.data_plane.broadcast(POLL, command),
            app_url=lambda agent_id, app_id: self._grants.app_url(agent_id, [app_id]),
        )
        self._replicas: tuple[TunnelReplica, ...] = ()
        self._suspended: frozenset[str] = frozenset()
        self._tasks = Tasks()
        self._rate_limited_log = RateLimitedLogger(REPORT_SECONDS, _log)

    def subscribe(self, handlers: Handlers) -> None:
        """Handle the data planes' requests and events about tunnels."""
        handlers.handle(ADMIT, self._admit_with_notice)
        handlers.handle(CHECK_IN, self.admission.check_in)
        handlers.handle(POLLED, self._on_polled)
        handlers.subscribe(DRAINING, self.hosts.mark_draining)
        handlers.subscribe(ENDED, self.on_tunnel_closed)
        handlers.subscribe(ROUND_TRIPS, lambda measured: self.hosts.record_round_trips(*measured))
        handlers.subscribe(LINKS, lambda measured: self.hosts.record_links(*measured))
        handlers.subscribe(WORKER_EXITED, self.on_worker_exited)

    async def stop(self) -> None:
        """Stop polling enrollments and cancel pending verifier requests."""
        self.inventories.stop()
        await self._tasks.close()
        await self._grants.verifier.tasks.stop()

    def configure(self) -> None:
        """Apply the current settings."""
        self.admission.configure()
        self._grants.verifier.invalidate()

    def apply_state(self, desired: ConfigState, changed: StateDiff) -> None:
        """Apply changed tokens and enrollments, and changed owners of verified hosts' apps."""
        self._trust.apply(desired, changed)
        self._grants.verifier.invalidate(changed_apps(changed))
        if self._trust.ephemeral:
            self._start()
        if changed.of(TENANTS):
            self._publish_suspended(desired)

    def _publish_suspended(self, desired: ConfigState) -> None:
        configs = desired.index(TENANT_CONFIGS).items()
        suspended = frozenset(tenant_holder(name) for name, config in configs if config.suspended)
        if suspended != self._suspended:
            self._suspended = suspended
            self._gateway.data_plane.publish(SUSPENDED, suspended)

    def check_grants(self) -> None:
        """Stop routing to revoked hosts without waiting for the next poll."""
        if self.hosts:
            self.hosts.tick(self._grants.grant_of, time.monotonic())
            self._publish()

    def findings(self) -> Iterator[Finding]:
        """Yield findings for missing tunnels and for hosts that lack a cluster key."""
        yield from self.readiness.findings()
        if not self.readiness.is_starting:
            yield from self.keys.findings()

    def expect(self, state: Mapping[str, Any]) -> None:
        """Take over the previous generation's hosts and agents. See `TunnelHandover.expect`."""
        self.readiness.has_taken_over = True
        self.handover.expect(state)
        if state.get("dialled") or state.get("agents"):
            self._publish_and_poll()

    def hand_over(self, successors: Sequence[TunnelReplica]) -> None:
        """Tell the hosts to dial the next generation's processes.

        A host dials a newly announced process immediately, even while it is backing off from
        another process.
        """
        self.handover.announce(successors)
        self._publish()

    # ---- notices about the placement of apps ----

    async def _admit_with_notice(self, request: HandshakeRequest) -> AdmittedTunnel | RefusedTunnel:
        # Or the tunnel could get the requests of a revoked host with this ID, which had no policy.
        await self._gateway.data_plane.wait_for_hosts(request.replica_id)
        answer = await self.admission.authorize(request)
        if isinstance(answer, RefusedTunnel):
            return answer
        return replace(answer, notice=self._notice(answer.host_id))

    def send_notices(self, hosts: Iterable[HostRecord]) -> None:
        """Tell the tunneled ones among these hosts that the placement of their apps has changed."""
        tunneled = (host.host_id for host in hosts if self.hosts.record(host.host_id) is not None)
        for host_id in {split_host_id(each)[0] for each in tunneled}:
            self._send_notice(host_id)

    def _send_notice(self, host_id: str) -> None:
        self._gateway.data_plane.broadcast(NOTICE, (host_id, self._notice(host_id)))

    def _send_agent_notices(self, agent_ids: Iterable[str]) -> None:
        """Send a notice to those of these agents that have restarted or have new apps."""
        for agent_id in agent_ids:
            agent = self.hosts.agents.get(agent_id)
            if agent is not None and agent.needs_notice:
                agent.needs_notice = False
                self._send_notice(agent_id)

    def _notice(self, host_id: str) -> str:
        """Return the notice for a host. An agent's notice covers the apps of all its containers."""
        host, agent = self.hosts.record(host_id), self.hosts.agents.get(host_id)
        if host is not None and agent is not None:
            if agent.boot != host.boot:
                return ""  # a notice without the apps would erase what other gateways have sent
            host = replace(host, apps=tuple(sorted(agent.apps)))
        return notice_for(self._gateway, host, MAX_TUNNEL_NOTICE_BYTES)

    # ---- tunnel and process events ----

    async def _on_polled(self, result: PollResult) -> None:
        try:
            with self.inventories.processing(result):
                self._send_agent_notices([result.host_id])
                self._publish()
        except Exception:  # the worker must get a response, or it would report no more inventories
            _log.exception("failed to process the containers of agent %s", result.host_id)

    def on_tunnel_closed(self, closed: EndedTunnel) -> None:
        """Record that a tunnel has closed."""
        now, reason = time.monotonic(), closed.end
        self.admission.release(closed.replica_id, closed.number)
        tunnel = self.hosts.remove_tunnel((closed.replica_id, closed.number), reason, now)
        if tunnel is not None:
            text = f"tunnel from {tunnel.host_id} to replica {closed.replica_id}"
            self._rate_limited_log(
                logging.INFO, reason, f"{text} closed after {now - tunnel.since:.0f} s: {reason}"
            )
            self.inventories.poll(tunnel.host_id)
        self._publish()

    def on_worker_exited(self, replica_id: str) -> None:
        """Remove the tunnels of a process that has exited."""
        self.admission.release_replica(replica_id)
        self.hosts.remove_replica(replica_id, time.monotonic())
        self._publish()

    # ---- publishing ----

    def _publish(self) -> None:
        gateway, local = self._gateway, own_replicas(self._gateway)
        others = (
            TunnelReplica(*entry) for report in self.siblings.reports() for entry in report.replicas
        )
        successors, access = self.handover.successors, gateway.extensions.host_access
        alternates = {} if access is None else access.alternate_urls()
        replicas = tuple(
            TunnelReplica(entry.replica_id, entry.url, alternates.get(entry.url, ()))
            for entry in (*local, *successors, *others, *self.siblings.unknown_replicas())
        )
        if replicas != self._replicas:
            self._replicas = replicas
            gateway.data_plane.publish(REPLICAS, replicas)
        if local:  # don't save the count during a drain, when it is dropping
            self.readiness.save_count()
        updates, removed = self.hosts.changes()
        if updates or removed:
            self._on_hosts(updates, removed)

    def _publish_and_poll(self) -> None:
        """Publish pending changes and start the polling task."""
        self._publish()
        self._start()

    def _start(self) -> None:
        if not self._tasks.running("tunnel checks"):
            self._tasks.supervise(self._poll_loop, name="tunnel checks")

    async def _update_agents(self) -> None:
        """Apply quotas and the passage of time to the containers of all agents."""
        for number, agent_id in enumerate(list(self.hosts.agents), 1):
            if agent_id in self.hosts.agents:
                self.hosts.update_containers(agent_id, time.monotonic())
                self._send_agent_notices([agent_id])
            if number % _BATCH_SIZE == 0:
                self._publish()
                await asyncio.sleep(0)

    async def _poll_loop(self) -> None:
        due = 0.0
        while True:
            await next_tick(POLL_INTERVAL)
            # Without backoff, or a revoked enrollment would go unnoticed for longer.
            with self._tasks.guard("tunnel checks"):
                now = time.monotonic()
                self._grants.verifier.renew(self.hosts.boots)
                while self.hosts.tick(self._grants.grant_of, now, _BATCH_SIZE):
                    self._publish()
                    await asyncio.sleep(0)
                await self._update_agents()
                self._publish()
                self.inventories.poll_all()
                if now >= due:
                    due = now + REPORT_SECONDS
                    await self.tokens.remove_idle()
