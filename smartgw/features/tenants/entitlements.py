"""Tracks each tenant's resource usage and enforces its entitlements.

The cost of a record is the amount that it counts toward each quota. When a record changes, its old
cost is subtracted from the tenant's account and its new cost is added.

Lowering a limit affects only later writes and never removes existing records.
"""

import json
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass, replace
from hashlib import blake2b
from typing import Any, Final, NamedTuple

from smartgw.base.creator import OPERATOR
from smartgw.base.permissions import DEFAULT_TENANT
from smartgw.base.secrets import MAX_REVEALED_BYTES, Secret, find_secret_references, secret_key
from smartgw.control.tenants.quotas import Quota
from smartgw.control.tenants.records import TENANTS, Tenant, tenant_key
from smartgw.control.tenants.refusals import QuotaExceeded, enforced_quotas
from smartgw.features.apps.expansion import UnusablePolicy
from smartgw.features.apps.parsed import readable_rules
from smartgw.features.apps.queries import (
    app_secrets,
    app_tenant,
    apps_to_validate,
    apps_using,
    apps_with_policies,
    effective_rules,
    expand_policies,
    get_app,
    get_rules,
    policies_using,
    policy_keys_of,
    secret_user,
)
from smartgw.features.apps.records import (
    App,
    Policy,
    RulesHead,
    RulesPart,
    app_key,
    rules_key,
    rules_part_key,
)
from smartgw.features.domains.records import DomainClaim
from smartgw.proxy.auth.api_keys import ApiKey
from smartgw.proxy.plugins.registry import PLUGINS
from smartgw.routing.app_config import AppState
from smartgw.state.config_state import ConfigState, StateChange
from smartgw.state.interface import ChangeRefused
from smartgw.state.kinds import Record, describe_key, encode, kind_for, kind_of

_FLAT_BYTES: Final = 1_000
"""Fixed size charged for a domain claim or remote gateway, since gateways update these records."""
_MAX_SUMMARIES: Final = 1_024
_MAX_CACHED_ITEMS: Final = 64

PendingChanges = Callable[[ConfigState, str], Iterable[StateChange]]
"""Returns the uncommitted changes in a tenant's rollouts."""


class _Window(NamedTuple):
    """Account key for the number of `rate_limit` entries with this window length."""

    seconds: int


class _SecretSize(NamedTuple):
    """Account key for the size of a secret in bytes."""

    name: str


class _Reference(NamedTuple):
    """Account key for the number of references to a secret in an app's rules."""

    app_id: str
    name: str


_Item = Quota | _Window | _SecretSize | _Reference
Account = Counter[_Item]


class Growth(NamedTuple):
    """The usage of a quota before and after a change."""

    quota: Quota
    before: int
    after: int


@dataclass(frozen=True, slots=True)
class _View:
    """A view of the state with a change applied, which is cheaper than `with_change`."""

    desired: ConfigState
    change: StateChange

    def record(self, key: str) -> Record | None:
        return self.change[key] if key in self.change else self.desired.record(key)

    def owners(self, record: Record | None) -> tuple[str, ...]:
        if record is None or (kind := kind_for(record)).quota is None:
            return ()
        parent = kind.parent(kind.key(record))
        return kind.tenants(record) if parent is None else self.owners(self.record(parent))

    def document(self, app_id: str) -> bytes:
        """Return an app's rules as workers load them, so that each use of a policy counts."""
        head, app = self.record(rules_key(app_id)), self.record(app_key(app_id))
        document = b"{}"
        if isinstance(head, RulesHead):
            parts = (self.record(rules_part_key(app_id, name)) for name in head.parts)
            document = head.content + b"".join(
                part.content for part in parts if isinstance(part, RulesPart)
            )
        if isinstance(app, App):
            with suppress(UnusablePolicy):
                return expand_policies(app, document, self.record) or b""
        return document


def tenants_touched(desired: ConfigState, change: StateChange) -> set[str]:
    """Return the tenants whose usage a change can affect."""
    views = (_View(desired, {}), _View(desired, change))
    return {name for view in views for key in change for name in view.owners(view.record(key))}


class Ledger:
    """Usage accounts for all tenants, updated incrementally on each query."""

    def __init__(self) -> None:
        # The default tenant may own nearly all records and rarely has quotas, so its usage is
        # computed only on demand.
        self._default = _Accounts(for_default=True)
        self._others = _Accounts(for_default=False)

    def usage(
        self, desired: ConfigState, tenant: str, pending: Iterable[StateChange] = ()
    ) -> Counter[Quota]:
        """Return a tenant's usage, including the usage reserved by `pending` rollout changes."""
        accounts = self._accounts(desired, tenant)
        account = accounts.account_of(tenant) + accounts.reserved(tenant, pending)
        usage = Counter({item: n for item, n in account.items() if isinstance(item, Quota)})
        expanded = _expanded(account)
        usage[Quota.RULES_BYTES] += expanded.total()
        usage[Quota.APP_SECRET_BYTES] = max(expanded.values(), default=0)
        usage[Quota.LIMIT_WINDOWS] = _windows(account)
        return usage

    def growth(
        self,
        desired: ConfigState,
        tenant: str,
        change: StateChange,
        pending: Iterable[StateChange] = (),
    ) -> list[Growth]:
        """Return the quotas for which a change increases usage. `pending` is as in `usage`."""
        accounts = self._accounts(desired, tenant)
        delta = accounts.delta(tenant, change)
        if not +delta:
            return []
        # A change that completes a rollout must not be counted twice.
        others = ({key: item[key] for key in item.keys() - change.keys()} for item in pending)
        before = accounts.account_of(tenant) + accounts.reserved(tenant, others)
        after = before + delta
        increases = [
            Growth(quota, before[quota], after[quota])
            for quota in Quota
            if quota is not Quota.RULES_BYTES
        ]
        old = _expanded(before)
        new = _expanded(after)
        increases += (Growth(Quota.APP_SECRET_BYTES, old[app_id], new[app_id]) for app_id in new)
        increases.append(
            Growth(
                Quota.RULES_BYTES,
                before=before[Quota.RULES_BYTES] + old.total(),
                after=after[Quota.RULES_BYTES] + new.total(),
            )
        )
        increases.append(Growth(Quota.LIMIT_WINDOWS, _windows(before), _windows(after)))
        return [item for item in increases if item.after > item.before]

    def _accounts(self, desired: ConfigState, tenant: str) -> "_Accounts":
        accounts = self._default if tenant == DEFAULT_TENANT else self._others
        accounts.update(desired)
        return accounts


class _Accounts:
    """The accounts of either the default tenant or all other tenants."""

    def __init__(self, *, for_default: bool) -> None:
        self._for_default = for_default
        self._desired = ConfigState()
        self._accounts: defaultdict[str, Account] = defaultdict(Counter)
        self._domains: defaultdict[str, set[str]] = defaultdict(set)
        """The keys of each app's domain claims, which move to another tenant with the app."""
        self._summaries: dict[bytes, Account] = {}

    def account_of(self, tenant: str) -> Account:
        return self._accounts.get(tenant) or Counter()

    def update(self, desired: ConfigState) -> None:
        """Update the accounts to the given state. Only the first call reads all records."""
        if desired is self._desired:
            return
        old = _View(self._desired, {})
        new = _View(desired, {})
        changed = list(desired.records.changed_keys(self._desired.records))
        for key in self._affected(old, new, changed):
            for view, sign in ((old, -1), (new, 1)):
                record = view.record(key)
                for tenant in view.owners(record):
                    if (tenant == DEFAULT_TENANT) == self._for_default:
                        self._apply_cost(tenant, self._cost(view, record), sign)
        for key in changed:
            if isinstance(claim := new.record(key), DomainClaim):
                self._domains[claim.app_id].add(key)
            elif isinstance(claim := old.record(key), DomainClaim):
                self._domains[claim.app_id].discard(key)
                if not self._domains[claim.app_id]:
                    del self._domains[claim.app_id]
        self._desired = desired

    def delta(self, tenant: str, change: StateChange) -> Account:
        """Return the effect of a change on a tenant's account. Amounts may be negative."""
        old = _View(self._desired, {})
        new = _View(self._desired, change)
        delta: Account = Counter()
        for key in self._affected(old, new, change):
            for view, apply in ((old, delta.subtract), (new, delta.update)):
                record = view.record(key)
                if tenant in view.owners(record):
                    apply(self._cost(view, record))
        return delta

    def reserved(self, tenant: str, pending: Iterable[StateChange]) -> Account:
        """Return the usage reserved by rollouts.

        Reductions are ignored, because a rollout may still be aborted.
        """
        return sum((+self.delta(tenant, change) for change in pending), Counter())

    def _apply_cost(self, tenant: str, cost: Account, sign: int) -> None:
        account = self._accounts[tenant]
        for item, amount in cost.items():
            account[item] += sign * amount
            if not account[item]:
                del account[item]
        if not account:
            del self._accounts[tenant]

    def _affected(self, old: _View, new: _View, changed: Iterable[str]) -> set[str]:
        """Return the keys of the records whose cost or owner may differ between two states."""
        keys = set(changed)
        for key in tuple(keys):
            before = old.record(key)
            after = new.record(key)
            record = after or before
            if isinstance(record, RulesPart):
                keys.add(rules_key(record.app_id))
            elif isinstance(record, App) and old.owners(before) != new.owners(after):
                keys.add(rules_key(record.app_id))
                keys.update(self._domains.get(record.app_id, ()))
            elif isinstance(before, App) and isinstance(after, App):
                if before.policy != after.policy:
                    keys.add(rules_key(after.app_id))
            elif isinstance(record, RulesHead):
                keys.add(app_key(record.app_id))  # an app without rules is charged for its policy
        for app_id in apps_with_policies(old.desired, keys):
            keys.update((app_key(app_id), rules_key(app_id)))
        return keys

    def _cost(self, view: _View, record: Record | None) -> Account:
        """Return a record's cost. Suspending an app and revoking or rotating a key are free."""
        cost: Account = Counter()
        if isinstance(record, RulesHead):
            return self._cached_rules_cost(record.app_id, view.document(record.app_id))
        if record is not None and (quota := kind_for(record).quota) is not None:
            cost[Quota(quota)] = 1
            cost[Quota.STORED_BYTES] = _FLAT_BYTES
        match record:
            case App():
                cost[Quota.STORED_BYTES] = len(encode(replace(record, state=AppState.ACTIVE)))
                if record.policy is not None and view.record(rules_key(record.app_id)) is None:
                    cost += self._cached_rules_cost(record.app_id, view.document(record.app_id))
            case Policy():
                cost[Quota.STORED_BYTES] = len(record.content)
            case ApiKey():
                settings = replace(record, before=None, revoked=None, creator=OPERATOR)
                cost[Quota.STORED_BYTES] = len(encode(settings))
            case Secret():
                cost[Quota.STORED_BYTES] = len(encode(record))
                cost[_SecretSize(record.name)] = record.size
        return cost

    def _cached_rules_cost(self, app_id: str, document: bytes) -> Account:
        """Return the cost of a rules document, cached so that it is parsed only once."""
        digest = blake2b(b"%b\0%b" % (app_id.encode(), document), digest_size=16).digest()
        cost = self._summaries.get(digest)
        if cost is None:
            cost = _rules_cost(app_id, document)
            if len(cost) <= _MAX_CACHED_ITEMS:
                if len(self._summaries) >= _MAX_SUMMARIES:
                    del self._summaries[next(iter(self._summaries))]
                self._summaries[digest] = cost
        return cost


def _rules_cost(app_id: str, document: bytes) -> Account:
    cost: Account = Counter(_Reference(app_id, name) for name in find_secret_references(document))
    cost[Quota.STORED_BYTES] = len(document)
    cost[Quota.RULES_BYTES] = len(document)
    if not any(name in document for name in (b'"check"', b'"rate_limit"', b'"regex"')):
        return cost
    try:
        rules = json.loads(document)
        upstreams = (rules.get("upstreams") or {}).values()
        checked = sum(
            len(upstream.get("urls") or ()) for upstream in upstreams if upstream.get("check")
        )
        limits = {json.dumps(entry): entry["rate_limit"] for entry in _limit_entries(rules)}
        windows = [_Window(int(settings["window"])) for settings in limits.values()]
        regexes = set(_regexes(rules))
    except (AttributeError, KeyError, RecursionError, TypeError, ValueError):
        return cost  # gateways never load unreadable rules
    cost[Quota.CHECKED_URLS] = checked
    cost[Quota.LIMIT_ENTRIES] = len(limits)
    cost[Quota.REGEXES] = len(regexes)
    cost.update(windows)
    return cost


def _regexes(rules: dict[str, Any]) -> Iterator[str]:
    for route in rules.get("routes") or ():
        for match in route.get("match") or ():
            tables = [match.get(name) or {} for name in ("headers", "cookies", "query")]
            for owner in (match, *(value for table in tables for value in table.values())):
                if isinstance(owner, dict) and "regex" in owner:
                    yield owner["regex"]


def _limit_entries(rules: dict[str, Any]) -> Iterator[dict[str, Any]]:
    for owner in (rules, *(rules.get("routes") or ())):
        yield from (entry for entry in owner.get("plugins") or () if "rate_limit" in entry)


def _expanded(account: Account) -> Counter[str]:
    """Return the total size in bytes of the secrets referenced by each app's rules."""
    expanded: Counter[str] = Counter()
    for item, count in account.items():
        if isinstance(item, _Reference):
            expanded[item.app_id] += count * account[_SecretSize(item.name)]
    return expanded


def _windows(account: Account) -> int:
    return sum(isinstance(item, _Window) for item in account)


_MAX_USERS_IN_MESSAGE = 5


class NotEntitled(ChangeRefused):
    """A change exceeds a tenant's entitlements."""

    status = 403

    def __init__(self, tenant: Tenant, restriction: str) -> None:
        message = f"tenant {tenant.tenant} {restriction}"
        super().__init__("not_entitled", message, {"tenant": tenant.tenant})


class Entitlements:
    """Enforces tenant entitlements. `pending` yields the changes in a tenant's rollouts."""

    def __init__(self, pending: PendingChanges) -> None:
        self._pending = pending
        self._ledger = Ledger()

    def check(self, desired: ConfigState, change: StateChange) -> None:
        """Raise ChangeRefused if a change exceeds any tenant's quotas or entitlements."""
        apps_with_new_rules: set[str] = set()
        grown_secrets: set[str] = set()
        deleted: list[Secret | Tenant] = []
        for key, record in change.items():
            before = desired.record(key)
            if isinstance(record, App) and record.hostnames:
                tenant = _tenant_after(desired, change, record.effective_tenant)
                if tenant.hostnames is not None:
                    check_hostnames(desired, record, tenant, tenant.hostnames)
            if isinstance(record, RulesHead) or _moves_rules(desired, record):
                assert isinstance(record, RulesHead | App)
                apps_with_new_rules.add(record.app_id)
            elif isinstance(record, Secret) and isinstance(before, Secret):
                if record.size > before.size:
                    grown_secrets.add(key)
            elif record is None and isinstance(before, Secret | Tenant):
                deleted.append(before)
        policies = {key for key, record in change.items() if isinstance(record, Policy)}
        expanded = apps_to_validate(desired, change)
        after = (
            desired.with_change(change)[0]
            if expanded or policies or grown_secrets or deleted
            else desired
        )
        for one in deleted:
            self._check_unused(after, one)
        # Skip tenant records, because they add no usage and a change can contain a thousand of
        # them.
        counted = {key: record for key, record in change.items() if kind_of(key) != TENANTS}
        for name in sorted(tenants_touched(desired, counted)):
            self._check_quotas(desired, change, _tenant_after(desired, change, name))
        for app_id in sorted(apps_with_new_rules):
            tenant_id = app_tenant(after, app_id)
            _check_rules(after, tenant_id, rules_key(app_id), get_rules(after, app_id))
        for app_id in expanded:
            policies |= policy_keys_of(after, app_id) - policy_keys_of(desired, app_id)
        for key in sorted(policies):
            if (policy := after.get(key, Policy)) is not None:
                _check_rules(after, policy.tenant, key, policy.content)
        for app_id in sorted(
            expanded.union(apps_using(after, grown_secrets) if grown_secrets else ())
        ):
            _check_expansion(after, app_id)

    def _check_quotas(self, desired: ConfigState, change: StateChange, tenant: Tenant) -> None:
        if not (enforced := enforced_quotas(tenant)):
            return
        pending = self._pending(desired, tenant.tenant)
        for quota, before, after in self._ledger.growth(desired, tenant.tenant, change, pending):
            if quota in enforced and after > tenant.limit(quota):
                raise QuotaExceeded(tenant, quota, usage=before, needed=after)

    def _check_unused(self, desired: ConfigState, record: Secret | Tenant) -> None:
        if isinstance(record, Secret):
            keys = [*policies_using(desired, {record.key})]
            apps = apps_using(desired, {record.key})
            keys = keys or [secret_user(desired, app_id, record.key) for app_id in apps]
            users = sorted(map(describe_key, keys))
        else:
            count = self._ledger.usage(desired, record.tenant)[Quota.APPS]
            users = [f"its apps ({count:,}); delete or move them first"] if count else []
        if users:
            suffix = (
                f" and {len(users) - _MAX_USERS_IN_MESSAGE} more"
                if len(users) > _MAX_USERS_IN_MESSAGE
                else ""
            )
            raise ChangeRefused(
                "in_use",
                f"{describe_key(record.key)} is needed by "
                f"{', '.join(users[:_MAX_USERS_IN_MESSAGE])}{suffix}",
            )


def _tenant_after(desired: ConfigState, change: StateChange, name: str) -> Tenant:
    """Return a tenant's limits, including any that the change itself sets."""
    record = change.get(tenant_key(name), desired.record(tenant_key(name)))
    return record if isinstance(record, Tenant) else Tenant(name)


def check_hostnames(desired: ConfigState, app: App, tenant: Tenant, limit: int) -> None:
    """Raise NotEntitled if an app adds an unverified hostname and exceeds `limit`."""
    old_hostnames = (get_app(desired, app.app_id) or App(app.app_id)).hostnames
    if len(app.hostnames) > limit and {*app.hostnames}.difference(old_hostnames):
        hint = "to use your own domain, run: smartgw domains create DOMAIN --app APP"
        raise NotEntitled(tenant, f"is limited to {limit} hostnames per app; {hint}")


def _moves_rules(desired: ConfigState, record: object) -> bool:
    """Return whether writing this record would move an app and its rules to another tenant."""
    return (
        isinstance(record, App)
        and app_tenant(desired, record.app_id) != record.effective_tenant
        and rules_key(record.app_id) in desired.records
    )


def _check_expansion(desired: ConfigState, app_id: str) -> None:
    """Reject rules if their expanded secrets exceed the hard size limit, whatever the quota."""
    sizes = {secret.name: secret.size for secret in app_secrets(desired, app_id)}
    total = sum(
        sizes.get(name, 0) for name in find_secret_references(effective_rules(desired, app_id))
    )
    if total > MAX_REVEALED_BYTES:
        raise ChangeRefused(
            "secrets_too_large",
            f"The secrets in the {describe_key(rules_key(app_id))} would expand to {total:,} "
            "bytes, "
            f"but the maximum is {MAX_REVEALED_BYTES:,}. Use fewer or shorter secrets.",
        )


def _check_rules(desired: ConfigState, name: str | None, key: str, document: bytes | None) -> None:
    """Check the rules or the policy under `key` against what the tenant `name` may use."""
    subject = describe_key(key)
    tenant = None if name is None else desired.record(tenant_key(name))
    if isinstance(tenant, Tenant):
        rules = readable_rules(document)
        routes = rules.routes
        if tenant.routes is not None and len(routes) > tenant.routes:
            raise NotEntitled(
                tenant,
                f"is limited to {tenant.routes} routes per app, but the {subject} have "
                f"{len(routes)}",
            )
        used = {plugin.name for plugin in rules.all_plugins() if plugin.name in PLUGINS}
        if tenant.plugins is not None and (disallowed := used.difference(tenant.plugins)):
            allowed = ", ".join(tenant.plugins) or "none"
            raise NotEntitled(
                tenant, f"may not use the plugin {min(disallowed)}; allowed plugins: {allowed}"
            )
    for secret in find_secret_references(document):
        if desired.record(secret_key(name, secret)) is None:
            owner_flag = "--platform" if name is None else f"--tenant {name}"
            hint = f"smartgw secrets create {secret} {owner_flag}"
            message = f"{subject}: secret {secret} does not exist; run: {hint}"
            raise ChangeRefused("unknown_secret", message, {"secret": secret})
