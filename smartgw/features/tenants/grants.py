"""Prevents tenants from gaining unauthorized access to hostnames or models.

The store runs these checks on every write, whether it comes from the API, a rollback, a rollout or
a domain check. The checks compare the state before and after the change, so the result does not
depend on which records are written or in what order.
"""

import math
from collections.abc import Mapping

from smartgw.base.hostnames import hostname_key, is_wildcard
from smartgw.base.permissions import DEFAULT_TENANT, Permissions
from smartgw.features.apps.holders import LABEL_PREFIX, SITE_PREFIX, is_controller_app
from smartgw.features.apps.parsed import readable_rules
from smartgw.features.apps.queries import (
    SENDERS,
    app_tenant,
    apps_with_policies,
    effective_rules,
    get_app,
    name_holder,
    wildcard_holder,
)
from smartgw.features.apps.records import App, app_key, app_of_key, app_of_rules_key
from smartgw.features.domains.lifecycle import ENDED_STATES
from smartgw.features.domains.records import DomainClaim, suspended_holder
from smartgw.routing.access_config import LlmConfig
from smartgw.routing.app_config import AppState
from smartgw.routing.model_catalog import ModelCatalog
from smartgw.state.config_state import ConfigState, StateChange
from smartgw.state.interface import ChangeRefused, Intent, NameTaken
from smartgw_hosts.tunnel.inventory import BACKEND_PREFIX

Grant = tuple[str, str, str]
"""A (model name, deployment ID, serving app ID) triple."""


class NotAllowed(ChangeRefused):
    """Only the platform may make this change."""

    status = 403


class UnknownApp(ChangeRefused):
    """An app is missing or belongs to another tenant. The response does not reveal which."""

    status = 404

    def __init__(self, app_id: str) -> None:
        super().__init__("unknown_app", f"app {app_id} not found")


def check_grants(desired: ConfigState, change: StateChange, intent: Intent) -> None:
    """Raise ChangeRefused or NameTaken if a change takes another tenant's name or model."""
    permissions = intent.permissions
    apps_with_hostnames: list[App] = []
    catalogs: set[str] = set()
    for key, record in change.items():
        before = desired.record(key)
        if not permissions.can_access(None):
            _check_owner(permissions, before, record)
            if isinstance(record, App) and not manages(permissions, record.app_id):
                old = before if isinstance(before, App) else None
                _check_platform_names(old, record)
                _check_controller_id(old, record)
                _check_controller_labels(old, record)
        if isinstance(record, DomainClaim):
            _check_claim(desired, record, permissions, in_background=intent.author is None)
        elif isinstance(record, App):
            if record.hostnames:
                apps_with_hostnames.append(record)
            if _deployments(record):
                catalogs.add(record.app_id)
            if isinstance(before, App) and before.effective_tenant != record.effective_tenant:
                senders = desired.index(SENDERS).get(record.app_id) or ()
                catalogs.update(filter(None, map(app_of_key, senders)))
        elif (app_id := app_of_rules_key(key)) and _deployments(get_app(desired, app_id)):
            catalogs.add(app_id)
    users = apps_with_policies(desired, change)
    catalogs.update(app_id for app_id in users if _deployments(get_app(desired, app_id)))
    if not apps_with_hostnames and not catalogs:
        return
    after, _ = desired.with_change(change)
    for app in apps_with_hostnames:
        _check_hostnames(desired, after, app, permissions)
    for app_id in sorted(catalogs):
        if permissions.can_access(None):
            _check_new_grants(desired, after, app_id, is_written=app_key(app_id) in change)
        else:
            _check_catalog(desired, after, app_id, permissions)


def manages(permissions: Permissions, app_id: str) -> bool:
    """Return whether a controller writes one of its apps, whose names it has already vetted."""
    return permissions.is_controller and is_controller_app(app_id)


def shared_deployments(desired: ConfigState, app: App | None) -> set[Grant]:
    """Return a catalog's deployments that are served by another tenant's apps."""
    if app is None:
        return set()
    return {
        grant
        for grant in _deployments(app)
        if grant[2] != app.app_id and app_tenant(desired, grant[2]) != app.effective_tenant
    }


def _check_owner(permissions: Permissions, before: object, after: object) -> None:
    """Check that the caller may modify an app.

    Suspended apps are frozen, so that their names cannot be moved to another app.
    """
    for app, message in (
        (before, "is suspended; only the platform can change or delete it"),
        (after, "can be suspended only by the platform; to stop its traffic, retire it"),
    ):
        if not isinstance(app, App):
            continue
        if not permissions.can_access(app.effective_tenant):
            raise UnknownApp(app.app_id)
        if app.state is AppState.SUSPENDED:
            raise NotAllowed("not_allowed", f"app {app.app_id} {message}")


# ---- names ----


def _check_claim(
    desired: ConfigState, claim: DomainClaim, permissions: Permissions, *, in_background: bool
) -> None:
    """Prevent a tenant from releasing a suspended app's domain or moving it to another app."""
    holder = suspended_holder(desired, claim)
    if holder is None:
        return
    if not permissions.can_access(None) and (claim.state in ENDED_STATES) == (
        claim.app_id == holder
    ):
        raise _suspended_error(holder, claim.domain)
    if in_background and claim.served and claim.app_id != holder:
        raise NameTaken.claimed_by(claim.domain, app_key(holder))


def _check_platform_names(old: App | None, app: App) -> None:
    """Prevent a tenant from adding a wildcard, or from claiming anything on a named listener."""
    if app.listener != (None if old is None else old.listener):
        raise NotAllowed("not_allowed", "listener: only the platform can set or change it")
    for name in sorted({*app.hostnames}.difference(() if old is None else old.hostnames)):
        if app.listener is not None:
            message = f"only the platform can add {name} to listener {app.listener}"
            raise NotAllowed("not_allowed", f"hostnames: {message}")
        if is_wildcard(name):
            message = f"only the platform can add {name}; verify a custom domain instead"
            raise NotAllowed("not_allowed", f"hostnames: {message}")


def _check_controller_id(old: App | None, app: App) -> None:
    """Prevent a tenant from taking the ID that another tenant's hostname or Service would need."""
    if old is None and is_controller_app(app.app_id):
        message = (
            f'IDs that start with "{SITE_PREFIX}" or "{BACKEND_PREFIX}" are reserved for the '
            "Kubernetes controller; choose another ID"
        )
        raise NotAllowed("not_allowed", f"app {app.app_id}: {message}")


def _check_controller_labels(old: App | None, app: App) -> None:
    """Prevent a tenant from posing as a Kubernetes controller, which trusts its own labels."""
    changed = set(app.labels).symmetric_difference(() if old is None else old.labels)
    for name, _ in sorted(changed):
        if name.startswith(LABEL_PREFIX):
            message = f"only the platform can add, change or remove {name}"
            raise NotAllowed("not_allowed", f"labels: {message}")


def _check_hostnames(
    before: ConfigState, after: ConfigState, app: App, permissions: Permissions
) -> None:
    """Reject new hostnames that match a wildcard owned by another tenant or a suspended app."""
    old = get_app(before, app.app_id)
    claimed = set(() if old is None else old.hostname_keys)
    for name in app.hostnames:
        claim = hostname_key(name, app.listener)
        if claim in claimed:
            continue
        holder = wildcard_holder(after, name, app.listener)
        if holder is None or holder.app_id == app.app_id:
            continue
        is_platform_override = app.effective_tenant == DEFAULT_TENANT and permissions.can_access(
            holder.effective_tenant
        )
        if holder.effective_tenant != app.effective_tenant and not is_platform_override:
            raise NameTaken.claimed_by(claim, app_key(holder.app_id))
        takes_over = name_holder(before, claim) is None
        if takes_over and holder.state is AppState.SUSPENDED and not permissions.can_access(None):
            raise _suspended_error(holder.app_id, name)


def _suspended_error(app_id: str, name: str) -> NotAllowed:
    message = f"app {app_id} is suspended; only the platform can reassign {name}"
    return NotAllowed("not_allowed", message)


# ---- models ----


def _check_catalog(
    before: ConfigState, after: ConfigState, app_id: str, permissions: Permissions
) -> None:
    """Allow a tenant to keep or remove deployments on other tenants' apps, but not edit them."""
    old = get_app(before, app_id)
    new = get_app(after, app_id)
    shared = {
        grant
        for grant in shared_deployments(after, new)
        if not permissions.can_access(app_tenant(after, grant[2]))
    }
    if not shared:
        return
    granted = _deployments(old)
    for model, deployment_id, deployed in sorted(shared - granted):
        if all(deployed != known for _, _, known in granted):
            raise UnknownApp(deployed)
        raise _platform_only_error(
            app_id, f'add model "{model}" as deployment "{deployment_id}" of that app'
        )
    for model, deployment_id, _ in sorted(shared):
        if _overrides(new, model, deployment_id) != _overrides(old, model, deployment_id):
            raise _platform_only_error(
                app_id, f'change the llm settings of deployment "{deployment_id}"'
            )
        if _fallback_on(new, model) - _fallback_on(old, model):
            # A call that fails with one of these statuses may already have run, and falling back
            # would leave it uncharged.
            raise _platform_only_error(app_id, f'add to fallback_on of model "{model}"')
    old_llm = _llm(old)
    new_llm = _llm(new)
    if new_llm.model != old_llm.model:
        raise _platform_only_error(app_id, "change llm.model")
    if new_llm.prices != old_llm.prices:
        raise _platform_only_error(app_id, "change llm.prices")
    if dict(new_llm.paths).keys() - dict(old_llm.paths).keys():
        raise _platform_only_error(app_id, "add to llm.paths")
    if set(new_llm.tools) - set(old_llm.tools):
        raise _platform_only_error(app_id, "add to llm.tools")
    if action := _discount(old_llm, new_llm):
        raise _platform_only_error(app_id, action)
    if _app_budget(new) > _app_budget(old):
        raise _platform_only_error(app_id, "raise or remove budget.app")
    if effective_rules(before, app_id) != effective_rules(after, app_id) and (
        rewrites_paths(before, app_id) or rewrites_paths(after, app_id)
    ):
        raise _platform_only_error(app_id, "change rules that use rewrite, strip_path or python")


def _discount(old_llm: LlmConfig, new_llm: LlmConfig) -> str | None:
    """Describe an edit that lowers the cost or reservation of calls, or return None."""
    old = old_llm.weights
    new = new_llm.weights
    if new.input < old.input or new.cached < old.cached or new.output < old.output:
        return "lower llm.weights"
    if new_llm.bytes_per_token > old_llm.bytes_per_token:
        return "raise llm.bytes_per_token"
    if new_llm.interrupted == "estimate" and old_llm.interrupted != "estimate":
        return "set llm.interrupted to estimate"
    if new_llm.cap != old_llm.cap:
        return "change llm.cap"  # hosts that ignore the field would exceed the reservation
    prices = dict(old_llm.paths)
    if any(units < prices[path] for path, units in new_llm.paths):
        return "lower a price in llm.paths"
    return None


def _app_budget(catalog: App | None) -> float:
    """Return the app-wide budget. Per-caller budgets are ignored, as API keys can override them."""
    budget = None if catalog is None or catalog.access is None else catalog.access.budget
    return math.inf if budget is None or budget.app is None else budget.app


def _check_new_grants(
    before: ConfigState, after: ConfigState, app_id: str, *, is_written: bool
) -> None:
    """Reject changes that would grant cross-tenant access as a side effect."""
    old = shared_deployments(before, get_app(before, app_id))
    added = shared_deployments(after, get_app(after, app_id)) - old
    if not added:
        return
    deployed = min(grant[2] for grant in added)
    if not is_written:
        raise ChangeRefused(
            "in_use",
            f'App "{deployed}" cannot move to another tenant while the catalog of app "{app_id}" '
            "uses it. Remove that deployment first, or move both apps in one change.",
        )
    if (
        not old
        and effective_rules(before, app_id) == effective_rules(after, app_id)
        and rewrites_paths(after, app_id)
    ):
        raise ChangeRefused(
            "would_expose_app",
            f'The rules of app "{app_id}" rewrite paths, so they could reach any path on the hosts '
            f'of "{deployed}", which is outside its tenant. Remove rewrite, strip_path and python '
            "from the rules before you add this deployment.",
        )


def _platform_only_error(app_id: str, action: str) -> NotAllowed:
    message = (
        f'The catalog of app "{app_id}" uses an app outside its tenant, so only the platform can '
        f"{action}."
    )
    return NotAllowed("not_allowed", message)


def _deployments(app: App | None) -> set[Grant]:
    deployments = () if app is None else app.deployments
    return {
        (model, entry.deployment_id, entry.app_id) for model, entry in deployments if entry.app_id
    }


def _catalog(catalog: App | None) -> ModelCatalog:
    assert catalog is not None
    assert catalog.access is not None
    assert catalog.access.catalog is not None
    return catalog.access.catalog


def _overrides(catalog: App | None, model: str, deployment_id: str) -> Mapping[str, object]:
    deployments = _catalog(catalog).models[model]
    return next(
        deployment.llm for deployment in deployments if deployment.deployment_id == deployment_id
    )


def _fallback_on(catalog: App | None, model: str) -> set[int]:
    return set(_catalog(catalog).fallback_on.get(model, ()))


def _llm(catalog: App | None) -> LlmConfig:
    assert catalog is not None
    assert catalog.access is not None
    assert catalog.access.llm is not None
    return catalog.access.llm


def rewrites_paths(desired: ConfigState, app_id: str) -> bool:
    """Return whether an app's rules or policies can change the path of a request."""
    rules = readable_rules(effective_rules(desired, app_id))
    strips = any(route.strip_path for route in rules.routes)
    return strips or any(plugin.rewrites for plugin in rules.all_plugins())
