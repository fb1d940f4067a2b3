"""Runs a machine's NATS server on a layout, and holds the connections to all servers."""

import json
from collections.abc import Collection, Sequence
from dataclasses import asdict
from pathlib import Path
from typing import Final

from smartgw.base.os.programs import find_nats_server
from smartgw.features.gateways.local.keys import write_if_changed
from smartgw.features.gateways.nats_plan import IDLE, Layout, server_name
from smartgw.features.gateways.records import Machine
from smartgw.machine.supervisor.nats.admin import NatsAdmin
from smartgw.machine.supervisor.nats_config import handshakes_per_second, render_nats_config
from smartgw.machine.supervisor.steps import LocalMachine

SERVICE: Final = "nats"


class NatsServer:
    """The local server.

    Attributes:
        machine: The latest view of the machine, which the step updates in every round.
    """

    def __init__(self, machine: LocalMachine) -> None:
        self.machine = machine
        self._connections: dict[tuple[tuple[str, str], bool], NatsAdmin] = {}

    async def run(
        self, layout: Layout, store: Path, *, routes: Sequence[Machine] | None = None
    ) -> None:
        """Start, restart or reload the server as needed. `routes` defaults to all machines."""
        machine = self.machine
        config = machine.directory.nats_config
        # The file says which store is in use, because the server outlives a supervisor's upgrade.
        # A reload can change nothing in this header.
        limit = f"# Handshakes per second: {handshakes_per_second()}\n"
        header = f"# Store: {store}\n{_address_comment(machine)}{limit}"
        if not config.exists() or not config.read_bytes().startswith(header.encode()):
            await self.stop()
        if routes is None:
            routes = machine.membership.trusted if layout.clustered else ()
        text = render_nats_config(
            machine,
            routes=routes,
            store_dir=None if layout == IDLE else store,
            server_name=server_name(machine.record),
            cluster_name=cluster_name(layout),
            fenced=not layout.committed,
            metadata={"layout": json.dumps(asdict(layout))},
        )
        if write_if_changed(config, header + text):
            machine.services.reload(SERVICE)
        await machine.services.ensure(SERVICE, command(config))

    async def stop(self) -> None:
        await self.machine.services.stop(SERVICE)

    async def admin(self, target: Machine | None = None, *, system: bool = False) -> NatsAdmin:
        """Return the connection to a machine's server, by default the local one."""
        target = target or self.machine.record
        key = (self._endpoint(target), system)
        if key not in self._connections:
            self._connections[key] = NatsAdmin(self.machine, target, system=system)
            await self._connections[key].start()
        return self._connections[key]

    async def disconnect(self, *, keep: Collection[Machine] = ()) -> None:
        """Close the connections to all servers except those of the given machines."""
        endpoints = set(map(self._endpoint, keep))
        for key in [key for key in self._connections if key[0] not in endpoints]:
            await self._connections.pop(key).close()

    def _endpoint(self, target: Machine) -> tuple[str, str]:
        """Return a server's name and address. A change of either needs a new connection."""
        if target.id == self.machine.record.id:
            return server_name(target), self.machine.nats_local_address
        return server_name(target), target.address_from(self.machine.record.cluster)


def is_address_current(machine: LocalMachine) -> bool:
    """Return whether the server has been configured for the machine's address. Raises OSError."""
    return _address_comment(machine) in machine.directory.nats_config.read_text(encoding="utf-8")


def _address_comment(machine: LocalMachine) -> str:
    return f"# Address: {machine.record.address}, bound to {machine.nats_bind_address}\n"


def cluster_name(layout: Layout) -> str:
    """Return a name that keeps servers of different generations from connecting."""
    return f"smartgw-{layout.generation}"


def command(config: Path) -> list[str]:
    """Return the command that runs a server. Raises FileNotFoundError."""
    return [find_nats_server(), "--config", str(config)]
