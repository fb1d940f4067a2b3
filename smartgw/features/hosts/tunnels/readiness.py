"""Decides whether the hosts that a gateway expects have opened their tunnels."""

import math
import time
from collections.abc import Iterator, Mapping, Sequence
from typing import Final

from smartgw.base.wording import pluralize, summarize_names
from smartgw.control.context import Context
from smartgw.features.hosts.cache import DiscoveryState
from smartgw.features.hosts.dialed import TunneledHosts
from smartgw.features.hosts.problems import TUNNELS_MISSING
from smartgw.features.hosts.registry.records import HostState
from smartgw.features.hosts.tunnels.replicas import Siblings, own_replicas
from smartgw.telemetry.problem import Finding

START_SECONDS: Final = 15.0
"""How long a new gateway waits for hosts to connect before it reports them as missing."""


class TunnelReadiness:
    """Compares the connected hosts with those of the last run and of sibling gateways.

    Attributes:
        is_successor: this gateway replaces a running one, so hosts connect only after the handover.
        has_taken_over: that handover has happened.
    """

    def __init__(
        self, gateway: Context, state: DiscoveryState, hosts: TunneledHosts, siblings: Siblings
    ) -> None:
        self._gateway = gateway
        self._state = state
        self._hosts = hosts
        self._siblings = siblings
        self._started_at = self._complete_at = math.inf
        self.is_successor = self.has_taken_over = False

    def start(self) -> None:
        """Start the period in which the gateway waits for hosts to connect."""
        self._started_at = self._complete_at = time.monotonic()

    def expect_handover(self) -> None:
        """Note that this gateway is about to replace a running one."""
        self.is_successor = True

    @property
    def is_starting(self) -> bool:
        """Whether hosts may still be connecting for the first time since the gateway started."""
        return time.monotonic() < self._started_at + START_SECONDS

    def can_serve(self) -> bool:
        """Return whether tunneled hosts give the gateway something to serve without NATS."""
        if self.is_successor and not self.has_taken_over:
            # Hosts reconnect only after the handover. With NATS, it waits for discovery instead.
            return self._state.tunneled_before > 0 and not self._gateway.nats_client.connected
        return any(record.state is HostState.HEALTHY for record in self._hosts.records())

    def wait_reasons(self) -> Sequence[str]:
        """Return the reasons why a newly started gateway is still waiting for hosts."""
        # After a handover, requests are held until hosts reconnect, so the gateway stays ready.
        if self.is_successor or not self.is_starting:
            return ()
        connected = min(self._counts().values(), default=0)
        expected = max(self._count_before_restart(), self._count_at_siblings())
        if connected < expected:
            return (f"tunnels: {connected} of {expected} hosts have connected",)
        # An expected agent counts only once it has listed its containers.
        unlisted = [agent_id for agent_id, agent in self._hosts.agents.items() if not agent.boot]
        if unlisted and connected - len(unlisted) < expected:
            return (f"tunnels: waiting for the containers of {summarize_names(unlisted)}",)
        return ()

    def findings(self) -> Iterator[Finding]:
        """Yield a finding if a process has lacked the tunnels of some hosts for too long."""
        now, counts = time.monotonic(), self._counts()
        # A host that is connected nowhere is an outage of its apps, which `app_down` reports.
        expected = max(self._hosts.connected_count, self._count_at_siblings())
        replica = min(counts, key=counts.__getitem__, default="")
        if not replica or counts[replica] >= expected:
            self._complete_at = now
        elif now >= self._complete_at + START_SECONDS:
            verb = "is" if counts[replica] == 1 else "are"
            why = (
                f"Only {counts[replica]} of {pluralize(expected, 'tunnel host')} {verb} connected "
                f"to replica {replica} of {self._gateway.settings.gateway}."
            )
            yield Finding(TUNNELS_MISSING, {"why": why})

    def save_count(self) -> None:
        """Store the number of hosts that the gateway should wait for after a restart."""
        self._state.set_tunneled_count(
            max(self._hosts.connected_count, self._count_before_restart())
        )

    def _count_before_restart(self) -> int:
        """Return how many hosts had tunnels before a restart, or 0 after `unhealthy_ttl`."""
        expires_at = self._started_at + self._gateway.settings.discovery.unhealthy_ttl
        return (
            0
            if self.is_successor or time.monotonic() >= expires_at
            else self._state.tunneled_before
        )

    def _count_at_siblings(self) -> int:
        """Return the most hosts that have tunnels to any sibling gateway."""
        return max((report.tunneled for report in self._siblings.reports()), default=0)

    def _counts(self) -> Mapping[str, int]:
        """Return how many hosts have tunnels to each process."""
        return self._hosts.count_by_replica(
            replica.replica_id for replica in own_replicas(self._gateway)
        )
