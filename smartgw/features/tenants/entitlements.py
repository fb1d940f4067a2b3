"""Enforces each tenant's quotas and entitlements.

Lowering a limit affects only later writes and never removes existing records.
"""

from collections import Counter

from smartgw.base.secrets import MAX_REVEALED_BYTES, Secret, find_secret_references, secret_key
from smartgw.control.tenants.quotas import Quota
from smartgw.control.tenants.records import TENANTS, Tenant, tenant_key
from smartgw.control.tenants.refusals import QuotaExceeded, enforced_quotas
from smartgw.features.apps.parsed import readable_rules
from smartgw.features.apps.queries import (
    app_secrets,
    app_tenant,
    apps_to_validate,
    apps_using,
    effective_rules,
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
    rules_key,
)
from smartgw.features.tenants.ledger import Ledger, PendingChanges, Reservations, tenants_touched
from smartgw.proxy.plugins.registry import PLUGINS
from smartgw.state.config_state import ConfigState, StateChange
from smartgw.state.interface import ChangeRefused, Intent
from smartgw.state.kinds import describe_key, kind_of
from smartgw_hosts.shell import shell

_MAX_USERS_IN_MESSAGE = 5


class NotEntitled(ChangeRefused):
    """A change exceeds a tenant's entitlements."""

    status = 403

    def __init__(self, tenant: Tenant, restriction: str) -> None:
        message = f"tenant {tenant.tenant} {restriction}"
        super().__init__("not_entitled", message, {"tenant": tenant.tenant})


class Entitlements:
    """Enforces tenant entitlements. `pending` yields the changes in a tenant's rollouts."""

    def __init__(self, pending: PendingChanges, ledger: Ledger) -> None:
        self._pending = pending
        self._ledger = ledger

    def check(self, desired: ConfigState, change: StateChange, intent: Intent) -> None:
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
        self._check_quotas(desired, change, tenants_touched(desired, counted), intent)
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

    def _check_quotas(
        self, desired: ConfigState, change: StateChange, names: set[str], intent: Intent
    ) -> None:
        tenants = (_tenant_after(desired, change, name) for name in sorted(names))
        if not (limited := [each for each in tenants if enforced_quotas(each, intent)]):
            return
        deltas = self._ledger.deltas(desired, change)
        reservations = Reservations(self._ledger, self._pending, desired, change)
        for tenant in limited:
            name, enforced = tenant.tenant, enforced_quotas(tenant, intent)
            delta = deltas.get(name, Counter())
            growth = self._ledger.growth(desired, name, delta, reservations.of(name))
            for quota, before, after in growth:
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
            owner_flag = t"--platform" if name is None else t"--tenant {name}"
            hint = shell(t"smartgw secrets create {secret} {owner_flag}")
            message = f"{subject}: secret {secret} does not exist; run: {hint}"
            raise ChangeRefused("unknown_secret", message, {"secret": secret})
