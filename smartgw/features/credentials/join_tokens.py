"""API operations for join tokens of all roles."""

import secrets
import time
from collections import Counter
from collections.abc import Iterable
from dataclasses import replace
from operator import attrgetter
from typing import Annotated, Any, Final, Literal

from pydantic import Field

from smartgw.base.permissions import Permission
from smartgw.control.api.models import (
    AppId,
    AppPatterns,
    CredentialFields,
    Id,
    Model,
    Page,
    Time,
    checked_by,
    page_of,
    rfc3339,
)
from smartgw.control.api.operations import (
    ApiRequest,
    Endpoints,
    OperationScope,
    Reply,
    ResponseSpec,
    endpoint,
)
from smartgw.control.api.resources import DELETED, loaded_store, store_of
from smartgw.control.api.responses import (
    ApiError,
    BadBody,
    bad_parameter,
    newer_version,
    require_permission,
    state_conflict,
    unavailable,
    unknown,
)
from smartgw.control.context import Context
from smartgw.control.tenants.quotas import Quota
from smartgw.control.tenants.records import tenant_in
from smartgw.control.tenants.refusals import QuotaExceeded, TenantSuspended, enforced_quotas
from smartgw.features.apps.queries import app_tenant, is_tenant_suspended
from smartgw.features.apps.records import PolicyName
from smartgw.features.distribution.api import DistributionApi, InstallerCommand
from smartgw.features.distribution.commands import shorten_token
from smartgw.features.hosts.records import (
    TOKENS,
    HostnamePatterns,
    is_token_visible,
    reserved_hosts,
    suspended_tokens_of,
    token_key,
    token_tenant,
    tokens_of_app,
    tokens_of_tenant,
    unfilled_tokens,
)
from smartgw.features.hosts.registration import guard_invited
from smartgw.features.hosts.tokens import (
    DEFAULT_TTL,
    FLEET_TTL,
    ID_PREFIXES,
    JOIN_TOKENS_PATH,
    MAX_GATEWAY_TTL,
    MAX_GATEWAY_USES,
    MAX_HOSTNAME_PATTERNS,
    MAX_USES,
    SECRET_BYTES,
    EnrollmentToken,
    Role,
    digest_of,
    is_local_only,
    token_text,
)
from smartgw.features.hosts.tunnels.service import HostTunnels
from smartgw.state.config_state import ConfigState, StateChange, is_newer
from smartgw.state.interface import Intent
from smartgw.state.lookups import BY_APP
from smartgw_hosts.joining.token import MAX_URLS, JoinToken, parse_urls
from smartgw_hosts.protocol.identity import PublicKey
from smartgw_hosts.protocol.ids import ANY_CLUSTER

MAX_OPEN_TOKENS: Final = 20
"""The maximum number of an app's tokens with which a host can still join."""
MAX_APP_TOKEN_USES: Final = 100
MAX_TTL: Final = 365 * DEFAULT_TTL
MAX_SUSPENDED_TOKENS: Final = 200
"""How many tokens of its deleted apps a tenant keeps when it creates another token."""
_MAX_PRUNED: Final = 100
_TOKEN_PATH: Final = f"{JOIN_TOKENS_PATH}/{{token_id}}"
_GATEWAY_TTL: Final = 3_600
_POLICY: Final = (
    "The policy to attach to the hosts' apps. Named apps get it now, and apps that match a "
    "wildcard before a host first serves them."
)


class AppJoinTokenWrite(Model):
    """The limits of a new join token for one app."""

    ttl_seconds: int = Field(
        default=DEFAULT_TTL, ge=1, le=MAX_TTL, description="How long new hosts can join."
    )
    uses: int = Field(
        default=1, ge=1, le=MAX_APP_TOKEN_USES, description="The number of hosts that can join."
    )
    cluster: Id | None = Field(
        default=None, description="The cluster that the hosts join. Defaults to the app's owner."
    )
    policy: PolicyName | None = Field(default=None, examples=[None], description=_POLICY)
    prefix: Id | None = Field(
        default=None,
        examples=[None],
        description="What the hosts' IDs start with. It is random unless the platform chooses it.",
    )


class JoinTokenWrite(Model):
    """A new join token. The role `gateway` accepts only `uses` and `ttl_seconds`."""

    role: Role = Field(
        default="host",
        description=(
            "`host` admits hosts of the platform, `app` tunneled hosts of one app until it is "
            "deleted, and `gateway` machines."
        ),
    )
    apps: AppPatterns = Field(
        default=[],
        max_length=100,
        examples=[["shop"]],
        description="The apps that the hosts may serve. `*` is a wildcard.",
    )
    uses: int | None = Field(
        default=None,
        ge=1,
        le=MAX_USES,
        description=(
            f"How many can join. Defaults to 1, or to {MAX_USES} for an ephemeral token with the "
            "role `host`."
        ),
    )
    ttl_seconds: int | None = Field(
        default=None,
        ge=1,
        le=FLEET_TTL,
        description=(
            "How long they can join. Defaults to a day, an hour for gateways, or ten years for "
            "ephemeral hosts."
        ),
    )
    cluster: Id | None = Field(default=None, description="Defaults to this gateway's cluster.")
    policy: PolicyName | None = Field(default=None, examples=[None], description=_POLICY)
    prefix: Id | Literal[""] = Field(default="", description="The required prefix of host IDs.")
    ephemeral: bool = Field(
        default=False,
        description=(
            "Whether a host's enrollment is removed five minutes after it disconnects, or sooner "
            "if a new host needs its ID or its use of the token."
        ),
    )
    hostnames: HostnamePatterns = Field(
        default=[],
        max_length=MAX_HOSTNAME_PATTERNS,
        examples=[["*.example.com"]],
        description=(
            "Hostnames that an agent's containers may request with the `smartgw.hostnames` "
            "label. `*.example.com` allows all names below that domain, and `*` any name."
        ),
    )
    urls: Annotated[list[str], checked_by(parse_urls)] = Field(
        default=[],
        max_length=MAX_URLS,
        description="Where hosts reach the gateways. Defaults to all known URLs.",
    )
    local_to: Id | None = Field(
        default=None, description="The machine whose removal revokes the token and its hosts."
    )
    secret: str | None = Field(
        default=None,
        pattern=r"^managed-[0-9a-f]{12}\.[A-Za-z0-9_-]{43}$",
        description="The ID and secret of the token that a supervisor shares with its agents.",
    )


class JoinTokenResource(CredentialFields):
    """A join token, without its secret."""

    token_id: str = Field(examples=["app-4f1c9a0b2d3e"])
    role: Role
    apps: list[str] = Field(examples=[["shop"]])
    cluster: str = Field(examples=["eu-1"])
    expires: Time = Field(description="Hosts and machines that have joined stay after this time.")
    uses: int = Field(examples=[1])
    used: int = Field(examples=[1], description="The uses that are taken, also by revoked hosts.")
    prefix: str = Field(examples=["4f1c9a0b-"])
    ephemeral: bool
    policy: str | None = Field(
        examples=["staff"],
        description=(
            "The policy for apps that match a wildcard. A new token also reports the policy that "
            "it has given to named apps."
        ),
    )
    hostnames: list[str] = Field(examples=[["*.example.com"]])
    hosts: list[str] = Field(examples=[["4f1c9a0b-laptop-7b384c6d"]])
    machines: list[str] = Field(examples=[[]])


class CreatedJoinToken(InstallerCommand, JoinTokenResource):
    """A new join token, including its secret, which cannot be retrieved later."""

    join: str = Field(examples=["smartgw-join:join-4f1c..."], description="The token's text.")
    command: str = Field(
        examples=["smartgw host --join smartgw-join:join-4f1c..."],
        description=(
            "The command that uses the token. For a host, append the app's port or URL. It starts "
            "with `installer`, or with `smartgw` if that is null."
        ),
    )
    local_only: bool = Field(
        examples=[False], description="Whether the token works only on a gateway's own machine."
    )
    internal_ports: list[int] = Field(
        examples=[[4222]],
        description=(
            "The TCP ports that the gateways open if a gateway or a direct host joins with the "
            "token. A firewall must block them for all other machines."
        ),
    )


class JoinTokenQuery(Page):
    """Selects a page of join tokens."""

    app: AppId | None = Field(
        default=None, examples=["shop"], description="Only tokens for this app alone."
    )
    cluster: Id | None = Field(
        default=None, examples=["eu-1"], description="Only tokens of this cluster."
    )


_CREATED: Final = (
    ResponseSpec(201, "The token, including its secret.", CreatedJoinToken),
    ResponseSpec(409, "The app has too many tokens, or hosts cannot reach the cluster."),
)


class JoinTokensApi(Endpoints, tag="enrollments"):
    """Creates, lists and revokes join tokens."""

    def __init__(
        self, context: Context, tunnels: HostTunnels, distribution: DistributionApi
    ) -> None:
        self._context = context
        self._tunnels = tunnels
        self._distribution = distribution

    @endpoint(
        "GET",
        JOIN_TOKENS_PATH,
        page_of(JoinTokenResource, "tokens"),
        ResponseSpec(404, "The app is not registered."),
        scope=OperationScope.TENANTS,
        for_apps=True,
    )
    async def list_join_tokens(self, call: ApiRequest, query: JoinTokenQuery) -> Reply:
        """List join tokens.

        Includes the hosts and machines that have joined. A tenant sees only the tokens of its apps.
        """
        call.require_permission()
        store = loaded_store(self._context)
        if query.app is not None:
            _tenant(call, store.state, query.app)
        state = store.state

        def matches(token: EnrollmentToken) -> bool:
            return (
                token.token_id > query.cursor
                and query.cluster in (None, token.cluster)
                and is_token_visible(state, token, call.service.permissions)
            )

        tokens: Iterable[EnrollmentToken] = state.listed_records(TOKENS, EnrollmentToken)
        if query.app is not None:
            tokens = tokens_of_app(state, query.app)
        elif (tenants := call.service.permissions.tenants) is not None:
            tokens = (token for tenant in tenants for token in tokens_of_tenant(state, tenant))
        found = sorted(filter(matches, tokens), key=attrgetter("token_id"))
        page = found[: query.limit]
        body = {
            "tokens": [_token_json(token) for token in page],
            "next_cursor": page[-1].token_id if len(found) > len(page) else None,
            "age_seconds": round(store.age or 0.0, 3),
        }
        return Reply(body)

    @endpoint("POST", JOIN_TOKENS_PATH, *_CREATED, ResponseSpec(404, "The app does not exist."))
    async def create_join_token(self, call: ApiRequest, body: JoinTokenWrite) -> Reply:
        """Create a join token.

        The role `gateway` also needs the `admin` permission, because whoever adds a machine
        controls the whole installation.
        """
        _require_role(call, body.role)
        _check_options(body)
        now = time.time()
        token_id = ID_PREFIXES[body.role] + secrets.token_hex(6)
        secret = body.secret or token_text(token_id, secrets.token_bytes(SECRET_BYTES))
        ttl = body.ttl_seconds or _default_ttl(body)
        has_wildcards = any("*" in app for app in body.apps)
        token = EnrollmentToken(
            token_id=secret.partition(".")[0],
            digest=digest_of(secret.partition(".")[2]),
            role=body.role,
            apps=tuple(body.apps),
            uses=body.uses or _default_uses(body),
            expires=int(now) + ttl,
            prefix=body.prefix,
            cluster=body.cluster or self._context.settings.cluster,
            ephemeral=body.ephemeral,
            hostnames=tuple(body.hostnames),
            local_to=body.local_to,
            policy=body.policy if body.policy and has_wildcards else "",
            creator=call.service.creator,
        )
        invitation = await self._invitation(call, token, secret, parse_urls(body.urls))
        containers = self._tunnels.hosts.table.active

        def plan(state: ConfigState) -> StateChange:
            change = _plan_creation(call, state, token, containers, now)
            if body.policy is None:
                return change
            return {**guard_invited(state, token, body.policy, self._context.settings), **change}

        await store_of(self._context).commit(plan, call.intent)
        created = _token_json(token) | {"policy": body.policy}
        await self._audit(call, "join_token.create", token, before=None, after=created)
        return Reply(created | invitation | {"internal_ports": self._internal_ports(token)}, 201)

    @endpoint("POST", "/api/v3/apps/{app_id}/join-tokens", *_CREATED)
    async def create_app_join_token(self, call: ApiRequest, body: AppJoinTokenWrite) -> Reply:
        """Create a join token for an app.

        Returns the command that connects a host. The host can serve only this app, and only through
        a tunnel. Changing the app's tenant revokes the token and its hosts. So does deleting the
        app, unless you roll that back.
        """
        app_id = call.path["app_id"]
        if "*" in app_id:
            raise bad_parameter(
                "app_id", f"app {app_id} cannot have join tokens, because * is a wildcard in them"
            )
        if body.prefix is not None and not call.can_access(None):
            raise BadBody(("/prefix", "only the platform can choose it; omit it"))
        request = JoinTokenWrite(
            role="app",
            apps=[app_id],
            uses=body.uses,
            ttl_seconds=body.ttl_seconds,
            policy=body.policy,
            cluster=body.cluster or self._owner_cluster(app_id),
            # Random, so that a tenant cannot take the ID that another host is going to use.
            prefix=body.prefix or f"{secrets.token_hex(4)}-",
        )
        return await self.create_join_token(call, request)

    @endpoint(
        "DELETE", _TOKEN_PATH, DELETED, scope=OperationScope.TENANTS, for_apps=True, previews=True
    )
    async def delete_join_token(self, call: ApiRequest) -> Reply:
        """Revoke a join token.

        The hosts that joined with it are revoked and disconnected. Machines stay in the
        installation. The role `gateway` also needs the `admin` permission.
        """
        call.require_permission()
        committed = await store_of(self._context).commit(
            lambda state: {token_key(_find(call, state).token_id): None},
            replace(call.intent, revokes=True),
        )
        token = _find(call, committed.before)
        await self._audit(call, "join_token.delete", token, before=_token_json(token), after=None)
        return Reply(None, 204)

    @endpoint(
        "DELETE",
        f"{_TOKEN_PATH}/hosts/{{host_id}}",
        DELETED,
        scope=OperationScope.TENANTS,
        for_apps=True,
        previews=True,
    )
    async def revoke_host(self, call: ApiRequest) -> Reply:
        """Revoke one host of a join token.

        The host is disconnected, and the token never admits its key again.
        """
        call.require_permission()
        host_id = call.path["host_id"]

        def plan(state: ConfigState) -> StateChange:
            token = _find(call, state)
            if (key := dict(token.hosts).get(host_id)) is None:
                raise unknown("host", host_id[:64])
            return {token_key(token.token_id): token.revoke(key)}

        intent = replace(call.intent, revokes=True)
        token = _find(call, (await store_of(self._context).commit(plan, intent)).before)
        await self._audit(call, "host.revoke", token, before={"host_id": host_id}, after=None)
        return Reply(None, 204)

    async def _invitation(
        self, call: ApiRequest, token: EnrollmentToken, secret: str, urls: tuple[str, ...]
    ) -> dict[str, object]:
        """Return the fields of `CreatedJoinToken` that are shown only once."""
        if token.role == "gateway":
            if (access := self._context.extensions.host_access) is None:
                raise unavailable("gateways cannot be invited without the gateways feature")
            text = access.gateway_invitation(secret)
            forms = await self._distribution.command(access.own_urls())
            return forms.model_dump() | {
                "join": text,
                "command": f"{forms.installer or 'smartgw'} join {text}",
                "local_only": False,
            }
        known_urls, pins = self._tunnels.addresses.address_of(token.cluster)
        join = JoinToken(
            cluster=token.cluster,
            urls=urls or known_urls,
            pins=tuple(map(PublicKey.parse, pins)),
            secret=secret,
            apps=token.apps,
            prefix=token.prefix,
            single_use=token.uses == 1,
        )
        if not join.urls:
            raise _no_address(call, token.cluster)
        app = "" if join.default_apps else " --app APP"
        forms = await self._distribution.command(join.urls, by_name=not urls)
        program = forms.installer or "smartgw"
        pasted = shorten_token(join, program) if forms.is_short else join
        # Names that a tenant chooses appear only inside the token, in base64url.
        return forms.model_dump() | {
            "join": join.encode(),
            "command": f"{program} host{app} --join {pasted.encode()}",
            "local_only": all(map(is_local_only, join.urls)),
        }

    def _internal_ports(self, token: EnrollmentToken) -> list[int]:
        access = self._context.extensions.host_access
        if access is None or token.role == "app":
            return []
        return list(access.internal_ports(token.cluster, for_gateway=token.role == "gateway"))

    def _owner_cluster(self, app_id: str) -> str:
        owner = self._context.apps.owner(app_id)
        return self._context.settings.cluster if owner is None or owner == ANY_CLUSTER else owner

    async def _audit(
        self,
        call: ApiRequest,
        action: str,
        token: EnrollmentToken,
        *,
        before: object,
        after: object,
    ) -> None:
        subject = {"token_id": token.token_id}
        if token.app_id is not None:
            subject["app_id"] = token.app_id
        await self._context.audit.record(call, action, subject, before, after)


def _require_role(call: ApiRequest, role: Role) -> None:
    if role == "gateway":
        require_permission(call.service.permissions, Permission.ADMIN)


def _default_uses(body: JoinTokenWrite) -> int:
    # Each use of an app's token is reserved from its tenant's quota of hosts.
    return MAX_USES if body.ephemeral and body.role == "host" else 1


def _default_ttl(body: JoinTokenWrite) -> int:
    if body.role == "gateway":
        return _GATEWAY_TTL
    return FLEET_TTL if body.ephemeral else DEFAULT_TTL


def _check_options(body: JoinTokenWrite) -> None:
    """Raise BadBody for an option that the token's role does not allow."""
    if body.role == "gateway":
        if unused := body.model_fields_set - {"role", "uses", "ttl_seconds"}:
            raise BadBody((f"/{min(unused)}", "does not apply to gateways"))
        if (body.uses or 0) > MAX_GATEWAY_USES:
            raise BadBody(("/uses", f"must be at most {MAX_GATEWAY_USES} for gateways"))
        if (body.ttl_seconds or 0) > MAX_GATEWAY_TTL:
            raise BadBody(("/ttl_seconds", f"must be at most {MAX_GATEWAY_TTL} for gateways"))
    elif not body.apps:
        raise BadBody(("/apps", "must name at least one app"))
    elif body.role == "app" and (len(body.apps) > 1 or "*" in body.apps[0]):
        raise BadBody(("/apps", "must be a single app without *, because the role is app"))


def _plan_creation(
    call: ApiRequest,
    state: ConfigState,
    token: EnrollmentToken,
    containers: Counter[str],
    now: float,
) -> StateChange:
    """Return the change that stores a token, and deletes tokens that expired without a host."""
    if token_key(token.token_id) in state.records:
        raise state_conflict(f"join token {token.token_id} already exists")
    tenant = None
    if token.app_id is not None:
        tenant = _writable_tenant(call, state, token.app_id)
        _check_limits(state, token, tenant, containers[tenant], now, call.intent)
    # The platform's tokens stay for a day, so that a late attempt to join is told of the expiry.
    cutoff = now if tenant else now - DEFAULT_TTL
    unused = [
        token_key(other.token_id)
        for other in (tokens_of_tenant(state, tenant) if tenant else unfilled_tokens(state))
        if other.expires <= cutoff and not other.hosts and token_tenant(state, other) == tenant
    ]
    if tenant:
        suspended = suspended_tokens_of(state, tenant)
        unused += (token_key(t.token_id) for t in suspended if t.expires <= now and not t.hosts)
    pruned = [*_excess_suspended(state, tenant), *unused][:_MAX_PRUNED]
    return {**dict.fromkeys(pruned), token_key(token.token_id): token}


def _excess_suspended(state: ConfigState, tenant: str | None) -> list[str]:
    """Return the keys of a tenant's oldest suspended tokens, which no quota limits."""
    own = suspended_tokens_of(state, tenant) if tenant else ()
    keys = (token_key(token.token_id) for token in own)
    by_age = sorted((stored.revision, key) for key in keys if (stored := state.stored(key)))
    return [key for _, key in by_age[:-MAX_SUSPENDED_TOKENS]]


def _check_limits(
    state: ConfigState,
    token: EnrollmentToken,
    tenant: str,
    containers: int,
    now: float,
    intent: Intent,
) -> None:
    """Check that an app and its tenant have room for another token."""
    app_id = token.app_id
    named = state.find(EnrollmentToken, BY_APP, token.apps[0])
    others = (other for other in named if other.app_id == app_id and other.used < other.uses)
    if sum(not other.is_exhausted(now) for other in others) >= MAX_OPEN_TOKENS:
        raise state_conflict(
            f"app {app_id} already has {MAX_OPEN_TOKENS} unused join tokens; revoke one"
        )
    limits = tenant_in(state, tenant)
    if Quota.HOSTS not in enforced_quotas(limits, intent):
        return
    usage = reserved_hosts(state, tenant, now) + containers
    if usage + token.uses > limits.limit(Quota.HOSTS):
        raise QuotaExceeded(limits, Quota.HOSTS, usage=usage, needed=usage + token.uses)


def _find(call: ApiRequest, state: ConfigState) -> EnrollmentToken:
    """Return the token in the path, if the caller may change it."""
    return writable_token(call, state, call.path["token_id"])


def writable_token(call: ApiRequest, state: ConfigState, token_id: str) -> EnrollmentToken:
    """Return a token, if the caller may change it. Raises ApiError."""
    key = token_key(token_id)
    if is_newer(state.records.get(key)) and call.can_access(None):
        raise newer_version("the join token")
    token = state.get(key, EnrollmentToken)
    if token is None or not is_token_visible(state, token, call.service.permissions):
        raise unknown("join_token", token_id[:64])
    _require_role(call, token.role)
    if token.app_id is not None and not token.suspended_for and not call.can_access(None):
        _writable_tenant(call, state, token.app_id)
    return token


def _tenant(call: ApiRequest, state: ConfigState, app_id: str) -> str:
    """Return the tenant of an app, which may have changed since authorization."""
    tenant = app_tenant(state, app_id)
    if tenant is None or not (
        call.can_access(tenant) and call.service.permissions.covers_app(app_id)
    ):
        raise unknown("app", app_id)
    return tenant


def _writable_tenant(call: ApiRequest, state: ConfigState, app_id: str) -> str:
    tenant = _tenant(call, state, app_id)
    if not call.can_access(None) and is_tenant_suspended(state, tenant):
        raise TenantSuspended(tenant)
    return tenant


def _no_address(call: ApiRequest, cluster: str) -> ApiError:
    fix = "ask the operator to enable tunnels"
    if call.can_access(None):
        fix = "ask a gateway of that cluster, or pass its public HTTPS address with --url"
    message = f'this gateway does not know how hosts reach cluster "{cluster}"; {fix}'
    return state_conflict(message)


def _token_json(token: EnrollmentToken) -> dict[str, Any]:
    return {
        "token_id": token.token_id,
        "role": token.role,
        "apps": list(token.apps),
        "cluster": token.cluster,
        "expires": rfc3339(token.expires),
        "uses": token.uses,
        "used": token.used,
        "prefix": token.prefix,
        "ephemeral": token.ephemeral,
        "policy": token.policy or None,
        "hostnames": list(token.hostnames),
        "hosts": [host_id for host_id, _ in token.hosts],
        "machines": [machine_id for machine_id, _ in token.machines],
        "created_by": token.creator.name,
        "last_used": None if token.last_used is None else rfc3339(token.last_used),
    }
