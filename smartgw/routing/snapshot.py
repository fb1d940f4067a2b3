"""The immutable routing table that a request uses.

`table.py` builds the next one.
"""

import hashlib
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace
from itertools import accumulate
from typing import Final

from smartgw.base.hostnames import hostname_of
from smartgw.base.lifetime import Lifetime
from smartgw.base.permissions import DEFAULT_TENANT
from smartgw.base.persistent_map import PersistentMap
from smartgw.routing.app_config import DEFAULT_CONFIG, AppConfig
from smartgw.routing.cookie_domains import ParentDomains
from smartgw.routing.rules.document import HostSubset, UpstreamUrl, UrlUpstream
from smartgw.routing.rules.egress import Networks
from smartgw_hosts.protocol.identity import PublicKey
from smartgw_hosts.protocol.ids import is_dns_label

BALANCED: Final = 0
STICKY: Final = 1
_MAX_CACHED_UPSTREAMS: Final = 1_024
_MAX_CACHED_LOOKUPS: Final = 1_024

# No slots=True, because mypyc does not support it and adds slots to native classes anyway.


@dataclass(frozen=True, eq=False)
class HostEntry:
    """A healthy host in the routing table.

    A changed host gets a new entry, and entries compare by identity.

    Attributes:
        host_id, address, key: the host's identity, verified on each connection.
        weight: share of traffic, 1 to 1000.
        drained: the host only gets requests from callers pinned to it by a cookie.
        http2: the host's app speaks HTTP/2.
        version, region: the values that the host announces.
        deployment: the only model deployment or `path_group` that the host serves, or empty.
        url, urls: for a URL upstream, the URL and its upstream. `address` is then a unique
            key for the entry.
        networks: the networks that `url` may reach; see `AppConfig`.
        tenant: the tenant whose rules contain `url`.
        policy: the named policy that every request to the host must have passed, or empty.
        boot: identifies the process of a direct host. A connection to an earlier process at the
            same address may lead to an earlier version of the app.
        one_spelling: the host has said that it never removes `/v1` from a path.
    """

    host_id: str
    address: str
    key: PublicKey | None
    weight: int
    drained: bool = False
    http2: bool = False
    version: bytes = b""
    region: bytes = b""
    url: UpstreamUrl | None = None
    urls: UrlUpstream | None = None
    networks: Networks | None = None
    tenant: str = ""
    deployment: str = ""
    policy: str = ""
    boot: int = 0
    one_spelling: bool = False


@dataclass(frozen=True, eq=False)
class VirtualHost:
    """An app with its hosts and its config.

    A request uses the same virtual host until it completes.

    Attributes:
        shares: running sums of the hosts' weights; empty if all weights are equal.
        config: the app's routing config.
        drained: hosts that get no new callers.
        name: the app's label under each base domain, else its first hostname, or empty.
        tenant: as in `AppUpdate`. Routes can only target apps in the same tenant.
        dedicated: the hosts of one model deployment or path, which `hosts` and `drained` omit.
        upstream: the host subset or URL upstream that `hosts` represents; None for all hosts.
        deployment: the deployment whose dedicated hosts `hosts` represents, or empty.
        deployments: the virtual hosts of the `dedicated` hosts by deployment id, or None.
        prefix: the hostname prefix from which a host can derive the app (see `guard.app_of`).
        external: whether `hosts` are external URLs that belong to no cluster.
        selector: how the proxy chooses among `hosts`: `BALANCED` or `STICKY`.
        scores_hosts: whether requests avoid bad hosts, which also requires several `hosts`.
        placement_line: the header that tells hosts the app's placement, or None if the app has
            never been pinned or moved.
    """

    app_id: str
    hosts: tuple[HostEntry, ...]
    shares: tuple[int, ...] = ()
    config: AppConfig = DEFAULT_CONFIG
    drained: tuple[HostEntry, ...] = ()
    name: bytes = b""
    tenant: str = ""
    dedicated: tuple[HostEntry, ...] = ()
    upstream: HostSubset | UrlUpstream | None = None
    deployment: str = ""
    deployments: dict[str, VirtualHost] | None = field(init=False, repr=False)
    prefix: bytes = field(init=False)
    external: bool = field(init=False)
    selector: int = field(init=False)
    scores_hosts: bool = field(init=False)
    placement_line: bytes | None = field(init=False)
    _upstream_cache: dict[HostSubset | UrlUpstream, VirtualHost] | None = field(
        init=False, repr=False
    )
    _lifetime: Lifetime | None = field(init=False, repr=False)
    _loaded: VirtualHost | None = field(init=False, repr=False)
    _spellings: int = field(init=False, repr=False)

    def __post_init__(self) -> None:
        object.__setattr__(self, "_upstream_cache", None)
        object.__setattr__(self, "_lifetime", None)
        object.__setattr__(self, "_loaded", None)
        object.__setattr__(self, "_spellings", 0)
        object.__setattr__(self, "external", isinstance(self.upstream, UrlUpstream))
        object.__setattr__(self, "selector", BALANCED if self.config.sticky is None else STICKY)
        scores_hosts = self.config.avoid_bad_hosts and len(self.hosts) > 1
        object.__setattr__(self, "scores_hosts", scores_hosts)
        placement = self.config.placement
        line = None if placement is None else b"X-Smartgw-Placement: " + placement.text.encode()
        object.__setattr__(self, "placement_line", line)
        app = self.app_id
        # The gateway's API has no app id and needs no prefix. No hostname begins with a dot.
        prefix = f"{app}." if app and is_dns_label(app) and app == app.lower() else app and "."
        object.__setattr__(self, "prefix", prefix.encode())
        object.__setattr__(self, "deployments", self._by_deployment() if self.dedicated else None)

    def _by_deployment(self) -> dict[str, VirtualHost]:
        groups: dict[str, list[HostEntry]] = {}
        for host in self.dedicated:
            groups.setdefault(host.deployment, []).append(host)
        deployments = {}
        for deployment, entries in groups.items():
            hosts, shares, drained = _routed_and_drained(entries)
            deployments[deployment] = VirtualHost(
                self.app_id,
                hosts,
                shares,
                self.config,
                drained,
                self.name,
                self.tenant,
                deployment=deployment,
            )
        return deployments

    def for_deployment(self, deployment_id: str) -> VirtualHost:
        """Return the virtual host that gets a model deployment's new calls; O(1).

        These are the deployment's dedicated hosts or, if it has none, the app's other hosts.
        """
        dedicated = None if self.deployments is None else self.deployments.get(deployment_id)
        if dedicated is None or (self.hosts and not dedicated.hosts):
            return self
        return dedicated

    def with_rules(self) -> VirtualHost:
        """Return the virtual host whose config has its compiled rules. See `AppConfig.load`."""
        load = self.config.load
        if load is None:
            return self
        loaded = self._loaded
        if loaded is None:
            config = load()
            if config.state is not self.config.state:  # the table has suspended the app
                config = replace(config, state=self.config.state)
            loaded = VirtualHost(
                self.app_id,
                self.hosts,
                self.shares,
                config,
                self.drained,
                self.name,
                self.tenant,
                self.dedicated,
            )
            object.__setattr__(self, "_loaded", loaded)
        return loaded

    def lifetime(self) -> Lifetime:
        """Return a weak key for cache entries that must not outlive this virtual host."""
        lifetime = self._lifetime
        if lifetime is None:
            lifetime = Lifetime()
            object.__setattr__(self, "_lifetime", lifetime)
        return lifetime

    def requires_policy(self) -> bool:
        """Return whether a host accepts only requests that have passed the app's named policy."""
        return any([host.policy != "" for host in (*self.hosts, *self.drained, *self.dedicated)])

    def spellings(self) -> int:
        """Return under how many paths the hosts may serve a model call, or 0 without any hosts."""
        if not self._spellings and (self.hosts or self.drained or self.dedicated):
            hosts = (*self.hosts, *self.drained, *self.dedicated)
            count = 1 if all([host.one_spelling for host in hosts]) else 2
            object.__setattr__(self, "_spellings", count)
        return self._spellings

    def hostname(self, base: bytes) -> bytes:
        """Return the hostname of the app below a base domain, or empty if it has none."""
        name = self.name or self.prefix[:-1]
        return b"%b.%b" % (name, base) if name and b"." not in name else name

    def for_upstream(self, upstream: HostSubset | UrlUpstream) -> VirtualHost:
        """Return the virtual host for one of the app's upstreams, cached until the app changes."""
        parts = self._upstream_cache
        if parts is None:
            parts = {}
            object.__setattr__(self, "_upstream_cache", parts)
        found = parts.get(upstream)
        if found is None:
            drained: tuple[HostEntry, ...] = ()
            if isinstance(upstream, UrlUpstream):
                hosts = entries_of(upstream, self.tenant, self.config.networks_for(upstream.urls))
            else:
                pool = (self.deployments or {}).get(upstream.group) if upstream.group else self
                hosts = () if pool is None else _select_hosts(pool.hosts, upstream)
                drained = () if pool is None else _select_hosts(pool.drained, upstream)
            found = VirtualHost(
                self.app_id,
                hosts,
                shares_of(hosts),
                self.config,
                drained,
                self.name,
                self.tenant,
                upstream=upstream,
            )
            if len(parts) >= _MAX_CACHED_UPSTREAMS:
                parts.clear()
            parts[upstream] = found
        return found


def reaches_tenant(vhost: VirtualHost) -> bool:
    """Return whether requests to this app or catalog may reach a tenant's hosts."""
    return (vhost.tenant or DEFAULT_TENANT) != DEFAULT_TENANT or has_catalog(vhost)


def has_catalog(vhost: VirtualHost | None) -> bool:
    """Return whether an app is a model catalog."""
    access = None if vhost is None else vhost.config.access
    return access is not None and access.catalog is not None


def shares_of(hosts: Iterable[HostEntry]) -> tuple[int, ...]:
    """Return the running sums of the hosts' weights, or an empty tuple if they are all equal."""
    weights = [host.weight for host in hosts]
    return tuple(accumulate(weights)) if len(set(weights)) > 1 else ()


def _select_hosts(hosts: Iterable[HostEntry], subset: HostSubset) -> tuple[HostEntry, ...]:
    return tuple([host for host in hosts if in_subset(host, subset)])


def in_subset(host: HostEntry, subset: HostSubset) -> bool:
    """Return whether a host has a version and a region that a subset selects."""
    return subset.selects(host.version, host.region)


def entries_of(urls: UrlUpstream, tenant: str, networks: Networks | None) -> tuple[HostEntry, ...]:
    """Return the entries of a tenant's URL upstream, with an `address` unique to the tenant."""
    pinned = "" if urls.key is None else urls.key.hex()
    # Include the allowed networks in the key, so that a connection is reused only under the
    # restrictions it was opened with.
    scope = "" if networks is None else f" [{','.join([str(network) for network in networks])}]"
    suffix = f"{pinned} {urls.check or ''} {tenant}{scope}"
    if urls.host_header is not None:
        suffix += f" host={urls.host_header}"
    if urls.ca is not None:
        suffix += f" ca={hashlib.sha256(urls.ca.encode()).hexdigest()}"
    return tuple(
        [
            HostEntry(
                str(url),
                f"{url} {suffix}",
                key=None,
                weight=1,
                url=url,
                urls=urls,
                networks=networks,
                tenant=tenant,
            )
            for url in urls.urls
        ]
    )


@dataclass(frozen=True, eq=False)
class HostPlacement:
    """A host's entry (None if it gets no requests) and the apps that it serves."""

    entry: HostEntry | None
    apps: frozenset[str]
    granted: tuple[str, ...] = ()


type HostGroups = tuple[
    tuple[HostEntry, ...], tuple[int, ...], tuple[HostEntry, ...], tuple[HostEntry, ...]
]
"""The `hosts`, `shares`, `drained` and `dedicated` attributes of a virtual host."""


def group_hosts(entries: Iterable[HostEntry | None]) -> HostGroups:
    """Return the host attributes of a virtual host with these entries."""
    known = [entry for entry in entries if entry is not None]
    hosts, shares, drained = _routed_and_drained([entry for entry in known if not entry.deployment])
    return hosts, shares, drained, tuple([entry for entry in known if entry.deployment])


def _routed_and_drained(
    entries: list[HostEntry],
) -> tuple[tuple[HostEntry, ...], tuple[int, ...], tuple[HostEntry, ...]]:
    hosts = tuple([entry for entry in entries if not entry.drained])
    return hosts, shares_of(hosts), tuple([entry for entry in entries if entry.drained])


def _remember(cache: dict[bytes, VirtualHost], key: bytes, found: VirtualHost | None) -> None:
    if found is not None:
        if len(cache) >= _MAX_CACHED_LOOKUPS:
            cache.clear()
        cache[key] = found


PAUSED: Final = b""
"""The entry in `Snapshot.diverted` of a domain whose requests are refused."""
MAX_REDIRECTS: Final = 4
"""The longest chain of domains that redirect to each other. Visitors go straight to its end."""
ORPHAN_PREFIX: Final = b"@"
"""Precedes a deleted app's name in `Snapshot.hostnames`, where the value is the app's tenant."""


@dataclass(frozen=True, eq=False)
class Snapshot:
    """An immutable snapshot of the routing table.

    Attributes:
        labels: app ids by their label under every base domain.
        hostnames: app ids by the keys from `hostname_key`, and by custom domain. A custom domain's
            leading `*.` matches one label.
        domains: the entries of `hostnames` that are custom domains.
        delegated: those of `domains` that were added without the right to change their app.
        diverted: the custom domains that redirect, with their targets, or that are `PAUSED`. It is
            None if there are none, which is cheaper for a request to test.
        apps: virtual hosts by app id, excluding internal apps.
        internal: virtual hosts of internal apps, which only callers inside the platform can reach
            by hostname.
        bases: the base domains.
        own: the gateway's own hostnames, which take precedence over apps.
        complete: all hosts and registered apps are known, so other hostnames do not exist.
        tenants: the app of each tenant that has exactly one app.
        changing: hosts whose changes have not been applied to `apps` and `internal` yet. Lookups
            apply these changes to their results, so that no request uses a stale entry.
        multi_tenant: the apps belong to several tenants. Apps without a tenant count as one.
        parents: the parent domains of `hostnames`. All snapshots of a table share this object, so
            it may be slightly ahead of this snapshot.
    """

    labels: PersistentMap[bytes, str] = field(default_factory=PersistentMap)
    hostnames: PersistentMap[bytes, str] = field(default_factory=PersistentMap)
    apps: PersistentMap[str, VirtualHost] = field(default_factory=PersistentMap)
    bases: frozenset[bytes] = frozenset()
    own: frozenset[bytes] = frozenset()
    complete: bool = False
    tenants: PersistentMap[str, str] = field(default_factory=PersistentMap)
    internal: PersistentMap[str, VirtualHost] = field(default_factory=PersistentMap)
    changing: Mapping[str, HostPlacement] = field(default_factory=dict)
    multi_tenant: bool = False
    parents: ParentDomains = field(default_factory=ParentDomains)
    domains: PersistentMap[bytes, str] = field(default_factory=PersistentMap)
    diverted: PersistentMap[bytes, bytes] | None = None
    delegated: PersistentMap[bytes, str] = field(default_factory=PersistentMap)
    _lookup_cache: dict[bytes, VirtualHost] = field(default_factory=dict, init=False, repr=False)
    _listener_cache: dict[bytes, VirtualHost] = field(default_factory=dict, init=False, repr=False)
    _wildcard_cache: dict[bytes, VirtualHost] = field(default_factory=dict, init=False, repr=False)

    def lookup(self, hostname: bytes, listener: bytes = b"") -> VirtualHost | None:
        """Return the virtual host of a normalized hostname, or None.

        `listener` is the name of a listener, or empty for the shared listeners.
        """
        if not listener:
            return self.lookup_exact(hostname) or self.lookup_wildcard(hostname)
        key = b"%b@%b" % (hostname, listener)
        found = self._listener_cache.get(key)
        # Cookies ignore ports, so an app would receive the sessions of the gateway's own hostnames.
        if found is None and hostname not in self.own:
            found = self._best_match(hostname, b"@" + listener, False)
            _remember(self._listener_cache, key, found)
        return found

    def lookup_exact(self, hostname: bytes) -> VirtualHost | None:
        """Return the virtual host of a label, exact hostname or custom domain, or None; O(1).

        A hostname that is not normalized never matches, so it may be a raw Host header.
        """
        found = self._lookup_cache.get(hostname)
        if found is None:
            app_id = self._app_id_for(hostname)
            found = None if app_id is None else self.public_app(app_id)
            _remember(self._lookup_cache, hostname, found)
        return found

    def lookup_wildcard(self, hostname: bytes, private: bool = False) -> VirtualHost | None:
        """Return the wildcard or default app of a normalized hostname on the shared listeners.

        They never get the gateway's own hostnames, a name at or below a base domain, or the names
        of internal and deleted apps. Internal apps match only if `private` is true.
        """
        found = None if private else self._wildcard_cache.get(hostname)
        if found is None:
            found = self._best_match(hostname, b"", private)
            if found is None or self._is_reserved(hostname):
                return None
            if not private:
                _remember(self._wildcard_cache, hostname, found)
        return found

    def lookup_internal(self, hostname: bytes) -> VirtualHost | None:
        """Like `lookup_exact`, but including internal apps."""
        app_id = self._app_id_for(hostname)
        return None if app_id is None else self.app(app_id)

    def _best_match(self, hostname: bytes, suffix: bytes, private: bool) -> VirtualHost | None:
        """Return the app with the most specific name that matches a hostname.

        The result is None if that app is internal or deleted, because a wider wildcard could serve
        the same backend without its protection.
        """
        keys = [hostname + suffix] if suffix else []
        # An app that is still unknown may have this hostname.
        if self.complete:
            position = hostname.find(b".")
            if not suffix:
                keys += [hostname, b"*" + hostname[position:]] if position >= 0 else [hostname]
            while position >= 0:
                keys.append(hostname[position:] + suffix)
                position = hostname.find(b".", position + 1)
            keys.append(b"*" + suffix)
        for key in keys:
            app_id = self.hostnames.get(key)
            if app_id is not None:
                return self.app(app_id) if private else self.public_app(app_id)
            if self.hostnames.get(ORPHAN_PREFIX + key) is not None:
                return None
        return None

    def _is_reserved(self, hostname: bytes) -> bool:
        if hostname in self.own or hostname in self.bases:
            return True
        return any([hostname.endswith(b"." + base) for base in self.bases])

    def _app_id_for(self, hostname: bytes) -> str | None:
        label, _, base = hostname.partition(b".")
        if base in self.bases:
            return self.labels.get(label)
        if not label or label == b"*" or hostname.find(b"@") >= 0:
            return None  # a Host header must not select the key of a wildcard or a named listener
        app_id = self.hostnames.get(hostname)
        if app_id is None and hostname not in self.bases:
            app_id = self.hostnames.get(b"*." + base)
            if app_id is not None and hostname_of(hostname) != hostname:
                return None
            # A verified wildcard outranks what other tenants once claimed, except the platform.
            former = None if app_id is None else self.hostnames.get(ORPHAN_PREFIX + hostname)
            if app_id is not None and former is not None:
                heir = self.app(app_id)
                if heir is not None and former in (DEFAULT_TENANT, heir.tenant):
                    return None
        return app_id

    def diversion(self, hostname: bytes, app_id: str) -> bytes | None:
        """Return `PAUSED` or the hostname to redirect to, or None to pass a request to its app."""
        target = self._diversion_of(hostname, app_id)
        if target is None or target == PAUSED:
            return target
        # A target that the app has lost, or has yet to prove, may be somebody else's site.
        for _ in range(MAX_REDIRECTS):
            if self.hostnames.get(target) != app_id:
                return None
            following = self._diversion_of(target, app_id)
            if following is None or following == PAUSED:
                return target
            if self.hostnames.get(following) != app_id:
                return target
            target = following
        return None

    def _diversion_of(self, hostname: bytes, app_id: str) -> bytes | None:
        if self.diverted is None:
            return None
        key = hostname
        if self.hostnames.get(key) is None:
            key = b"*." + hostname.partition(b".")[2]
        found = self.diverted.get(key)
        return found if found is not None and self.domains.get(key) == app_id else None

    def is_declared(self, app_id: str, hostname: bytes, listener: bytes) -> bool:
        """Return whether a hostname is below a base domain, or in the app's `hostnames` or labels.

        This excludes the names whose DNS a stranger may control: custom domains, and whatever
        matches only `*`. On a named listener, an app must also list names below a base domain.
        """
        if not listener and hostname.partition(b".")[2] in self.bases:
            return True
        suffix = listener and b"@" + listener
        key = hostname + suffix
        if self.hostnames.get(key) == app_id and key not in self.domains:
            return True
        position = hostname.find(b".")
        while position >= 0 and self.hostnames.get(key[position:]) != app_id:
            position = hostname.find(b".", position + 1)
        return position >= 0

    def leads_to(self, app_id: str, hostname: bytes, listener: bytes) -> bool:
        """Return whether a browser that opens a hostname can be expected to reach this app.

        A client can send any Host header, including a hostname whose DNS record leads to another
        listener or server. Neither a wildcard nor an edge proxy's choice of the app rules that out.
        """
        if not listener:
            shared = self.lookup_internal(hostname)
            return shared is not None and shared.app_id == app_id
        has_exact_name = self.hostnames.get(b"%b@%b" % (hostname, listener)) == app_id
        return has_exact_name and self.is_unclaimed(hostname)

    def is_unclaimed(self, hostname: bytes) -> bool:
        """Return whether the shared listeners neither have an app of this name nor reserve it."""
        return self.lookup_internal(hostname) is None and not self._is_reserved(hostname)

    def is_custom_domain(self, app_id: str, hostname: bytes) -> bool:
        """Return whether a hostname matches one of the app's verified custom domains."""
        wildcard = b"*." + hostname.partition(b".")[2]
        return app_id in (self.domains.get(hostname), self.domains.get(wildcard))

    def is_delegated(self, hostname: bytes) -> bool:
        """Return whether the custom domain that serves a hostname is one of `delegated`."""
        key = hostname if hostname in self.domains else b"*." + hostname.partition(b".")[2]
        return key in self.delegated

    def covers_other_tenants(self, tenant: str, domain: bytes) -> bool:
        """Return whether another tenant has an app at this domain or a subdomain of it; O(1)."""
        app_id = self._app_id_for(domain)
        named = None if app_id is None else self.app(app_id)
        if named is not None and (named.tenant or DEFAULT_TENANT) != (tenant or DEFAULT_TENANT):
            return True
        return self.parents.has_other_tenants(domain, tenant)

    def serves(self, hostname: bytes) -> bool:
        """Return whether a hostname belongs to the gateway, an app or a base domain.

        Internal apps and named listeners are ignored.
        """
        if hostname.partition(b".")[2] in self.bases or hostname in self.bases:
            return True
        if hostname in self.own or self.lookup_exact(hostname) is not None:
            return True
        # The name comes from a TLS handshake, so it may be malformed or very long.
        return hostname_of(hostname) == hostname and self.lookup_wildcard(hostname) is not None

    def app(self, app_id: str) -> VirtualHost | None:
        """Return the virtual host of an app, or None; O(1)."""
        return self._with_pending_changes(self.apps.get(app_id) or self.internal.get(app_id))

    def public_app(self, app_id: str) -> VirtualHost | None:
        """Return the virtual host of an app that is not internal, or None; O(1)."""
        return self._with_pending_changes(self.apps.get(app_id))

    def _with_pending_changes(self, vhost: VirtualHost | None) -> VirtualHost | None:
        """Return a virtual host with its rules, and with pending host changes applied."""
        if vhost is None:
            return None
        vhost = vhost.with_rules()
        if not self.changing:
            return vhost
        before = [*vhost.hosts, *vhost.drained, *vhost.dedicated]
        after = [self._entry(host, vhost.app_id) for host in before]
        if after == before:
            return vhost
        hosts, shares, drained, dedicated = group_hosts(after)
        return VirtualHost(
            vhost.app_id, hosts, shares, vhost.config, drained, vhost.name, vhost.tenant, dedicated
        )

    def _entry(self, host: HostEntry, app_id: str) -> HostEntry | None:
        placement = self.changing.get(host.host_id)
        if placement is None:
            return host
        if placement.entry is not None and placement.entry.policy != host.policy:
            return None
        return placement.entry if app_id in placement.apps else None
