"""Selects the records for a remote gateway, and builds its bundles and deltas (contract 16.9).

A remote gateway gets its tenants' records, their apps with rules, domains, keys, secrets and
rollouts, the plugins of all apps, and the hosts of its cluster that may serve these apps.
"""

import asyncio
import threading
import time
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator
from dataclasses import replace
from typing import Final

from smartgw.base.os.executor import BackgroundExecutor
from smartgw.base.rights import DEFAULT_TENANT
from smartgw.base.secrets import SECRETS
from smartgw.features.apps.queries import DEPLOYED, app_tenant, is_catalog_only, secret_keys_of
from smartgw.features.apps.records import (
    APPS,
    PLATFORM,
    App,
    app_key,
    app_key_of_rules,
    rules_key,
)
from smartgw.features.hosts.records import ENROLLMENTS, TOKENS
from smartgw.features.hosts.tokens import EnrollmentToken
from smartgw.features.keys.records import KEYS
from smartgw.features.rollouts.records import keys_for
from smartgw.features.tenants.records import TENANTS
from smartgw.state.desired import Desired, Skipped, value_of
from smartgw.state.disk.bundle import (
    BUNDLE,
    DIFFERENCE,
    BundleHead,
    BundleScope,
    Checksums,
    write_bundle,
)
from smartgw.state.disk.cache import in_slices
from smartgw.state.kinds import encode, key_of, kind_at, kind_of
from smartgw_hosts.protocol.enrollment import Enrollment, allows
from smartgw_hosts.protocol.identity import Identity
from smartgw_hosts.protocol.strict_json import parse_object

_OF_TENANTS: Final = frozenset((APPS, KEYS, SECRETS, TENANTS))
_PLATFORM_PARENT: Final = app_key_of_rules(rules_key(PLATFORM))
_OF_HOSTS: Final = frozenset((ENROLLMENTS, TOKENS))


class Portion:
    """The subset of the state for some tenants in a cluster, as `values` and `checksums`."""

    def __init__(self, cluster: str, tenants: Collection[str]) -> None:
        self.values: dict[str, bytes] = {}
        self.checksums = Checksums()
        self._cluster = cluster
        self._tenants = frozenset(tenants)
        self._desired = Desired()
        self._apps: set[str] = set()
        self._with_app: defaultdict[str, set[str]] = defaultdict(set)
        self._host_keys: set[str] = set()
        self._matches: dict[str, str | None] = {}
        self._enrollments: dict[str, bytes] = {}
        self._derived: dict[str, bytes | None] = {}

    def follow(self, desired: Desired) -> None:
        """Update the subset incrementally to match the given state."""
        keys = set(desired.records.differing(self._desired.records))
        before, self._desired = self._desired, desired
        moved = self._follow_apps(before, keys)
        keys.update(map(app_key, desired.index(DEPLOYED).differing(before.index(DEPLOYED))))
        hosts = {key for key in keys if kind_of(key) in _OF_HOSTS}
        if hosts or moved:
            self._host_keys = {key for key in self._host_keys | hosts if key in desired.records}
            self._follow_hosts(moved & self._apps)
        keys |= self._follow_dependents(keys)
        # Global plugins also run on remote gateways, and need their secrets.
        copied = (*secret_keys_of(desired, PLATFORM).values(), *keys_for(desired, self._tenants))
        derived = {key: value_of(desired.records.get(key)) for key in copied} | self._enrollments
        wanted = {key: self._value(key) if self._has(key) else None for key in keys}
        wanted |= dict.fromkeys(self._derived) | derived
        self._derived = derived
        changed = {key: value for key, value in wanted.items() if self.values.get(key) != value}
        self.checksums = self.checksums.changed(changed)
        for key, value in changed.items():
            if value is None:
                del self.values[key]
            else:
                self.values[key] = value

    def _value(self, key: str) -> bytes | None:
        record = self._desired.record(key)
        if isinstance(record, App) and is_catalog_only(self._desired, record.app_id):
            # The catalog that makes the app internal may belong to a tenant outside this subset.
            return encode(record.as_internal())
        return value_of(self._desired.records.get(key))

    def _has(self, key: str) -> bool:
        if (app := kind_at(key).parent(key)) is not None:
            return app == _PLATFORM_PARENT or self._has(app)
        return kind_of(key) in _OF_TENANTS and _tenant(self._desired, key) in self._tenants

    def _follow_apps(self, before: Desired, keys: Iterable[str]) -> set[str]:
        """Return the apps that have entered or left the subset."""
        apps = (self._desired.record(key) or before.record(key) for key in keys)
        moved = {
            app.app_id
            for app in apps
            if isinstance(app, App)
            and (app_tenant(self._desired, app.app_id) in self._tenants)
            != (app.app_id in self._apps)
        }
        self._apps ^= moved
        return moved

    def _follow_dependents(self, keys: Collection[str]) -> set[str]:
        """Return the keys of the records that belong to the apps in `keys`."""
        for key in keys:
            if (app := kind_at(key).parent(key)) is not None:
                dependents = self._with_app[app]
                (dependents.add if key in self._desired.records else dependents.discard)(key)
                if not dependents:
                    del self._with_app[app]
        return {dependent for key in keys for dependent in self._with_app.get(key, ())}

    def _follow_hosts(self, joined: Collection[str]) -> None:
        """Trim each enrollment to the patterns that match an app in the subset."""
        enrollments = {key_of(one): one for one in self._enrolled() if one.cluster == self._cluster}
        patterns = {pattern for one in enrollments.values() for pattern in one.apps}
        self._matches = {pattern: self._match(pattern, joined) for pattern in patterns}
        self._enrollments = {
            key: encode(replace(one, apps=apps))
            for key, one in enrollments.items()
            if (apps := tuple(filter(self._matches.get, one.apps)))
        }

    def _enrolled(self) -> Iterator[Enrollment]:
        """Yield token enrollments first, then explicit enrollments, which override them."""
        keys = sorted(self._host_keys, key=lambda key: (kind_of(key) == ENROLLMENTS, key))
        for record in map(self._desired.record, keys):
            if isinstance(record, EnrollmentToken):
                yield from record.enrollments
            elif isinstance(record, Enrollment):
                yield record

    def _match(self, pattern: str, joined: Collection[str]) -> str | None:
        """Return an app in the subset that matches a pattern, or None."""
        known = self._matches.get(pattern, "") if "*" in pattern else pattern
        if known in self._apps:
            return known
        if "*" not in pattern:
            return None
        apps = joined if known is None else self._apps
        return next((app for app in apps if allows((pattern,), app)), None)


def _tenant(desired: Desired, key: str) -> str | None:
    """Return a record's tenant, even for a newer format that only the recipient can read."""
    found = desired.records.get(key)
    if isinstance(found, Skipped) and found.newer:
        tenant = parse_object(found.value).get("tenant", DEFAULT_TENANT)
        return tenant if isinstance(tenant, str) else None
    return next(iter(desired.tenants_of(desired.record(key))), None)


_VERSIONS: Final = 8
"""Versions remembered per gateway. Older ones are needed only if a response was lost
or rejected.
"""
_IDLE_SECONDS: Final = 300.0
"""Idle time after which a gateway is forgotten, so that it may get a full bundle next time."""


class _Served:
    """One remote gateway's subset of the state, and the versions that it may have."""

    def __init__(self, scope: BundleScope) -> None:
        self.asked_at = 0.0
        self.scope = scope
        self._portion = Portion(scope.cluster, scope.tenants)
        self._versions: dict[str, Checksums] = {}
        # A threading lock, because a thread keeps running after its request is canceled.
        self._one = threading.Lock()

    def knows(self, version: str) -> bool:
        return version in self._versions

    def after(self, have: str, desired: Desired, identity: Identity, anyway: bool) -> bytes | None:
        with self._one:
            self._portion.follow(desired)
            checksums, values = self._portion.checksums, self._portion.values
            self._versions.pop(checksums.version, None)
            self._versions[checksums.version] = checksums
            base = self._versions.get(have)
            if len(self._versions) > _VERSIONS:
                del self._versions[next(iter(self._versions))]
            if base is checksums and not anyway:
                return None
            head = BundleHead(self.scope, desired.generation, time.time(), checksums.members())
            keys = in_slices(checksums if base is None else checksums.differing(base))
            form = BUNDLE if base is None else DIFFERENCE
            return write_bundle(head, ((key, values.get(key)) for key in keys), identity, form)


class BundleSource:
    """Builds bundles and deltas for the remote gateways that polled this gateway recently."""

    def __init__(self) -> None:
        self._served: dict[str, _Served] = {}
        self._aside = BackgroundExecutor()

    async def after(
        self, have: str, desired: Desired, scope: BundleScope, identity: Identity, anyway: bool
    ) -> bytes | None:
        """Return the signed bundle or delta for a gateway whose version is `have` ("" if none).

        Returns None if that version is still current, unless `force` requests a new head.
        """
        now = time.monotonic()
        found = self._served.pop(scope.gateway, None)
        served = found if found is not None and found.scope == scope else _Served(scope)
        served.asked_at = now
        self._served[scope.gateway] = served
        while (oldest := next(iter(self._served.values()))).asked_at < now - _IDLE_SECONDS:
            del self._served[oldest.scope.gateway]
        # Full bundles are built one at a time. Deltas are cheap, so they skip the queue.
        run = asyncio.to_thread if served.knows(have) else self._aside.run
        return await run(served.after, have, desired, identity, anyway)
