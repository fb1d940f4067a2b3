"""Handles every request to an app that has the `sign_in` plugin on any route."""

import time
from collections.abc import Mapping
from functools import partial
from typing import Final, cast

from smartgw.base.errors import Reason
from smartgw.base.header_names import LINE_NAMES
from smartgw.base.hostnames import is_localhost
from smartgw.base.permissions import DEFAULT_TENANT
from smartgw.features.sign_in.data import browser
from smartgw.features.sign_in.data.sessions import (
    SIGNED_OUT,
    Session,
    Sessions,
    is_https,
    origin_of,
)
from smartgw.features.sign_in.data.sign_outs import SESSION_SECONDS
from smartgw.features.sign_in.data.tickets import CALLBACK_PATH, SIGN_OUT_PATH
from smartgw.proxy.plugins.basic_auth import withhold_password
from smartgw.proxy.plugins.headers import HeaderChanges, change_request
from smartgw.proxy.plugins.passwords import password_refusal
from smartgw.proxy.plugins.platform_passwords import without_platform_password
from smartgw.proxy.plugins.plugin import Decide, Outcome, Plugin, PluginRefusal
from smartgw.proxy.plugins.sign_in import SignInPlugin
from smartgw.proxy.plugins.sign_in_cookies import COOKIE_PREFIX, split_cookie_lines
from smartgw.proxy.plugins.users import basic_credentials
from smartgw.proxy.proxy import Proxy
from smartgw.routing import cors
from smartgw.routing.consumer import ConsumerKind
from smartgw.routing.rules.plugin_entry import SIGN_IN_PATHS, PluginEntry
from smartgw.routing.rules.routed import PluginAnswer, PluginResponse, Routed
from smartgw.routing.snapshot import reaches_tenant
from smartgw.transport.exchange import Exchange
from smartgw.transport.headers import ORIGIN, first_value

_IDENTITY: Final = frozenset((b"remote-user", b"remote-email", b"remote-groups", b"remote-name"))
_PATH_OVERRIDES: Final = {b"x-original-url", b"x-rewrite-url", b"path-info", b"script-name"}
"""Some apps would serve this path instead of an exempt one, and a trusted CDN passes them on."""
_REPLACED: Final = _IDENTITY | _PATH_OVERRIDES | {b"cookie"}
_IDENTITY_AND_PASSWORD: Final = _IDENTITY | {b"authorization"}
_BROWSER_HEADERS: Final = frozenset((b"sec-fetch-site", b"origin", b"referer"))
"""Node's `fetch` also sends Sec-Fetch-Mode, and older browsers send none of that family."""
_CROSS_ORIGIN: Final = PluginRefusal(Reason.NOT_ALLOWED, "another origin cannot use this session")
_UNLISTED_KEY: Final = PluginRefusal(
    Reason.NOT_ALLOWED, "the key is in none of sign_in's key_groups"
)
_UNLISTED_HOSTNAME: Final = PluginRefusal(
    Reason.NOT_ALLOWED,
    "nobody can sign in on this hostname; if you trust its owner, add it to sign_in's hostnames: "
    "smartgw policies set POLICY --allow-hostname NAME",
)
_UNLISTED_ACCOUNT: Final = "the account matches none of sign_in's emails, domains or groups"
"""Names nobody, because a tenant must not learn who was refused by the platform's policy."""
_STALE_SIGN_IN: Final = "the sign-in has expired, was already used, or began in another browser"
_SIGN_IN_FIRST: Final = PluginRefusal(Reason.UNAUTHORIZED, "sign in with a browser, or send a key")
_BASIC_CHALLENGE: Final = PluginRefusal(
    Reason.PASSWORD_REQUIRED, lines=(b'WWW-Authenticate: Basic realm="Sign in", charset="UTF-8"',)
)
_COOKIE_PREFIX: Final = COOKIE_PREFIX.lower().encode()
_PAGE_LINES: Final = tuple(": ".join(header).encode() for header in browser.PAGE_HEADERS.items())
_SIGN_IN_LINK: Final = '<a href="/">Sign in again</a>'
_SIGN_OUT_LINK: Final = f'<a href="{SIGN_OUT_PATH}">Sign out</a>'


class Gate(Plugin):
    """Runs outside all other plugins, so that neither they nor the app handle its cookies."""

    handles_responses = True
    depends_on = "the visitor's cookies"

    def __init__(self, proxy: Proxy, sessions: Sessions) -> None:
        PluginEntry.__init__(self, "sign_in", "")
        self._proxy = proxy
        self._sessions = sessions

    def request(self, exchange: Exchange, routed: Routed) -> Outcome:
        if routed.visit is not None:
            return None  # An open request is being checked again, and its cookies are removed.
        cookies, app_cookie_lines = split_cookie_lines(exchange.request.lines)
        if _must_hide_password(exchange, routed):
            withhold_password(exchange, routed)
        change_request(exchange, routed, HeaderChanges(_REPLACED, [], app_cookie_lines))
        visit = routed.visit = GateVisit(self._proxy, self._sessions, cookies)
        if exchange.request.target.startswith(SIGN_IN_PATHS):
            return Decide(partial(visit.serve_endpoint, exchange))
        return None

    def response(self, exchange: Exchange, routed: Routed, response: PluginResponse) -> None:
        lines = [
            line
            for line in response.lines
            if LINE_NAMES[line] != b"set-cookie" or _COOKIE_PREFIX not in line.lower()
        ]
        visit = cast("GateVisit | None", routed.visit)
        if visit is not None:
            for cookie in visit.new_cookies:
                lines.append(b"Set-Cookie: " + cookie.encode())
        response.lines = lines


class GateVisit:
    """The sign-in state of one request.

    Attributes:
        new_cookies: the Set-Cookie values for the response.
    """

    def __init__(self, proxy: Proxy, sessions: Sessions, cookies: Mapping[str, str]) -> None:
        self._proxy = proxy
        self._sessions = sessions
        self._cookies = cookies
        self._verified: dict[str, Session] = {}
        self.new_cookies: list[str] = []

    def authorize(self, rule: SignInPlugin, exchange: Exchange, routed: Routed) -> Outcome:
        """Admit or reject the request, or ask the visitor to sign in."""
        if _admits_key(rule, exchange):
            return None
        if rule.users:
            return self._authorize_user(rule, exchange, routed)
        if _has_key(exchange) and browser.SESSION_COOKIE not in self._cookies:
            return _UNLISTED_KEY
        if problem := self._sessions.problem(rule):
            return PluginRefusal(Reason.AUTH_UNAVAILABLE, problem)
        if not self._admits_hostname(rule, exchange):
            return _UNLISTED_HOSTNAME
        session = self._session(exchange, browser.SESSION_COOKIE)
        if session is None or not rule.allows(session.ticket.email, session.groups):
            return Decide(partial(self._challenge, rule, exchange, session))
        return self._admit(exchange, routed, session)

    def _authorize_user(self, rule: SignInPlugin, exchange: Exchange, routed: Routed) -> Outcome:
        if not self._admits_hostname(rule, exchange):
            return _UNLISTED_HOSTNAME
        # The session comes first, because an Authorization header beside it belongs to the app.
        for cookie_name in self._cookies:
            account = cookie_name.removeprefix(browser.ACCOUNT_PREFIX)
            session = self._session(exchange, cookie_name) if account in rule.accounts else None
            if session is not None and session.ticket.account == account:
                return self._admit(exchange, routed, session)
        name, password = _received_credentials(routed)
        if name is None and _has_key(exchange):
            return _UNLISTED_KEY
        if not (is_https(exchange) or is_localhost(exchange.hostname.decode())):
            return PluginRefusal(Reason.NOT_ALLOWED, "you can sign in to this app only over HTTPS")
        if name is None:
            return self._ask_for_password(rule, exchange)
        # Browsers add a password that they have cached to any request. It has no SameSite.
        if _is_forged(exchange) or _is_embedded_in_other_site(exchange):
            return _CROSS_ORIGIN
        return rule.passwords.check(name, password)

    def on_password_checked(
        self, rule: SignInPlugin, exchange: Exchange, routed: Routed, result: object
    ) -> Outcome:
        """Continue `authorize` with the result of `CheckPassword`."""
        if result is not True:
            # A browser may have cached the app's own password, which must not hide the form.
            if result is False or (_is_browser(exchange) and _is_navigation(exchange)):
                return self._ask_for_password(rule, exchange)
            return password_refusal(exchange, result, _BASIC_CHALLENGE)
        credentials = _received_credentials(routed)
        routed.user = credentials[0] or b""
        # An earlier plugin may have replaced the header with one for the app.
        has_password = basic_credentials(exchange.request.lines) == credentials
        removed = _IDENTITY_AND_PASSWORD if has_password else _IDENTITY
        changes = HeaderChanges(removed, [], [b"Remote-User: " + routed.user])
        change_request(exchange, routed, changes)
        return None

    def _ask_for_password(self, rule: SignInPlugin, exchange: Exchange) -> Outcome:
        is_browser = _is_browser(exchange)
        assert exchange.routed is not None
        sent_password = _received_credentials(exchange.routed)[0] is not None
        if _is_navigation(exchange) and (is_browser or not sent_password):
            if problem := self._sessions.problem(rule):
                return PluginRefusal(Reason.AUTH_UNAVAILABLE, problem)
            return Decide(partial(self._show_form, rule, exchange))
        # A challenge would make the browser prompt in the middle of a page.
        return _SIGN_IN_FIRST if is_browser else _BASIC_CHALLENGE

    async def _show_form(self, rule: SignInPlugin, exchange: Exchange) -> Outcome:
        return self._redirect(*self._sessions.begin(rule, exchange, self._cookies, time.time()))

    def _admit(self, exchange: Exchange, routed: Routed, session: Session) -> Outcome:
        if _is_forged(exchange):
            return _CROSS_ORIGIN
        change_request(exchange, routed, HeaderChanges(_IDENTITY, [], session.lines))
        routed.user = session.user
        routed.is_still_allowed = self._has_sessions
        return None

    async def serve_endpoint(self, exchange: Exchange) -> Outcome:
        """Respond to a request for one of the gateway's paths on the app's hostname."""
        path = exchange.request.target.partition(b"?")[0].decode("latin-1")
        if path == CALLBACK_PATH:
            redirect = await self._sessions.finish(exchange, self._cookies, time.time())
            if redirect is not None:
                return self._redirect(*redirect)
            text = "This sign-in has expired, was already used, or began in another browser."
            return _refusal_page("Sign-in failed", text, _SIGN_IN_LINK, cause=_STALE_SIGN_IN)
        if path != SIGN_OUT_PATH:
            return PluginRefusal(Reason.RESERVED_PATH)
        hostname = exchange.hostname.decode()
        if _is_cross_origin(exchange):
            return _page(200, "Sign out?", f"This ends your session at {hostname}.", _SIGN_OUT_LINK)
        if not await self._sign_out(exchange):
            text = f"This browser has left {hostname}, but open tabs stay connected. Close them."
            return _page(503, "Sign-out incomplete", text, _SIGN_IN_LINK)
        return _page(200, "You are signed out", f"You have left {hostname}.", _SIGN_IN_LINK)

    async def _sign_out(self, exchange: Exchange) -> bool:
        """End all of the browser's sessions at this hostname. Return False if that failed."""
        self.new_cookies = [browser.set_cookie(browser.SESSION_COOKIE, SIGNED_OUT, SESSION_SECONDS)]
        accounts = [name for name in self._cookies if name.startswith(browser.ACCOUNT_PREFIX)]
        has_ended = True
        for name in (browser.SESSION_COOKIE, *accounts):
            session = self._session(exchange, name)
            if session is None:
                continue
            if session.ticket.account:
                self.new_cookies.append(
                    browser.set_cookie(browser.ACCOUNT_PREFIX + session.ticket.account)
                )
            has_ended = has_ended and await self._sessions.end(exchange, session)
        return has_ended

    def _admits_hostname(self, rule: SignInPlugin, exchange: Exchange) -> bool:
        """Whoever controls a hostname's DNS receives its codes and cookies, and can use them."""
        listener = exchange.downstream.client_address.listener
        table = self._proxy.targets.table_of(exchange)
        assert exchange.vhost is not None
        app_id, hostname = exchange.vhost.app_id, exchange.hostname
        if table.is_declared(app_id, hostname, listener) or rule.lists_hostname(hostname):
            return True
        if rule.is_platform:
            return False  # Any tenant can verify a domain, and would then get the users' sessions.
        return rule.allows_custom_domains and table.is_custom_domain(app_id, hostname)

    def _session(self, exchange: Exchange, cookie_name: str) -> Session | None:
        cookie = self._cookies.get(cookie_name)
        session = self._verified.get(cookie_name)
        now = time.time()
        # Open streams are checked often, and there may be more of them than the cache holds.
        if cookie and (session is None or not self._sessions.is_valid(session, now)):
            session = self._sessions.verify(exchange, cookie, now)
            if session is not None:
                self._verified[cookie_name] = session
        return session

    def _has_sessions(self, exchange: Exchange) -> bool:
        """Return whether every session that the request has used is still valid."""
        return all(self._session(exchange, name) is not None for name in self._verified)

    async def _challenge(
        self, rule: SignInPlugin, exchange: Exchange, session: Session | None
    ) -> Outcome:
        """Respond to a visitor who has no session, or is not listed."""
        denial = ""
        if session is not None and self._sessions.has_current_groups(exchange, session):
            denial = self._sessions.deny(exchange, session, rule)
        if not _is_navigation(exchange):
            if session is None:
                return _SIGN_IN_FIRST
            return PluginRefusal(Reason.NOT_ALLOWED, _UNLISTED_ACCOUNT)
        if denial:
            text = f"{denial} Ask the page's owner for access, or use another account."
            return _refusal_page("Access denied", text, _SIGN_OUT_LINK, cause=_UNLISTED_ACCOUNT)
        if not is_https(exchange):
            text = "You can sign in to this app only over HTTPS."
            return _refusal_page("HTTPS required", text, "", cause="sign_in requires HTTPS")
        return self._redirect(*self._sessions.begin(rule, exchange, self._cookies, time.time()))

    def _redirect(self, location: str, cookies: list[str]) -> PluginAnswer:
        self.new_cookies = cookies
        return PluginAnswer(302, (b"Location: " + location.encode(), b"Cache-Control: no-store"))


def _has_key(exchange: Exchange) -> bool:
    return exchange.consumer is not None and exchange.consumer.kind is ConsumerKind.KEY


def _admits_key(rule: SignInPlugin, exchange: Exchange) -> bool:
    """Return whether the caller has an API key in one of the rule's `key_groups`."""
    assert exchange.vhost is not None
    # A tenant chooses the groups of its keys, so they must not get it past the operator's rule.
    if rule.is_platform and (exchange.vhost.tenant or DEFAULT_TENANT) != DEFAULT_TENANT:
        return False
    groups = () if exchange.consumer is None else exchange.consumer.groups
    return _has_key(exchange) and not rule.key_groups.isdisjoint(groups)


def _must_hide_password(exchange: Exchange, routed: Routed) -> bool:
    """Return whether a tenant could get a platform user's password, even on an exempt path."""
    assert exchange.vhost is not None
    if not reaches_tenant(exchange.vhost):
        return False
    lines = exchange.request.lines
    return without_platform_password(lines, routed.plugins) is not lines


def _is_navigation(exchange: Exchange) -> bool:
    request = exchange.request
    if request.method != b"GET" or exchange.upgrade is not None:
        return False
    # A script cannot follow the redirect. Service workers pass navigations on as "same-origin".
    if first_value(request.lines, b"sec-fetch-mode") in (b"cors", b"no-cors"):
        return False
    return b"text/html" in (first_value(request.lines, b"accept") or b"")


def _received_credentials(routed: Routed) -> tuple[bytes | None, bytes]:
    """Return the client's Basic credentials, even if another entry has removed them."""
    assert routed.received is not None
    return basic_credentials(routed.received.lines)


def _is_browser(exchange: Exchange) -> bool:
    return any(LINE_NAMES[line] in _BROWSER_HEADERS for line in exchange.request.lines)


def _is_forged(exchange: Exchange) -> bool:
    """Return whether an unlisted origin caused a write, an upgrade or a CORS request."""
    is_read = exchange.request.method in (b"GET", b"HEAD") and exchange.upgrade is None
    return (not is_read or ORIGIN in exchange.request.captured) and _is_cross_origin(exchange)


def _is_embedded_in_other_site(exchange: Exchange) -> bool:
    """Return whether a browser would withhold a SameSite=Lax cookie from a read."""
    lines = exchange.request.lines
    return (
        first_value(lines, b"sec-fetch-site") == b"cross-site"
        and first_value(lines, b"sec-fetch-dest") != b"document"
        and _is_cross_origin(exchange)
    )


def _is_cross_origin(exchange: Exchange) -> bool:
    """Return whether an unlisted origin caused a request. SameSite does not stop siblings."""
    assert exchange.routed is not None
    request = exchange.routed.received or exchange.request
    assert exchange.vhost is not None
    if cors.allows(exchange.vhost.policy, request.captured.get(ORIGIN)):
        return False
    site = first_value(request.lines, b"sec-fetch-site")
    if site is not None:
        return site not in (b"same-origin", b"none")
    return request.captured.get(ORIGIN) not in (None, origin_of(exchange).encode())


def _refusal_page(title: str, text: str, action: str, *, cause: str) -> PluginAnswer:
    return PluginAnswer(403, _PAGE_LINES, browser.page(title, text, action), cause)


def _page(status: int, title: str, text: str, action: str) -> PluginAnswer:
    return PluginAnswer(status, _PAGE_LINES, browser.page(title, text, action))
