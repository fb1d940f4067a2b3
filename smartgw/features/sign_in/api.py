"""The pages on the API hostname that ask an app's visitor for a password, or use the provider.

The hostname also keeps a browser's logins, and has the pages that end them and that open links.

A failure is shown here and never redirected, because the app may not learn anything about a visitor
who has not agreed to sign in to it.
"""

import asyncio
import json
import logging
import math
import re
import secrets
import time
from collections.abc import Awaitable, Callable, Collection, Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import replace
from typing import Final
from urllib.parse import parse_qsl, quote, urlencode, urlsplit

from aiohttp import web

from smartgw.base.errors import Reason
from smartgw.base.hostnames import is_localhost
from smartgw.base.permissions import DEFAULT_TENANT
from smartgw.control.api.anonymous import wait_outside_allowance
from smartgw.control.api.parsing import read_limited
from smartgw.control.api.quotas import CLIENT
from smartgw.control.api.responses import ApiError
from smartgw.control.context import Context
from smartgw.features.apps.queries import app_at
from smartgw.features.credentials.tokens.oidc import OidcProvider, ProviderError, code_challenge
from smartgw.features.credentials.tokens.sessions import Claims, claim_value
from smartgw.features.credentials.tokens.sessions_api import AttemptLimiter, reporting_failures
from smartgw.features.sign_in.data import browser
from smartgw.features.sign_in.data.sessions import public_port
from smartgw.features.sign_in.data.sign_outs import SESSION_SECONDS, SignOut
from smartgw.features.sign_in.data.tickets import (
    API_SIGN_OUT_PATH,
    CALLBACK_PATH,
    CODE_SECONDS,
    LINK_PATH,
    PASSWORD_PATH,
    SIGN_OUT_PATH,
    START_PATH,
    Purpose,
    Ticket,
    Tickets,
    digest,
    group_hint,
)
from smartgw.features.sign_in.data.topics import (
    ADMITS_PERSON,
    FIND_USER,
    PersonQuery,
    UserHash,
    UserQuery,
)
from smartgw.features.sign_in.failures import FormFailures
from smartgw.features.sign_in.form import password_form
from smartgw.features.sign_in.links import pages
from smartgw.features.sign_in.links.records import Link, find_link
from smartgw.features.sign_in.logins import Logins, new_login, usable_login
from smartgw.proxy.plugins.passwords import Busy, Throttled, Verdict
from smartgw.proxy.plugins.sign_in import EMAIL, MAX_SESSION_SECONDS, account_id
from smartgw.proxy.plugins.sign_in_cookies import split_cookies
from smartgw_hosts.protocol.rate_limited_log import RateLimitedLogger

_STATE_PREFIX: Final = "app."
"""Distinguishes an app's sign-in from the dashboard's, which has the same redirect URI."""
_ATTEMPTS_PER_MINUTE: Final = 300
"""Per client address, which a whole office may share."""
_MAX_GROUP_BYTES: Final = 2_000
"""Keeps a session within the 4,096 bytes that browsers allow for a cookie."""
_MAX_CONSENT_BYTES: Final = 65_536
_MAX_FORM_BYTES: Final = 8_192
_LATE_PASSWORD_SECONDS: Final = 12 * 3600
"""How long an expired form still accepts a password, which saves typing it again."""
_FAILURE_SECONDS: Final = 900
"""How long a failure is reported, because the next sign-in may reach another gateway."""
_SIGN_OUT_FORM: Final = '<form method="post"><button>Sign out</button></form>'
_INVALID: Final = "this sign-in has expired or began in another browser; open the app again"


def is_sign_in(request: web.Request) -> bool:
    """Return whether a request is a step of signing in to an app, or of signing out."""
    if request.path in (START_PATH, PASSWORD_PATH, LINK_PATH, API_SIGN_OUT_PATH):
        return request.method in ("GET", "POST")
    is_root = request.path == "/" and request.method == "GET"
    return is_root and request.query.get("state", "").startswith(_STATE_PREFIX)


class SignInPages:
    """Serves the form and the authorization code flow. Each step may reach another gateway."""

    def __init__(
        self,
        context: Context,
        provider: OidcProvider | None,
        tickets: Tickets,
        store_sign_out: Callable[[SignOut], Awaitable[bool]],
    ) -> None:
        self._store_sign_out = store_sign_out
        self._context = context
        self._provider = provider
        self._tickets = tickets
        self._limiter = AttemptLimiter(_ATTEMPTS_PER_MINUTE)
        self._denial_limiter = AttemptLimiter(_ATTEMPTS_PER_MINUTE)
        self._skip_limiter = AttemptLimiter(_ATTEMPTS_PER_MINUTE)
        self._form_failures = FormFailures(context)
        self._log = RateLimitedLogger(60.0, logging.getLogger(__name__))
        self._failure = ""
        self._failed_at = 0.0

    def recent_failure(self, now: float) -> str:
        """Return why the provider failed the last sign-in, or "". `now` is monotonic."""
        return self._failure if now - self._failed_at < _FAILURE_SECONDS else ""

    def audit_denial(self, details: Mapping[str, str]) -> None:
        """Record that a rule rejected a visitor, unless their address has too many denials."""
        with suppress(ApiError), self._denial_limiter.attempt(details["client_ip"]):
            self._context.audit.event("app.deny", details)

    @contextmanager
    def _remembering_failures(self) -> Iterator[None]:
        try:
            yield
        except ProviderError as error:
            self._failure = str(error)
            self._failed_at = time.monotonic()
            raise

    async def serve(self, request: web.Request) -> web.Response:
        """Respond to a request for which `is_sign_in` is true."""
        try:
            is_form = request.path == PASSWORD_PATH
            is_sign_out = request.path == API_SIGN_OUT_PATH
            is_link = request.path == LINK_PATH
            needs_provider = not (is_form or is_sign_out or is_link)
            is_local = not needs_provider and is_localhost(request.host.partition(":")[0])
            if request.headers.get("X-Forwarded-Proto") != "https" and not is_local:
                raise _rejected("you can sign in and out only over HTTPS")
            if is_sign_out:
                return await self._sign_out(request)
            if is_link:
                return await self._link(request)
            if is_form:
                return await (self._submit if request.method == "POST" else self._form)(request)
            if self._provider is None:
                raise _rejected(_INVALID)
            with reporting_failures(self._log), self._remembering_failures():
                if request.path != START_PATH:
                    return await self._callback(request, self._provider)
                if request.method == "POST":
                    return await self._consent(request)
                return await self._start(request, self._provider)
        except ApiError as error:
            text = f"{error.message[0].upper()}{error.message[1:]}."
            title = "Sign-out failed" if request.path == API_SIGN_OUT_PATH else "Sign-in failed"
            return _page(error.status, title, text)

    def _open(self, purpose: Purpose, sealed: str) -> Ticket:
        """Return the ticket that begins a sign-in, even if it has expired."""
        ticket = self._tickets.open(purpose, sealed, time.time(), grace=MAX_SESSION_SECONDS)
        if ticket is None:
            raise _rejected(_INVALID)
        return ticket

    async def _form(self, request: web.Request) -> web.Response:
        sealed = request.query.get("request", "")
        ticket = self._open(Purpose.FORM, sealed)
        if time.time() >= ticket.expires:
            return self._start_again(ticket)
        logins = self._logins(request).of_realm(ticket)
        may_skip = logins and _may_skip_form(request, ticket)
        if may_skip and (signed_in := await self._with_login(request, ticket, logins)):
            # Skipping costs the visitor nothing, but is audited. Beyond the limit, the form shows.
            with suppress(ApiError), self._skip_limiter.attempt(request[CLIENT]):
                return self._hand_back(request, signed_in, [])
        return _html(200, password_form(ticket, sealed))

    async def _with_login(
        self, request: web.Request, ticket: Ticket, logins: Collection[Ticket]
    ) -> Ticket | None:
        """Add the visitor to a ticket, if its entry admits one of these logins."""
        wait_outside_allowance(request, ticket.audience[0])
        user = await self._find_user(request, ticket, b"", logins)
        if user is None or not user.is_allowed:
            return None
        listed = (login for login in logins if login.account in user.names)
        login = usable_login(listed, user.session_seconds, time.time())
        if login is None:
            return None
        ticket = replace(ticket, user=user.names[login.account], account=login.account)
        return _continuing(ticket, login)

    async def _find_user(
        self, request: web.Request, ticket: Ticket, name: bytes, logins: Iterable[Ticket]
    ) -> UserHash | None:
        tenant, app_id, _ = ticket.audience
        query = UserQuery(
            tenant=tenant,
            app_id=app_id,
            rule=ticket.rule,
            route=ticket.route,
            name=name,
            client=request[CLIENT],
            realm=ticket.realm,
            accounts=tuple(login.account for login in logins),
        )
        return next(filter(None, await self._context.data_plane.call_all(FIND_USER, query)), None)

    async def _submit(self, request: web.Request) -> web.Response:
        body = await read_limited(request, _MAX_FORM_BYTES, lambda *_: None)
        fields = dict(parse_qsl(body.decode("latin-1")))
        sealed = fields.get("request", "")
        ticket = self._open(Purpose.FORM, sealed)
        if request.headers.get("Origin") != ticket.api:
            cause = "the submission came from another site"
            self._form_failures.record(request, ticket, Reason.NOT_ALLOWED, cause)
            raise _rejected("another site cannot sign in for you")
        # A late password helps only if the next attempt can skip the form.
        grace = 0 if ticket.reauthenticate else _LATE_PASSWORD_SECONDS
        if time.time() >= ticket.expires + grace:
            return self._start_again(ticket)
        logins = self._logins(request)
        # Phone keyboards add a space after a word that they complete.
        username = fields.get("username", "").strip()
        name, password = username.encode(), fields.get("password", "").encode()
        tenant, app_id, _ = ticket.audience
        wait_outside_allowance(request, tenant)
        user = await self._find_user(request, ticket, name, logins.of_realm(ticket))
        if user is None:
            link = browser.link("Sign in again", ticket.origin + ticket.target)
            cause = "the sign_in plugin was removed or replaced after the form was opened"
            self._form_failures.record(request, ticket, Reason.NOT_ALLOWED, cause)
            return _page(403, "Sign-in failed", "The app's sign-in settings have changed.", link)
        if not user.is_allowed:
            cause = "an ip_filter denied the address"
            self._form_failures.record(request, ticket, Reason.IP_DENIED, cause, user)
            raise _rejected("access from your IP address is not allowed")
        verdict = await self._context.data_plane.local.proxy.filters.plugins.passwords.verify(
            replace(user.check, password=password),
            tenant=user.tenant,
            app_id=app_id,
            client=request[CLIENT],
        )
        if verdict is not True:
            self._form_failures.record_verdict(request, ticket, user, verdict)
            status, error = _explain_verdict(verdict)
            response = _html(status, password_form(ticket, sealed, username, error))
            if isinstance(verdict, Throttled):
                response.headers["Retry-After"] = str(verdict.seconds)
            return response
        ticket = replace(
            ticket,
            user=user.check.name.decode(),
            account=account_id(user.check.name, user.check.hashed),
            signed_in=int(time.time() * 1000),
            lifetime=user.session_seconds,
            key_id="",
        )
        previous = [login for login in logins.of_realm(ticket) if login.account in user.names]
        ticket, cookies = await self._remember(ticket, logins, previous)
        if time.time() >= ticket.expires:
            # The app's state cookie has expired too. The new login completes the next attempt.
            return _redirect(ticket.origin + ticket.target, cookies)
        return self._hand_back(request, ticket, cookies)

    def _start_again(self, ticket: Ticket) -> web.Response:
        """Send a visitor with an expired ticket back to the app, which begins a new attempt."""
        url = ticket.origin + (ticket.target or "/")
        if self._may_redirect(ticket) and not (ticket.reauthenticate or ticket.consent):
            return _redirect(url, [])
        action = browser.address(ticket.origin) + browser.link("Continue", url)
        return _page(200, "This sign-in has expired", "Start again at:", action)

    def _may_redirect(self, ticket: Ticket) -> bool:
        """Only the operator may get a URL on this hostname that leads to a page of their choice."""
        tenant, _, hostname = ticket.audience
        is_below_base = hostname.partition(".")[2] in self._context.settings.base_domains
        return tenant == DEFAULT_TENANT and is_below_base

    async def _link(self, request: web.Request) -> web.Response:
        if request.method == "GET":
            return _frameable(200, pages.reading_page())
        body = await read_limited(request, _MAX_FORM_BYTES, lambda *_: None)
        fields = dict(parse_qsl(body.decode("latin-1")))
        if request.headers.get("Origin") != _own_origin(request):
            raise _rejected("another site cannot sign in for you")
        secret, state = fields.get("secret", ""), self._context.state
        link = find_link(state, secret, time.time())
        bases = self._context.settings.base_domains
        if link is None or app_at(state, link.hostname, bases) != link.app_id:
            text = "It has expired, was revoked, or was copied incompletely. Ask for a new one."
            return _frameable(403, browser.page("This link does not work", text))
        ticket = self._link_ticket(request, link)
        # A frame has no address bar in which this hostname could vouch for another.
        if not (self._may_redirect(ticket) or ticket.is_framed or "confirmed" in fields):
            tenant = "" if link.tenant == DEFAULT_TENANT else link.tenant
            return _html(200, pages.confirmation_page(ticket.origin, tenant, secret))
        with self._skip_limiter.attempt(request[CLIENT]):
            self._context.credential_use.note(link.link_id)
            return _frameable(200, pages.handover_page(self._callback_url(request, ticket)))

    def _link_ticket(self, request: web.Request, link: Link) -> Ticket:
        api, now = _own_origin(request), time.time()
        origin = api.replace(f"//{urlsplit(api).hostname}", f"//{link.hostname}")
        if origin.startswith("http:") and not is_localhost(link.hostname):
            origin = f"https://{link.hostname}{public_port(self._context.settings)}"
        return Ticket(
            expires=int(now) + CODE_SECONDS,
            audience=[link.tenant, link.app_id, link.hostname],
            origin=origin,
            api=api,
            app_cookie=secrets.token_urlsafe(16),  # there is no cookie, but it identifies the code
            target=link.path,
            account=link.link_id,
            is_link=True,
            is_framed=request.headers.get("Sec-Fetch-Dest") == "iframe",
            signed_in=int(now * 1000),
            lifetime=int(link.expires) - int(now),
            user=f"link:{link.link_id}",
        )

    def _logins(self, request: web.Request) -> Logins:
        return Logins(_cookies(request), self._tickets, self._has_ended, time.time())

    def _has_ended(self, login: Ticket) -> bool:
        store = self._context.store
        if store is None:
            return False
        records = (store.state.get(key, SignOut) for key in login.sign_out_keys())
        return any(record is not None and record.ends(login.signed_in) for record in records)

    async def _end(self, logins: Collection[Ticket]) -> list[Ticket]:
        """End logins and their app sessions on all gateways. Return those for which that failed."""
        stored = await asyncio.gather(*(self._store_sign_out(each.sign_out()) for each in logins))
        return [login for login, is_stored in zip(logins, stored, strict=True) if not is_stored]

    async def _remember(
        self, ticket: Ticket, logins: Logins, previous: Collection[Ticket]
    ) -> tuple[Ticket, list[str]]:
        """Give the browser a login. Return the ticket with that login's times, and the cookies.

        Signing out must reach every session of the browser. A new sign-in therefore continues the
        same person's `previous` login, and ends the other ones.
        """
        own = (login for login in previous if login.person == ticket.person)
        login = usable_login(own, ticket.lifetime, time.time()) or new_login(ticket)
        replaced = [each for each in previous if each is not login]
        remaining = await self._end(replaced)
        cookies, evicted = logins.add(login, [each for each in replaced if each not in remaining])
        # A provider's session is short, and ending it would only start another one.
        if await self._end([each for each in evicted if each.account]):
            message = "this browser has too many sessions, and none could be ended; try again"
            raise ApiError(503, "invalid_sign_in", message)
        return _continuing(ticket, login), logins.disabled_cookies(remaining) + cookies

    async def _sign_out(self, request: web.Request) -> web.Response:
        """Offer to end all of the browser's logins, or do so for a POST."""
        origin = _own_origin(request)
        hostname = request.host.partition(":")[0].lower()
        if (first := next(iter(self._context.settings.hostnames), hostname)) != hostname:
            # Only the first hostname has the cookies.
            return _redirect(origin.replace(f"//{hostname}", f"//{first}") + API_SIGN_OUT_PATH, [])
        logins = self._logins(request)
        app = self._tickets.open(Purpose.SIGN_OUT, request.query.get("request", ""), time.time())
        if app and not any(logins.of_realm(replace(app, realm=realm)) for realm in app.realms):
            others = ", and the others that share its password" if any(app.realms) else ""
            action = browser.address(app.origin) + browser.link("Sign in again", f"{app.origin}/")
            return _page(200, "You are signed out", f"You have left this app{others}:", action)
        if not logins.active:
            text = f"If an app still lets you in, open {SIGN_OUT_PATH} on its hostname."
            return _page(200, "No session to end", text)
        origins = dict.fromkeys(login.origin for login in logins.active)
        is_shared = any(login.realm for login in logins.active)
        apps = "this app" if len(origins) == 1 else "these apps"
        apps += ", and any other app with the same password" if is_shared else ""
        if request.method != "POST":
            addresses = "".join(map(browser.address, origins))
            return _page(200, "Sign out?", f"You will leave {apps}:", addresses + _SIGN_OUT_FORM)
        if request.headers.get("Origin") != origin:
            raise _rejected("another site cannot sign you out")
        wait_outside_allowance(request, logins.active[0].audience[0])
        if remaining := await self._end(logins.active):
            text = "Apps that you have opened still admit this browser. Try again in a moment."
            response = _page(503, "Sign-out incomplete", text, _SIGN_OUT_FORM)
        else:
            links = "".join(browser.address(each, is_link=True) for each in origins)
            response = _page(200, "You are signed out", f"You have left {apps}:", links)
        cookies = logins.disabled_cookies(remaining) + logins.deletions(keep=remaining)
        if not all(login.account for login in logins.active):
            cookies.append(
                browser.set_cookie(browser.SESSION_COOKIE, browser.SIGNED_OUT, SESSION_SECONDS)
            )
        response.headers.extend(("Set-Cookie", cookie) for cookie in cookies)
        return response

    async def _start(self, request: web.Request, provider: OidcProvider) -> web.Response:
        ticket = self._open(Purpose.REQUEST, request.query.get("request", ""))
        if time.time() >= ticket.expires:
            return self._start_again(ticket)
        wait_outside_allowance(request, ticket.audience[0])
        metadata = await provider.metadata()
        verifier = secrets.token_urlsafe(32)
        state = self._tickets.seal(Purpose.STATE, replace(ticket, api_cookie=digest(verifier)))
        query = {
            "response_type": "code",
            "client_id": provider.client_id,
            "scope": provider.scope,
            "redirect_uri": f"{ticket.api}/",
            "state": _STATE_PREFIX + state,
            "nonce": code_challenge(verifier),
            "code_challenge": code_challenge(verifier),
            "code_challenge_method": "S256",
        }
        if ticket.reauthenticate or browser.SESSION_COOKIE in _cookies(request):
            query["prompt"] = "login"
        endpoint = metadata.authorization_endpoint
        url = endpoint + ("&" if "?" in endpoint else "?") + urlencode(query)
        return _redirect(url, browser.add_state(_cookies(request), verifier))

    async def _callback(self, request: web.Request, provider: OidcProvider) -> web.Response:
        state = request.query["state"].removeprefix(_STATE_PREFIX)
        ticket, verifier = self._resume(request, Purpose.STATE, state)
        if not request.query.get("code"):
            raise _rejected("the identity provider did not sign you in; open the app to try again")
        groups_claim = provider.config.groups_claim
        wait_outside_allowance(request, ticket.audience[0])
        with self._limiter.attempt(request[CLIENT]):
            claims = await provider.redeem(
                code=request.query["code"],
                verifier=verifier,
                redirect_uri=f"{ticket.api}/",
                skew=self._context.settings.auth.max_clock_skew,
                needed=("email", groups_claim) if ticket.wanted else ("email",),
            )
        self._failure = ""
        ticket = replace(ticket, signed_in=int(time.time() * 1000))
        ticket = _with_identity(ticket, claims, groups_claim)
        if ticket.consent:
            return self._consent_page(ticket)
        return await self._finish_with_provider(request, ticket)

    def _consent_page(self, ticket: Ticket) -> web.Response:
        tenant, app_id, _ = ticket.audience
        owner = "" if tenant == DEFAULT_TENANT else f' of the tenant "{tenant}"'
        groups = f", a member of {', '.join(ticket.groups)}" if ticket.groups else ""
        text = (
            f'The app "{app_id}"{owner} at {ticket.origin} will learn that you are '
            f"{ticket.user}{groups}. If you do not trust this address, close this page."
        )
        sealed = self._tickets.seal(Purpose.CONSENT, ticket)
        form = (
            f'<form method="post" action="{START_PATH}">'
            f'<button name="consent" value="{sealed}">Continue</button></form>'
        )
        return _page(200, f"Sign in to {app_id}?", text, form)

    async def _consent(self, request: web.Request) -> web.Response:
        body = await read_limited(request, _MAX_CONSENT_BYTES, lambda *_: None)
        sealed = body.decode("latin-1").removeprefix("consent=")
        ticket, _ = self._resume(request, Purpose.CONSENT, sealed)
        if request.headers.get("Origin") != ticket.api:
            raise _rejected("another site cannot agree to a sign-in for you")
        wait_outside_allowance(request, ticket.audience[0])
        return await self._finish_with_provider(request, ticket)

    async def _finish_with_provider(self, request: web.Request, ticket: Ticket) -> web.Response:
        cookies: list[str] = []
        query = PersonQuery(ticket.audience[1], ticket.email, frozenset(ticket.groups))
        # Anybody whom the provider knows gets this far, and must not be able to store sign-outs.
        answers = await self._context.data_plane.call_all(ADMITS_PERSON, query)
        if any(answers):
            logins = self._logins(request)
            previous = [login for login in logins.of_realm(ticket) if login.person == ticket.person]
            ticket, cookies = await self._remember(ticket, logins, previous)
        cookies.append(browser.set_cookie(browser.state_name(ticket.api_cookie)))
        if browser.SESSION_COOKIE in _cookies(request):
            cookies.append(browser.set_cookie(browser.SESSION_COOKIE))
        return self._hand_back(request, ticket, cookies)

    def _resume(self, request: web.Request, purpose: Purpose, sealed: str) -> tuple[Ticket, str]:
        """Return a ticket and its PKCE verifier, which only the browser that began it has."""
        ticket = self._tickets.open(purpose, sealed, time.time())
        if ticket and (verifier := browser.find_state(_cookies(request), ticket.api_cookie)):
            return ticket, verifier
        raise _rejected(_INVALID)

    def _hand_back(self, request: web.Request, ticket: Ticket, cookies: list[str]) -> web.Response:
        return _redirect(self._callback_url(request, replace(ticket, target="")), cookies)

    def _callback_url(self, request: web.Request, ticket: Ticket) -> str:
        """Audit a sign-in, and return the URL that takes its code to the app."""
        tenant, app_id, hostname = ticket.audience
        person = f"{'password' if ticket.account else 'user'}:{ticket.user}"
        details = {
            "subject": ticket.user if ticket.is_link else person,
            "tenant": tenant,
            "app_id": app_id,
            "hostname": hostname,
            "client_ip": request[CLIENT],
        }
        self._context.audit.event("app.sign_in", details)
        expires = int(time.time()) + CODE_SECONDS
        code = self._tickets.seal(Purpose.CODE, replace(ticket, expires=expires))
        return f"{ticket.origin}{CALLBACK_PATH}?code={code}"


def _may_skip_form(request: web.Request, ticket: Ticket) -> bool:
    """Return whether a login may release a code without the visitor seeing where it goes."""
    is_navigation = request.headers.get("Sec-Fetch-Mode", "navigate") == "navigate"
    # The app's origin has the port of `ticket.api`, which this request shows to be the gateway's.
    return is_navigation and not ticket.reauthenticate and _own_origin(request) == ticket.api


def _continuing(ticket: Ticket, login: Ticket) -> Ticket:
    """Return a ticket whose session ends together with a login."""
    return replace(ticket, signed_in=login.signed_in, lifetime=login.lifetime, key_id=login.key_id)


def _own_origin(request: web.Request) -> str:
    if request.headers.get("X-Forwarded-Proto") == "https":
        return "https://" + request.host.lower().removesuffix(":443")
    return "http://" + request.host.lower().removesuffix(":80")


def _explain_verdict(verdict: Verdict) -> tuple[int, str]:
    """Return the status and the message for a password that was not accepted."""
    if isinstance(verdict, Throttled):
        minutes = math.ceil(verdict.seconds / 60)
        wait = "a minute" if minutes == 1 else f"{minutes} minutes"
        return 429, f"Too many wrong passwords came from your network. Try again in {wait}."
    if isinstance(verdict, Busy):
        return 503, "Too many people are signing in. Try again in a moment."
    return 403, "The username or password is incorrect."


def _with_identity(ticket: Ticket, claims: Claims, groups_claim: str) -> Ticket:
    """Add the visitor to a ticket, with only the groups that the app's rules name."""
    email = claims.get("email")
    email = email.lower() if isinstance(email, str) and re.fullmatch(EMAIL, email) else ""
    value = claim_value(claims, groups_claim)
    hints = set(ticket.wanted.split())
    groups = [
        group
        for group in (value if isinstance(value, list) else [value])
        if isinstance(group, str) and ("*" in hints or group_hint(group) in hints)
    ]
    if len(json.dumps(groups)) > _MAX_GROUP_BYTES:
        raise _rejected("your groups do not fit in a session; ask the app's owner to list fewer")
    # Some providers let people choose their subject, which must not pass for an email address.
    user = email or f"sub:{quote(claims['sub'], safe='|')}"
    return replace(
        ticket,
        user=user,
        email=email,
        groups=groups,
        has_groups=bool(value),
        # Entra replaces more than 200 groups with a reference to its API (OIDC Core 5.6.2).
        groups_omitted=not value and bool(claim_value(claims, f"_claim_names.{groups_claim}")),
        wanted="",
    )


def _cookies(request: web.Request) -> dict[str, str]:
    return split_cookies(";".join(request.headers.getall("Cookie", ())))[0]


def _rejected(message: str) -> ApiError:
    return ApiError(403, "invalid_sign_in", message)


def _page(status: int, title: str, text: str, action: str = "") -> web.Response:
    return _html(status, browser.page(title, text, action))


def _html(status: int, body: bytes) -> web.Response:
    return web.Response(status=status, body=body, headers=browser.PAGE_HEADERS)


def _frameable(status: int, body: bytes) -> web.Response:
    return web.Response(status=status, body=body, headers=pages.FRAMEABLE_HEADERS)


def _redirect(location: str, cookies: Iterable[str]) -> web.Response:
    headers = [("Location", location), ("Referrer-Policy", "no-referrer")]
    headers += [("Set-Cookie", cookie) for cookie in cookies]
    return web.Response(status=303, headers=headers)
