"""Refuses changes that give a tenant more than it may have, or miss a secret (16.16, 16.17).

Lower bounds take nothing away. They apply to what is written next.
"""

import json
from collections.abc import Callable, Iterable
from typing import Any

from smartgw.base.rights import DEFAULT_TENANT
from smartgw.base.secrets import MAX_REVEALED_BYTES, Secret, secrets_in
from smartgw.features.apps.queries import (
    app_secrets,
    app_tenant,
    apps_using,
    get_app,
    get_rules,
    secret_keys_of,
)
from smartgw.features.apps.records import App, RulesHead, rules_key
from smartgw.features.tenants.quotas import QUOTAS, Quota, exceeded_message
from smartgw.features.tenants.records import TENANTS, Tenant, tenant_key
from smartgw.features.tenants.usage import Ledger, tenants_touched
from smartgw.state.desired import Desired, StateChange
from smartgw.state.interface import ChangeRefused, authorship
from smartgw.state.kinds import kind_of, subject_of

_SHOWN = 5


class NotEntitled(ChangeRefused):
    """A change goes beyond the record of a tenant."""

    status = 403

    def __init__(self, tenant: Tenant, bound: str) -> None:
        message = f"tenant {tenant.tenant} {bound}"
        super().__init__("not_entitled", message, {"tenant": tenant.tenant})


class QuotaExceeded(ChangeRefused):
    """A change would raise a tenant's usage of a quota to `needed`, which is above the limit."""

    status = 403

    def __init__(self, tenant: Tenant, quota: Quota, *, usage: int, needed: int) -> None:
        limit = tenant.limit(quota)
        super().__init__(
            "not_entitled",
            exceeded_message(tenant.tenant, quota, limit=limit, usage=usage, needed=needed),
            {"tenant": tenant.tenant, "quota": quota, "limit": limit, "usage": usage},
        )


PendingChanges = Callable[[Desired, str], Iterable[StateChange]]


class Entitlements:
    """`check` is a `durable.ChangeCheck`. `pending` yields the changes of a tenant's rollouts."""

    def __init__(self, pending: PendingChanges) -> None:
        self._pending = pending
        self._ledger = Ledger()

    def check(self, desired: Desired, change: StateChange) -> None:
        """Raise ChangeRefused unless each tenant may have what a change gives it."""
        ruled: set[str] = set()
        grown: set[str] = set()
        deleted: list[Secret | Tenant] = []
        for key, record in change.items():
            before = desired.record(key)
            if isinstance(record, App) and record.hostnames:
                tenant = _tenant_after(desired, change, record.belongs_to)
                if tenant.hostnames is not None:
                    check_hostnames(desired, record, tenant, tenant.hostnames)
            if isinstance(record, RulesHead) or _brings_rules(desired, record):
                assert isinstance(record, RulesHead | App)
                ruled.add(record.app_id)
            elif isinstance(record, Secret) and isinstance(before, Secret):
                if record.size > before.size:
                    grown.add(key)
            elif record is None and isinstance(before, Secret | Tenant):
                deleted.append(before)
        after = desired.after(change)[0] if ruled or grown or deleted else desired
        for one in deleted:
            self._check_unused(after, one)
        # A tenant's own record adds no usage, and one change can have a thousand of them.
        counted = {key: one for key, one in change.items() if kind_of(key) != TENANTS}
        for name in sorted(tenants_touched(desired, counted)):
            self._check_quotas(desired, change, _tenant_after(desired, change, name))
        for app_id in sorted(ruled):
            _check_rules(after, app_id)
        for app_id in sorted(ruled.union(apps_using(after, grown) if grown else ())):
            _check_expansion(after, app_id)

    def _check_quotas(self, desired: Desired, change: StateChange, tenant: Tenant) -> None:
        if not (enforced := _enforced(tenant)):
            return
        pending = self._pending(desired, tenant.tenant)
        for quota, before, after in self._ledger.growth(desired, tenant.tenant, change, pending):
            if quota in enforced and after > tenant.limit(quota):
                raise QuotaExceeded(tenant, quota, usage=before, needed=after)

    def _check_unused(self, desired: Desired, record: Secret | Tenant) -> None:
        if isinstance(record, Secret):
            users = sorted(map(subject_of, map(rules_key, apps_using(desired, {record.key}))))
        else:
            count = self._ledger.usage(desired, record.tenant)[Quota.APPS]
            users = [f"its apps ({count:,}); delete or move them first"] if count else []
        if users:
            more = f" and {len(users) - _SHOWN} more" if len(users) > _SHOWN else ""
            message = f"{subject_of(record.key)} is needed by {', '.join(users[:_SHOWN])}{more}"
            raise ChangeRefused("in_use", message)


def tenant_in(desired: Desired, name: str) -> Tenant:
    """Return the record of a tenant, or the defaults if it has none."""
    return desired.get(tenant_key(name), Tenant) or Tenant(name)


def _tenant_after(desired: Desired, change: StateChange, name: str) -> Tenant:
    """Return the limits for a change, which are those it sets if it writes the tenant too."""
    found = change.get(tenant_key(name), desired.record(tenant_key(name)))
    return found if isinstance(found, Tenant) else Tenant(name)


def _enforced(tenant: Tenant) -> set[Quota]:
    """Return the quotas of a tenant that apply to the current writer."""
    by = authorship()
    if by is not None and not by.rights.sees(None):
        return set(Quota)
    return {
        quota
        for quota, spec in QUOTAS.items()
        if tenant.override(quota) is not None
        or (spec.protects_traffic and tenant.tenant != DEFAULT_TENANT)
    }


def check_hostnames(desired: Desired, app: App, tenant: Tenant, most: int) -> None:
    """Raise NotEntitled if an app gets a hostname without a proof, and has more than `most`."""
    had = (get_app(desired, app.app_id) or App(app.app_id)).hostnames
    if len(app.hostnames) > most and {*app.hostnames}.difference(had):
        remedy = "prove a domain with: smartgw domains add"
        raise NotEntitled(tenant, f"may have {most} hostnames an app; {remedy}")


def rules_in(desired: Desired, app_id: str) -> tuple[list[Any], list[Any]]:
    """Return the routes of an app and all entries of its plugins, as JSON values."""
    rules: dict[str, Any] = json.loads(get_rules(desired, app_id) or b"{}")
    routes = rules.get("routes") or []
    return routes, [entry for owner in (rules, *routes) for entry in owner.get("plugins") or ()]


def _brings_rules(desired: Desired, record: object) -> bool:
    """Return whether a record moves an app with rules to another tenant."""
    return (
        isinstance(record, App)
        and app_tenant(desired, record.app_id) != record.belongs_to
        and rules_key(record.app_id) in desired.records
    )


def _check_expansion(desired: Desired, app_id: str) -> None:
    """Refuse rules that no gateway would load, even where no quota applies or it was raised."""
    sizes = {secret.name: secret.size for secret in app_secrets(desired, app_id)}
    total = sum(sizes.get(name, 0) for name in secrets_in(get_rules(desired, app_id)))
    if total > MAX_REVEALED_BYTES:
        message = (
            f"The secrets in the {subject_of(rules_key(app_id))} would expand to {total:,} bytes, "
            f"but the maximum is {MAX_REVEALED_BYTES:,}. Use fewer or shorter secrets."
        )
        raise ChangeRefused("secrets_too_large", message)


def _check_rules(desired: Desired, app_id: str) -> None:
    name, subject = app_tenant(desired, app_id), subject_of(rules_key(app_id))
    tenant = None if name is None else desired.record(tenant_key(name))
    if isinstance(tenant, Tenant):
        routes, entries = rules_in(desired, app_id)
        if tenant.routes is not None and len(routes) > tenant.routes:
            bound = f"may have {tenant.routes} routes an app; the {subject} have {len(routes)}"
            raise NotEntitled(tenant, bound)
        used = {plugin for entry in entries for plugin in entry}
        if tenant.plugins is not None and (others := used.difference(tenant.plugins)):
            allowed = ", ".join(tenant.plugins) or "none"
            raise NotEntitled(tenant, f"may not use the plugin {min(others)}; it may use {allowed}")
    for secret, key in secret_keys_of(desired, app_id).items():
        if desired.record(key) is None:
            whose = "--platform" if name is None else f"--tenant {name}"
            remedy = f"smartgw secrets set {secret} {whose}"
            message = f"{subject}: there is no secret {secret}; run: {remedy}"
            raise ChangeRefused("unknown_secret", message, {"secret": secret})
