"""API endpoints and models for apps."""

from dataclasses import replace
from typing import Any, Literal

from pydantic import Field

from smartgw.base.hostnames import split_hostname_key
from smartgw.control.api.models import (
    AppId,
    LabeledPage,
    Model,
    StoredObject,
    Time,
    page_of,
    request_model,
)
from smartgw.control.api.operations import (
    ApiRequest,
    Endpoints,
    OperationScope,
    Reply,
    ResponseSpec,
    endpoint,
)
from smartgw.control.api.resources import (
    DELETED,
    Records,
    store_of,
)
from smartgw.control.api.responses import BadBody, resolve_tenant
from smartgw.control.context import Context
from smartgw.control.live_status import Reader, StatusView
from smartgw.features.apps.access_config import (
    ACCESS_CONFIG_FIELDS,
    AppAccessConfigSpec,
    parse_access_config,
    write_access_config,
)
from smartgw.features.apps.api.access import AccessReader
from smartgw.features.apps.catalog_callers import with_catalog_callers
from smartgw.features.apps.creation_times import CreationTimes
from smartgw.features.apps.deleted import AppDeletions, with_former_placement
from smartgw.features.apps.effects import likely_typos, warn_about_omissions
from smartgw.features.apps.exposure import AccessView, access_view, other_states
from smartgw.features.apps.placement import keep_placement
from smartgw.features.apps.policy_history import history_key
from smartgw.features.apps.queries import app_names, is_internal_app
from smartgw.features.apps.records import (
    APP_CODEC,
    APPS,
    LABEL_DESCRIPTION,
    LISTENER_DESCRIPTION,
    OWNER_DESCRIPTION,
    STICKY_DESCRIPTION,
    App,
    AppStateName,
    AppTimeouts,
    StickyName,
    app_key,
    register,
)
from smartgw.state.config_state import ConfigState, StateChange
from smartgw.state.kinds import Record


class AppWrite(request_model(App), AppAccessConfigSpec):  # type: ignore[misc]
    """The settings of an app. Omitted fields are set to their defaults."""


class RoutingSettings(Model):
    """The routing settings of an app."""

    state: AppStateName | Literal["unreadable"] = Field(examples=["active"])
    origins: list[str] = Field(examples=[["https://app.example"]])
    cors_passthrough: bool = Field(examples=[False])
    limit: int | None = Field(examples=[600])
    timeouts: AppTimeouts = Field(examples=[{"response_headers": 300, "idle": None}])
    sticky: StickyName = Field(examples=["cookie"], description=STICKY_DESCRIPTION)
    plain_http: bool = Field(examples=[False])
    avoid_bad_hosts: bool = Field(examples=[True])
    sleep_after: int | None = Field(examples=[None])


# A response includes every `AppWrite` field. Fields are redeclared here so that they are documented
# as required.
class AppResource(StoredObject, RoutingSettings, AppWrite):
    """A registered app, as currently applied on this gateway."""

    app_id: str = Field(examples=["shop"])
    status: StatusView
    access: AccessView
    label: str | None = Field(examples=["shop"], description=LABEL_DESCRIPTION)
    hostnames: list[str] = Field(examples=[["www.shop.example"]])
    listener: str | None = Field(examples=[None], description=LISTENER_DESCRIPTION)
    acme: bool
    labels: dict[str, str] = Field(examples=[{"tier": "gold"}])
    tenant: str | None = Field(examples=["acme"])
    owner: str | None = Field(examples=["eu-1"], description=OWNER_DESCRIPTION)
    owner_epoch: int = Field(
        examples=[0],
        description="Read-only. Incremented when a move starts and again when it ends.",
    )
    moving_to: str | None = Field(
        examples=["us-1"], description="Read-only. The target of the move in progress, or null."
    )
    unpinning: bool = Field(
        examples=[False], description="Read-only. Whether the move in progress removes the pin."
    )
    internal: bool = Field(
        examples=[False],
        description=(
            "Whether the app is currently internal, either because of its `exposure` or because "
            "a catalog deploys it."
        ),
    )
    created_at: Time | None = Field(
        description="Read-only. For an app that version 0.2.0 or earlier has changed, the time of "
        "that change. Null while NATS is unavailable."
    )
    last_visited_at: Time | None = Field(
        description="Read-only. When any gateway last admitted a request for the app, to within a "
        "few minutes. Null if none is known."
    )
    served: list[str] = Field(
        examples=[["shop.smart-app.example", "www.shop.example"]],
        description="The hostnames currently assigned to the app.",
    )


class AppsQuery(LabeledPage):
    """Query parameters for listing apps."""

    state: AppStateName | None = Field(
        default=None, description="Return only apps in this state.", examples=["active"]
    )
    app: AppId | None = Field(default=None, description="Return only the app with this ID.")

    def matches(self, app: App) -> bool:
        """Return whether an app passes all filters."""
        if self.app not in (None, app.app_id):
            return False
        if self.state is not None and app.state != self.state:
            return False
        return self.matches_labels(app.labels)


_CONFLICT_RESPONSE = ResponseSpec(
    409,
    "A name belongs to another app, `owner` differs from the current one, or the app "
    "was modified concurrently.",
)


class AppsApi(Endpoints, tag="apps"):
    """Endpoints for registered apps."""

    def __init__(self, context: Context, deletions: AppDeletions, created: CreationTimes) -> None:
        self._context = context
        self._created = created
        self._deletions = deletions
        self._apps = Records(
            context, kind=APPS, name="app", shown=self._with_access, observed=self._observed
        )
        self._reader = Records(
            context, kind=APPS, name="app", shown=self._app_json, observed=self._observed
        )
        self._access = AccessReader(context)

    @endpoint(
        "GET",
        "/api/v3/apps",
        page_of(AppResource, "apps"),
        scope=OperationScope.TENANTS,
        for_apps=True,
    )
    async def list_apps(self, call: ApiRequest, query: AppsQuery) -> Reply:
        """List registered apps.

        Apps are sorted by ID.
        """
        covers = call.service.permissions.covers_app
        reply = self._reader.page(
            call, "apps", lambda app: covers(app.app_id) and query.matches(app)
        )
        rows = reply.body["apps"]
        await self._access.add_to(rows, self._context.state, call.tenants)
        rows[:] = (row for row in rows if row["access"])  # the others were just deleted
        await self._context.visits.update_rows(rows)
        await self._created.update_rows(rows)
        return reply

    @endpoint("GET", "/api/v3/apps/{app_id}", AppResource, versioned=True)
    async def read_app(self, call: ApiRequest) -> Reply:
        """Get a registered app.

        Returns the app as applied on this gateway. The Age header shows how stale it may be.
        """
        app_id = call.path["app_id"]
        reply = self._reader.read(call, app_key(app_id), app_id, cacheable=False)
        await self._access.add_to([reply.body], self._context.state, call.tenants)
        await self._context.visits.update_rows([reply.body])
        await self._created.update_rows([reply.body])
        return reply

    @endpoint(
        "PUT",
        "/api/v3/apps/{app_id}",
        ResponseSpec(200, "Replaced or unchanged.", AppResource),
        ResponseSpec(201, "Registered.", AppResource),
        _CONFLICT_RESPONSE,
        versioned=True,
        scope=OperationScope.TENANTS,
        previews=True,
        for_apps=True,
    )
    async def put_app(self, call: ApiRequest, body: AppWrite) -> Reply:
        """Register or replace an app.

        Replaces the entire app, so omitted fields are reset to their defaults, except for `state`,
        a catalog's `callers`, and `owner`, which only a move can change. Removing `callers`,
        internal `exposure`, `policy` or `tenant` by omitting the field requires `force`, and so
        does moving the app to another tenant. The change takes effect on every gateway within two
        seconds.
        """
        app_id = call.path["app_id"]
        app = app_of(app_id, body)

        def pointer_for(claim: str) -> str:
            name, _ = split_hostname_key(claim)
            names = body.hostnames
            return f"/hostnames/{names.index(name)}" if name in names else "/label"

        app = replace(app, tenant=resolve_tenant(call.service.permissions, body.tenant))
        state = self._context.state
        _check_echoed_internal(call, body, is_internal=is_internal_app(state, app_id))
        if app_key(app_id) not in state.records:
            for effect in likely_typos(state, app_id):
                call.intent.warn(state, effect)
        else:
            await self._created.refresh([app_id])

        def make(current: Record | None) -> App:
            latest = store_of(self._context).state
            requested = app
            named = body.model_fields_set if call.patched is None else call.patched
            if "callers" not in named:
                stored = current if isinstance(current, App) else None
                requested = with_catalog_callers(app, stored, is_patch=call.patched is not None)
            if isinstance(current, App) and "state" not in named:
                requested = replace(requested, state=current.state)
            # A patch resets a field only by naming it.
            if call.patched is None:
                warn_about_omissions(latest, requested, body.model_fields_set, call.intent)
            sets_owner = "owner" in body.model_fields_set
            requested = with_former_placement(latest, requested, sets_owner=sets_owner)
            return keep_placement(requested, current, sets_owner=sets_owner)

        return await self._apps.change(
            call, app_key(app_id), make, {"app_id": app_id}, pointer_of=pointer_for
        )

    @endpoint(
        "DELETE",
        "/api/v3/apps/{app_id}",
        DELETED,
        ResponseSpec(
            409,
            "The app has domains and `force` is not set, another app needs it, or it was "
            "modified concurrently.",
        ),
        versioned=True,
        previews=True,
    )
    async def delete_app(self, call: ApiRequest) -> Reply:
        """Delete an app.

        Stops serving the app, and deletes its rules and domains in the same change. Hosts that
        still announce the app do not bring it back.
        """
        app_id = call.path["app_id"]

        def cascade(state: ConfigState) -> StateChange:
            # A single write would drop the history first, and a host could then change the policy.
            needs_batch = history_key(app_id) in state.records
            itself = {app_key(app_id): None} if needs_batch else {}
            return {**self._deletions.cascade(app_id, state), **itself}

        return await self._apps.delete(call, app_key(app_id), {"app_id": app_id}, cascade=cascade)

    def _observed(self, call: ApiRequest, app: App) -> dict[str, Any]:
        status = self._context.extensions.statuses.app(app.app_id)
        return {
            "status": status.view(Reader.of(call.service.permissions)),
            "created_at": self._created.shown(store_of(self._context).state, app.app_id),
            "last_visited_at": self._context.visits.shown(app.app_id),
        }

    def _with_access(self, desired: ConfigState, app: App) -> dict[str, Any]:
        """Describe an app that is being written. The store has already parsed its rules."""
        access = access_view(desired, app, other_states(self._context, desired))
        return {**self._app_json(desired, app), "access": access}

    def _app_json(self, desired: ConfigState, app: App) -> dict[str, Any]:
        label, hostnames = app_names(desired, app)
        bases = self._context.settings.base_domains
        subdomains = () if label is None else (f"{label}.{base}" for base in bases)
        return {
            **APP_CODEC.dump(app, include_defaults=True, by_alias=False),
            **write_access_config(app.access),
            "internal": is_internal_app(desired, app.app_id),
            "served": [*subdomains, *hostnames],
        }


def _check_echoed_internal(call: ApiRequest, body: AppWrite, *, is_internal: bool) -> None:
    """Refuse an edit of `internal` in a body from a GET, which would silently change nothing."""
    echoed = call.echoed.get("internal", is_internal)
    if echoed != is_internal and echoed != (body.exposure == "internal"):
        raise BadBody(("/internal", "is read-only; set exposure instead"))


def app_of(app_id: str, body: AppWrite) -> App:
    """Build an app record from a request body. Raises BadBody."""
    if body.listener is not None and body.label is not None:
        raise BadBody(("/label", "cannot be used with listener; use hostnames instead"))
    try:
        access = parse_access_config(body)
    except ValueError as error:
        field_name, _, text = str(error).partition(": ")
        raise BadBody((f"/{field_name}", text)) from None
    app = register(app_id=app_id, access=access, **body.model_dump(exclude={*ACCESS_CONFIG_FIELDS}))
    return app if "callers" in body.model_fields_set else with_catalog_callers(app, current=None)
