"""Passes the tunneled hosts from one generation of a gateway to the next."""

import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from typing import Any, Final

from smartgw.features.hosts.dialed import TunneledHosts
from smartgw.features.hosts.registry.grants import Grant
from smartgw.features.hosts.registry.records import KnownHost
from smartgw.routing.tunnels import (
    HANDOVER_SECONDS,
    TunnelReplica,
)
from smartgw_hosts.protocol.messages import (
    description_to_json,
    read_description,
)
from smartgw_hosts.tunnel.inventory import (
    InventoryMessage,
    encode_inventory,
    read_inventory,
)

_MAX_HANDOVER_APPS: Final = 30_000
"""Maximum total apps in the host list sent to the next generation, to bound its size."""
_MAX_HANDOVER_INVENTORY_BYTES: Final = 4 << 20
"""Maximum total size of the agents' inventories that are sent to the next generation."""


class TunnelHandover:
    """Lists the hosts for the next generation, and expects those of the previous generation.

    Args:
        grant_of: returns the grant of an expected host, given the apps that it was serving.
    """

    def __init__(
        self, hosts: TunneledHosts, grant_of: Callable[[KnownHost, tuple[str, ...]], Grant]
    ) -> None:
        self._hosts = hosts
        self._grant_of = grant_of
        self._successors: Sequence[TunnelReplica] = ()
        self._successors_until = 0.0

    def state(self) -> Mapping[str, Any]:
        """Return the hosts that have tunnels as JSON, for the next generation's `expect`."""
        return {
            "dialled": self._known(),
            "agents": self._known_agents(),
            "waited": self._hosts.waiting_times(time.monotonic()),
            "leaving": dict.fromkeys(self._hosts.leaving(), True),
        }

    def _known(self) -> list[object]:
        """Return the hosts that have tunnels as JSON: id, boot and description."""
        entries: list[object] = []
        remaining = _MAX_HANDOVER_APPS
        for entry in self._hosts.known():
            record = self._hosts.record(entry.host_id)
            # Include only the apps that the host may serve, because the next generation may trust
            # this list.
            if record is None or not record.apps:
                continue
            description = replace(entry.description, apps=record.apps)
            remaining -= len(description.apps)
            if remaining < 0:
                break
            entries.append([entry.host_id, entry.boot, description_to_json(description)])
        return entries

    def _known_agents(self) -> list[object]:
        """Return the agents like `_known`, each followed by its accepted containers."""
        entries: list[object] = []
        remaining = _MAX_HANDOVER_INVENTORY_BYTES
        for entry in self._hosts.known():
            containers = tuple(self._hosts.containers(entry.host_id).values())
            listed = encode_inventory(InventoryMessage(1, containers)) if containers else b""
            if 0 < len(listed) <= remaining:
                remaining -= len(listed)
                description = description_to_json(entry.description)
                entries.append([entry.host_id, entry.boot, description, listed.decode()])
        return entries

    def announce(self, successors: Sequence[TunnelReplica]) -> None:
        """Start advertising the next generation's processes."""
        self._successors = successors
        self._successors_until = time.monotonic() + HANDOVER_SECONDS

    @property
    def successors(self) -> Sequence[TunnelReplica]:
        """The next generation's processes that hosts should dial."""
        # Successors are advertised only briefly, or hosts would keep dialing them after they exit.
        return self._successors if time.monotonic() < self._successors_until else ()

    def expect(self, state: Mapping[str, Any]) -> None:
        """Hold requests for the previous generation's hosts and containers while they reconnect.

        Args:
            state: the result of that generation's `state`.
        """
        for host_id, boot, fields in state.get("dialled", ()):
            description = read_description(fields)
            self._expect(KnownHost(host_id, boot, description), description.apps, state)
        for host_id, boot, fields, listed in state.get("agents", ()):
            inventory, _ = read_inventory(listed.encode())
            apps = tuple({container.app for container in inventory.containers})
            self._expect(KnownHost(host_id, boot, read_description(fields)), apps, state)
            if (agent := self._hosts.agents.get(host_id)) is not None and not agent.boot:
                # Version 0 makes the agent send its full inventory when it reconnects.
                agent.set_inventory(boot, replace(inventory, version=0), invalid=())
                self._hosts.update_containers(host_id, time.monotonic())

    def _expect(self, host: KnownHost, apps: tuple[str, ...], state: Mapping[str, Any]) -> None:
        # Earlier waiting counts, or a series of handovers would keep a dead host healthy.
        since = time.monotonic() - state["waited"].get(host.host_id, 0.0)
        leaving = host.host_id in state["leaving"]
        self._hosts.expect(host, self._grant_of(host, apps), since, leaving=leaving)
