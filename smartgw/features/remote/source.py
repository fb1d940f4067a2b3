"""Selects the records for a remote gateway, and builds its bundles and deltas.

A remote gateway receives the records of its tenants, including their apps, rules, domains, keys,
secrets and rollouts. It also receives the global plugins and the enrollments of the hosts in its
cluster that may serve those apps. Secrets are encrypted for the gateway's own key.
"""

import asyncio
import threading
import time
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator
from contextlib import suppress
from dataclasses import replace
from typing import Final

from smartgw.base.encryption import DecryptionError, Encryptor, sealed_by
from smartgw.base.os.executor import BackgroundExecutor
from smartgw.base.permissions import DEFAULT_TENANT
from smartgw.base.secrets import SECRETS, Secret
from smartgw.control.tenants.records import TENANTS
from smartgw.features.apps.queries import DEPLOYED, app_tenant, is_catalog_only, secret_keys_of
from smartgw.features.apps.records import (
    APPS,
    PLATFORM,
    POLICIES,
    App,
    app_key,
    app_key_of_rules,
    rules_key,
)
from smartgw.features.credentials.keys.budget_groups import GROUPS
from smartgw.features.credentials.keys.records import KEYS
from smartgw.features.hosts.records import ENROLLMENTS, TOKENS
from smartgw.features.hosts.tokens import EnrollmentToken
from smartgw.state.config_state import ConfigState, Skipped, bundle_value, linked_kinds
from smartgw.state.disk.bundle import (
    BUNDLE,
    DELTA_FORMAT,
    BundleHead,
    BundleScope,
    Checksums,
    write_bundle,
)
from smartgw.state.kinds import encode, key_of, kind_at, kind_of
from smartgw.state.settings import SETTINGS_KEY, SharedSettings
from smartgw_hosts.protocol.enrollment import Enrollment, allows
from smartgw_hosts.protocol.identity import Identity, PublicKey
from smartgw_hosts.protocol.strict_json import parse_object

_TENANT_KINDS: Final = frozenset((APPS, GROUPS.prefix, KEYS, POLICIES, SECRETS, TENANTS))
_PLATFORM_PARENT: Final = app_key_of_rules(rules_key(PLATFORM))
_HOST_KINDS: Final = frozenset((ENROLLMENTS, TOKENS))
_REMOTE_SETTINGS: Final = (
    "access.",
    "auth.issuer",
    "auth.max_clock_skew",
    "base_domains",
    "certs.",
    "discovery.",
    "external_networks",
    "hostnames",
    "limits.",
    "peers.",
    "plugins.",
    "proxy.",
    "rate_limits.",
    "timeouts.",
    "tunnels.max_",
    "upstream.",
)
"""Prefixes of the shared settings that bundles include. None of them can refer to a secret."""


class StateSubset:
    """The subset of the state for some tenants in a cluster, as `values` and `checksums`.

    Secrets are converted from `encryptor` to `recipient`, and have no value without both.
    """

    def __init__(
        self,
        cluster: str,
        tenants: Collection[str],
        encryptor: Encryptor | None = None,
        recipient: PublicKey | None = None,
    ) -> None:
        self._encryptor = encryptor
        self._recipient = recipient
        self.values: dict[str, bytes] = {}
        self.checksums = Checksums()
        self._cluster = cluster
        self._tenants = frozenset(tenants)
        self._desired = ConfigState()
        self._apps: set[str] = set()
        self._dependents: defaultdict[str, set[str]] = defaultdict(set)
        self._host_keys: set[str] = set()
        self._matches: dict[str, str | None] = {}
        self._enrollments: dict[str, bytes] = {}
        self._derived: dict[str, bytes | None] = {}

    def update(self, desired: ConfigState) -> None:
        """Update the subset incrementally to match the given state."""
        keys = set(desired.records.changed_keys(self._desired.records))
        before, self._desired = self._desired, desired
        moved = self._update_apps(before, keys)
        keys.update(map(app_key, desired.index(DEPLOYED).changed_keys(before.index(DEPLOYED))))
        hosts = {key for key in keys if kind_of(key) in _HOST_KINDS}
        if hosts or moved:
            self._host_keys = {key for key in self._host_keys | hosts if key in desired.records}
            self._update_hosts(moved & self._apps)
        keys |= self._update_dependents(keys)
        # Global plugins also run on remote gateways, and need their secrets.
        copied = [*secret_keys_of(desired, PLATFORM).values()]
        for kind in linked_kinds():
            if kind.remote_keys is not None:
                copied += kind.remote_keys(desired, self._tenants)
        derived = {key: self._value(key) for key in copied} | self._enrollments
        derived[SETTINGS_KEY] = self._settings()
        new_values = {key: self._value(key) if self._includes(key) else None for key in keys}
        new_values |= dict.fromkeys(self._derived) | derived
        self._derived = derived
        changed = {key: value for key, value in new_values.items() if self.values.get(key) != value}
        self.checksums = self.checksums.with_changes(changed)
        for key, value in changed.items():
            if value is None:
                del self.values[key]
            else:
                self.values[key] = value

    def _settings(self) -> bytes | None:
        record = self._desired.get(SETTINGS_KEY, SharedSettings)
        if record is None:
            is_unreadable = SETTINGS_KEY in self._desired.unreadable
            return self.values.get(SETTINGS_KEY) if is_unreadable else None
        values = record.values
        keys = (key for key in values if key.startswith(_REMOTE_SETTINGS))
        return encode(SharedSettings.of({key: values[key] for key in keys}))

    def _value(self, key: str) -> bytes | None:
        record = self._desired.record(key)
        if isinstance(record, App) and is_catalog_only(self._desired, record.app_id):
            # The catalog that makes the app internal may belong to a tenant outside this subset.
            return encode(record.as_internal())
        if isinstance(record, Secret):
            return encode(replace(record, sealed=self._reseal(record)))
        return bundle_value(self._desired.records.get(key))

    def _reseal(self, secret: Secret) -> str:
        """Return the ciphertext, or only a key ID, so that the gateway reports a locked secret."""
        # A tenant may run the gateway, and must not learn the secrets of the global plugins.
        if (
            self._encryptor
            and self._recipient
            and (secret.tenant or DEFAULT_TENANT) in self._tenants
        ):
            with suppress(DecryptionError):
                return self._encryptor.reseal_for(self._recipient, secret.key, secret.sealed)
        return sealed_by(secret.sealed)

    def _includes(self, key: str) -> bool:
        if (app := kind_at(key).parent(key)) is not None:
            return app == _PLATFORM_PARENT or self._includes(app)
        return kind_of(key) in _TENANT_KINDS and _tenant(self._desired, key) in self._tenants

    def _update_apps(self, before: ConfigState, keys: Iterable[str]) -> set[str]:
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

    def _update_dependents(self, keys: Collection[str]) -> set[str]:
        """Return the keys of the records that belong to the apps in `keys`."""
        for key in keys:
            if (app := kind_at(key).parent(key)) is not None:
                dependents = self._dependents[app]
                (dependents.add if key in self._desired.records else dependents.discard)(key)
                if not dependents:
                    del self._dependents[app]
        return {dependent for key in keys for dependent in self._dependents.get(key, ())}

    def _update_hosts(self, joined: Collection[str]) -> None:
        """Trim each enrollment to the patterns that match an app in the subset."""
        enrollments = {
            key_of(enrollment): enrollment
            for enrollment in self._enrolled()
            if enrollment.cluster == self._cluster
        }
        patterns = {pattern for enrollment in enrollments.values() for pattern in enrollment.apps}
        self._matches = {pattern: self._match(pattern, joined) for pattern in patterns}
        self._enrollments = {
            key: encode(replace(enrollment, apps=apps))
            for key, enrollment in enrollments.items()
            if (apps := tuple(filter(self._matches.get, enrollment.apps)))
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


def _tenant(desired: ConfigState, key: str) -> str | None:
    """Return a record's tenant, even if the record is in a format too new for this version."""
    entry = desired.records.get(key)
    if isinstance(entry, Skipped) and entry.newer:
        tenant = parse_object(entry.value).get("tenant", DEFAULT_TENANT)
        return tenant if isinstance(tenant, str) else None
    return next(iter(desired.tenants_of(desired.record(key))), None)


_MAX_VERSIONS: Final = 8
"""Number of versions remembered per gateway. Older versions are needed only if a response was lost
or rejected.
"""
_IDLE_SECONDS: Final = 300.0
"""Idle time after which a gateway's session is discarded. Its next poll may then return a full
bundle.
"""


class _GatewaySession:
    """One remote gateway's subset of the state, and the versions that it may have."""

    def __init__(
        self, scope: BundleScope, encryptor: Encryptor | None, recipient: PublicKey | None
    ) -> None:
        self.polled_at = 0.0
        self.scope = scope
        self.recipient = recipient
        self._subset = StateSubset(scope.cluster, scope.tenants, encryptor, recipient)
        self._versions: dict[str, Checksums] = {}
        # A threading lock, because a thread keeps running after its request is canceled.
        self._lock = threading.Lock()

    def knows(self, version: str) -> bool:
        return version in self._versions

    def build_update(
        self, have: str, desired: ConfigState, identity: Identity, force: bool
    ) -> bytes | None:
        with self._lock:
            self._subset.update(desired)
            checksums, values = self._subset.checksums, self._subset.values
            self._versions.pop(checksums.version, None)
            self._versions[checksums.version] = checksums
            base = self._versions.get(have)
            if len(self._versions) > _MAX_VERSIONS:
                del self._versions[next(iter(self._versions))]
            if base is checksums and not force:
                return None
            head = BundleHead(
                self.scope, desired.generation, time.time(), checksums.header_fields()
            )
            keys = checksums if base is None else checksums.differing_keys(base)
            file_format = BUNDLE if base is None else DELTA_FORMAT
            return write_bundle(
                head, ((key, values.get(key)) for key in keys), identity, file_format
            )


class BundleSource:
    """Builds bundles and deltas for the remote gateways that polled this gateway recently."""

    def __init__(self, encryptor: Encryptor | None) -> None:
        self._encryptor = encryptor
        self._sessions: dict[str, _GatewaySession] = {}
        self._executor = BackgroundExecutor()

    async def build_update(
        self,
        have: str,
        desired: ConfigState,
        scope: BundleScope,
        identity: Identity,
        force: bool,
        recipient: PublicKey | None,
    ) -> bytes | None:
        """Return the signed bundle or delta for a gateway whose version is `have` ("" if none).

        Returns None if that version is still current, unless `force` requests a new head.
        `recipient` is the gateway's pinned key, if it has one.
        """
        now = time.monotonic()
        session = self._sessions.pop(scope.gateway, None)
        if session is None or (session.scope, session.recipient) != (scope, recipient):
            session = _GatewaySession(scope, self._encryptor, recipient)
        session.polled_at = now
        self._sessions[scope.gateway] = session
        while (oldest := next(iter(self._sessions.values()))).polled_at < now - _IDLE_SECONDS:
            del self._sessions[oldest.scope.gateway]
        # Full bundles are built one at a time. Deltas are cheap, so they skip the queue.
        run = asyncio.to_thread if session.knows(have) else self._executor.run
        return await run(session.build_update, have, desired, identity, force)
