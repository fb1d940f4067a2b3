"""API endpoints for API tokens."""

import math
import time
from collections.abc import Callable, Iterable, Iterator
from dataclasses import replace
from typing import Annotated, Any, Final

from pydantic import Field

from smartgw.base.creator import MAX_ANCESTORS, Creator
from smartgw.base.jwks import MAX_NAME
from smartgw.base.permissions import Permission
from smartgw.control.api.authentication import API_TOKEN_PREFIX
from smartgw.control.api.models import (
    AppId,
    CredentialFields,
    Id,
    Model,
    SearchedPage,
    StoredObject,
    Time,
    checked_by,
    page_of,
    rfc3339,
)
from smartgw.control.api.operations import (
    Access,
    ApiRequest,
    Endpoints,
    Reply,
    ResponseSpec,
    endpoint,
)
from smartgw.control.api.resources import Records, store_of
from smartgw.control.api.responses import (
    ApiError,
    BadBody,
    forbidden,
    require_permission,
    state_conflict,
    unknown,
)
from smartgw.control.api.revocation import BATCH_SIZE, commit_in_batches, revoked_effect
from smartgw.control.context import Context
from smartgw.features.apps.queries import app_tenant, is_tenant_suspended
from smartgw.features.credentials.tokens.delegation import (
    CUSTOMER_PERMISSIONS,
    can_manage,
    check_can_create,
    is_admin,
    latest_expiry,
)
from smartgw.features.credentials.tokens.records import (
    ACTS_FOR,
    API_TOKENS,
    DEFAULT_TTL,
    MAX_TENANTS,
    MAX_TOKENS,
    ApiToken,
    TokenRole,
    digest_of,
    generate_id,
    generate_token,
    token_key,
    tokens_in,
)
from smartgw.proxy.auth.jwt import Caller, Role
from smartgw.state.config_state import ConfigState, StateChange
from smartgw.state.credentials import find_credentials, plan_cascade
from smartgw.state.effects import Effect
from smartgw.state.interface import Intent
from smartgw.state.kinds import Credential, Record
from smartgw.state.lookups import BY_CREATOR
from smartgw_hosts.protocol.ids import check_app_id
from smartgw_hosts.shell import shell

MAX_TTL: Final = 3650 * 86_400
MAX_APPS: Final = 100
_PATH: Final = "/api/v3/tokens"


class ApiTokenWrite(Model):
    """The name, scope and lifetime of a new API token."""

    name: Id = Field(examples=["deploy"], description="Identifies the token in the audit log.")
    permissions: list[Permission] = Field(
        default=[Permission.READ, Permission.WRITE, Permission.ROLLOUT],
        min_length=1,
        max_length=len(Permission),
        description=(
            "The permissions to grant. With `apps`, or for a caller without `admin`, the default "
            "is read and write."
        ),
    )
    tenant: Id | Annotated[list[Id], Field(min_length=1, max_length=MAX_TENANTS)] | None = Field(
        default=None, examples=["acme"], description="Restricts the token to one or more tenants."
    )
    apps: list[Annotated[str, checked_by(check_app_id)]] | None = Field(
        default=None,
        min_length=1,
        max_length=MAX_APPS,
        description=(
            "Restricts the token to these apps of one tenant. It permanently loses an app that is "
            "deleted or given to another tenant."
        ),
    )
    ttl: int | None = Field(
        default=None,
        ge=1,
        le=MAX_TTL,
        examples=[86_400],
        description=(
            "Seconds until the token expires. By default, it expires after 90 days, or ten years "
            "if its permissions are exactly read, write and controller. It never outlives the "
            "caller's own token, except that a customer's token from an API token can have the "
            "same lifetime as that one, up to 90 days."
        ),
    )


class ApiTokenQuery(SearchedPage):
    """Selects a page of API tokens."""

    tenant: Id | None = Field(default=None, description="Return only this tenant's tokens.")
    app: AppId | None = Field(default=None, description="Return only tokens limited to this app.")


class ApiTokenResource(StoredObject, CredentialFields):
    """An API token, without its secret."""

    id: str = Field(examples=["4f1c9ab2d7e04f1c9ab2"], description="Never reused.")
    name: str = Field(
        examples=["deploy"],
        description="Sessions are named `session.ID`, and remote gateways `gateway.ID`.",
    )
    role: TokenRole = Field(examples=["service"])
    permissions: list[str] = Field(examples=[["read", "write"]])
    tenant: str | list[str] | None = Field(examples=[None], description="A list if it has several.")
    apps: list[str] | None = Field(examples=[None], description="Null if not restricted.")
    expires: Time | None
    expired: bool


class CreatedApiToken(ApiTokenResource):
    """An API token, including its secret."""

    token: str = Field(
        examples=["sgw_servicetoken_..._deploy"],
        description="The bearer token. Store it now, because it cannot be retrieved later.",
    )


class CallerInfo(Model):
    """The identity and permissions of the caller."""

    subject: str = Field(examples=["token:deploy"])
    permissions: list[str] = Field(examples=[["read", "write"]], description="Empty for sessions.")
    tenants: list[str] | None = Field(examples=[None], description="Null if not restricted.")
    apps: list[str] | None = Field(examples=[None], description="Null if not restricted.")
    expires: Time | None
    suspended: bool = Field(
        examples=[False], description="Whether all its tenants are suspended, so it cannot write."
    )


def new_token(
    state: ConfigState, request: ApiTokenWrite, secret: str, creator: Caller, now: float
) -> ApiToken:
    """Return the record of a new token.

    Raises:
        ApiError: The token would be more powerful or live longer than its creator's.
    """
    permissions = _permissions(request, creator)
    if len(creator.tokens) >= MAX_ANCESTORS:
        raise forbidden(
            f"your token is the last of {MAX_ANCESTORS} that created each other; create the new "
            "one on a gateway's machine"
        )
    # A controller cannot renew its token, and without one it stops uploading renewed certificates.
    is_controller = permissions == {Permission.READ, Permission.WRITE, Permission.CONTROLLER}
    expires = now + (request.ttl or (MAX_TTL if is_controller else DEFAULT_TTL))
    token = ApiToken(
        id=generate_id(),
        name=request.name,
        digest=digest_of(secret),
        permissions=tuple(
            permission.value for permission in Permission if permission in permissions
        ),
        tenants=_tenants(state, request),
        apps=tuple(sorted(set(request.apps or ()))),
        created=now,
        expires=expires,
        creator=creator.creator,
    )
    check_can_create(creator, token)
    latest = latest_expiry(state, creator, token)
    if request.ttl is not None and expires > latest:
        raise forbidden(
            f"the new token would outlive your own, and must expire by {rfc3339(latest)}; "
            "choose a shorter lifetime, or create it on a gateway's machine"
        )
    return replace(token, expires=min(expires, latest))


def _permissions(request: ApiTokenWrite, creator: Caller) -> set[Permission]:
    permissions = set(request.permissions)
    is_for_customer = request.apps or not is_admin(creator)
    if is_for_customer and "permissions" not in request.model_fields_set:
        permissions &= CUSTOMER_PERMISSIONS
    for permission in sorted(permissions):
        if permission is not Permission.DOMAINS or not creator.permissions.granted >= {
            Permission.READ,
            Permission.WRITE,
        }:
            require_permission(creator.permissions, permission)
    if request.apps and not permissions <= CUSTOMER_PERMISSIONS:
        raise BadBody(("/permissions", "a token for given apps can have read, write and domains"))
    if request.tenant is not None and Permission.ADMIN in permissions:
        raise BadBody(("/permissions", "a token that is restricted to a tenant cannot have admin"))
    return permissions


def _tenants(state: ConfigState, request: ApiTokenWrite) -> tuple[str, ...]:
    """Return a new token's tenants. A token for given apps acts for their tenant."""
    tenants = {request.tenant} if isinstance(request.tenant, str) else set(request.tenant or ())
    for app_id in request.apps or ():
        if (tenant := app_tenant(state, app_id)) is None:
            raise unknown("app", app_id)
        tenants.add(tenant)
    if request.apps and len(tenants) > 1:
        raise BadBody(("/apps", f"must have one tenant, but found {', '.join(sorted(tenants))}"))
    return tuple(sorted(tenants))


class _Revocation:
    """Plans to revoke a token, or a person's sessions, and the unused credentials that they made.

    Attributes:
        tokens: The revoked tokens, by record key.
        ended: The credentials that end with them, by record key.
        kept: The credentials that stay valid because they have been used, by record key.
    """

    def __init__(self, name: str) -> None:
        self._name = name
        self._is_person = name.startswith("user:")
        self.tokens: dict[str, ApiToken] = {}
        self.ended: dict[str, Credential] = {}
        self.kept: dict[str, Credential] = {}

    def plan(self, state: ConfigState, was_used: Callable[[str], bool]) -> StateChange:
        """Return what remains to be written."""
        self.tokens |= {token.key: token for token in self._targets(state)}
        creators = [token.id for token in self.tokens.values()]
        if self._is_person:
            creators.append(self._name.lower())
        cascade = plan_cascade(state, creators, self._is_revoked, was_used)
        unused = {key: item for key, item in cascade.unused.items() if key not in self.tokens}
        self.kept = {key: item for key, item in cascade.used.items() if key not in self.tokens}
        self.ended = {k: item for k, item in (self.ended | unused).items() if k not in self.kept}
        # The key itself is included, so that an unreadable record can be deleted too.
        targets = state.effective_change(dict.fromkeys((*self.tokens, token_key(self._name))))
        now = time.time()
        revoked = {key: item.revoked(now) for key, item in unused.items()}
        limited = {key: item.orphaned(now) for key, item in self.kept.items() if item.orphaned}
        others = state.effective_change(revoked | limited)
        # The history names a change after its last record, but the token must be in the first one.
        return others | targets if len(others) + len(targets) <= BATCH_SIZE else targets | others

    def effects(self) -> Iterator[Effect]:
        """Yield the warnings for the caller."""
        if self.ended:
            reason = f"the unused credentials that {self._name} created are revoked too"
            yield revoked_effect(token_key(self._name), reason, self.ended.values())
        for key, credential in self.kept.items():
            outcome = "keeps those who joined" if credential.orphaned else "stays valid"
            use = "is in use" if credential.tracks_use else "may be in use"
            message = f"{credential}, created by {credential.creator.name}, {use} and {outcome}"
            yield Effect(key, "notice", message)

    def _targets(self, state: ConfigState) -> Iterable[ApiToken]:
        if self._is_person:
            sessions = tokens_in(state, TokenRole.SESSION)
            return (session for session in sessions if self._is_named(session.creator))
        return filter(None, [state.get(token_key(self._name), ApiToken)])

    def _is_named(self, creator: Creator) -> bool:
        # Apps get an email address in lowercase, but the dashboard keeps the provider's spelling.
        if "@" in self._name:
            return creator.name.lower() == self._name.lower()
        return creator.name == self._name

    def _is_revoked(self, creator: Creator) -> bool:
        # A person also answers for what they created in sessions that have ended.
        if self._is_person and self._is_named(creator):
            return True
        return any(token.id in creator.tokens for token in self.tokens.values())


def _check_can_revoke(state: ConfigState, caller: Caller, name: str) -> None:
    """Raise ApiError unless a name is unused, or that of a token that the caller may manage."""
    token = state.get(token_key(name), ApiToken)
    is_unused = token_key(name) not in state.records and not name.startswith("user:")
    if not is_unused and (token is None or not can_manage(caller, token)):
        require_permission(caller.permissions, Permission.ADMIN)


type EndAppSessions = Callable[[ConfigState, str, float], StateChange]
"""Plans to end the sessions in apps that a person has begun up to a Unix time."""


class TokensApi(Endpoints, tag="tokens"):
    """The API token endpoints."""

    def __init__(self, context: Context, end_app_sessions: EndAppSessions) -> None:
        self._context = context
        self._end_app_sessions = end_app_sessions
        self._records = Records(context, API_TOKENS, "token", self._token_json)

    @endpoint(
        "GET",
        _PATH,
        page_of(ApiTokenResource, "tokens"),
        permission=Permission.ADMIN,
        for_backends=True,
    )
    async def list_api_tokens(self, call: ApiRequest, query: ApiTokenQuery) -> Reply:
        """List API tokens.

        Includes dashboard sessions and remote gateways, but no secrets. Expired tokens stay listed
        until they are deleted or replaced. With `tenant` or `app`, a platform token that has
        `write` can list the customers' tokens.
        """
        if query.tenant is None and query.app is None:
            require_permission(call.service.permissions, Permission.ADMIN)

        def matches(token: ApiToken) -> bool:
            return (
                query.tenant in (None, *token.tenants)
                and query.app in (None, *token.apps)
                and query.search.matches(
                    token.name, *token.tenants, *token.apps, token.creator.name
                )
                and can_manage(call.service, token)
            )

        among = None
        if query.app is not None:
            state = self._context.state
            among = state.find_keys(API_TOKENS, ACTS_FOR, app_tenant(state, query.app) or "")
        reply = self._records.page(call, "tokens", matches, among)
        await self._context.credential_use.update_rows(reply.body["tokens"])
        return reply

    @endpoint(
        "POST",
        _PATH,
        ResponseSpec(201, "The token, including its secret.", CreatedApiToken),
        ResponseSpec(409, "The name is in use, or there are too many tokens."),
        permission=Permission.ADMIN,
        for_backends=True,
    )
    async def create_api_token(self, call: ApiRequest, body: ApiTokenWrite) -> Reply:
        """Create an API token.

        The token cannot have a permission that the caller lacks. Its secret is returned only in
        this response. A platform token with `write` needs no `admin` to create a customer's token:
        one that has `tenant` or `apps`, and at most the permissions `read`, `write` and `domains`.
        Only such a token can expire later than the caller's own.
        """
        now = time.time()
        secret = generate_token(body.name)

        def create(existing: Record | None) -> Record:
            state = self._context.state
            token = new_token(state, body, secret, call.service, now)
            if isinstance(existing, ApiToken) and not can_manage(call.service, existing):
                message = f"token {body.name} already exists; choose another name"
                raise ApiError(409, "name_taken", message, pointer="/name")
            if isinstance(existing, ApiToken) and now < existing.ends:
                raise ApiError(
                    409,
                    "name_taken",
                    f"token {body.name} already exists; choose another name, or revoke it with: "
                    f"{shell(t'smartgw tokens revoke {body.name}')}",
                    pointer="/name",
                )
            if isinstance(existing, ApiToken) and any(
                existing.id in other.creator.tokens
                for other in find_credentials(state, BY_CREATOR, existing.id).values()
            ):
                raise ApiError(
                    409,
                    "name_taken",
                    f"token {body.name} has expired, but credentials that it created remain; "
                    "choose another name, or first revoke the unused ones and list the others "
                    f"with: {shell(t'smartgw tokens revoke {body.name}')}",
                    pointer="/name",
                )
            for tenant in (token.tenants or ("",)) if existing is None else ():
                if len(state.find_keys(API_TOKENS, ACTS_FOR, tenant)) >= MAX_TOKENS:
                    owner = f"tenant {tenant}" if tenant else "the platform"
                    raise state_conflict(
                        f"{owner} already has {MAX_TOKENS} API tokens; delete the unused ones"
                    )
            return token

        reply = await self._records.change(
            call, token_key(body.name), create, {"token": body.name}, "create"
        )
        return replace(reply, status=201, body={**reply.body, "token": secret})

    @endpoint(
        "DELETE",
        f"{_PATH}/{{token_name}}",
        ResponseSpec(204, "The token was revoked."),
        permission=Permission.ADMIN,
        for_backends=True,
        previews=True,
    )
    async def delete_api_token(self, call: ApiRequest) -> Reply:
        """Revoke an API token.

        Within two seconds, or 30 after a NATS failure, every gateway rejects the token and ends its
        streams. The same change revokes the unused credentials that it created, also through other
        tokens. The warnings list the used ones, which stay valid. `user:NAME` also ends the
        person's sessions in apps. A platform token with `write` can revoke a customer's token.
        """
        name = call.path["token_name"]
        store = store_of(self._context)
        revocation = _Revocation(name)
        was_used = await self._read_uses(name, call.intent)
        now = time.time()

        def plan(state: ConfigState) -> StateChange:
            _check_can_revoke(state, call.service, name)
            sign_outs: StateChange = {}
            if name.startswith("user:"):
                sign_outs = self._end_app_sessions(state, name.removeprefix("user:"), now)
            change = {**state.effective_change(sign_outs), **revocation.plan(state, was_used)}
            if not (
                change or sign_outs or revocation.tokens or revocation.ended or revocation.kept
            ):
                raise unknown("token", "(hidden)" if API_TOKEN_PREFIX in name else name[:MAX_NAME])
            return change

        before = store.state
        try:
            await commit_in_batches(store, plan, call.intent)
        finally:  # a dry run ends with an exception
            for effect in revocation.effects():
                call.intent.warn(before, effect)
        details = {
            "tokens": [self._token_json(before, token) for token in revocation.tokens.values()],
            "also_revoked": sorted(map(str, revocation.ended.values())),
            "still_valid": sorted(map(str, revocation.kept.values())),
        }
        await self._context.audit.record(call, "token.delete", {"token": name}, details, None)
        return Reply(None, 204)

    async def _read_uses(self, name: str, intent: Intent) -> Callable[[str], bool]:
        """Return a function that tells whether a credential that `name` created has been used."""
        uses, preview = self._context.credential_use, _Revocation(name)
        preview.plan(self._context.state, was_used=lambda _: False)
        if await uses.refresh(credential.id for credential in preview.ended.values()):
            return lambda credential_id: uses.last_used(credential_id) is not None
        # The revocation must not wait, and guessing could end credentials that are in production.
        message = "last uses cannot be read right now, so all of its credentials count as in use"
        intent.warn(self._context.state, Effect(token_key(name), "ineffective", message))
        return lambda _: True

    @endpoint("GET", "/api/v3/whoami", CallerInfo, access=Access.SIGNED_IN, for_apps=True)
    async def whoami(self, call: ApiRequest) -> Reply:
        """Describe the caller.

        Needs no permission. `smartgw login` uses this operation to verify a token.
        """
        caller = call.service
        permissions = caller.permissions
        state, tenants = self._context.state, permissions.tenants or ()
        info = CallerInfo(
            subject=caller.subject,
            permissions=sorted(permissions.granted) if caller.role is Role.SERVICE else [],
            tenants=None if permissions.tenants is None else sorted(permissions.tenants),
            apps=None if permissions.apps is None else sorted(permissions.apps),
            expires=None if math.isinf(caller.ends) else rfc3339(caller.ends),
            suspended=bool(tenants) and all(is_tenant_suspended(state, name) for name in tenants),
        )
        return Reply(info)

    def _token_json(self, _: ConfigState, token: ApiToken) -> dict[str, Any]:
        return {
            "id": token.id,
            "name": token.full_name,
            "role": token.role.value,
            "permissions": list(token.permissions),
            "tenant": token.tenants[0] if len(token.tenants) == 1 else list(token.tenants) or None,
            "apps": list(token.apps) or None,
            "expires": None if token.expires is None else rfc3339(token.expires),
            "expired": token.ends <= time.time(),
            "created_by": token.creator.name,
            "last_used": self._context.credential_use.shown(token.id),
        }
