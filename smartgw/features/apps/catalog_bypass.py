"""Finds the ways to a catalog's model servers that avoid its keys or budgets (contract 13.14)."""

from collections.abc import Iterator, Sequence
from itertools import islice
from typing import Final

from smartgw.base.telemetry.problem import MAX_PROBLEMS, PartFault, Subject, SubjectKind
from smartgw.features.apps.problems import CATALOG_BYPASSED
from smartgw.features.apps.queries import deployments_of, get_app, get_rules
from smartgw.features.apps.records import APPS, App, RulesHead, upstream_apps
from smartgw.routing.access_policy import OPEN
from smartgw.routing.policy import AppState
from smartgw.state.desired import Desired
from smartgw.state.kinds import key_of

_CLOSE: Final = "smartgw apps set {} --exposure internal"


def find_bypasses(desired: Desired) -> list[PartFault]:
    """Return a fault for each app through which callers can avoid a catalog.

    Call it in a thread: it reads all rules if any deployed app is public.
    """
    return list(islice(_faults(desired), MAX_PROBLEMS))


def _faults(desired: Desired) -> Iterator[PartFault]:
    catalogs: dict[str, list[App]] = {}
    for catalog in sorted(desired.listed_records(APPS, App), key=key_of):
        for app_id in sorted(deployments_of(catalog)):
            catalogs.setdefault(app_id, []).append(catalog)
    public: dict[str, App] = {}
    for app_id, users in catalogs.items():
        yield from _open_catalogs(app_id, users)
        app = get_app(desired, app_id)
        if app is None or app.terms is None or not app.terms.public or app.terms.catalogue:
            continue
        public[app_id] = app
        if lack := _lack(app):
            yield _fault(app, users, f"is public and {lack}", _CLOSE.format(app_id))
    # A route reaches the hosts of an app without that app's callers and budgets.
    for head in desired.all_of(RulesHead) if public else ():
        source = get_app(desired, head.app_id)
        if source is None or (lack := _lack(source)) is None:
            continue
        for app_id in upstream_apps(get_rules(desired, head.app_id)).values():
            if app_id in public and public[app_id].tenant == source.tenant:
                how = f'has a route to "{app_id}" and {lack}'
                yield _fault(source, catalogs[app_id], how, _CLOSE.format(app_id))


def _open_catalogs(deployed: str, catalogs: Sequence[App]) -> Iterator[PartFault]:
    """Yield the catalogs that offer a deployment to anyone while others require a credential."""
    closed = [one for one in catalogs if not (one.terms or OPEN).anyone]
    for catalog in catalogs if closed else ():
        if _lack(catalog):
            how = f'also deploys "{deployed}" and requires no key'
            yield _fault(catalog, closed, how, f"smartgw apps set {catalog.app_id} --callers keys")


def _lack(app: App) -> str | None:
    """Return the protection that an app lacks, or None if it is protected or is not served."""
    terms = app.terms or OPEN
    if terms.internal or app.state is not AppState.ACTIVE:
        return None
    if terms.anyone:
        return "requires no key"
    return "has no token budgets" if terms.llm is None else None


def _fault(app: App, catalogs: Sequence[App], how: str, fix: str) -> PartFault:
    # A tenant sees the problems of its apps, and must not learn the names of other tenants' apps.
    own = next((one for one in catalogs if one.belongs_to == app.belongs_to), None)
    catalog = "another tenant's catalog" if own is None else f'catalog "{own.app_id}"'
    facts = {"app": app.app_id, "how": how, "catalog": catalog, "next": fix}
    return PartFault(CATALOG_BYPASSED, facts, Subject(SubjectKind.APP, app.app_id))
