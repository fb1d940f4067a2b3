"""The shared state as an immutable value, with the owner of each name.

Each write of the store creates the next `Desired`, at a cost that depends on the change. If two
apps claim a name, the record with the lower revision gets it, so all gateways agree (contract 3.3).
"""

import base64
from collections.abc import Iterator, Mapping, Sequence, Set
from contextlib import suppress
from dataclasses import dataclass, field, fields, replace
from hashlib import blake2b
from ipaddress import ip_network
from itertools import islice
from typing import Final, TypeVar

from smartgw.base.persistent_map import MapBuilder, PersistentMap
from smartgw.base.rights import DEFAULT_TENANT
from smartgw.base.secrets import SECRETS, Secret, secret_key, secrets_in
from smartgw.features.apps.records import APPS, App, app_key, app_of_key, deployments_in, names_in
from smartgw.features.apps.rule_records import (
    PLATFORM,
    RULES,
    RulesHead,
    RulesPart,
    ruled_app,
    rules_key,
    rules_part_key,
)
from smartgw.features.dns.records import INVENTORY_ORIGIN, ZoneHead, ZonePart, origin_of_key
from smartgw.features.domains.names import WILDCARD, wildcard_of
from smartgw.features.domains.records import (
    DOMAINS,
    PROBERS,
    DomainClaim,
    DomainProber,
    domain_key,
    prober_key,
)
from smartgw.features.hosts.records import DRAINS, HostDrain
from smartgw.features.hosts.tokens import EnrolmentToken
from smartgw.features.keys.records import key_key
from smartgw.features.remote.records import GatewayApart
from smartgw.features.rollouts.records import ROLLOUTS, RolloutPiece
from smartgw.features.tenants.records import Tenant, tenant_key
from smartgw.proxy.auth.api_keys import ApiKey
from smartgw.routing.policy import UNREADABLE_POLICY, AppPolicy, AppState
from smartgw.routing.table import AppUpdate, DomainUpdate, PlatformUpdate, domain_id, domain_of
from smartgw.state.disk.checksums import Checksums
from smartgw.state.kinds import Record, Unreadable, decode, encode
from smartgw_hosts.protocol.enrolment import Enrolment

R = TypeVar("R", bound=Record)
StateChange = Mapping[str, Record | None]
"""Records that are written as one, by key. None deletes a record (contract 16.2)."""

_DIGEST_BYTES: Final = 16
_MODULUS: Final = 1 << (8 * _DIGEST_BYTES)
_DOMAIN_KEYS: Final = f"{DOMAINS}."
_CLAIMING: Final = (f"{APPS}.", _DOMAIN_KEYS)
"""What the keys of records begin with that claim names."""
UNVERSIONED: Final = (f"{PROBERS}.", f"{ROLLOUTS}.")
"""What the keys of records begin with that are the gateways' own notes. No version counts them."""
_NO_APPS: Final[frozenset[str]] = frozenset()
_ENCODED: Final = b"~"
"""Begins a value in base64, in place of one that does not fit on a line."""


@dataclass(frozen=True, slots=True)
class KeyValueEntry:
    """An entry of the bucket. `value` is None if the key was deleted.

    `revision` increases with each write of the bucket. `time` is the time of the write in Unix
    seconds. Together they identify a write, even if the bucket is created again.
    `commit` is the last revision of the batch that the write belongs to, 0 without one.
    """

    key: str
    value: bytes | None
    revision: int
    time: float
    commit: int = 0


@dataclass(frozen=True, slots=True)
class Stored:
    """A record in force. `mark` is its part of the digest."""

    record: Record
    revision: int
    time: float
    mark: int


@dataclass(frozen=True, slots=True)
class Skipped:
    """A record that this version cannot read. It stays in the store, and has no effect.

    Only an app is closed by it: see `Desired.update`.

    `newer`: a newer version wrote it.
    """

    value: bytes
    reason: str
    newer: bool
    revision: int
    time: float
    mark: int


@dataclass(frozen=True, slots=True)
class StateDifference:
    """The difference between two versions of the shared state, removed items included.

    Attributes:
        apps: ids of apps whose record, names or rules changed, and of domains that moved
            (`table.domain_id`). `PLATFORM`: the plugins for all apps changed.
        zones: origins of the changed zones.
        domains: keys of changed domain claims.
        probers: keys of the changed records of gateways that check domains.
        keys: ids of changed API keys.
        rollouts: a rollout has changed.
        drains: a host was drained, or is back in use.
        written: the keys that each change wrote, by its last revision. 0: the change is unknown.
    """

    apps: frozenset[str] = frozenset()
    enrolments: bool = False
    zones: frozenset[bytes] = frozenset()
    domains: frozenset[str] = frozenset()
    keys: frozenset[str] = frozenset()
    probers: frozenset[str] = field(default=frozenset(), kw_only=True)
    rollouts: bool = field(default=False, kw_only=True)
    drains: bool = field(default=False, kw_only=True)
    written: Mapping[int, Sequence[str]] = field(default_factory=dict, compare=False)

    @property
    def secrets(self) -> bool:
        """Whether a secret was written or deleted."""
        return any(key.startswith(SECRETS) for keys in self.written.values() for key in keys)

    @property
    def linked_apps(self) -> list[frozenset[str]]:
        """The groups of `apps` that were written atomically, and must take effect together."""
        if not self.written or 0 in self.written:
            return [self.apps] if len(self.apps) > 1 else []
        groups = (
            frozenset(filter(None, (app_of_key(key) or ruled_app(key) for key in keys)))
            for keys in self.written.values()
            if len(keys) > 1
        )
        return [group for group in groups if len(group) > 1]

    def __or__(self, other: "StateDifference") -> "StateDifference":
        """Return what differs in either, without `written`."""
        names = (one.name for one in fields(self) if one.compare)
        return StateDifference(
            **{name: getattr(self, name) | getattr(other, name) for name in names}
        )

    def __bool__(self) -> bool:
        named = self.apps or self.zones or self.domains or self.probers or self.keys
        return bool(named or self.enrolments or self.rollouts or self.drains)


def value_of(stored: Stored | Skipped | None) -> bytes | None:
    """Return the value of a record as bundles have it, on one line. None without a record."""
    if stored is None:
        return None
    if isinstance(stored, Stored):
        return encode(stored.record)
    fits = stored.value.startswith(b"{") and b"\n" not in stored.value
    return stored.value if fits else _ENCODED + base64.b64encode(stored.value)


def stored_of(key: str, value: bytes, revision: int, time: float) -> Stored | Skipped:
    """Return the record of a value from `value_of`."""
    if value.startswith(_ENCODED):
        with suppress(ValueError):
            value = base64.b64decode(value[1:], validate=True)
    return _read(KeyValueEntry(key, value, revision, time))


class _LastSummed:
    """The checksums that were last asked of a state or of its successors. Threads may share it."""

    _AT_ONCE: Final = 20_000
    """Records in one step: to sort more would keep other threads waiting."""

    def __init__(self) -> None:
        self._last: tuple[PersistentMap[str, Stored | Skipped], Checksums] | None = None

    def of(self, records: PersistentMap[str, Stored | Skipped]) -> Checksums:
        before, checksums = self._last or (PersistentMap(), Checksums())
        if records is not before:
            keys = (key for key in records.differing(before) if not key.startswith(UNVERSIONED))
            while some := [*islice(keys, self._AT_ONCE)]:
                found = ((key, records.get(key)) for key in some)
                checksums = checksums.changed({key: value_of(one) for key, one in found})
            self._last = records, checksums
        return checksums


@dataclass(frozen=True, slots=True, eq=False)
class Desired:
    """The shared state at one revision.

    Attributes:
        records: the records by key.
        claims: for each label or hostname, the keys of the records that claim it, the holder first.
            Only contradictory records cause more than one. A label has no dot, a hostname has.
        revision: the last included write, 0 before any.
        bucket: identity of the bucket that the revisions belong to.
        total: see `digest`.
        unreadable: keys of the `Skipped` records.
        newer: the number of apps that a newer version wrote, whose names are unknown.
        contested: the number of names that several apps claim.
        lift: see `generation`.
        rollouts: the id and the number of each piece of a rollout.
        listed: the keys of the few records that writes look for, so that none walks all records.
            These are secrets, rules that may name one, parts of rules, gateways apart,
            catalogues, enrollment tokens, inventories, drains, and tenants' apps with unproven
            hostnames.
        deployed: for each app that serves a deployment, the number of catalogs that name it.
    """

    records: PersistentMap[str, Stored | Skipped] = field(default_factory=PersistentMap)
    claims: PersistentMap[str, str | tuple[str, ...]] = field(default_factory=PersistentMap)
    revision: int = 0
    bucket: str = ""
    total: int = 0
    unreadable: frozenset[str] = frozenset()
    newer: int = 0
    contested: int = 0
    lift: int = field(default=0, kw_only=True)
    rollouts: frozenset[tuple[str, int]] = field(default=frozenset(), kw_only=True)
    listed: PersistentMap[str, None] = field(default_factory=PersistentMap, kw_only=True)
    deployed: PersistentMap[str, int] = field(default_factory=PersistentMap, kw_only=True)
    summed: _LastSummed = field(default_factory=_LastSummed, kw_only=True, repr=False)

    @property
    def generation(self) -> int:
        """The number of the last change. A restored backup lowers the revision, but not this."""
        return self.revision + self.lift

    def after(self, change: StateChange) -> "tuple[Desired, StateDifference]":
        """Return the state with a change, and its difference. The generation stays the same."""
        draft, revision = Draft(self), self.revision + 1
        for key, record in change.items():
            draft.keep(key, None if record is None else unstored(key, record, revision))
        return draft.done(self.revision, self.bucket)

    def record(self, key: str) -> Record | None:
        """Return the readable record under a key, or None."""
        return _record(self.records.get(key))

    def differing(self, change: StateChange) -> dict[str, Record | None]:
        """Return a change without the records that are already as it wants them."""
        return {
            key: record
            for key, record in change.items()
            if (key in self.records if record is None else self.record(key) != record)
        }

    @property
    def checksums(self) -> Checksums:
        """The checksums of the records (16.5), at the cost of what changed since the last use.

        Use it in a thread: the first time takes seconds for 100,000 records.
        """
        return self.summed.of(self.records)

    @property
    def version(self) -> str:
        """24 hex digits that are equal for equal records. See `checksums` for the cost."""
        return self.checksums.version

    @property
    def digest(self) -> str:
        """32 hex digits that are equal if the same records are in force at the same revisions."""
        return f"{self.total:0{2 * _DIGEST_BYTES}x}"

    @property
    def skipped(self) -> int:
        """The number of records that this version cannot read."""
        return len(self.unreadable)

    def app(self, app_id: str) -> App | None:
        """Return a registered app, or None."""
        stored = self.stored(app_key(app_id))
        return None if stored is None or not isinstance(stored.record, App) else stored.record

    def tenant_of(self, app_id: str) -> str | None:
        """Return the tenant of an app, or None if it is not registered."""
        app = self.app(app_id)
        return None if app is None else app.belongs_to

    def is_catalog_only(self, app_id: str) -> bool:
        """Return whether an app is closed because it serves a deployment (contract 13.14)."""
        if app_id not in self.deployed:
            return False
        app = self.app(app_id)
        return app is None or app.follows_catalogs

    def is_internal(self, app_id: str) -> bool:
        """Return whether an app is internal, by its own record or because of a catalog."""
        app = self.app(app_id)
        declared = app is not None and app.terms is not None and app.terms.internal
        return declared or self.is_catalog_only(app_id)

    def is_closed(self, app_id: str) -> bool:
        """Return whether an app is internal or requires a credential."""
        app = self.app(app_id)
        declared = app is not None and app.terms is not None and app.terms.closed
        return declared or self.is_catalog_only(app_id)

    def is_tenant_suspended(self, tenant: str) -> bool:
        """Return whether the operator has suspended a tenant (contract 16.16)."""
        return _is_suspended_tenant(self.record(tenant_key(tenant)))

    def stored(self, key: str) -> Stored | None:
        """Return the record in force under a key (`records.app_key`, `records.enrolment_key`), or
        None.
        """
        found = self.records.get(key)
        return found if isinstance(found, Stored) else None

    def holder(self, name: str) -> str | None:
        """Return the app that has a label or a hostname, or None."""
        key = _first(self.claims.get(name))
        return None if key is None else app_of_claim(key)

    def server(self, hostname: str) -> str | None:
        """Return the app that gets the requests for a hostname or custom domain, or None."""
        key = _first(self.claims.get(hostname))
        record = None if key is None else self.record(key)
        if key is None or (isinstance(record, App) and self._yields(record, hostname)):
            return self.holder(wildcard_of(hostname))
        return app_of_claim(key)

    def _yields(self, app: App, hostname: str) -> bool:
        """Return whether a tenant's unproven hostname yields to another's proven wildcard."""
        if app.belongs_to == DEFAULT_TENANT:
            return False
        holder = self.holder(wildcard_of(hostname))
        return holder is not None and self.tenant_of(holder) != app.belongs_to

    def claimants(self, name: str) -> tuple[str, ...]:
        """Return the keys of the records that claim a name, the holder's first."""
        return _all(self.claims.get(name))

    def claim(self, domain: str, app_id: str) -> DomainClaim | None:
        """Return the claim of an app to a domain, or None."""
        stored = self.stored(domain_key(domain, app_id))
        return (
            None if stored is None or not isinstance(stored.record, DomainClaim) else stored.record
        )

    def names(self, app: App) -> tuple[str | None, tuple[str, ...]]:
        """Return the label and the hostnames that belong to an app.

        Names that others hold, or that another tenant's wildcard covers, are omitted.
        """
        label, key = app.served_label, app_key(app.app_id)
        if label is not None and _first(self.claims.get(label)) != key:
            label = None
        held = (name for name in app.hostnames if _first(self.claims.get(name)) == key)
        return label, tuple(name for name in held if not self._yields(app, name))

    def api_key(self, key_id: str) -> ApiKey | None:
        """Return an API key, or None."""
        stored = self.stored(key_key(key_id))
        return None if stored is None or not isinstance(stored.record, ApiKey) else stored.record

    def rules(self, app_id: str) -> bytes | None:
        """Return the rules of an app as JSON, or None without any.

        They are empty if this version cannot read them. Requests may not pass then.
        """
        found = self.records.get(rules_key(app_id))
        if found is None:
            return None
        head = _record(found)
        if not isinstance(head, RulesHead):
            return b""
        parts = [self.stored(rules_part_key(app_id, name)) for name in head.parts]
        pieces = [
            part.record.content
            for part in parts
            if part is not None and isinstance(part.record, RulesPart)
        ]
        return head.content + b"".join(pieces) if len(pieces) == len(parts) else b""

    def secret_keys(self, app_id: str) -> dict[str, str]:
        """Return the keys of the secrets that the rules of an app name, by their names."""
        names = secrets_in(self.rules(app_id))
        tenant = self.tenant_of(app_id) if names else None
        if tenant is None and app_id != PLATFORM:
            return {}
        return {name: secret_key(tenant, name) for name in names}

    def secrets(self, app_id: str) -> tuple[Secret, ...]:
        """Return those of these secrets that are there."""
        found = map(self.record, self.secret_keys(app_id).values())
        return tuple(secret for secret in found if isinstance(secret, Secret))

    def using(self, secret_keys: Set[str]) -> Iterator[str]:
        """Yield the apps whose rules name one of some secrets."""
        for app_id in (ruled_app(key) for key in self.listed if key.startswith(RULES)):
            if app_id is not None and not secret_keys.isdisjoint(self.secret_keys(app_id).values()):
                yield app_id

    def update(self, app_id: str) -> AppUpdate | DomainUpdate | PlatformUpdate | None:
        """Return the update of an app or a domain for the routing table, or None if it is not
        registered.
        """
        if app_id == PLATFORM:
            return PlatformUpdate(self.rules(PLATFORM), self.secrets(PLATFORM))
        if (domain := domain_of(app_id)) is not None:
            key = _first(self.claims.get(domain))
            has = key is not None and key.startswith(_DOMAIN_KEYS)
            return DomainUpdate(domain, app_of_claim(key)) if key is not None and has else None
        app = self.app(app_id)
        if app is None:
            return self._unreadable(app_id) or self._implicit(app_id)
        label, hostnames = self.names(app)
        exact = tuple(name.encode() for name in hostnames)
        served = None if label is None else label.encode()
        rules, tenant = self.rules(app_id), app.tenant or ""
        secrets = self.secrets(app_id) if rules else ()
        policy = _catalog_only_policy(app) if self.is_catalog_only(app_id) else app.policy
        if self.is_tenant_suspended(app.belongs_to):
            policy = replace(policy, state=AppState.SUSPENDED)
        if rules and app.belongs_to != DEFAULT_TENANT:
            granted = _networks_in(self.record(tenant_key(tenant)))
            policy = replace(policy, networks=tuple(map(ip_network, granted)))
        return AppUpdate(
            app_id,
            label=served,
            hostnames=exact,
            policy=policy,
            rules=rules,
            tenant=tenant,
            secrets=secrets,
        )

    def _implicit(self, app_id: str) -> AppUpdate | None:
        """Return the update that closes a deployed app without a record, or None."""
        if app_id not in self.deployed:
            return None
        return AppUpdate(
            app_id,
            label=None,
            hostnames=(),
            policy=_catalog_only_policy(App(app_id)),
            implicit=True,
        )

    def _unreadable(self, app_id: str) -> AppUpdate | None:
        """Return the update of an app whose record cannot be read, or None without a record.

        It is not as if it was not there: the app may be for few (14.3).
        """
        found = self.records.get(app_key(app_id))
        if not isinstance(found, Skipped):
            return None
        label, hostnames = names_in(app_id, found.value)
        free = tuple(name.encode() for name in hostnames if self.claims.get(name) is None)
        served = label.encode() if label is not None and self.claims.get(label) is None else None
        return AppUpdate(app_id, served, free, UNREADABLE_POLICY)

    def all_of(self, kind: type[R]) -> Iterator[R]:
        """Yield all records of a class, such as `App`, in arbitrary order; O(n)."""
        for stored in self.records.values():
            if isinstance(stored, Stored) and isinstance(stored.record, kind):
                yield stored.record

    def drains(self) -> list[HostDrain]:
        """Return the drained hosts of all clusters."""
        records = (self.record(key) for key in self.listed if key.startswith(DRAINS))
        return [record for record in records if isinstance(record, HostDrain)]

    def whole(self) -> StateDifference:
        """Return the difference to an empty state; O(n)."""
        domains = [
            (key, stored.record)
            for key, stored in self.records.items()
            if isinstance(stored, Stored) and isinstance(stored.record, DomainClaim)
        ]
        return StateDifference(
            apps=frozenset(
                (
                    *(app.app_id for app in self.all_of(App)),
                    *self.deployed,
                    *(app for app in map(app_of_key, self.unreadable) if app is not None),
                    *(domain_id(name) for _, record in domains for name in claims_of(record)),
                    *((PLATFORM,) if self.records.get(rules_key(PLATFORM)) is not None else ()),
                )
            ),
            enrolments=True,
            zones=frozenset(
                origin
                for origin in (
                    *(head.origin for head in self.all_of(ZoneHead)),
                    *map(origin_of_key, self.unreadable),
                )
                if origin is not None
            ),
            domains=frozenset(key for key, _ in domains),
            keys=frozenset(key.key_id for key in self.all_of(ApiKey)),
            probers=frozenset(prober_key(p.cluster, p.gateway) for p in self.all_of(DomainProber)),
            rollouts=bool(self.rollouts),
            drains=bool(self.drains()),
        )


class FullSync:
    """One read of the whole bucket. Single changes may arrive meanwhile.

    Attributes:
        floor: last revision before the read. A record that is missing and not newer was deleted.
        replace: the bucket is another one, so old revisions have no meaning.
        rewound: the bucket is the same, but has lost writes, as after a restore.
    """

    __slots__ = ("bucket", "deleted", "floor", "replace", "rewound", "seen")

    def __init__(self, bucket: str, floor: int, *, replace: bool) -> None:
        self.bucket = bucket
        self.floor = floor
        self.replace = replace
        self.rewound = False
        self.seen: set[str] = set()
        self.deleted: dict[str, int] = {}

    def missed(self, key: str, stored: Stored | Skipped) -> bool:
        """Return whether a record was deleted, at the end of the read."""
        return key not in self.seen and (self.replace or stored.revision <= self.floor)


class Draft:
    """Builds the next `Desired` in any number of steps."""

    def __init__(self, base: Desired) -> None:
        self._base = base
        self._records: MapBuilder[str, Stored | Skipped] = base.records.edit()
        self._claims: MapBuilder[str, str | tuple[str, ...]] = base.claims.edit()
        self._listed = base.listed.edit()
        self._deployed = base.deployed.edit()
        self._total = base.total
        self._newer = base.newer
        self._unreadable: set[str] | frozenset[str] = base.unreadable
        self._contested = base.contested
        self._apps: set[str] = set()
        self._enrolments = False
        self._drains = False
        self._zones: set[bytes] = set()
        self._domains: set[str] = set()
        self._probers: set[str] = set()
        self._keys: set[str] = set()
        self._rollouts = base.rollouts
        self._secrets: set[str] = set()
        self._changed_tenants: set[str] = set()  # keys of those whose apps are served differently
        self._wildcards: set[str] = set()
        self._moved: set[str] = set()
        self._written: dict[int, list[str]] = {}
        self.revision = base.revision
        self.lift = base.lift

    def take(
        self, entry: KeyValueEntry, sweep: FullSync | None = None, *, swept: bool = False
    ) -> bool:
        """Apply an entry of the bucket. Return False if it is known or outdated.

        `sweep` is the present read of the whole bucket. `swept`: the entry comes from it.
        """
        key, revision = entry.key, entry.revision
        anew = False
        if sweep is not None:
            anew = sweep.replace and key not in sweep.seen
            sweep.seen.add(key)
            if revision < sweep.deleted.get(key, 0):
                return False
            if entry.value is None:
                sweep.deleted[key] = revision
        old = self._records.get(key)
        if old is not None and old.revision == revision and old.time == entry.time:
            return False
        if old is not None and not anew and revision <= old.revision:
            if sweep is not None and swept and not sweep.replace and old.revision <= sweep.floor:
                sweep.rewound = True
            return False
        self._put(key, old, None if entry.value is None else _read(entry))
        replacing = sweep is not None and sweep.replace
        self._written.setdefault(0 if replacing else entry.commit or revision, []).append(key)
        return True

    def keep(self, key: str, stored: Stored | Skipped | None) -> None:
        """Add a record that is already decoded. None removes it."""
        self._written.setdefault(0, []).append(key)
        self._put(key, self._records.get(key), stored)

    def forget(self, key: str, sweep: FullSync) -> None:
        """Remove a record that the full read did not find, unless it was written since."""
        old = self._records.get(key)
        if old is not None and sweep.missed(key, old):
            self.keep(key, None)

    @property
    def replaced(self) -> list[object]:
        """The old parts that the next state does not share; see `MapBuilder`."""
        return [*self._records.replaced, *self._claims.replaced]

    def done(self, revision: int, bucket: str) -> tuple[Desired, StateDifference]:
        """Return the next state and its difference to the old one.

        Do not use the draft after that.
        """
        desired = Desired(
            records=self._records.done(),
            claims=self._claims.done(),
            revision=revision,
            bucket=bucket,
            total=self._total,
            unreadable=frozenset(self._unreadable),
            newer=self._newer,
            contested=self._contested,
            lift=self.lift,
            rollouts=self._rollouts,
            listed=self._listed.done(),
            deployed=self._deployed.done(),
            summed=self._base.summed,
        )
        if self._secrets:
            self._apps.update(desired.using(self._secrets))
        if self._changed_tenants:
            # O(n), but only the operator can suspend a tenant or change its networks.
            self._apps.update(
                app.app_id
                for app in desired.all_of(App)
                if tenant_key(app.belongs_to) in self._changed_tenants
            )
        if self._wildcards or self._moved:
            self._apps.update(self._below_changed_wildcards(desired))
        return desired, StateDifference(
            apps=frozenset(self._apps),
            enrolments=self._enrolments,
            zones=frozenset(self._zones),
            domains=frozenset(self._domains),
            keys=frozenset(self._keys),
            probers=frozenset(self._probers),
            written=self._written,
            rollouts=self._rollouts is not self._base.rollouts,
            drains=self._drains,
        )

    def _below_changed_wildcards(self, desired: Desired) -> Iterator[str]:
        """Yield the apps with a hostname below a wildcard that has changed its app or tenant."""
        for key in desired.listed:
            app = desired.record(key)
            if isinstance(app, App) and any(
                wildcard in self._wildcards or desired.holder(wildcard) in self._moved
                for wildcard in map(wildcard_of, app.hostnames)
            ):
                yield app.app_id

    # ---- what was read already ----

    def stored(self, key: str) -> Stored | Skipped | None:
        """Return the present record under a key."""
        return self._records.get(key)

    def claimants(self, name: str) -> tuple[str, ...]:
        """Return the keys of the records that claim a name, the holder's first."""
        return _all(self._claims.get(name))

    def _put(self, key: str, old: Stored | Skipped | None, new: Stored | Skipped | None) -> None:
        if old is not None:
            self._total = (self._total - old.mark) % _MODULUS
        if new is None:
            self._records.drop(key)
        else:
            self._records.put(key, new)
            self._total = (self._total + new.mark) % _MODULUS
        for stored, sign in ((old, -1), (new, 1)):
            if isinstance(stored, Skipped):
                self._newer += sign * (stored.newer and key.startswith(_CLAIMING))
        if isinstance(old, Skipped) or isinstance(new, Skipped):
            # Few, as a rule: so they are copied once for each Desired in which one is otherwise.
            if isinstance(self._unreadable, frozenset):
                self._unreadable = set(self._unreadable)
            (self._unreadable.add if isinstance(new, Skipped) else self._unreadable.discard)(key)
            if (origin := origin_of_key(key)) is not None:
                self._zones.add(origin)
            if (app_id := ruled_app(key) or app_of_key(key)) is not None:
                self._apps.add(app_id)
        before, after = _record(old), _record(new)
        if _networks_in(before) != _networks_in(after):
            self._changed_tenants.add(key)
        if _is_suspended_tenant(before) != _is_suspended_tenant(after):
            self._changed_tenants.add(key)
        self._count_deployments(stored_deployments(key, old), stored_deployments(key, new))
        if _is_listed(after):
            self._listed.put(key, None)
        else:
            self._listed.drop(key)
        for record in (before, after):
            if isinstance(record, App):
                self._apps.add(record.app_id)
            elif isinstance(record, Enrolment | EnrolmentToken):
                self._enrolments = True
            elif isinstance(record, DomainClaim):
                self._domains.add(key)
            elif isinstance(record, DomainProber):
                self._probers.add(key)
            elif isinstance(record, HostDrain):
                self._drains = True
            elif isinstance(record, ApiKey):
                self._keys.add(record.key_id)
            elif isinstance(record, RolloutPiece):
                piece = {(record.rollout_id, record.number)}
                self._rollouts = self._rollouts - piece if after is None else self._rollouts | piece
            elif isinstance(record, Secret):
                self._secrets.add(key)
            elif isinstance(record, RulesHead):
                self._apps.add(record.app_id)
            elif isinstance(record, RulesPart):
                # Mostly its head is yet to come, or has gone.
                head = _record(self._records.get(rules_key(record.app_id)))
                if isinstance(head, RulesHead) and record.name in head.parts:
                    self._apps.add(record.app_id)
            elif isinstance(record, ZoneHead | ZonePart):
                self._zones.add(record.origin)
        had, has = claims_of(before), claims_of(after)
        if key.startswith(_DOMAIN_KEYS):
            self._apps.update(map(domain_id, (*had, *has)))
            self._wildcards.update(name for name in {*had} ^ {*has} if name.startswith(WILDCARD))
        elif isinstance(before, App) and isinstance(after, App) and before.tenant != after.tenant:
            self._moved.add(after.app_id)
        for name in set(had).difference(has) if had else ():
            self._claim(name, key, holds=False)
        for name in self._claims.put_new(has, key):
            self._claim(name, key, holds=True)

    def _count_deployments(self, before: frozenset[str], after: frozenset[str]) -> None:
        """Apply the change of one catalog to `Desired.deployed`."""
        for app_id in before ^ after:
            old = self._deployed.get(app_id) or 0
            new = old + 1 if app_id in after else old - 1
            if new:
                self._deployed.put(app_id, new)
            else:
                self._deployed.drop(app_id)
            if not old or not new:
                self._apps.add(app_id)

    def _claim(self, name: str, key: str, *, holds: bool) -> None:
        """Add or remove a claim to a name that is claimed already."""
        now = self._claims.get(name)
        if now == key:
            if not holds:
                self._claims.drop(name)
            return
        before = _all(now)
        claimants = {*before, key} if holds else {*before} - {key}
        after = sorted(claimants, key=self._seniority)
        self._contested += (len(after) > 1) - (len(before) > 1)
        self._claims.put(name, after[0] if len(after) == 1 else tuple(after))
        if before[0] != after[0]:
            for holder in (before[0], after[0]):
                domain = holder.startswith(_DOMAIN_KEYS)
                self._apps.add(domain_id(name) if domain else app_of_claim(holder))

    def _seniority(self, key: str) -> tuple[int, str]:
        stored = self._records.get(key)
        return (0 if stored is None else stored.revision), key


def deployments_of(record: Record | None) -> frozenset[str]:
    """Return the other apps that a catalog sends calls to. It is empty for any other record."""
    if not isinstance(record, App) or record.terms is None or record.terms.catalogue is None:
        return _NO_APPS
    models = record.terms.catalogue.models.values()
    return frozenset(one.app_id for some in models for one in some) - {record.app_id}


def stored_deployments(key: str, stored: Stored | Skipped | None) -> frozenset[str]:
    """Return `deployments_of` a stored record. An unreadable catalog still closes its apps."""
    if isinstance(stored, Skipped) and (app_id := app_of_key(key)) is not None:
        return deployments_in(stored.value) - {app_id}
    return deployments_of(_record(stored))


def _catalog_only_policy(app: App) -> AppPolicy:
    return replace(app.as_internal().policy, catalog_only=True)


def _is_suspended_tenant(record: Record | None) -> bool:
    return isinstance(record, Tenant) and record.suspended


def _networks_in(record: Record | None) -> tuple[str, ...]:
    return record.networks if isinstance(record, Tenant) else ()


def _is_listed(record: Record | None) -> bool:
    if isinstance(record, ZonePart):
        return record.origin == INVENTORY_ORIGIN
    if isinstance(record, RulesHead):
        return bool(record.parts or secrets_in(record.content))
    if isinstance(record, App):
        if record.hostnames and record.belongs_to != DEFAULT_TENANT:
            return True
        return record.terms is not None and record.terms.catalogue is not None
    return isinstance(record, (Secret, RulesPart, GatewayApart, EnrolmentToken, HostDrain))


def _read(entry: KeyValueEntry) -> Stored | Skipped:
    assert entry.value is not None
    mark = mark_of(entry.key, entry.revision, entry.value)
    try:
        record = decode(entry.key, entry.value)
    except Unreadable as error:
        return Skipped(entry.value, str(error), error.newer, entry.revision, entry.time, mark)
    return Stored(record, entry.revision, entry.time, mark)


def unstored(key: str, record: Record, revision: int) -> Stored:
    """Return a record as if it was written at a revision."""
    return Stored(record, revision, 0.0, mark_of(key, revision, encode(record)))


def mark_of(key: str, revision: int, value: bytes) -> int:
    """Return the contribution of a record to the digest."""
    text = b"%b\0%d\0%b" % (key.encode(), revision, value)
    return int.from_bytes(blake2b(text, digest_size=_DIGEST_BYTES).digest(), "big")


def claims_of(record: Record | None) -> tuple[str, ...]:
    """Return the unique names that a record claims."""
    return record.claims if isinstance(record, App | DomainClaim) else ()


def app_of_claim(key: str) -> str:
    """Return the app of a record that claims names. It is the last part of the key, in hex."""
    return bytes.fromhex(key.rpartition(".")[2]).decode()


def _record(stored: Stored | Skipped | None) -> Record | None:
    return stored.record if isinstance(stored, Stored) else None


def _first(claim: str | tuple[str, ...] | None) -> str | None:
    return claim[0] if isinstance(claim, tuple) else claim


def _all(claim: str | tuple[str, ...] | None) -> tuple[str, ...]:
    if claim is None:
        return ()
    return claim if isinstance(claim, tuple) else (claim,)
