"""Fair scheduling of domain checks and certificate orders, by tenant and then by app.

A tenant's slot count is limited by the number of slots that are still free, so a tenant with slow
servers can never occupy all of them. With 32 slots, five such tenants still leave a slot for a
sixth.
"""

from collections import Counter, OrderedDict

from smartgw.base.fair_share import can_acquire_share


class FairSlots:
    """A fair queue of due jobs. `slots` is the maximum number of concurrent jobs.

    A holder is the entity that gets one share of the slots, usually a tenant.
    """

    def __init__(self, slots: int) -> None:
        self._slots = slots
        self._running = 0
        self._in_use = Counter[str]()
        self._waiting: dict[str, dict[str, OrderedDict[str, None]]] = {}

    def enqueue(self, holder: str, key: str, *, app_id: str = "", first: bool = False) -> None:
        """Queue a job at the back of its app's queue, or at the front if `first` is set."""
        keys = self._waiting.setdefault(holder, {}).setdefault(app_id, OrderedDict())
        keys[key] = None
        if first:
            keys.move_to_end(key, last=False)

    def acquire_next(self) -> tuple[str, str] | None:
        """Take a slot and return the next job's holder and key, or None if no job can start."""
        if self._running == self._slots:
            return None
        # Every skipped holder occupies a slot, so this loop is short.
        for holder, apps in self._waiting.items():
            if can_acquire_share(self._slots, self._running, self._in_use[holder]):
                app_id = next(iter(apps))
                keys = apps.pop(app_id)
                key, _ = keys.popitem(last=False)
                if keys:
                    apps[app_id] = keys
                del self._waiting[holder]
                if apps:
                    self._waiting[holder] = apps
                self._in_use[holder] += 1
                self._running += 1
                return holder, key
        return None

    def in_use(self, holder: str) -> int:
        """Return how many slots a holder has."""
        return self._in_use[holder]

    def release(self, holder: str) -> None:
        """Release a slot."""
        self._running -= 1
        self._in_use[holder] -= 1
        if not self._in_use[holder]:
            del self._in_use[holder]
