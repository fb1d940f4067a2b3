"""The API that completes and checks the names of apps and tenants."""

from bisect import bisect_left
from collections.abc import Callable, Iterable, Sequence
from typing import Final, Literal

from pydantic import Field

from smartgw.base.permissions import DEFAULT_TENANT, Permissions
from smartgw.base.sorted_keys import SortedKeys
from smartgw.client.suggest import nearest
from smartgw.control.api.models import Model
from smartgw.control.api.operations import ApiRequest, Endpoints, OperationScope, Reply, endpoint
from smartgw.control.api.resources import loaded_store
from smartgw.control.context import Context
from smartgw.control.tenants.records import is_tenant_deleted, tenant_key
from smartgw.features.apps.records import APPS, App, app_key, app_of_key
from smartgw.state.config_state import ConfigState
from smartgw.state.lookups import BY_TENANT

_MAX_NAMES: Final = 20
_NEIGHBORS: Final = 50
"""How many names on either side of a text, in sorted order, are candidates for an answer."""


class NamesQuery(Model):
    """The text to look up."""

    kind: Literal["app", "tenant"] = Field(default="app", description="What to look for.")
    prefix: str = Field(
        default="", max_length=256, examples=["shop"], description="A name or its beginning."
    )


class NameMatch(Model):
    """An app or a tenant."""

    name: str = Field(examples=["shop"])
    tenant: str = Field(examples=["acme"], description="The app's tenant, or the tenant itself.")


class NameSuggestions(Model):
    """The names that fit a text."""

    names: list[str] = Field(
        examples=[["shop", "shop-eu"]], description=f"The first {_MAX_NAMES} that start with it."
    )
    match: NameMatch | None = Field(
        description="The one with exactly this name, or else the only one that differs in case."
    )
    similar: str | None = Field(
        examples=[None], description="Without a match, a name that may have been meant."
    )


class NamesApi(Endpoints, tag="tenants"):
    """Answers from sorted lists, so that a keystroke costs the same with any number of names."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self._apps = SortedKeys(lambda key: app_of_key(key) is not None, _app_order)
        self._tenants_by_kind: dict[str, SortedKeys] = {}

    @endpoint("GET", "/api/v3/names", NameSuggestions, scope=OperationScope.TENANTS, for_apps=True)
    async def list_names(self, call: ApiRequest, query: NamesQuery) -> Reply:
        """Complete and check the name of an app or a tenant.

        Case is ignored. A tenant exists if it has a record or owns something.
        """
        call.require_permission()
        state, permissions = loaded_store(self._context).state, call.service.permissions
        text, is_app = query.prefix, query.kind == "app"
        search = self._apps_near if is_app else self._tenants_near
        nearby = sorted(search(state, permissions, text), key=_order)
        names = [name for name in nearby if name.casefold().startswith(text.casefold())]
        spellings = [name for name in names if name.casefold() == text.casefold()]
        match = similar = None
        if text in spellings or len(spellings) == 1:
            name = text if text in spellings else spellings[0]
            app = state.get(app_key(name), App) if is_app else None
            match = NameMatch(name=name, tenant=name if app is None else app.effective_tenant)
        else:
            similar = nearest(text, nearby, cutoff=0.75)
        return Reply(NameSuggestions(names=names[:_MAX_NAMES], match=match, similar=similar))

    def _apps_near(self, state: ConfigState, permissions: Permissions, text: str) -> Iterable[str]:
        if permissions.apps is not None:
            keys = sorted(map(app_key, permissions.apps), key=_app_order)
        elif permissions.tenants is not None:
            owned = (state.find_keys(APPS, BY_TENANT, name) for name in permissions.tenants)
            keys = sorted((key for group in owned for key in group), key=_app_order)
        else:
            keys = self._apps.of(state.records)
        apps = (state.get(key, App) for key in _around(keys, text, _app_order))
        return [app.app_id for app in apps if app and permissions.can_access(app.effective_tenant)]

    def _tenants_near(
        self, state: ConfigState, permissions: Permissions, text: str
    ) -> Iterable[str]:
        if permissions.tenants is not None:
            return permissions.tenants
        if permissions.apps is not None:
            apps = (state.get(app_key(app_id), App) for app_id in permissions.apps)
            return {app.effective_tenant for app in apps if app}
        names = {DEFAULT_TENANT}
        for (lookup, kind), table in state.lookups.tables.items():
            if lookup is BY_TENANT:
                tenants = self._tenants_by_kind.setdefault(kind, SortedKeys(bool, _order))
                names.update(_around(tenants.of(table), text, _order))
        return [name for name in names if not _is_gone(state, name)]


def _is_gone(state: ConfigState, tenant: str) -> bool:
    """Return whether only leftovers of a deleted tenant, such as revoked keys, still name it."""
    is_in_use = tenant_key(tenant) in state.records or state.find_keys(APPS, BY_TENANT, tenant)
    return is_tenant_deleted(state, tenant) and not is_in_use


def _order(name: str) -> tuple[str, str]:
    return name.casefold(), name


def _app_order(key: str) -> tuple[str, str]:
    return (app_of_key(key) or "").casefold(), key


def _around(
    keys: Sequence[str], text: str, order: Callable[[str], tuple[str, str]]
) -> Sequence[str]:
    position = bisect_left(keys, (text.casefold(), ""), key=order)
    return keys[max(0, position - _NEIGHBORS) : position + _NEIGHBORS]
