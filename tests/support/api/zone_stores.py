"""An in-memory store that activates DNS zones the way the real store does."""

from smartgw.features.dns.records import ZoneHead, changed_zones
from smartgw.features.dns.service import Nameserver
from smartgw.state.config_state import Stored
from smartgw.state.kinds import Record
from tests.support.api.fakes import SETTINGS
from tests.support.api.stores import MemoryStore


class Store(MemoryStore):
    """An in-memory store that applies its zones to `dns`."""

    dns: Nameserver

    async def write(self, record: Record, expect: int | None = None, **_: object) -> Stored:
        stored = await super().write(record, expect)
        self._apply_zones()
        return stored

    async def delete(self, key: str, expect: int | None = None, **_: object) -> Stored | None:
        stored = await super().delete(key, expect)
        self._apply_zones()
        return stored

    def _apply_zones(self) -> None:
        known_origins = {zone.origin for zone in self.dns.zones.catalog}
        self.dns.zones.apply(
            self.state, known_origins | {head.origin for head in self.state.all_of(ZoneHead)}
        )


def with_zones() -> tuple[Store, Nameserver]:
    """Return a store and a nameserver that serves its zones. The caller must stop the server."""
    store = Store()
    dns = store.dns = Nameserver(SETTINGS, (), store, None)
    dns.zones.start()
    dns.zones.apply(store.state, changed_zones(store.state.full_diff()))
    return store, dns
