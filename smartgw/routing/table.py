"""Builds the next `Snapshot` of the routing table.

The cost of a change depends on the size of the change, not the size of the table. Hostnames come
from the app's record, never from an announcement.

A host change that affects many apps takes several steps. Removals take effect in the first snapshot
(`Snapshot.changing`), and additions follow incrementally. Small changes overtake large ones, so
that hosts with many apps do not delay other hosts.
"""

from bisect import bisect_left
from collections import OrderedDict
from collections.abc import Collection, Iterable
from dataclasses import dataclass, replace
from typing import Final

from smartgw.base.permissions import DEFAULT_TENANT
from smartgw.base.persistent_map import PersistentMap
from smartgw.base.reserved_names import Reserved
from smartgw.base.secrets import Secret
from smartgw.routing.app_config import AppConfig, AppState
from smartgw.routing.grants import EVERY_APP, HostGrant, host_grant
from smartgw.routing.snapshot import (
    ORPHAN_PREFIX,
    PAUSED,
    HostEntry,
    HostGroups,
    HostPlacement,
    Snapshot,
    VirtualHost,
    group_hosts,
)
from smartgw.telemetry.sharded_dict import ShardedDict
from smartgw_hosts.protocol.enrollment import allows
from smartgw_hosts.protocol.identity import PublicKey

APPS_PER_STEP: Final = 64
"""Maximum number of virtual hosts built per snapshot, which takes about a millisecond."""
_NONE_DIVERTED: Final[PersistentMap[bytes, bytes]] = PersistentMap()
_REMOVED: Final = HostPlacement(None, frozenset())


@dataclass(frozen=True, slots=True)
class HostUpdate:
    """A new or changed host.

    Attributes:
        apps: the apps that the host serves.
        routed: the host gets new requests.
        cut: the host lost its enrollment, so its connections are aborted.
        resolved: known IP addresses of the name in `address`.
        granted: names or patterns of the apps that it may serve. Other requests are aborted.
        drained: the host is healthy, but an operator drained it.
        http2: the host's app speaks HTTP/2.
        version, region: the announced values, which host subset upstreams select by.
        unresponsive: the host reports that its app is frozen, so pending reads move elsewhere.
        deployment: the only model deployment whose calls the host gets, or empty.
        policy: the named policy that an app must have for the host to serve it, or empty.
        boot: identifies the process of a direct host.
        one_spelling: see `HostEntry`.
    """

    host_id: str
    address: str
    key: PublicKey
    apps: tuple[str, ...]
    weight: int
    routed: bool
    cut: bool = False
    resolved: tuple[str, ...] = ()
    granted: tuple[str, ...] = EVERY_APP
    drained: bool = False
    http2: bool = False
    version: str = ""
    region: str = ""
    unresponsive: bool = False
    deployment: str = ""
    policy: str = ""
    boot: int = 0
    one_spelling: bool = False

    def may_serve(self, app_id: str) -> bool:
        """Return whether the host may finish a request for this app."""
        return app_id in self.apps or allows(self.granted, app_id)


@dataclass(frozen=True, slots=True)
class AppUpdate:
    """A registered app.

    Attributes:
        label: the app's label under each base domain, or None.
        hostnames: additional hostnames as keys from `hostname_key`, which are unique across apps.
        config: the routing config.
        tenant: the app's tenant, which is always empty for the default tenant.
        rules: the rules as JSON; None if absent, empty if unreadable.
        secrets: the secrets that the rules refer to, still encrypted.
    """

    app_id: str
    label: bytes | None
    hostnames: tuple[bytes, ...]
    config: AppConfig
    rules: bytes | None = None
    tenant: str = ""
    secrets: tuple[Secret, ...] = ()


@dataclass(frozen=True, slots=True)
class PlatformUpdate:
    """The platform-wide plugins. See `AppUpdate` for the fields."""

    rules: bytes | None
    secrets: tuple[Secret, ...] = ()


@dataclass(frozen=True, slots=True)
class DomainUpdate:
    """A custom domain of an app. `*.` at the start matches one more label.

    If `domain` starts with `ORPHAN_PREFIX`, `app_id` is a tenant instead. With `is_labeled`, it is
    a hostname from a container label, which a join token has allowed and no customer controls.
    """

    domain: str
    app_id: str
    is_labeled: bool = False
    paused: bool = False
    redirect_to: str = ""
    delegated: bool = False


_DOMAIN = "\n"


def domain_id(domain: str) -> str:
    """Return a domain's id for `RoutingTable.register`, distinct from any app id."""
    return _DOMAIN + domain  # no app id has a control character


def domain_of(changed: str) -> str | None:
    """Return the domain of an id from `domain_id`, or None for the id of an app."""
    return changed.removeprefix(_DOMAIN) if changed.startswith(_DOMAIN) else None


class _Draft:
    """A snapshot under construction.

    `former` holds the current registrations of the apps being changed.
    """

    __slots__ = (
        "apps",
        "delegated",
        "diverted",
        "domains",
        "former",
        "hostnames",
        "internal",
        "labels",
        "tenants",
    )

    def __init__(self, snapshot: Snapshot) -> None:
        self.former: dict[str, AppUpdate | None] = {}
        self.labels = snapshot.labels.edit()
        self.hostnames = snapshot.hostnames.edit()
        self.domains = snapshot.domains.edit()
        self.delegated = snapshot.delegated.edit()
        self.diverted = (snapshot.diverted or _NONE_DIVERTED).edit()
        self.apps = snapshot.apps.edit()
        self.tenants = snapshot.tenants.edit()
        self.internal = snapshot.internal.edit()


class RoutingTable:
    """Applies changes to hosts, apps and domains, and returns the next `Snapshot`.

    Only registered apps are served. `replaced` holds the old parts that the current snapshot no
    longer shares; see `MapBuilder`. After a change, call `step` while `behind` is true. `filling`
    is true while the apps of newly routed hosts are missing, so a host that only changes its apps
    cannot keep the table in that state.
    """

    def __init__(self, base_domains: Iterable[str], own_hostnames: Iterable[str]) -> None:
        self._reserved = Reserved()
        self._placed: dict[str, HostPlacement] = {}
        self._waiting: OrderedDict[str, HostPlacement] = OrderedDict()
        self._small: OrderedDict[str, int] = OrderedDict()  # small changes, with their app counts
        self._joining: set[str] = set()  # waiting hosts that get no requests yet
        self._changing: dict[str, HostPlacement] = {}
        self._building: list[str] = []  # the placed hosts to which `_due` belongs
        self._due: list[str] = []
        # Sorted host ids by app. Apps with the same hosts usually share the id tuple and the host
        # entries.
        self._hosts_of: ShardedDict[tuple[str, ...]] = ShardedDict()
        self._serving: dict[tuple[tuple[str, ...], tuple[str | None, ...]], HostGroups] = {}
        self._complete = False
        self._grants: dict[str, HostGrant] = {}
        self._tenant_hosts: set[str] = set()  # hosts with a wildcard for one tenant
        self._registered: dict[str, AppUpdate] = {}
        self._forced_suspended: set[str] = set()
        self._domains: dict[bytes, str] = {}
        self._domains_of: dict[str, set[bytes]] = {}
        self._label_holders: dict[bytes, str] = {}
        self._apps_of_tenant: dict[str, set[str]] = {}
        self._draft: _Draft | None = None
        self.filling = False
        self.replaced: list[object] = []
        self.snapshot = Snapshot()
        self.rename(base_domains, own_hostnames)

    def set_complete(self, complete: bool) -> Snapshot:
        """Set whether all hosts and apps are known."""
        self._complete = complete
        return self.step()

    def entry(self, host_id: str) -> HostEntry | None:
        """Return the entry of a host, or None if it gets no new requests."""
        return (self._waiting.get(host_id) or self._placed.get(host_id, _REMOVED)).entry

    def hosts_of(self, app_id: str, tenant: str) -> tuple[str, ...]:
        """Return the IDs of the hosts of a tenant's app, whether or not they are healthy."""
        hosts = self._hosts_of.shard(app_id).get(app_id, ())
        if not tenant and not self._tenant_hosts:
            return hosts
        owner = tenant or DEFAULT_TENANT
        return tuple(host for host in hosts if self._grants[host].covers(app_id, owner))

    def apply(self, updates: Iterable[HostUpdate], removed: Iterable[str]) -> Snapshot:
        """Apply changed and removed hosts. Return the next Snapshot."""
        behind = self.behind
        for host_id in removed:
            self._queue(host_id, _REMOVED)
        for host in updates:
            entry = None
            if host.routed or host.drained:
                entry = HostEntry(
                    host.host_id,
                    host.address,
                    host.key,
                    host.weight,
                    drained=not host.routed,
                    http2=host.http2,
                    version=host.version.encode(),
                    region=host.region.encode(),
                    deployment=host.deployment,
                    policy=host.policy,
                    boot=host.boot,
                    one_spelling=host.one_spelling,
                )
                old = self.entry(host.host_id)
                if old is not None and _entries_equal(old, entry):
                    entry = old
            self._queue(host.host_id, HostPlacement(entry, frozenset(host.apps), host.granted))
        return self._next(()) if behind else self.step()

    @property
    def behind(self) -> bool:
        """Whether more calls to `step` are needed."""
        return bool(self._due or self._waiting)

    @property
    def host_count(self) -> int:
        """The number of hosts whose apps are in the table."""
        return len(self._placed)

    @property
    def waiting(self) -> int:
        """The number of changed hosts that have not been processed yet."""
        return len(self._waiting)

    def step(self) -> Snapshot:
        """Rebuild up to `APPS_PER_STEP` pending apps and return the next Snapshot."""
        if not self._due:
            self._place_batch()
        apps = self._due[-APPS_PER_STEP:]
        del self._due[-APPS_PER_STEP:]
        if not self._due:
            for host_id in self._building:
                if host_id not in self._waiting:
                    self._changing.pop(host_id, None)
            self._building.clear()
            self.filling = bool(self._joining)
        return self._next(apps)

    def register(self, updates: Iterable[AppUpdate | DomainUpdate], removed: Iterable[str]) -> None:
        """Stage new, changed and removed apps and domains until `publish` is called.

        This lets a large change be split across several calls, with requests served in between.
        """
        if self._draft is None:
            self._draft = _Draft(self.snapshot)
        for app_id in removed:
            if (domain := domain_of(app_id)) is not None:
                self._map_domain(self._draft, domain, app_id=None)
            else:
                self._register(self._draft, app_id, update=None)
        for update in updates:
            if isinstance(update, DomainUpdate):
                self._map_domain(self._draft, update.domain, update.app_id, update.is_labeled)
                if update.delegated:
                    self._draft.delegated.put(update.domain.encode(), update.app_id)
                if update.paused or update.redirect_to:
                    target = PAUSED if update.paused else update.redirect_to.encode()
                    self._draft.diverted.put(update.domain.encode(), target)
            else:
                self._register(self._draft, update.app_id, update)

    def publish(self) -> Snapshot:
        """Return the Snapshot with all changes from `register`."""
        draft, self._draft = self._draft, None
        if draft is None:
            return self.snapshot
        edits = (
            draft.labels,
            draft.hostnames,
            draft.domains,
            draft.delegated,
            draft.diverted,
            draft.apps,
            draft.tenants,
            draft.internal,
        )
        self.replaced = [part for edit in edits for part in edit.replaced]
        return self._commit(draft)

    def registration(self, app_id: str) -> AppUpdate | None:
        """Return the latest update of an app that was passed to `register`, or None."""
        return self._registered.get(app_id)

    def force_suspended(self, app_ids: Collection[str], *, forced: bool) -> Snapshot:
        """Turn forced suspension of apps on or off, immediately overriding their registration."""
        if forced:
            self._forced_suspended.update(app_ids)
        else:
            self._forced_suspended.difference_update(app_ids)
        return self._next(app_ids)

    def is_suspended(self, app_id: str) -> bool:
        """Return whether an app is suspended by its registration or by `force_suspended`."""
        app = self._registered.get(app_id)
        registered = app is not None and app.config.state is AppState.SUSPENDED
        return registered or app_id in self._forced_suspended

    def variant(self, updates: Collection[AppUpdate], removed: Collection[str]) -> Snapshot:
        """Return a preview of the snapshot with a change applied, without modifying the table."""
        draft = _Draft(self.snapshot)
        for app_id in (*removed, *(update.app_id for update in updates)):
            before = self._registered.get(app_id)
            label = None if before is None else before.label
            if label is not None and draft.labels.get(label) == app_id:
                draft.labels.drop(label)
            for hostname in () if before is None else before.hostnames:
                draft.hostnames.drop(hostname)
        for app_id in removed:
            self._build(draft, app_id, registered=None)
        for update in updates:
            self._build(draft, update.app_id, update)
            if update.label is not None and not self._reserved.has_label(update.label.decode()):
                draft.labels.put(update.label, update.app_id)
            for hostname in update.hostnames:
                draft.hostnames.put(hostname, update.app_id)
        return self._to_snapshot(draft)

    def rename(self, base_domains: Iterable[str], own_hostnames: Iterable[str]) -> Snapshot:
        """Change the base domains and the gateway's own hostnames."""
        bases, own = tuple(base_domains), tuple(own_hostnames)
        before, self._reserved = self._reserved, Reserved.of(bases, own)
        self.snapshot = replace(
            self.snapshot,
            bases=frozenset(base.encode() for base in bases),
            own=frozenset(name.encode() for name in own),
        )
        current = _Draft(self.snapshot)
        for label in before.labels ^ self._reserved.labels:
            for draft in (current, self._draft):
                if draft is not None:
                    self._label(draft, label.encode())
        return self._commit(current)

    def _queue(self, host_id: str, placement: HostPlacement) -> None:
        """Queue a host's latest change. A host that is already queued keeps its position."""
        before = self._placed.get(host_id, _REMOVED)
        self._waiting[host_id] = placement
        if (apps := len(_affected_apps(before, placement))) <= APPS_PER_STEP:
            self._small[host_id] = apps
        else:
            self._small.pop(host_id, None)
        if host_id in self._changing or before.entry is not None:
            self._changing[host_id] = placement
        if before.entry is None and placement.entry is not None:
            self._joining.add(host_id)
            self.filling = True

    def _place_batch(self) -> None:
        """Process one step's worth of small changes, plus the oldest queued change."""
        changed: set[str] = set()
        size = 0
        while self._small and size < APPS_PER_STEP:
            host_id, apps = self._small.popitem(last=False)
            changed |= self._place(host_id)
            size += max(1, apps)
        if self._waiting:
            self._due += self._place(next(iter(self._waiting))) - changed
        self._due += changed

    def _place(self, host_id: str) -> frozenset[str]:
        """Update the apps of a waiting host. Return the apps whose virtual host changes."""
        before, after = self._placed.get(host_id, _REMOVED), self._waiting.pop(host_id)
        self._small.pop(host_id, None)
        self._joining.discard(host_id)
        self._building.append(host_id)
        updated: dict[int, tuple[str, ...]] = {}
        for app in before.apps ^ after.apps:
            shard = self._hosts_of.shard(app)
            old = shard.get(app, ())
            hosts = updated.get(id(old))
            if hosts is None:
                hosts = updated[id(old)] = _toggled(old, host_id)
            if hosts:
                shard[app] = hosts
            else:
                del shard[app]
        self._tenant_hosts.discard(host_id)
        if after.entry is None and not after.apps:
            self._grants.pop(host_id, None)
            self._placed.pop(host_id, None)
        else:
            self._placed[host_id] = after
            self._grants[host_id] = host_grant(after.granted)
            if self._grants[host_id].names_tenant:
                self._tenant_hosts.add(host_id)
        self._serving.clear()
        return _affected_apps(before, after)

    def _register(self, draft: _Draft, app_id: str, update: AppUpdate | None) -> None:
        before = self._registered.get(app_id)
        draft.former.setdefault(app_id, before)
        if update is None:
            self._registered.pop(app_id, None)
        else:
            self._registered[app_id] = update
        old_tenant = "" if before is None else before.tenant
        tenant = "" if update is None else update.tenant
        if old_tenant != tenant:
            self._move(draft, app_id, old_tenant, tenant)
        self.snapshot.parents.tenant_labels += _has_tenant_label(update) - _has_tenant_label(before)
        labels: set[bytes] = set()
        old_hostnames = () if before is None else before.hostnames
        new_hostnames = () if update is None else update.hostnames
        if old_hostnames != new_hostnames or old_tenant != tenant:
            domains = self._domains_of.get(app_id, ()) if old_tenant != tenant else ()
            self.snapshot.parents.add(tenant, (*new_hostnames, *domains))
            self.snapshot.parents.remove(old_tenant, (*old_hostnames, *domains))
        if old_hostnames != new_hostnames:
            retained = frozenset(new_hostnames)
            for hostname in old_hostnames:
                # Leave the hostname alone if another app has already claimed it.
                if hostname not in retained and draft.hostnames.get(hostname) == app_id:
                    draft.hostnames.drop(hostname)
            for hostname in new_hostnames:
                draft.hostnames.put(hostname, app_id)
        if before is not None and before.label is not None:
            labels.add(before.label)
            if self._label_holders.get(before.label) == app_id:
                del self._label_holders[before.label]
        if update is not None and update.label is not None:
            labels.add(update.label)
            self._label_holders[update.label] = app_id
        for label in labels:
            self._label(draft, label)
        self._rebuild(draft, app_id)

    def _move(self, draft: _Draft, app_id: str, old_tenant: str, tenant: str) -> None:
        """Move an app to another tenant. Either may be empty."""
        if old_tenant:
            self._apps_of_tenant[old_tenant].discard(app_id)
        if tenant:
            self._apps_of_tenant.setdefault(tenant, set()).add(app_id)
        for changed in filter(None, (old_tenant, tenant)):
            apps = self._apps_of_tenant[changed]
            if len(apps) == 1:
                draft.tenants.put(changed, next(iter(apps)))
            else:
                draft.tenants.drop(changed)
            if not apps:
                del self._apps_of_tenant[changed]

    def _map_domain(
        self, draft: _Draft, domain: str, app_id: str | None, is_labeled: bool = False
    ) -> None:
        hostname = domain.encode()
        if hostname.startswith(ORPHAN_PREFIX):
            if app_id is None:
                draft.hostnames.drop(hostname)
            else:
                draft.hostnames.put(hostname, app_id)
            return
        draft.domains.drop(hostname)
        draft.delegated.drop(hostname)
        draft.diverted.drop(hostname)
        before = self._domains.pop(hostname, None)
        if before is not None:
            self.snapshot.parents.remove(self._tenant_of(before), (hostname,))
            self._domains_of[before].remove(hostname)
            if not self._domains_of[before]:
                del self._domains_of[before]
        if app_id is not None:
            self.snapshot.parents.add(self._tenant_of(app_id), (hostname,))
            self._domains_of.setdefault(app_id, set()).add(hostname)
            self._domains[hostname] = app_id
            if not is_labeled:
                draft.domains.put(hostname, app_id)
            draft.hostnames.put(hostname, app_id)
        elif before is not None and draft.hostnames.get(hostname) == before:
            draft.hostnames.drop(hostname)

    def _tenant_of(self, app_id: str) -> str:
        registered = self._registered.get(app_id)
        return "" if registered is None else registered.tenant

    def _next(self, apps: Iterable[str]) -> Snapshot:
        """Return the Snapshot after a change of these apps."""
        current, staged = _Draft(self.snapshot), self._draft
        for app_id in apps:
            self._rebuild(current, app_id)
            if staged is not None:
                self._rebuild(staged, app_id)
        return self._commit(current)

    def _commit(self, draft: _Draft) -> Snapshot:
        self.snapshot = self._to_snapshot(draft)
        return self.snapshot

    def _to_snapshot(self, draft: _Draft) -> Snapshot:
        before = self.snapshot
        apps = draft.apps.done()
        internal = draft.internal.done()
        return Snapshot(
            labels=draft.labels.done(),
            hostnames=draft.hostnames.done(),
            domains=draft.domains.done(),
            delegated=draft.delegated.done(),
            diverted=draft.diverted.done() or None,
            apps=apps,
            bases=before.bases,
            own=before.own,
            complete=self._complete and (before.complete or not self.filling),
            tenants=draft.tenants.done(),
            internal=internal,
            changing=self._changing.copy(),
            multi_tenant=self._is_multi_tenant(len(apps) + len(internal)),
            parents=before.parents,
        )

    def _is_multi_tenant(self, app_count: int) -> bool:
        if len(self._apps_of_tenant) != 1:
            return bool(self._apps_of_tenant)
        tenant = next(iter(self._apps_of_tenant))
        # Apps without a tenant belong to the default one.
        return tenant != DEFAULT_TENANT and len(self._apps_of_tenant[tenant]) < app_count

    def _label(self, draft: _Draft, label: bytes) -> None:
        """Assign a label to the app that registered it."""
        holder = self._label_holders.get(label)
        if holder is None or self._reserved.has_label(label.decode()):
            draft.labels.drop(label)
        elif draft.labels.get(label) != holder:
            draft.labels.put(label, holder)

    def _rebuild(self, draft: _Draft, app_id: str) -> None:
        registered = self._registered.get(app_id)
        staged = self._draft
        if staged is not None and staged is not draft:
            # A host change must not publish part of a staged registration change.
            registered = staged.former.get(app_id, registered)
        self._build(draft, app_id, registered)

    def _build(self, draft: _Draft, app_id: str, registered: AppUpdate | None) -> None:
        if registered is None:
            draft.apps.drop(app_id)
            draft.internal.drop(app_id)
            return
        config, tenant = registered.config, registered.tenant
        # Decided here, so that an app's owner, policy and hosts change in the same snapshot.
        hosts = self.hosts_of(app_id, tenant)
        accepted = ("", config.named_policy, *config.overridden_policies)
        serving = self._serving.get((hosts, accepted))
        if serving is None:
            found = [self._placed[host_id].entry for host_id in hosts]
            usable = [host for host in found if host and host.policy in accepted]
            serving = self._serving[hosts, accepted] = group_hosts(usable)
        entries, shares, drained, dedicated = serving
        name = registered.label or _first_exact(registered.hostnames)
        if app_id in self._forced_suspended:
            config = replace(config, state=AppState.SUSPENDED)
        vhost = VirtualHost(app_id, entries, shares, config, drained, name, tenant, dedicated)
        internal = config.access is not None and config.access.internal
        (draft.internal if internal else draft.apps).put(app_id, vhost)
        (draft.apps if internal else draft.internal).drop(app_id)


def _first_exact(keys: Iterable[bytes]) -> bytes:
    """Return the first hostname that is not a wildcard, or empty if there is none."""
    return next((key.partition(b"@")[0] for key in keys if key[:1] not in b".*"), b"")


def _has_tenant_label(app: AppUpdate | None) -> bool:
    return app is not None and app.label is not None and app.tenant not in ("", DEFAULT_TENANT)


def _affected_apps(before: HostPlacement, after: HostPlacement) -> frozenset[str]:
    """Return the apps whose virtual hosts are affected by a host change."""
    is_same = after.entry is before.entry and after.granted == before.granted
    return before.apps ^ after.apps if is_same else before.apps | after.apps


def _toggled(hosts: tuple[str, ...], host_id: str) -> tuple[str, ...]:
    """Add `host_id` to the sorted ids, or remove it if it is already present."""
    index = bisect_left(hosts, host_id)
    if hosts[index : index + 1] == (host_id,):
        return hosts[:index] + hosts[index + 1 :]
    return (*hosts[:index], host_id, *hosts[index:])


def _entries_equal(entry: HostEntry, other: HostEntry) -> bool:
    return _entry_fields(entry) == _entry_fields(other)


def _entry_fields(host: HostEntry) -> tuple[object, ...]:
    return (
        host.address,
        host.key,
        host.weight,
        host.drained,
        host.http2,
        host.version,
        host.region,
        host.deployment,
        host.policy,
        host.one_spelling,
        host.boot,
    )
