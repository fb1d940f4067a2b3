"""API endpoints for an app's links. A link's URL appears only in the response that creates it."""

import re
import secrets
import time
from typing import Annotated, Any, Final

from pydantic import Field

from smartgw.base.hostnames import MAX_HOSTNAME, is_localhost
from smartgw.control.api.models import (
    CredentialFields,
    Model,
    Page,
    RequestTime,
    StoredObject,
    Time,
    checked_by,
    page_of,
    parse_unix_time,
    rfc3339,
)
from smartgw.control.api.operations import ApiRequest, Endpoints, Reply, ResponseSpec, endpoint
from smartgw.control.api.resources import Records, require_encryptor, store_of
from smartgw.control.api.responses import ApiError, BadBody, unknown
from smartgw.control.context import Context
from smartgw.features.apps.parsed import readable_rules
from smartgw.features.apps.queries import app_at, app_names, effective_rules, get_app
from smartgw.features.apps.records import App
from smartgw.features.sign_in.data.sessions import public_port
from smartgw.features.sign_in.data.tickets import LINK_PATH
from smartgw.features.sign_in.links.records import (
    ID_PATTERN,
    LINKS,
    MAX_LINKS,
    Link,
    link_key,
    secret_digest,
)
from smartgw.proxy.plugins.sign_in import MAX_SESSION_SECONDS
from smartgw.settings.gateway import Settings
from smartgw.state.config_state import ConfigState, StateChange
from smartgw.state.lookups import BY_APP
from smartgw_hosts.shell import shell

DEFAULT_SECONDS: Final = 7 * 86_400
_CLOCK_DIFFERENCE: Final = 300
_PATH: Final = "/api/v3/apps/{app_id}/links"


def _check_name(name: str) -> None:
    if not name.isprintable():
        raise ValueError("must contain only printable characters")


def _check_path(path: str) -> None:
    if not re.fullmatch("/[!-~]*", path):
        raise ValueError("must be a percent-encoded path, such as /reports?year=2027")


class LinkWrite(Model):
    """What a link opens, and until when."""

    name: Annotated[str, checked_by(_check_name)] = Field(
        default="",
        max_length=64,
        examples=["pull request 42"],
        description="Who or what it is for.",
    )
    expires: RequestTime | None = Field(
        default=None,
        examples=[None],
        json_schema_extra={"format": "date-time"},
        description="When the link and its sessions end: within a year, and by default in 7 days.",
    )
    path: Annotated[str, checked_by(_check_path)] = Field(
        default="/", max_length=500, description="The first page. The link opens the others too."
    )
    hostname: str | None = Field(
        default=None,
        max_length=MAX_HOSTNAME,
        examples=[None],
        description="One of the app's hostnames or custom domains. By default, its subdomain.",
    )


class LinkResource(StoredObject, CredentialFields):
    """A link that signs its holders in to one app."""

    id: str = Field(examples=["4f1c9ab2d7e0"], description="The app sees `Remote-User: link:ID`.")
    app_id: str = Field(examples=["shop"])
    name: str = Field(examples=["pull request 42"])
    hostname: str = Field(examples=["shop.smart-app.example"])
    path: str = Field(examples=["/"])
    expires: Time


class CreatedLink(LinkResource):
    """A link, including its URL."""

    url: str = Field(
        examples=[f"https://api.smart-app.example{LINK_PATH}#sgl_{'0123456789' * 4}"],
        description="The secret URL. Store it now, because it cannot be retrieved later.",
    )


class LinksApi(Endpoints, tag="links"):
    """The endpoints for links."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self._links = Records(context, kind=LINKS, name="link", shown=self._link_json)

    @endpoint("GET", _PATH, page_of(LinkResource, "links"))
    async def list_links(self, call: ApiRequest, query: Page) -> Reply:
        """List an app's links.

        URLs are not included, and neither are links that have expired or were revoked.
        """
        state, now = self._context.state, time.time()
        keys = state.find_keys(LINKS, BY_APP, _app(state, call).app_id)
        reply = self._links.page(call, "links", lambda link: now < link.expires, keys)
        await self._context.credential_use.update_rows(reply.body["links"])
        return reply

    @endpoint(
        "POST",
        _PATH,
        ResponseSpec(201, "The link, including its URL.", CreatedLink),
        ResponseSpec(409, "Nobody has to sign in to the app, or it has too many links."),
    )
    async def create_link(self, call: ApiRequest, body: LinkWrite) -> Reply:
        """Create a link that signs in.

        Whoever opens the URL passes the password or single sign-on that guards the whole app. All
        other guards still apply. Use `wait` if a browser opens the URL at once.
        """
        settings, store, now = self._context.settings, store_of(self._context), time.time()
        origin = _api_origin(settings)
        expires = _expiry(body.expires, now)
        link_id, secret = secrets.token_hex(6), f"sgl_{secrets.token_hex(20)}"
        key = link_key(call.path["app_id"], link_id)

        def plan(state: ConfigState) -> StateChange:
            app = _app(state, call)
            _check_can_have_link(state, app)
            link = Link(
                app_id=app.app_id,
                link_id=link_id,
                tenant=app.effective_tenant,
                digest=secret_digest(secret),
                name=body.name,
                hostname=_hostname(state, app, body.hostname, settings),
                path=body.path,
                expires=expires,
                creator=call.service.creator,
            )
            return {key: link}

        await store.sync()  # another gateway may just have created the app
        committed = await store.commit(plan, call.intent)
        stored = committed.entry_of(committed.change[key], store.state, now)
        shown = self._links.json(store.state, stored)
        subject = {"link_id": link_id}
        await self._context.audit.record(call, "link.create", subject, None, shown)
        return Reply({**shown, "url": f"{origin}{LINK_PATH}#{secret}"}, 201)

    @endpoint("DELETE", _PATH + "/{link_id}", ResponseSpec(204, "The link was revoked."))
    async def revoke_link(self, call: ApiRequest) -> Reply:
        """Revoke a link.

        Within two seconds, every gateway ends the sessions and streams that the link began.
        """
        link_id = call.path["link_id"]
        if not re.fullmatch(ID_PATTERN, link_id):
            raise unknown("link", link_id[:80])
        key = link_key(call.path["app_id"], link_id)
        return await self._links.delete(call, key, {"link_id": link_id})

    def _link_json(self, _: ConfigState, link: Link) -> dict[str, Any]:
        return {
            "id": link.link_id,
            "app_id": link.app_id,
            "name": link.name,
            "hostname": link.hostname,
            "path": link.path,
            "expires": rfc3339(link.expires),
            "created_by": link.creator.name,
            "last_used": self._context.credential_use.shown(link.link_id),
        }


def _app(state: ConfigState, call: ApiRequest) -> App:
    """Return the app in the path, which may have changed hands since the call was authorized."""
    app_id = call.path["app_id"]
    app = get_app(state, app_id)
    if app is None or not call.can_access(app.effective_tenant):
        raise unknown("app", app_id)
    return app


def _check_can_have_link(state: ConfigState, app: App) -> None:
    app_id = app.app_id
    if not any(each.signs_in for each in readable_rules(effective_rules(state, app_id)).plugins):
        raise ApiError(
            409,
            "no_sign_in",
            f"app {app_id} has no password or single sign-on that guards all of its routes; to add "
            f"one, run: {shell(t'smartgw apps set {app_id} --policy user:NAME')}",
        )
    if len(state.find_keys(LINKS, BY_APP, app_id)) >= MAX_LINKS:
        raise ApiError(
            409,
            "too_many_records",
            f"app {app_id} has {MAX_LINKS} links; revoke one, or give them shorter lifetimes",
        )


def _expiry(requested: str | None, now: float) -> int:
    expires = now + DEFAULT_SECONDS if requested is None else parse_unix_time(requested)
    if not now < int(expires) <= now + MAX_SESSION_SECONDS + _CLOCK_DIFFERENCE:
        raise BadBody(("/expires", "must be in the future, and at most 365 days away"))
    return int(expires)


def _hostname(state: ConfigState, app: App, requested: str | None, settings: Settings) -> str:
    label, names = app_names(state, app)
    subdomains = [f"{label}.{base}" for base in settings.base_domains if label]
    for name in (*subdomains, *names) if requested is None else (requested.lower(),):
        is_hostname = re.fullmatch(r"[a-z0-9_.-]+", name)
        if is_hostname and app_at(state, name, settings.base_domains) == app.app_id:
            return name
    raise BadBody(("/hostname", f"must be a hostname or a verified domain of app {app.app_id}"))


def _api_origin(settings: Settings) -> str:
    require_encryptor(settings)
    if not settings.hostnames:
        raise ApiError(
            409,
            "no_sign_in",
            "links need a hostname for the API; run: smartgw config set hostnames=NAME",
        )
    hostname = settings.hostnames[0]
    if is_localhost(hostname) and settings.listen.http:
        return f"http://{hostname}:{settings.listen.http[0].rpartition(':')[2]}"
    return f"https://{hostname}{public_port(settings)}"
