"""Finds the records that point to an app, so that no deletion cascades (contract 16.2)."""

from collections.abc import Iterable

from smartgw.features.apps.queries import apps_named
from smartgw.state.desired import Desired


class References:
    """An index of who points to which app. It follows any state, at the cost of the difference."""

    def __init__(self) -> None:
        self._desired = Desired()
        self._named: dict[str, frozenset[str]] = {}
        self._pointing: dict[str, set[str]] = {}

    def follow(self, desired: Desired) -> None:
        """Index another state. The first time is O(n)."""
        for key in desired.records.differing(self._desired.records):
            for app_id in self._named.pop(key, ()):
                self._pointing[app_id].discard(key)
                if not self._pointing[app_id]:
                    del self._pointing[app_id]
            if named := apps_named(desired, key):
                self._named[key] = named
                for app_id in named:
                    self._pointing.setdefault(app_id, set()).add(key)
        self._desired = desired

    def to(self, desired: Desired, app_ids: Iterable[str]) -> dict[str, list[str]]:
        """Return the keys of the records that point to each of some apps, if there are any."""
        self.follow(desired)
        return {app: sorted(self._pointing[app]) for app in app_ids if app in self._pointing}
