"""API endpoints for signing in to the dashboard, and for its sessions."""

import logging
import math
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, Final
from urllib.parse import urlsplit

from pydantic import Field

from smartgw.base.client_ip import client_ip_key
from smartgw.base.clock import SECOND
from smartgw.base.hostnames import canonical_origin
from smartgw.control.api.access import SIGN_OUT_PATH
from smartgw.control.api.anonymous import wait_outside_allowance
from smartgw.control.api.authentication import SESSION_ISSUER, TOKEN_SECONDS
from smartgw.control.api.models import Model, Time, rfc3339
from smartgw.control.api.operations import (
    Access,
    ApiRequest,
    Endpoints,
    Reply,
    ResponseSpec,
    endpoint,
)
from smartgw.control.api.quotas import CLIENT
from smartgw.control.api.resources import store_of
from smartgw.control.api.responses import (
    IS_INTERNAL,
    ApiError,
    BadBody,
    rate_limited,
    require_https,
    unavailable,
)
from smartgw.control.context import Context
from smartgw.features.credentials.tokens.oidc import InvalidSignIn, OidcProvider, ProviderError
from smartgw.features.credentials.tokens.pending_sign_outs import EndedSession, PendingSignOuts
from smartgw.features.credentials.tokens.records import ApiToken, TokenRole, tokens_in
from smartgw.features.credentials.tokens.sessions import (
    SESSION_SECONDS,
    Claims,
    find_grant,
    new_session,
    sessions_to_delete,
    subject_of,
)
from smartgw.proxy.limits.span import Span
from smartgw.proxy.limits.table import WindowTable
from smartgw.state.interface import (
    BY_GATEWAY,
    ChangeRefused,
    Conflict,
    StateStore,
    StateUnavailable,
)
from smartgw_hosts.protocol.rate_limited_log import RateLimitedLogger

ATTEMPTS_PER_MINUTE: Final = 30
"""Sign-in attempts per client address and gateway. Each attempt is a request to the provider."""
MAX_CONCURRENT_ATTEMPTS: Final = 32
_MAX_CLIENTS: Final = 10_000
_REPLICATION_SECONDS: Final = 2.0
_WAITING_GROUP: Final = "dashboard sign-in"
_OIDC_PATH: Final = "/api/v3/sign-in/oidc"
_NOT_OFFERED: Final = ResponseSpec(404, "This address offers no single sign-on.")
_PROVIDER_FAILED: Final = ResponseSpec(502, "The identity provider is unavailable.")

_log = logging.getLogger(__name__)


class SignInMethods(Model):
    """How people can sign in at this address. An API token always works."""

    public: bool = Field(description="Whether the gateway's own hostnames serve the dashboard.")
    links: bool = Field(description="Whether this address accepts one-time sign-in links.")
    provider: str | None = Field(
        examples=["id.example.com"],
        description="The hostname of the OIDC provider, or null if this address offers none.",
    )


class OidcParameters(Model):
    """The parameters of an authorization request."""

    authorization_endpoint: str = Field(examples=["https://id.example.com/authorize"])
    client_id: str = Field(examples=["smartgw"])
    scope: str = Field(examples=["openid email profile"])


class SessionWrite(Model):
    """The result of an authorization request whose `nonce` was its S256 `code_challenge`."""

    code: str = Field(min_length=1, max_length=4096, examples=["SplxlOBeZQQYbYS6WxSbIA"])
    code_verifier: str = Field(
        pattern=r"^[A-Za-z0-9._~-]{43,128}$",
        examples=["dBjftJeZ4CVP-mB92K27uhbUJU1p1r_wW1gFWFOEjXk"],
    )
    redirect_uri: str = Field(max_length=300, examples=["https://api.smart-app.example/"])


class CreatedSession(Model):
    """A new session."""

    token: str = Field(examples=["sgw_servicetoken_..."], description="The bearer token.")
    expires: Time


class AttemptLimiter:
    """Limits the requests that anonymous clients can make the gateway send to the provider."""

    def __init__(self, per_minute: int = ATTEMPTS_PER_MINUTE) -> None:
        self._per_minute = per_minute
        self._span = Span.of(60.0)
        self._clients = WindowTable(self._span, _MAX_CLIENTS)
        self._running = 0

    @contextmanager
    def attempt(self, client: str) -> Iterator[None]:
        """Count an attempt while it runs. Raises ApiError if there are too many."""
        now = time.monotonic_ns() // 1000
        window = self._clients.find(("sign-in", client_ip_key(client)), now)
        wait = window.charge(now, 1, self._per_minute, self._span)
        if wait or self._running >= MAX_CONCURRENT_ATTEMPTS:
            seconds = max(1, math.ceil(wait / SECOND))
            raise rate_limited(f"too many sign-in attempts; try again in {seconds} s", seconds)
        self._running += 1
        try:
            yield
        finally:
            self._running -= 1


@contextmanager
def reporting_failures(log: RateLimitedLogger) -> Iterator[None]:
    """Log why a sign-in failed. The anonymous client learns only what it can act on."""
    try:
        yield
    except ProviderError as error:
        log(logging.ERROR, "provider", f"single sign-on failed: {error}")
        raise ApiError(
            502,
            "provider_unavailable",
            "the identity provider is unavailable or misconfigured; try again, or ask an "
            "operator to check the gateway's log",
        ) from None
    except InvalidSignIn as error:
        log(logging.WARNING, str(error), f"rejected a sign-in: {error}")
        raise ApiError(403, "invalid_sign_in", f"{error}; sign in again") from None


class SessionsApi(Endpoints, tag="tokens"):
    """The sign-in and session endpoints. `provider` returns the configured provider, or None."""

    def __init__(
        self,
        context: Context,
        provider: Callable[[], OidcProvider | None],
        sign_outs: PendingSignOuts,
    ) -> None:
        self._sign_outs = sign_outs
        self._context = context
        self._provider = provider
        self._limiter = AttemptLimiter()
        self._log = RateLimitedLogger(60.0, _log)

    @endpoint(
        "GET",
        "/api/v3/sign-in",
        ResponseSpec(200, "The sign-in methods.", SignInMethods),
        access=Access.OPEN,
        documented=False,
    )
    async def read_sign_in_methods(self, call: ApiRequest) -> Reply:
        """List the ways to sign in to the dashboard.

        Single sign-on is offered only at the gateway's own hostnames.
        """
        provider = self._offered_provider(call)
        methods = SignInMethods(
            public=self._context.settings.dashboard.public,
            links=call.request.app[IS_INTERNAL],
            provider=None if provider is None else urlsplit(provider.issuer).hostname,
        )
        return Reply(methods)

    @endpoint(
        "GET",
        _OIDC_PATH,
        OidcParameters,
        ResponseSpec(403, "The request did not use HTTPS."),
        _NOT_OFFERED,
        _PROVIDER_FAILED,
        access=Access.OPEN,
        documented=False,
    )
    async def read_oidc_parameters(self, call: ApiRequest) -> Reply:
        """Start single sign-on.

        Returns what a browser needs for an authorization code request with PKCE.
        """
        provider = self._require_provider(call)
        wait_outside_allowance(call.request, _WAITING_GROUP)
        with reporting_failures(self._log):
            metadata = await provider.metadata()
        parameters = OidcParameters(
            authorization_endpoint=metadata.authorization_endpoint,
            client_id=provider.client_id,
            scope=provider.scope,
        )
        return Reply(parameters)

    @endpoint(
        "POST",
        _OIDC_PATH,
        ResponseSpec(201, "The session, including its token.", CreatedSession),
        ResponseSpec(403, "The sign-in is invalid, or no grant matches the person."),
        _NOT_OFFERED,
        _PROVIDER_FAILED,
        access=Access.OPEN,
        documented=False,
    )
    async def create_session(self, call: ApiRequest, body: SessionWrite) -> Reply:
        """Finish single sign-on.

        Exchanges an authorization code for a session that lasts 8 hours, and has the permissions of
        the first grant in the settings that matches the person.
        """
        provider = self._require_provider(call)
        config = provider.config
        self._check_origin(call, body.redirect_uri)
        wait_outside_allowance(call.request, _WAITING_GROUP)
        with self._limiter.attempt(call.request[CLIENT]), reporting_failures(self._log):
            claims = await provider.redeem(
                code=body.code,
                verifier=body.code_verifier,
                redirect_uri=body.redirect_uri,
                skew=self._context.settings.auth.max_clock_skew,
                needed={config.username_claim, *(grant.claim for grant in config.grants)},
            )
        grant = find_grant(provider.config.grants, claims)
        # A later grant may be broader, so it must not take over from that of a deleted tenant.
        is_deleted = self._context.credentials.is_tenant_deleted
        if grant is None or (grant.tenant is not None and is_deleted(grant.tenant)):
            raise self._not_granted(call, subject_of(provider.config, claims), claims)
        session, token = new_session(provider.issuer, provider.config, grant, claims, time.time())
        await self._store_session(session)
        details = {"id": session.id, "permissions": grant.permissions, "tenant": grant.tenant}
        self._audit(call, "session.create", session.creator.name, details)
        return Reply(CreatedSession(token=token, expires=rfc3339(session.ends)), status=201)

    @endpoint(
        "DELETE",
        SIGN_OUT_PATH,
        ResponseSpec(204, "The session has ended, or the caller has none."),
        access=Access.SIGNED_IN,
        stateless=True,  # a suspended tenant must be able to sign out
        documented=False,
    )
    async def delete_own_session(self, call: ApiRequest) -> Reply:
        """Sign out.

        Ends the caller's session from single sign-on or from a sign-in link, on every gateway. Any
        other credential stays valid.
        """
        caller = call.service
        link = self._context.credentials.page.session(call.request.headers.get("Authorization", ""))
        if link is not None:
            await self._end(EndedSession(link.id, link.started + TOKEN_SECONDS, link.started))
            details = {"id": link.id, "issuer": caller.issuer}
            self._audit(call, "session.end", caller.subject, details)
        elif caller.issuer == SESSION_ISSUER:
            await self._end(EndedSession(caller.session_id, time.time() + SESSION_SECONDS))
            self._audit(call, "session.end", caller.subject, {"id": caller.session_id})
        return Reply(None, 204)

    async def _end(self, session: EndedSession) -> None:
        await self._sign_outs.add(session)
        if self._context.store is not None:
            with self._writing() as store:
                generation = await self._sign_outs.store(store, session)
            await self._wait_for_gateways(generation)

    async def _wait_for_gateways(self, generation: int) -> None:
        await self._context.acks.wait(generation, _REPLICATION_SECONDS, tenants=(None,))

    def _offered_provider(self, call: ApiRequest) -> OidcProvider | None:
        provider = self._provider()
        # Without grants, the provider is only for apps.
        if provider is None or not provider.config.grants or call.request.app[IS_INTERNAL]:
            return None
        return provider

    def _require_provider(self, call: ApiRequest) -> OidcProvider:
        provider = self._offered_provider(call)
        if provider is None:
            raise ApiError(
                404, "oidc_disabled", "this address offers no single sign-on; use an API token"
            )
        require_https(call.request)
        return provider

    def _check_origin(self, call: ApiRequest, redirect_uri: str) -> None:
        """Accept only codes that were sent to the dashboard, and only from the dashboard."""
        try:
            origin = canonical_origin(redirect_uri.removesuffix("/"))
        except ValueError:
            origin = ""
        url = urlsplit(origin)
        if url.scheme != "https" or url.hostname not in self._context.settings.hostnames:
            raise BadBody(("/redirect_uri", "must be the dashboard's HTTPS address"))
        if {*call.request.headers.getall("Origin", ())} - {origin}:
            raise ApiError(403, "origin_not_allowed", "only the dashboard can create a session")

    def _not_granted(self, call: ApiRequest, subject: str, claims: Claims) -> ApiError:
        # The names of the claims show an operator whether a scope or a mapping is missing.
        self._audit(call, "session.deny", subject, {"claims": sorted(claims)[:100]})
        name = subject.removeprefix("user:")
        message = f"{name} has no access to this dashboard; ask an operator to grant it"
        return ApiError(403, "not_granted", message)

    async def _store_session(self, session: ApiToken) -> None:
        with self._writing() as store:
            stored = tokens_in(store.state, TokenRole.SESSION)
            for old in sessions_to_delete(stored, session.person, time.time()):
                await store.delete(old.key, intent=BY_GATEWAY)
            written = await store.write(session, 0, intent=BY_GATEWAY)
        # The browser's next request may reach another gateway, where a 401 would sign it out.
        await self._wait_for_gateways(written.revision + store.state.generation_offset)

    @contextmanager
    def _writing(self) -> Iterator[StateStore]:
        try:
            yield store_of(self._context)
        except (StateUnavailable, ChangeRefused, Conflict) as error:
            # The reason may name gateways, which the client must not see.
            self._log(logging.ERROR, "state", f"cannot store or delete a session: {error}")
            raise unavailable("sessions cannot be changed right now; try again") from None

    def _audit(self, call: ApiRequest, action: str, subject: str, details: dict[str, Any]) -> None:
        """Write to the audit log only, because a sign-in is not a configuration change."""
        fields = {
            "issuer": SESSION_ISSUER,
            "subject": subject,
            "request_id": call.request_id,
            "client_ip": call.request[CLIENT],
        }
        self._context.audit.event(action, fields | details)
