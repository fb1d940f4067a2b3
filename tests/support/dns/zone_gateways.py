"""In-process gateways that share DNS zones through a real nats-server."""

import asyncio
from collections.abc import Iterable
from functools import partial, partialmethod
from typing import Any

from smartgw.base.os.executor import BackgroundExecutor
from smartgw.features.dns.catalog import Version, Zones
from smartgw.features.dns.records import changed_zones
from smartgw.features.dns.store import ZoneStore
from smartgw.state.config_state import ConfigState, StateDiff
from smartgw.state.interface import BY_GATEWAY, Conflict
from smartgw_dns.zones.catalog import ZoneCatalog
from smartgw_dns.zones.edits import Change, edit
from smartgw_dns.zones.zone import Zone
from tests.support.dns.zones import lookup_text, wire
from tests.support.processes.servers import WAIT_TIMEOUT, Nats
from tests.support.state.state_stores import GatewayStore, until

ORIGIN = wire("z.")


class _ZoneStore(ZoneStore):
    put = partialmethod(ZoneStore.put, intent=BY_GATEWAY)
    delete = partialmethod(ZoneStore.delete, intent=BY_GATEWAY)


class ZoneGateway(GatewayStore):
    """One gateway's zones. `catalogs` counts how often a new catalog was activated."""

    def __init__(self, servers: Iterable[str], **options: Any) -> None:
        self.servers = tuple(servers)
        self.catalogs = 0
        self.executor = BackgroundExecutor()
        self.zones = Zones(self._count, self.executor)
        super().__init__(self.servers, **options)
        self.writer = _ZoneStore(self.store, self.zones, self.executor)

    async def start(self) -> None:
        self.zones.start()
        await super().start()
        await until(lambda: self.store.live, description=self.store.fault)
        self.zones.apply(self.store.state, ())
        await until(lambda: self.zones.known)

    async def stop(self) -> None:
        await self.writer.stop()
        await self.zones.stop()
        await super().stop()

    def version(self, name: str = "z.") -> Version:
        """Return the active version of a zone."""
        version = self.zones.version(wire(name))
        assert version is not None
        return version

    async def change(self, *changes: Change) -> None:
        """Apply changes to this gateway's active version of the zone `z.`."""
        before = self.version()
        after = edit(before.zone, changes)
        touched = {change.owner.lower() for change in changes} | {ORIGIN}
        await self.writer.put(before, after, touched)

    async def change_with_retries(self, *changes: Change) -> int:
        """Apply changes, retrying on conflicts, and return the number of conflicts."""
        for conflicts in range(1000):
            try:
                await self.change(*changes)
            except Conflict:
                await asyncio.sleep(0.01)
            else:
                return conflicts
        raise AssertionError("the change conflicted 1,000 times")

    def query(self, question: str) -> str:
        """Answer a `NAME TYPE` query from the active zones."""
        return lookup_text(question, *self.zones.catalog)

    def _on_change(self, state: ConfigState, diff: StateDiff) -> None:
        super()._on_change(state, diff)
        self.zones.apply(state, changed_zones(diff))

    def _count(self, catalog: ZoneCatalog) -> None:
        assert catalog is self.zones.catalog
        self.catalogs += 1


async def start(nats_server: Nats, count: int = 2) -> list[ZoneGateway]:
    """Start gateways. The caller must stop each of them."""
    gateways = [ZoneGateway([nats_server.url], name=f"zg{number}") for number in range(count)]
    for gateway in gateways:
        await gateway.start()
    return gateways


async def wait_for_zone(
    gateways: Iterable[ZoneGateway], zone: Zone, timeout: float = WAIT_TIMEOUT
) -> None:
    """Wait until all gateways have activated this version of the zone `z.`."""
    expected = _content(zone)
    for gateway in gateways:
        while not (current := gateway.zones.version(ORIGIN)) or _content(current.zone) != expected:
            await until(partial(_version_changed, gateway, current), timeout)


def _version_changed(gateway: ZoneGateway, version: Version | None) -> bool:
    return gateway.zones.version(ORIGIN) is not version


def _content(zone: Zone) -> object:
    return [(entry.owner, entry.rrsets) for _, entry in zone.sorted()]
