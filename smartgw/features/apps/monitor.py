"""Detects problems in the configuration of apps.

One such problem is a route that reaches a catalog's model servers directly, bypassing the catalog's
API keys or budgets.
"""

import asyncio
from collections.abc import Iterable, Iterator, Sequence
from itertools import islice

from smartgw.control.context import Context
from smartgw.features.apps.exposure import AccessLevel, direct_access
from smartgw.features.apps.holders import TEMPORARY
from smartgw.features.apps.problems import CATALOG_BYPASSED
from smartgw.features.apps.queries import (
    APP_IDS,
    DEPLOYED,
    app_tenant,
    deployments_of,
    get_app,
    get_rules,
    is_catalog_only,
    is_unconfigured,
    name_holder,
    referenced_apps,
)
from smartgw.features.apps.records import APPS, App, RulesHead, app_key
from smartgw.features.apps.references import upstream_apps
from smartgw.routing.access_config import OPEN_ACCESS
from smartgw.routing.app_config import AppState
from smartgw.state.config_state import ConfigState
from smartgw.state.kinds import key_of
from smartgw.telemetry.problem import MAX_PROBLEMS, Finding, Subject, SubjectKind
from smartgw_hosts.shell import shell


def _make_internal_command(app_id: str) -> str:
    return shell(t"smartgw apps set {app_id} --exposure internal")


def find_bypasses(desired: ConfigState) -> list[Finding]:
    """Return a finding for each app that lets callers bypass a catalog.

    Run this in a thread, because it reads all rules if any deployed app is public.
    """
    return list(islice(_bypass_findings(desired), MAX_PROBLEMS))


def _bypass_findings(desired: ConfigState) -> Iterator[Finding]:
    catalogs: dict[str, list[App]] = {}
    for catalog in sorted(desired.listed_records(APPS, App), key=key_of):
        for app_id in sorted(deployments_of(catalog)):
            catalogs.setdefault(app_id, []).append(catalog)
    public: dict[str, App] = {}
    for app_id, app_catalogs in catalogs.items():
        yield from _open_catalogs(desired, app_id, app_catalogs)
        app = get_app(desired, app_id)
        if app is None or app.access is None or not app.access.public or app.access.catalog:
            continue
        public[app_id] = app
        if weakness := _missing_protection(desired, app, app_catalogs):
            yield _bypass_finding(
                app,
                app_catalogs,
                f"is public and {weakness}",
                _make_internal_command(app_id),
            )
    # A route to another app's hosts passes that app's guards, but bypasses its budgets.
    for head in desired.all_of(RulesHead) if public else ():
        source = get_app(desired, head.app_id)
        if source is None:
            continue
        for app_id in upstream_apps(get_rules(desired, head.app_id)).values():
            if app_id not in public or public[app_id].effective_tenant != source.effective_tenant:
                continue
            if direct_access(desired, app_id).is_open:
                weakness = _missing_protection(desired, source, catalogs[app_id])
            else:
                weakness = _missing_budget(source, catalogs[app_id])
            if weakness:
                description = f'has a route to "{app_id}" and {weakness}'
                yield _bypass_finding(
                    source, catalogs[app_id], description, _make_internal_command(app_id)
                )


def _open_catalogs(state: ConfigState, deployed: str, catalogs: Sequence[App]) -> Iterator[Finding]:
    """Yield a finding for each open catalog that shares a deployment with a protected one."""
    closed = [candidate for candidate in catalogs if _needs_credential(state, candidate)]
    for catalog in catalogs if closed else ():
        if _missing_protection(state, catalog):
            description = f'also deploys "{deployed}" and requires no key'
            yield _bypass_finding(
                catalog,
                closed,
                description,
                shell(t"smartgw apps set {catalog.app_id} --callers keys"),
            )


def _needs_credential(state: ConfigState, catalog: App) -> bool:
    level = direct_access(state, catalog.app_id).level
    if level is AccessLevel.INTERNAL:
        return not (catalog.access or OPEN_ACCESS).anyone  # on the private listener
    return level is AccessLevel.PRIVATE


def _missing_protection(state: ConfigState, app: App, catalogs: Sequence[App] = ()) -> str | None:
    """Describe the protection that an app lacks, or return None if it is protected or inactive.

    A model app needs a budget only if one of `catalogs` has a budget.
    """
    if app.state is AppState.ACTIVE and direct_access(state, app.app_id).is_open:
        return "requires no key"
    return _missing_budget(app, catalogs)


def _missing_budget(app: App, catalogs: Sequence[App]) -> str | None:
    terms = app.access or OPEN_ACCESS
    if terms.internal or app.state is not AppState.ACTIVE:
        return None
    lacks_budget = not _has_budget(app) and any(map(_has_budget, catalogs))
    return "has no token budgets" if terms.llm is None or lacks_budget else None


def _has_budget(app: App) -> bool:
    budget = (app.access or OPEN_ACCESS).budget
    return budget is not None and budget.smallest is not None


def _bypass_finding(app: App, catalogs: Sequence[App], description: str, fix: str) -> Finding:
    # A tenant sees the problems of its apps, and must not learn the names of other tenants' apps.
    same_tenant_catalog = next(
        (candidate for candidate in catalogs if candidate.effective_tenant == app.effective_tenant),
        None,
    )
    catalog = (
        "another tenant's catalog"
        if same_tenant_catalog is None
        else f'catalog "{same_tenant_catalog.app_id}"'
    )
    facts = {"app": app.app_id, "how": description, "catalog": catalog, "next": fix}
    return Finding(CATALOG_BYPASSED, facts, Subject(SubjectKind.APP, app.app_id))


class RegisteredApps:
    """Implements `AppLookup`."""

    def __init__(self, context: Context) -> None:
        self._context = context

    def get(self, app_id: str) -> App | None:
        """Return the record of an app, or None if the app is not registered."""
        return get_app(self._context.state, app_id)

    def tenant_of(self, app_id: str) -> str:
        """Return the tenant of an app, or "" if it is unknown."""
        return app_tenant(self._context.state, app_id) or ""

    def ids(self) -> Iterable[str]:
        return self._context.state.index(APP_IDS)

    def tenant(self, app_id: str) -> str | None:
        app = self.get(app_id)
        return None if app is None else app.effective_tenant

    def uses_foreign_hosts(self, app_id: str) -> bool:
        state = self._context.state
        used = referenced_apps(state, app_key(app_id))
        return any(self.tenant(other) != self.tenant(app_id) for other in used)

    def is_active(self, app_id: str) -> bool:
        return (app := self.get(app_id)) is not None and app.state is AppState.ACTIVE

    def avoids_bad_hosts(self, app_id: str) -> bool:
        return (app := self.get(app_id)) is not None and app.avoid_bad_hosts

    def changed_at(self, app_id: str) -> float | None:
        stored = self._context.state.stored(app_key(app_id))
        return None if stored is None else stored.time

    def depends_on_visits(self, app_id: str) -> bool:
        return (app := self.get(app_id)) is not None and app.depends_on_visits

    def may_sleep(self, app_id: str) -> bool:
        return (app := self.get(app_id)) is not None and app.sleep_after is not None

    def expects_hosts(self, app_id: str) -> bool:
        is_permanent = self.is_active(app_id) and not self.is_temporary(app_id)
        return is_permanent and not is_unconfigured(self._context.state, app_id)

    def is_temporary(self, app_id: str) -> bool:
        app = self.get(app_id)
        return app is not None and TEMPORARY in dict(app.labels)

    def is_catalog_only(self, app_id: str) -> bool:
        return is_catalog_only(self._context.state, app_id)

    def owner(self, app_id: str) -> str | None:
        app = self.get(app_id)
        return self._context.view.owner(app_id, None if app is None else app.owner)

    def holder(self, name: str) -> str | None:
        return name_holder(self._context.state, name)


class BypassMonitor:
    """Watches for catalog bypasses."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self._bypasses: list[Finding] = []
        self._bypasses_digest = ""

    async def check(self) -> list[Finding]:
        """Return the catalog bypasses, cached until the shared state changes."""
        desired = self._context.state
        if not desired.index(DEPLOYED):
            return []
        if desired.digest != self._bypasses_digest:
            self._bypasses = await asyncio.to_thread(find_bypasses, desired)
            self._bypasses_digest = desired.digest
        return self._bypasses
