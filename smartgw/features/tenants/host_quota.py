"""Applies the `hosts` quota to containers."""

from collections import Counter
from functools import cached_property

from smartgw.base.permissions import DEFAULT_TENANT
from smartgw.control.providers import Tenancy
from smartgw.control.tenants.quotas import Quota
from smartgw.control.tenants.records import tenant_in
from smartgw.features.apps.queries import app_tenant
from smartgw.features.hosts.records import app_tokens, token_tenant
from smartgw.routing.grants import host_grant
from smartgw.state.config_state import ConfigState


class StoredTenancy(Tenancy):
    """The tenancy in one version of the shared state."""

    def __init__(self, state: ConfigState) -> None:
        self._state = state
        self._limits: dict[str, int | None] = {}

    def tenant_of(self, app_id: str, granted: tuple[str, ...]) -> str:
        owner, grant = app_tenant(self._state, app_id), host_grant(granted)
        if owner is not None and grant.covers(app_id, owner):
            return owner
        # An agent that merely names another tenant's app must not use up that tenant's quota.
        return grant.tenant_of_new_app(app_id) or DEFAULT_TENANT

    def max_containers(self, tenant: str) -> int | None:
        if tenant not in self._limits:
            record = tenant_in(self._state, tenant)
            if tenant == DEFAULT_TENANT and record.override(Quota.HOSTS) is None:
                self._limits[tenant] = None
            else:
                self._limits[tenant] = max(0, record.limit(Quota.HOSTS) - self._joined[tenant])
        return self._limits[tenant]

    @cached_property
    def _joined(self) -> Counter[str | None]:
        joined = Counter[str | None]()
        for token in app_tokens(self._state):
            joined[token_tenant(self._state, token)] += len(token.hosts)
        return joined
