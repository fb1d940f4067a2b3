"""Connects the tunnels feature to the gateway."""

import asyncio
import contextlib
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from smartgw.control.api.operations import BoundOperation
from smartgw.control.context import Context
from smartgw.control.feature import Feature
from smartgw.control.handover import IncomingHandover
from smartgw.features.apps.queries import REASSIGNED
from smartgw.features.hosts.data.extension import HANDOVER_BEGAN
from smartgw.features.hosts.feature import HostsFeature
from smartgw.features.hosts.notices import hosts_of
from smartgw.features.hosts.records import ENROLLMENTS, TOKENS
from smartgw.features.hosts.tunnels.api import ClusterKeysApi
from smartgw.features.hosts.tunnels.departures import CONNECTIONS_QUERY
from smartgw.features.hosts.tunnels.replicas import own_replicas
from smartgw.features.hosts.tunnels.service import HostTunnels
from smartgw.routing.tunnels import HANDOVER_SECONDS, TunnelReplica
from smartgw.state.config_state import ConfigState, StateDiff
from smartgw.state.placements import PLACED
from smartgw.telemetry.problem import Finding
from smartgw_hosts.protocol.identity import PublicKey


class TunnelsFeature(Feature):
    """Tunnels: hosts that dial in to the gateway."""

    data = "smartgw.features.hosts.data.extension"

    stops_first = True

    def __init__(self, context: Context, hosts: HostsFeature) -> None:
        super().__init__(context)
        self._known = hosts.known
        self._successors: Sequence[TunnelReplica] = ()
        self.service = HostTunnels(
            context,
            hosts.state,
            hosts.trust,
            hosts.dialed,
            hosts.registrar,
            on_hosts=hosts.known.apply_tunneled,
            serving=hosts.known.serving,
        )
        self._reported_replicas: tuple[tuple[str, str], ...] = ()
        context.heartbeat.reporters.append(self._report)

    def can_serve(self) -> bool:
        """Return whether a tunneled host can serve requests."""
        return self.service.readiness.can_serve()

    def keys_to_pin(self) -> Sequence[PublicKey]:
        """Return the cluster keys that challenges tell hosts to pin. Remote gateways send none."""
        keys = self.service.keys
        # Without the directory, this gateway would make hosts forget the others' keys.
        if self.context.settings.state.sources or not keys.listed_keys:
            return ()
        return keys.cluster_keys

    def routes(self) -> Iterable[BoundOperation]:
        departures = self.service.admission.departures
        self.context.api.relay.register(CONNECTIONS_QUERY, departures.respond)
        return ClusterKeysApi(self.context, self.service.keys, self.service.tokens).routes()

    async def load(self) -> None:
        self.service.subscribe(self.context.data_plane.handlers)

    def started(self) -> None:
        self.service.readiness.start()

    def apply(self, state: ConfigState, changed: StateDiff) -> None:
        self.service.apply_state(state, changed)
        if any(map(changed.of, (REASSIGNED, TOKENS, ENROLLMENTS))):
            # Neither a revoked host nor a former owner's may get requests until the next poll.
            self.service.check_grants()
        if placed := changed.of(PLACED):
            self.service.send_notices(hosts_of(placed, self._known.announcing(placed)))

    def configure(self) -> None:
        self.service.configure()

    async def stop(self) -> None:
        await self.service.stop()

    def missing(self) -> Sequence[str]:
        return self.service.readiness.wait_reasons()

    def handover_state(self) -> Mapping[str, Any]:
        self._successors = ()
        return self.service.handover.state()

    def handover_request(self) -> Mapping[str, Any]:
        replicas = own_replicas(self.context)
        return {"replicas": [[replica.replica_id, replica.url] for replica in replicas]}

    def handover_sync(self, request: Mapping[str, Any]) -> Mapping[str, Any]:
        """Remember the processes of the next generation, and return the current tunnel hosts."""
        self._successors = [TunnelReplica(str(name), str(url)) for name, url in request["replicas"]]
        return self.service.handover.state()

    async def release_sockets(self) -> None:
        self.service.hand_over(self._successors)

    def expect_handover(self) -> None:
        # Hosts connect only after the handover, so readiness must not wait for them.
        self.service.readiness.expect_handover()

    async def accept_handover(self, incoming: IncomingHandover) -> None:
        """Make every process hold requests for the tunneled hosts that are about to reconnect."""
        self.service.expect(incoming.state)
        if not (incoming.state.get("dialled") or incoming.state.get("agents")):
            return
        plane = self.context.data_plane
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(HANDOVER_SECONDS / 2):
                await plane.wait_applied()
                await plane.refresh()
                while plane.filling:
                    await asyncio.sleep(0.05)
                    await plane.refresh()
        plane.broadcast(HANDOVER_BEGAN, None)

    def findings(self) -> Iterable[Finding]:
        return self.service.findings()

    async def check(self, now: float) -> Sequence[Finding]:
        # Other gateways direct hosts to the reported replicas, so report changes immediately.
        replicas = tuple(
            (replica.replica_id, replica.url) for replica in own_replicas(self.context)
        )
        if replicas != self._reported_replicas:
            self._reported_replicas = replicas
            self.context.heartbeat.report_soon()
        return ()

    async def status(self) -> Mapping[str, Any]:
        counters = self.context.data_plane.counters()
        return {
            "tunnels": {
                "open": counters.tunnels,
                "closed": {
                    str(reason): count for reason, count in counters.tunnels_closed.items() if count
                },
                "refused": {
                    str(reason): count
                    for reason, count in counters.tunnel_handshakes_rejected.items()
                    if count
                },
            }
        }

    def _report(self) -> Mapping[str, Any]:
        return {
            "replicas": self._reported_replicas,
            "tunneled": self.service.hosts.connected_count,
            "idle": tuple(self.service.tokens.idle()),
        }
