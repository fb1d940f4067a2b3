"""Refuses changes that give a tenant more than it may have, or miss a secret (16.16, 16.17).

Lower bounds take nothing away. They apply to what is written next.
"""

import json
from collections import Counter
from collections.abc import Callable
from typing import Any

from smartgw.state.desired import Desired, StateChange
from smartgw.state.durable import ChangeRefused
from smartgw.state.records import App, subject_of
from smartgw.state.rule_records import RulesHead, rules_key
from smartgw.tenants.records import Secret, Tenant, tenant_key

_SHOWN = 5


class NotEntitled(ChangeRefused):
    """A change goes beyond the record of a tenant."""

    status = 403

    def __init__(self, tenant: Tenant, bound: str) -> None:
        message = f"tenant {tenant.tenant} {bound}"
        super().__init__("not_entitled", message, {"tenant": tenant.tenant})


class Entitlements:
    """`check` is a `durable.ChangeCheck`. `coming` counts a tenant's new apps in rollouts."""

    def __init__(self, coming: Callable[[Desired, StateChange, str], int]) -> None:
        self._coming = coming
        self._counted = Desired()
        self._apps: Counter[str] = Counter()

    def check(self, desired: Desired, change: StateChange) -> None:
        """Raise ChangeRefused unless each tenant may have what a change gives it."""
        added: Counter[str] = Counter()
        ruled: set[str] = set()
        for key, record in change.items():
            before = desired.record(key)
            _count(added, before, record)
            if isinstance(record, App) and record.hostnames:
                tenant = desired.record(tenant_key(record.belongs_to))
                if isinstance(tenant, Tenant) and tenant.hostnames is not None:
                    check_hostnames(desired, record, tenant, tenant.hostnames)
            if isinstance(record, RulesHead) or _brings_rules(desired, record):
                assert isinstance(record, RulesHead | App)
                ruled.add(record.app_id)
            elif record is None and isinstance(before, Secret | Tenant):
                self._check_unused(desired.after(change)[0], before)
        for name, count in (+added).items():
            tenant = desired.record(tenant_key(name))
            if isinstance(tenant, Tenant) and tenant.apps is not None:
                has = self._apps_of(desired, name) + self._coming(desired, change, name)
                if has + count > tenant.apps:
                    raise NotEntitled(tenant, f"may have {tenant.apps} apps, and has {has}")
        after = desired.after(change)[0] if ruled else desired
        for app_id in sorted(ruled):
            _check_rules(after, app_id)

    def _apps_of(self, desired: Desired, tenant: str) -> int:
        """Count the apps of a tenant, at the cost of what has changed since the last time."""
        for key in desired.records.differing(self._counted.records):
            _count(self._apps, self._counted.record(key), desired.record(key))
        self._counted = desired
        return self._apps[tenant]

    def _check_unused(self, desired: Desired, record: Secret | Tenant) -> None:
        if isinstance(record, Secret):
            users = sorted(map(subject_of, map(rules_key, desired.using({record.key}))))
        else:
            count = self._apps_of(desired, record.tenant)
            users = [f"{count} apps, which it bounds"] if count else []
        if users:
            more = f" and {len(users) - _SHOWN} more" if len(users) > _SHOWN else ""
            message = f"{subject_of(record.key)} is needed by {', '.join(users[:_SHOWN])}{more}"
            raise ChangeRefused("in_use", message)


def _count(apps: Counter[str], before: object, after: object) -> None:
    for record, sign in ((before, -1), (after, 1)):
        if isinstance(record, App):
            apps[record.belongs_to] += sign


def check_hostnames(desired: Desired, app: App, tenant: Tenant, most: int) -> None:
    """Raise NotEntitled if an app gets a hostname without a proof, and has more than `most`."""
    had = (desired.app(app.app_id) or App(app.app_id)).hostnames
    if len(app.hostnames) > most and {*app.hostnames}.difference(had):
        remedy = "prove a domain with: smartgw domains add"
        raise NotEntitled(tenant, f"may have {most} hostnames an app; {remedy}")


def rules_in(desired: Desired, app_id: str) -> tuple[list[Any], list[Any]]:
    """Return the routes of an app and all entries of its plugins, as JSON values."""
    rules: dict[str, Any] = json.loads(desired.rules(app_id) or b"{}")
    routes = rules.get("routes") or []
    return routes, [entry for owner in (rules, *routes) for entry in owner.get("plugins") or ()]


def _brings_rules(desired: Desired, record: object) -> bool:
    """Return whether a record moves an app with rules to another tenant."""
    return (
        isinstance(record, App)
        and desired.tenant_of(record.app_id) != record.belongs_to
        and rules_key(record.app_id) in desired.records
    )


def _check_rules(desired: Desired, app_id: str) -> None:
    name, subject = desired.tenant_of(app_id), subject_of(rules_key(app_id))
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
    for secret, key in desired.secret_keys(app_id).items():
        if desired.record(key) is None:
            whose = "--platform" if name is None else f"--tenant {name}"
            remedy = f"smartgw secrets set {secret} {whose}"
            message = f"{subject}: there is no secret {secret}; run: {remedy}"
            raise ChangeRefused("unknown_secret", message, {"secret": secret})
