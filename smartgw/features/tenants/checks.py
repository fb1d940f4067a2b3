"""Tenant checks that the state store runs on every write.

The checks reject writes by suspended tenants, as well as changes that only the platform may make.
Because the store runs them, they apply equally to PUT requests, changes, rollbacks and rollouts.
The store commits a write only if the state has not changed since the checks passed.
"""

from collections.abc import Callable
from urllib.parse import urlsplit

from smartgw.base.hostnames import kubernetes_service
from smartgw.base.permissions import DEFAULT_TENANT
from smartgw.control.tenants.records import Tenant, tenant_in
from smartgw.control.tenants.refusals import TenantSuspended
from smartgw.features.apps.holders import is_controller_app
from smartgw.features.apps.parsed import readable_rules
from smartgw.features.apps.queries import (
    DEPLOYED,
    SENDERS,
    app_tenant,
    get_rules,
    is_tenant_suspended,
    name_holder,
    providers_of,
    referenced_apps,
)
from smartgw.features.apps.records import (
    App,
    Policy,
    RulesHead,
    app_key,
    app_of_key,
    rules_key,
)
from smartgw.features.apps.references import missing_file_in
from smartgw.features.apps.restricted_urls import url_uses
from smartgw.features.hosts.former_hosts import is_own_deleted_app
from smartgw.features.hosts.tokens import EnrollmentToken
from smartgw.features.tenants.entitlements import NotEntitled, check_hostnames
from smartgw.features.tenants.grants import (
    NotAllowed,
    UnknownApp,
    check_grants,
    manages,
)
from smartgw.proxy.plugins.python.plugin import PythonPlugin
from smartgw.state.config_state import ConfigState, StateChange
from smartgw.state.interface import ChangeRefused, Intent, NameTaken
from smartgw.state.kinds import HasFile, describe_key
from smartgw.state.lookups import BY_APP


def check_tenant_suspension(desired: ConfigState, change: StateChange, intent: Intent) -> None:
    """Raise TenantSuspended if a tenant token changes a suspended tenant's records.

    Platform tokens are exempt. The store runs this check at write time, so it also covers in-flight
    requests, rollouts and multi-tenant tokens.
    """
    if (tenants := intent.permissions.tenants) is None:
        return
    for key, record in change.items():
        versions = [
            candidate for candidate in (desired.record(key), record) if candidate is not None
        ]
        for version in versions:
            for tenant in tenants.intersection(desired.tenants_of(version)):
                if is_tenant_suspended(desired, tenant):
                    raise TenantSuspended(tenant)


class SelfService:
    """Restricts the changes that can be made with a tenant token.

    `is_hosted` returns whether a host announces an app, or is enrolled to serve it.
    """

    def __init__(self, is_hosted: Callable[[str], bool], has_file: HasFile) -> None:
        self._is_hosted = is_hosted
        self._has_file = has_file

    def check(self, desired: ConfigState, change: StateChange, intent: Intent) -> None:
        """Raise ChangeRefused or NameTaken if the author may not make a change."""
        check_grants(desired, change, intent)
        if intent.permissions.can_access(None):
            return
        after, _ = desired.with_change(change)
        names: set[str] = set()
        for key, record in change.items():
            if isinstance(record, App):
                tenant = tenant_in(desired, record.effective_tenant)
                if not manages(intent.permissions, record.app_id):
                    check_hostnames(desired, record, tenant, tenant.hostnames or 0)
                added = providers_of(record) - providers_of(desired.record(key))
                _check_https(key, {provider.url for provider in added})
                names |= _new_names(desired, record)
            elif isinstance(record, RulesHead):
                if not intent.permissions.can_access(app_tenant(after, record.app_id)):
                    raise UnknownApp(record.app_id)
                old, new = get_rules(desired, record.app_id), get_rules(after, record.app_id)
                tenant = tenant_in(after, app_tenant(after, record.app_id) or DEFAULT_TENANT)
                self._check_python(tenant, key, old, new)
                _check_urls(
                    key, old, new, allow_services=manages(intent.permissions, record.app_id)
                )
            elif isinstance(record, Policy):
                # Only the author is checked, so a tenant can attach what the operator wrote for it.
                previous = desired.get(key, Policy)
                old = None if previous is None else previous.content
                self._check_python(tenant_in(after, record.tenant), key, old, record.content)
                _check_urls(key, old, record.content, allow_services=False)
        _check_deletions(after, change)
        # The platform may have prepared hosts or catalogs for an app that has no record yet.
        if names and not intent.permissions.can_access(DEFAULT_TENANT):
            used = (name for name in names if self._is_hosted(name) or _is_reserved(desired, name))
            for name in sorted(used):
                app = change.get(app_key(name))
                if not (isinstance(app, App) and is_own_deleted_app(desired, app)):
                    raise NameTaken(name, name)

    def _check_python(
        self, tenant: Tenant, key: str, before: bytes | None, after: bytes | None
    ) -> None:
        """Reject new Python plugin entries unless the tenant is entitled to them."""
        if _python_entries(after) <= _python_entries(before):
            return
        if "python" not in (tenant.plugins or ()):
            raise NotEntitled(tenant, "may not use the python plugin unless the operator allows it")
        if file := missing_file_in(after, self._has_file):
            raise ChangeRefused(
                "missing_plugin", f"{describe_key(key)}: the platform has no plugin {file}"
            )


def _is_reserved(desired: ConfigState, app_id: str) -> bool:
    """Return whether a catalog or a join token references an app ID, even without hosts."""
    tokens = desired.find(EnrollmentToken, BY_APP, app_id)
    return app_id in desired.index(DEPLOYED) or any(not token.suspended_for for token in tokens)


def _check_deletions(after: ConfigState, change: StateChange) -> None:
    """Reject the deletion of an app that another record still references.

    Otherwise, the reference would point to the next app that is created with the same ID.
    """
    keys = (key for key, record in change.items() if record is None)
    if deleted := {*filter(None, map(app_of_key, keys))}:
        senders = (key for app_id in deleted for key in after.index(SENDERS).get(app_id) or ())
        for key in (*map(rules_key, deleted), *filter(app_of_key, senders)):
            for app_id in deleted & referenced_apps(after, key):
                raise ChangeRefused("in_use", f"app {app_id} is needed by {describe_key(key)}")


def _check_urls(
    key: str, before: bytes | None, after: bytes | None, *, allow_services: bool
) -> None:
    """Reject new plain HTTP URLs and Host overrides, which could bypass other apps' protection."""
    new = _targets(after) - _targets(before)
    if allow_services:
        new = {each for each in new if kubernetes_service(urlsplit(each[0]).hostname or "") is None}
    _check_https(key, {url for url, _ in new} - {url for url, _ in _targets(before)})
    # Servers in an allowed network may trust a Host header such as localhost.
    if overridden := {url for url, host_header in new if host_header}:
        message = f"only the operator can set host_header for {min(overridden)}"
        raise NotAllowed("not_allowed", f"{describe_key(key)}: {message}")


def _check_https(key: str, urls: set[str]) -> None:
    if plain := {url for url in urls if not url.startswith("https://")}:
        message = (
            f"only the operator can add the plain HTTP URL {min(plain)}, even in an allowed "
            "network; use an https URL, or one of your apps as the upstream"
        )
        raise NotAllowed("not_allowed", f"{describe_key(key)}: {message}")


def _targets(document: bytes | None) -> set[tuple[str, str | None]]:
    """Return the URL and the `host_header` of each upstream server and login service."""
    return {(str(use.url), use.host_header) for use in url_uses(readable_rules(document))}


def _python_entries(document: bytes | None) -> set[str]:
    plugins = readable_rules(document).all_plugins()
    return {plugin.text for plugin in plugins if isinstance(plugin, PythonPlugin)}


def _new_names(desired: ConfigState, app: App) -> set[str]:
    """Return an app's ID and label if they could collide with an unregistered app."""
    # An agent may still list the pods of a backend that the controller is creating again.
    names = set() if is_controller_app(app.app_id) else {app.app_id}
    if app.label is not None and name_holder(desired, app.label) is None:
        names.add(app.label)
    return {name for name in names if app_key(name) not in desired.records}
