"""Finds the records that point to an app, so that no deletion cascades (contract 16.2)."""

from collections.abc import Iterable

from smartgw.features.apps.records import App
from smartgw.features.apps.rule_records import RulesHead, upstream_apps
from smartgw.features.domains.records import DomainClaim
from smartgw.state.desired import Desired


def apps_named(desired: Desired, key: str) -> frozenset[str]:
    """Return the apps that a record needs: its own, upstreams, and deployments of a catalogue."""
    record = desired.record(key)
    if isinstance(record, DomainClaim):
        return frozenset((record.app_id,))
    if isinstance(record, RulesHead):
        return frozenset((record.app_id, *upstream_apps(desired.rules(record.app_id)).values()))
    if isinstance(record, App) and record.terms and (catalogue := record.terms.catalogue):
        return frozenset(one.app_id for some in catalogue.models.values() for one in some)
    return frozenset()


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
