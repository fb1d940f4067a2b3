"""In-process gateways that share DNS zones through a real nats-server."""

import asyncio
from collections.abc import Iterable
from functools import partial
from typing import Any

from smartgw.base.os.executor import BackgroundExecutor
from smartgw.features.dns.catalog import Version, Zones
from smartgw.features.dns.records import changed_zones
from smartgw.features.dns.store import ZoneStore
from smartgw.state.config_state import ConfigState, StateDiff
from smartgw.state.interface import Conflict
from smartgw_dns.zones.catalog import Catalog
from smartgw_dns.zones.edits import Change, edit
from smartgw_dns.zones.zone import Zone
from tests.support.dns.zones import ask, wire
from tests.support.servers import PATIENCE, Nats
from tests.support.state_stores import OneGateway, until

ORIGIN = wire("z.")


class ZoneGateway(OneGateway):
    """One gateway's zones. `catalogs` counts how often a new catalog was activated."""

    def __init__(self, servers: Iterable[str], **options: Any) -> None:
        self.servers = tuple(servers)
        self.catalogs = 0
        self.aside = BackgroundExecutor()
        self.zones = Zones(self._count, self.aside)
        super().__init__(self.servers, **options)
        self.writer = ZoneStore(self.store, self.zones, self.aside)

    async def start(self) -> None:
        self.zones.start()
        await super().start()
        await until(lambda: self.store.live, what=self.store.fault)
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

    async def change_in_the_end(self, *changes: Change) -> int:
        """Apply changes, retrying on conflicts, and return the number of conflicts."""
        for refused in range(1000):
            try:
                await self.change(*changes)
            except Conflict:
                await asyncio.sleep(0.01)
            else:
                return refused
        raise AssertionError("the change conflicted 1,000 times")

    def ask(self, question: str) -> str:
        """Answer a `NAME TYPE` query from the active zones."""
        return ask(question, *self.zones.catalog)

    def _on_change(self, desired: ConfigState, difference: StateDiff) -> None:
        super()._on_change(desired, difference)
        self.zones.apply(desired, changed_zones(difference))

    def _count(self, catalog: Catalog) -> None:
        assert catalog is self.zones.catalog
        self.catalogs += 1


async def start(nats_server: Nats, count: int = 2) -> list[ZoneGateway]:
    """Start gateways. The caller must stop each of them."""
    gateways = [ZoneGateway([nats_server.url], name=f"zg{number}") for number in range(count)]
    for gateway in gateways:
        await gateway.start()
    return gateways


async def same(gateways: Iterable[ZoneGateway], zone: Zone, within: float = PATIENCE) -> None:
    """Wait until all gateways have activated this version of the zone `z.`."""
    wanted = _content(zone)
    for gateway in gateways:
        while not (now := gateway.zones.version(ORIGIN)) or _content(now.zone) != wanted:
            await until(partial(_has_another, gateway, now), within)


def _has_another(gateway: ZoneGateway, version: Version | None) -> bool:
    return gateway.zones.version(ORIGIN) is not version


def _content(zone: Zone) -> object:
    return [(entry.owner, entry.rrsets) for _, entry in zone.sorted()]
