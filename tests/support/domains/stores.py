"""An in-memory store that notifies domain watchers."""

from smartgw.features.apps.queries import name_holder
from smartgw.features.domains.records import DomainClaim, DomainProber
from smartgw.features.domains.service import DomainWatcher
from smartgw.state.config_state import StateDiff, Stored
from smartgw.state.interface import NameTaken
from smartgw.state.kinds import Record, key_of, kind_of
from tests.support.api.stores import MemoryStore


class WatchedStore(MemoryStore):
    """Notifies `watchers` of each change, as the gateway does."""

    def __init__(self) -> None:
        super().__init__()
        self.watchers: list[DomainWatcher] = []

    async def write(self, record: Record, expect: int | None = None, **_: object) -> Stored:
        if isinstance(record, DomainClaim) and record.served:
            holder = name_holder(self.state, record.domain)
            if holder not in (None, record.app_id):
                raise NameTaken(record.domain, holder)
        stored = await super().write(record, expect)
        if isinstance(record, DomainClaim | DomainProber):
            key = key_of(record)
            diff = StateDiff({kind_of(key): frozenset((key,))})
            for watcher in self.watchers:
                watcher.apply(self.state, diff)
        return stored
