"""Looks up apps, their names and their rules in the shared state."""

from collections.abc import Callable, Collection, Iterable, Iterator, Set
from dataclasses import replace
from ipaddress import ip_network
from typing import Final, NamedTuple, Protocol, cast

from smartgw.base.hostnames import hostname_key, is_wildcard, wildcard_of, wildcards_above
from smartgw.base.permissions import DEFAULT_TENANT
from smartgw.base.secrets import SECRETS, Secret, find_secret_references, secret_key
from smartgw.features.apps.domain_keys import DOMAINS
from smartgw.features.apps.expansion import LeakingPolicy, UnusablePolicy, expand
from smartgw.features.apps.holders import LABELED_POLICY, SITE_PREFIX, Disagreement
from smartgw.features.apps.labeled_paths import read_paths
from smartgw.features.apps.policy_history import get_history
from smartgw.features.apps.records import (
    APPS,
    LABELED_HOSTNAMES,
    PLATFORM,
    POLICIES,
    RULES,
    App,
    Policy,
    RulesHead,
    RulesPart,
    app_key,
    app_of_key,
    app_of_rules_key,
    injects_secrets,
    policy_key,
    rules_key,
    rules_part_key,
    salvage_deployments,
    salvage_names,
    tenant_of_policy_key,
)
from smartgw.features.apps.references import missing_file_in, policy_names, restricted_hosts
from smartgw.routing.app_config import DEFAULT_CONFIG, UNREADABLE_CONFIG, AppConfig, AppState
from smartgw.routing.model_catalog import ModelProvider
from smartgw.routing.snapshot import ORPHAN_PREFIX
from smartgw.routing.table import AppUpdate, DomainUpdate, PlatformUpdate, domain_of
from smartgw.state.config_state import (
    ConfigState,
    Entry,
    Index,
    Skipped,
    StateChange,
    StateDiff,
    record_of,
)
from smartgw.state.kinds import HasFile, Record, kind_at, kind_of
from smartgw.state.lookups import BY_APP, BY_TENANT, Lookup
from smartgw_hosts.shell import shell


class TenantConfig(NamedTuple):
    """The tenant-level settings that affect how a tenant's apps are routed."""

    suspended: bool = False
    networks: tuple[str, ...] = ()


class _CustomDomain(Protocol):
    """What routing needs from a claim. The domains feature, which is above this one, defines it."""

    paused: bool
    redirect_to: str
    delegated: bool


ROUTING: Final = "routing"
"""The `StateDiff` group that holds the IDs whose `routing_update` may have changed."""
REASSIGNED: Final = "reassigned"
"""The `StateDiff` group that holds the apps that were deleted or have another tenant."""
POLICY_CHANGED: Final = "policy changed"
"""The `StateDiff` group that holds the apps that have another `policy` than before."""
REGISTRATIONS: Final = Index[int]()
"""The number of apps for each of the `App.registration_accounts`."""
DEPLOYED: Final = Index[int]()
"""For each app that serves a deployment, the number of catalogs that reference it."""
SENDERS: Final = Index[frozenset[str]]()
"""For each app, the keys of the rules and catalogs that send requests to its hosts."""
APP_IDS: Final = Index[None]()
"""The IDs of the readable apps, which `ConfigState.all_of` would have to find among all records."""
MOVING: Final = Index[int]()
"""The ownership epoch of each app that is moving."""
DISAGREEMENTS: Final = Index[Disagreement]()
"""The sites whose Kubernetes controllers want different content, by app ID."""
TENANT_CONFIGS: Final = Index[TenantConfig]()
"""Non-default tenant policies by tenant, maintained by the tenants feature."""
BY_POLICY: Final = Lookup()
"""Apps by their `policy_key`, and join tokens by the name of their policy."""
BY_ENCRYPTION_KEY: Final = Lookup()
"""Secrets by the ID of the key that encrypted them."""
BY_WILDCARD: Final = Lookup()
"""Tenants' apps, by the wildcard that would cover each of their hostnames."""
ORPHANS: Final = Index[str]()
"""The former tenant of each name that wildcard apps don't get, because its app was deleted."""
_DEFAULT_TENANT_CONFIG: Final = TenantConfig()
_PUBLIC_ONLY_CONFIG: Final = AppConfig(networks=())
"""Shared by most of the tenants' apps that have rules."""
_NO_APPS: Final[frozenset[str]] = frozenset()


# ---- apps ----


def get_app(desired: ConfigState, app_id: str) -> App | None:
    """Return a registered app, or None."""
    return desired.get(app_key(app_id), App)


def app_tenant(desired: ConfigState, app_id: str) -> str | None:
    """Return the tenant of an app, or None if it is not registered."""
    app = get_app(desired, app_id)
    return None if app is None else app.effective_tenant


def of_tenant_apps[T](desired: ConfigState, model: type[T], tenant: str) -> Iterator[T]:
    """Yield the records that are found `BY_APP` for any of a tenant's apps, such as its domains."""
    for app in desired.find(App, BY_TENANT, tenant):
        yield from desired.find(model, BY_APP, app.app_id)


def is_unconfigured(desired: ConfigState, app_id: str) -> bool:
    """Return whether a host registered an app, and nobody has given it settings or rules since."""
    app = get_app(desired, app_id)
    if app is None or app.registered_by is None:
        return False
    paths = read_paths(get_rules(desired, app_id))
    if paths is None or any(path.policy for path in paths):
        return False
    return app == App(app_id, tenant=app.tenant, owner=app.owner, labels=app.labels[:1])


def apps_of_keys(keys: Iterable[str]) -> set[str]:
    """Return the apps that these record keys belong to, such as those of rules and domains."""
    return {app_id for key in keys if (app_id := app_of_key(kind_at(key).parent(key) or key))}


def is_catalog_only(desired: ConfigState, app_id: str) -> bool:
    """Return whether an app is closed because it serves a deployment."""
    if app_id not in desired.index(DEPLOYED):
        return False
    app = get_app(desired, app_id)
    return app is None or app.internal_when_deployed


def is_internal_app(desired: ConfigState, app_id: str) -> bool:
    """Return whether an app is internal, by its own record or because of a catalog."""
    app = get_app(desired, app_id)
    declared = app is not None and app.access is not None and app.access.internal
    return declared or is_catalog_only(desired, app_id)


def is_tenant_suspended(desired: ConfigState, tenant: str) -> bool:
    """Return whether the operator has suspended a tenant."""
    return (desired.index(TENANT_CONFIGS).get(tenant) or _DEFAULT_TENANT_CONFIG).suspended


def referenced_apps(desired: ConfigState, key: str) -> frozenset[str]:
    """Return the apps that a record references as its owner, upstreams or deployments."""
    return frozenset(filter(None, map(app_of_key, desired.references(key))))


def deployments_of(record: Record | None) -> frozenset[str]:
    """Return the apps that a catalog sends calls to, or an empty set for other records."""
    if not isinstance(record, App) or record.access is None or record.access.catalog is None:
        return _NO_APPS
    return frozenset(entry.app_id for _, entry in record.deployments) - {record.app_id, ""}


def providers_of(record: Record | None) -> set[ModelProvider]:
    """Return the providers that a catalog sends calls to, or an empty set for other records."""
    deployments = record.deployments if isinstance(record, App) else ()
    return {entry.provider for _, entry in deployments if entry.provider is not None}


def keyed_providers(record: Record | None) -> set[ModelProvider]:
    """Return those of `providers_of` that are called with a secret."""
    return {provider for provider in providers_of(record) if provider.secret}


def stored_deployments(key: str, entry: Entry | None) -> frozenset[str]:
    """Return the apps that a stored catalog deploys, even if the record is unreadable."""
    if isinstance(entry, Skipped) and (app_id := app_of_key(key)) is not None:
        return salvage_deployments(entry.value) - {app_id}
    return deployments_of(record_of(entry))


# ---- names ----


def app_of_claim(key: str) -> str:
    """Return the app ID from a claim's key, whose last segment is the hex-encoded ID."""
    return bytes.fromhex(key.rpartition(".")[2]).decode()


def name_holder(desired: ConfigState, name: str) -> str | None:
    """Return the app that owns a label, hostname or custom domain, or None."""
    keys = desired.claimants(name)
    return app_of_claim(keys[0]) if keys else None


def serving_app(desired: ConfigState, hostname: str) -> str | None:
    """Return the app that gets the requests for a hostname or custom domain, or None."""
    keys = desired.claimants(hostname)
    if not keys or ((app := desired.get(keys[0], App)) and _is_overridden(desired, app, hostname)):
        return name_holder(desired, wildcard_of(hostname))
    return app_of_claim(keys[0])


def app_at(desired: ConfigState, hostname: str, base_domains: Collection[str]) -> str | None:
    """Like `serving_app`, but also for the names under the base domains."""
    label, _, parent = hostname.partition(".")
    if parent in base_domains:
        return name_holder(desired, label)
    return serving_app(desired, hostname) if parent else None


def wildcard_holder(desired: ConfigState, pattern: str, listener: str | None) -> App | None:
    """Return the app whose wildcard reserves a hostname pattern for its tenant, or None.

    This is a custom domain's wildcard or the nearest app wildcard. The default tenant's app
    wildcards reserve nothing, because the platform uses them as a catch-all.
    """
    is_shared_name = listener is None and not is_wildcard(pattern)
    if is_shared_name and (holder := name_holder(desired, wildcard_of(pattern))) is not None:
        return get_app(desired, holder)
    for wildcard in wildcards_above(pattern):
        if (holder := name_holder(desired, hostname_key(wildcard, listener))) is not None:
            app = get_app(desired, holder)
            return None if app is None or app.effective_tenant == DEFAULT_TENANT else app
    return None


def app_names(desired: ConfigState, app: App) -> tuple[str | None, tuple[str, ...]]:
    """Return the label and hostnames that an app actually owns.

    Names that belong to another app, or that another tenant's wildcard covers, are omitted.
    """
    label, holder = app.served_label, (app_key(app.app_id),)
    if label is not None and desired.claimants(label)[:1] != holder:
        label = None
    keys = zip(app.hostnames, app.hostname_keys, strict=True)
    owned = (name for name, key in keys if desired.claimants(key)[:1] == holder)
    return label, tuple(name for name in owned if not _is_overridden(desired, app, name))


def apps_under_wildcards(desired: ConfigState, wildcards: Iterable[str]) -> Iterator[str]:
    """Yield the tenants' apps that have a hostname directly under any of these wildcards."""
    return (app.app_id for name in wildcards for app in desired.find(App, BY_WILDCARD, name))


def _is_overridden(desired: ConfigState, app: App, hostname: str) -> bool:
    """Return whether another tenant's verified wildcard overrides an unverified hostname."""
    if app.effective_tenant == DEFAULT_TENANT or app.listener is not None or is_wildcard(hostname):
        return False
    holder = name_holder(desired, wildcard_of(hostname))
    return holder is not None and app_tenant(desired, holder) != app.effective_tenant


# ---- rules ----


def get_rules(desired: ConfigState, app_id: str) -> bytes | None:
    """Return an app's rules as JSON, or None if it has no rules.

    Returns empty bytes if this version cannot read the rules, in which case requests must be
    rejected.
    """
    entry = desired.records.get(rules_key(app_id))
    if entry is None:
        return None
    head = record_of(entry)
    if not isinstance(head, RulesHead):
        return b""
    parts = [desired.get(rules_part_key(app_id, name), RulesPart) for name in head.parts]
    pieces = [part.content for part in parts if part is not None]
    return head.content + b"".join(pieces) if len(pieces) == len(parts) else b""


def effective_rules(desired: ConfigState, app_id: str) -> bytes | None:
    """Like `get_rules`, but with policies expanded. Returns empty bytes if one is unusable."""
    try:
        return expand_policies(get_app(desired, app_id), get_rules(desired, app_id), desired.record)
    except UnusablePolicy:
        return b""


def policy_problem(desired: ConfigState, app_id: str) -> UnusablePolicy | None:
    """Return why an app's policies keep it from being served, or None."""
    try:
        expand_policies(get_app(desired, app_id), get_rules(desired, app_id), desired.record)
    except UnusablePolicy as problem:
        return problem
    return None


def expand_policies(
    app: App | None, document: bytes | None, record_at: Callable[[str], Record | None]
) -> bytes | None:
    """Return an app's rules with its tenant's policies expanded. Raises UnusablePolicy."""
    if app is None:
        return document

    def content_of(name: str) -> bytes | None:
        policy = record_at(policy_key(app.effective_tenant, name))
        if not isinstance(policy, Policy):
            return None
        _check_secrets(app, policy)
        return policy.content

    return expand(document, app.policy, content_of)


def bypasses_policy(source: App | None, target: App | None) -> bool:
    """Return whether requests from one app to another are refused for skipping its policy."""
    if source is None or target is None:
        return False
    return target.policy_key not in (None, source.policy_key)


def _check_secrets(app: App, policy: Policy) -> None:
    """Raise UnusablePolicy if an app would get secrets from a policy that its own backend chose."""
    if policy.name == app.labeled_policy:
        chooser = f"a container that chose it; to allow that, remove the app's {LABELED_POLICY}"
    elif policy.name != app.policy and app.app_id.startswith(SITE_PREFIX):
        chooser = "a Kubernetes object that chose it; put them in another policy"
    else:
        return
    if injects_secrets(policy.plugins):
        raise LeakingPolicy(f"policy {policy.name} would pass secrets to {chooser}")


def create_policy_command(tenant: str, name: str) -> str:
    """Return the command that creates a missing policy."""
    option = t"" if tenant == DEFAULT_TENANT else t" --tenant {tenant}"
    return shell(t"smartgw policies create {name}{option} --user NAME")


def policy_keys_of(desired: ConfigState, app_id: str) -> set[str]:
    """Return the keys of the policies that an app or its rules name, even if they are missing."""
    if (app := get_app(desired, app_id)) is None:
        return set()
    names = filter(None, (app.policy, *policy_names(get_rules(desired, app_id))))
    return {policy_key(app.effective_tenant, name) for name in names}


def apps_with_policies(desired: ConfigState, keys: Iterable[str]) -> set[str]:
    """Return the apps that use any of these policies. Keys of other kinds are ignored."""
    policies = {key for key in keys if kind_of(key) == POLICIES}
    if not policies:
        return set()
    apps = {app.app_id for key in policies for app in desired.find(App, BY_POLICY, key)}
    for tenant in filter(None, set(map(tenant_of_policy_key, policies))):
        for app_id in _apps_with_references(desired, tenant):
            if policies & policy_keys_of(desired, app_id):
                apps.add(app_id)
    return apps


def _apps_with_references(desired: ConfigState, tenant: str) -> Iterator[str]:
    """Yield a tenant's apps whose own rules or catalog may name a policy or a secret."""
    rules = desired.listed(RULES)
    catalogs = desired.listed(APPS)
    keys = desired.find_keys(APPS, BY_TENANT, tenant)
    if len(keys) > len(rules) + len(catalogs):  # the default tenant may have nearly all apps
        keys = {*map(app_key, filter(None, map(app_of_rules_key, rules))), *catalogs}
    for key in keys:
        app = desired.get(key, App)
        if app is None or app.effective_tenant != tenant:
            continue
        if rules_key(app.app_id) in rules or key in catalogs:
            yield app.app_id


def _tenants_of_secrets(secret_keys: Set[str]) -> set[str]:
    return {key.partition(".")[2].partition(".")[0] for key in secret_keys}


def apps_to_validate(desired: ConfigState, change: StateChange) -> set[str]:
    """Return the apps, or `PLATFORM`, whose `effective_rules` a change may add to or reassign.

    Unchanged apps without rules are alike if they got the same policy in the same way, so one
    stands for the rest.
    """
    apps: set[str] = set()
    representatives: dict[tuple[str | None, str | None], str] = {}
    for app_id in apps_with_policies(desired, change):
        if rules_key(app_id) in desired.records or app_key(app_id) in change:
            apps.add(app_id)
        elif (app := get_app(desired, app_id)) is not None:
            representatives[app.policy_key, app.labeled_policy] = app_id
    apps.update(representatives.values())
    for key, record in change.items():
        if isinstance(record, RulesHead):
            apps.add(record.app_id)
        elif isinstance(record, App):
            old = desired.get(key, App)
            moves = old is None or old.effective_tenant != record.effective_tenant
            has_rules = rules_key(record.app_id) in desired.records
            if (moves and has_rules) or record.policy_key != (old and old.policy_key):
                apps.add(record.app_id)
    return apps


def policies_using(desired: ConfigState, secret_keys: Set[str]) -> Iterator[str]:
    """Yield the keys of the policies that reference any of the given secrets."""
    tenants = _tenants_of_secrets(secret_keys)
    for policy in (each for name in tenants for each in desired.find(Policy, BY_TENANT, name)):
        names = find_secret_references(policy.content)
        if any(secret_key(policy.tenant, name) in secret_keys for name in names):
            yield policy.key


def secret_keys_of(desired: ConfigState, app_id: str) -> dict[str, str]:
    """Return the keys of the secrets that an app's rules, policies and catalog use, by name."""
    names = find_secret_references(get_rules(desired, app_id))
    names += _provider_secrets(get_app(desired, app_id))
    for key in sorted(policy_keys_of(desired, app_id)):
        if (policy := desired.get(key, Policy)) is not None:
            names += find_secret_references(policy.content)
    tenant = app_tenant(desired, app_id) if names else None
    if tenant is None and app_id != PLATFORM:
        return {}
    return {name: secret_key(tenant, name) for name in names}


def _provider_secrets(app: App | None) -> list[str]:
    return sorted(provider.secret for provider in providers_of(app) if provider.secret)


def secret_user(desired: ConfigState, app_id: str, key: str) -> str:
    """Return the key of the record through which an app uses a secret: its own, or its rules'."""
    names = _provider_secrets(get_app(desired, app_id))
    in_catalog = any(secret_key(app_tenant(desired, app_id), name) == key for name in names)
    return app_key(app_id) if in_catalog else rules_key(app_id)


def app_secrets(desired: ConfigState, app_id: str) -> tuple[Secret, ...]:
    """Return the existing secrets that an app uses."""
    keys = secret_keys_of(desired, app_id).values()
    return tuple(filter(None, (desired.get(key, Secret) for key in keys)))


def apps_using(desired: ConfigState, secret_keys: Set[str]) -> Iterator[str]:
    """Yield the apps whose rules, policies or catalogs reference any of the given secrets."""
    through_policies = apps_with_policies(desired, policies_using(desired, secret_keys))
    yield from through_policies
    candidates = {PLATFORM}
    for tenant in _tenants_of_secrets(secret_keys):
        candidates.update(_apps_with_references(desired, tenant))
    for app_id in candidates - through_policies:
        if not secret_keys.isdisjoint(secret_keys_of(desired, app_id).values()):
            yield app_id


def undecryptable_secrets(
    desired: ConfigState, can_decrypt: Callable[[str], bool]
) -> Iterator[tuple[str, str]]:
    """Yield (secret key, user's key) for each referenced secret that cannot be decrypted."""
    locked: set[str] = set()
    for key_id in desired.lookups.names(BY_ENCRYPTION_KEY, SECRETS):
        if not can_decrypt(next(desired.find(Secret, BY_ENCRYPTION_KEY, key_id)).sealed):
            locked.update(desired.find_keys(SECRETS, BY_ENCRYPTION_KEY, key_id))
    for app_id in sorted(apps_using(desired, locked), key=rules_key) if locked else ():
        for key in sorted(locked.intersection(secret_keys_of(desired, app_id).values())):
            yield key, secret_user(desired, app_id, key)
    for key in sorted(locked):
        yield from ((key, policy) for policy in sorted(policies_using(desired, {key})))


def missing_plugin(desired: ConfigState, app_id: str, has_file: HasFile) -> str | None:
    """Return a Python plugin file that an app's rules need but this gateway lacks, or None."""
    return missing_file_in(effective_rules(desired, app_id), has_file)


# ---- the routing table ----


def changed_apps(difference: StateDiff) -> frozenset[str]:
    """Return the IDs for which `routing_update` may have changed.

    These are apps, domains (`table.domain_id`), and `PLATFORM` for the plugins of all apps.
    """
    return difference.of(ROUTING)


def linked_apps(difference: StateDiff) -> list[frozenset[str]]:
    """Return the groups of apps that were written atomically, and must take effect together."""
    if not difference.written or 0 in difference.written:
        apps = changed_apps(difference)
        return [apps] if len(apps) > 1 else []
    groups = (
        frozenset(filter(None, (app_of_key(key) or app_of_rules_key(key) for key in keys)))
        for keys in difference.written.values()
        if len(keys) > 1
    )
    return [group for group in groups if len(group) > 1]


def routing_update(
    desired: ConfigState, app_id: str
) -> AppUpdate | DomainUpdate | PlatformUpdate | None:
    """Return the routing table's entry for an app or a domain, or None if it is not registered."""
    if app_id == PLATFORM:
        return PlatformUpdate(get_rules(desired, PLATFORM), app_secrets(desired, PLATFORM))
    if (domain := domain_of(app_id)) is not None:
        if domain.encode().startswith(ORPHAN_PREFIX):
            tenant = desired.index(ORPHANS).get(domain[len(ORPHAN_PREFIX) :])
            return None if tenant is None else DomainUpdate(domain, tenant)
        keys = desired.claimants(domain)
        if not keys or desired.get(keys[0], App) is not None:
            return None
        app_id, prefix = app_of_claim(keys[0]), kind_of(keys[0])
        if prefix == DOMAINS:
            claim = cast(_CustomDomain, desired.record(keys[0]))
            return DomainUpdate(
                domain,
                app_id,
                paused=claim.paused,
                redirect_to=claim.redirect_to,
                delegated=claim.delegated,
            )
        return DomainUpdate(domain, app_id, is_labeled=prefix == LABELED_HOSTNAMES)
    app = get_app(desired, app_id)
    if app is None:
        return _closed_update(desired, app_id)
    label, hostnames = app_names(desired, app)
    config = _catalog_only_config(app) if is_catalog_only(desired, app_id) else app.routing_config
    tenant_config = (
        desired.index(TENANT_CONFIGS).get(app.effective_tenant) or _DEFAULT_TENANT_CONFIG
    )
    if tenant_config.suspended:
        config = replace(config, state=AppState.SUSPENDED)
    # Withholding the rules frees their memory. Unlike None, empty bytes keep the app closed.
    rules = b"" if tenant_config.suspended else effective_rules(desired, app_id)
    if overridden := get_history(desired, app_id).overridden:
        config = replace(config, overridden_policies=overridden)
    has_providers = bool(providers_of(app))
    secrets = app_secrets(desired, app_id) if has_providers or find_secret_references(rules) else ()
    if has_providers:
        config = replace(config, provider_secrets={secret.name: secret for secret in secrets})
    # A site's URLs come from a Kubernetes namespace, even in the platform's own tenant.
    is_restricted = app.effective_tenant != DEFAULT_TENANT or app_id.startswith(SITE_PREFIX)
    networks = tuple(map(ip_network, tenant_config.networks)) if rules or has_providers else ()
    if is_restricted and (rules or has_providers):
        is_plain = config is DEFAULT_CONFIG and not networks
        config = _PUBLIC_ONLY_CONFIG if is_plain else replace(config, networks=networks)
    if hosts := restricted_hosts(rules):
        config = replace(config, restricted=dict.fromkeys(hosts, networks))
    return AppUpdate(
        app_id,
        label=None if label is None else label.encode(),
        hostnames=tuple(hostname_key(name, app.listener).encode() for name in hostnames),
        config=config,
        rules=rules,
        tenant=app.tenant or "",
        secrets=secrets,
    )


def _closed_update(desired: ConfigState, app_id: str) -> AppUpdate | None:
    """Return an entry that rejects all requests if an app's record is unreadable."""
    if isinstance(entry := desired.records.get(app_key(app_id)), Skipped):
        label, hostnames = salvage_names(app_id, entry.value)
        free = tuple(name.encode() for name in hostnames if name not in desired.claims)
        served = label.encode() if label is not None and label not in desired.claims else None
        return AppUpdate(app_id, served, free, UNREADABLE_CONFIG)
    return None


def _catalog_only_config(app: App) -> AppConfig:
    return replace(app.as_internal().routing_config, catalog_only=True)
