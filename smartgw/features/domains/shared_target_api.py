"""The API for an app's shared CNAME target."""

from typing import Any, Final

from pydantic import Field

from smartgw.control.api.models import Model
from smartgw.control.api.operations import ApiRequest, Endpoints, Reply, endpoint
from smartgw.control.api.resources import loaded_store
from smartgw.control.api.responses import unknown
from smartgw.control.context import Context
from smartgw.features.apps.queries import app_tenant
from smartgw.features.domains.api.claims import new_token
from smartgw.features.domains.proofs import cname_target
from smartgw.features.domains.shared_target import SharedTarget, get_target, target_key
from smartgw.state.config_state import ConfigState, StateChange

_PATH: Final = "/api/v3/apps/{app_id}/domain-target"


class DomainTargetWrite(Model):
    """The settings of an app's shared CNAME target."""

    enabled: bool = Field(description="Whether the target verifies new domains.")


class DomainTarget(DomainTargetWrite):
    """One CNAME target for all custom domains of an app."""

    target: str | None = Field(
        examples=["d2f7g5j4k5h2m7q4x6w3t2r7n5p4b6c3.verify.smart-app.example"],
        description="The hostname, or null if the target has never been enabled.",
    )


class SharedTargetApi(Endpoints, tag="domains"):
    """Endpoints for shared CNAME targets."""

    def __init__(self, context: Context) -> None:
        self._context = context

    @endpoint("GET", _PATH, DomainTarget, for_domains=True)
    async def read_domain_target(self, call: ApiRequest) -> Reply:
        """Get an app's shared CNAME target.

        By default, an app has none, and each domain has its own target.
        """
        state = loaded_store(self._context).state
        _require_tenant(call, state)
        return Reply(self._json(state, call.path["app_id"]))

    @endpoint("PUT", _PATH, DomainTarget, for_domains=True)
    async def put_domain_target(self, call: ApiRequest, body: DomainTargetWrite) -> Reply:
        """Enable or disable an app's shared CNAME target.

        A CNAME record that leads to the target verifies a domain for this app only. Disabling the
        target does not affect verified domains, and enabling it again returns the same hostname.
        """
        app_id = call.path["app_id"]
        store = loaded_store(self._context)

        def plan(state: ConfigState) -> StateChange:
            tenant = _require_tenant(call, state)
            current = get_target(state, app_id)
            if current is None and not body.enabled:
                return {}
            token = new_token() if current is None else current.token
            return {target_key(app_id): SharedTarget(app_id, tenant, token, body.enabled)}

        await store.sync()
        committed = await store.commit(plan, call.intent)
        new = self._json(store.state, app_id)
        if committed.change:
            old = self._json(committed.before, app_id)
            await self._context.audit.record(call, "domain.target", {"app_id": app_id}, old, new)
        return Reply(new)

    def _json(self, state: ConfigState, app_id: str) -> dict[str, Any]:
        if (target := get_target(state, app_id)) is None:
            return {"enabled": False, "target": None}
        hostname = cname_target(target.token, self._context.settings.base_domain)
        return {"enabled": target.enabled, "target": hostname}


def _require_tenant(call: ApiRequest, state: ConfigState) -> str:
    """Return the tenant of the requested app. Raises ApiError if the caller has no such app."""
    tenant = app_tenant(state, call.path["app_id"])
    if tenant is None or not call.can_access(tenant):
        raise unknown("app", call.path["app_id"])
    return tenant
