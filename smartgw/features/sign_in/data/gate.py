"""Handles every request to an app that has the `sign_in` plugin on any route."""

import math
import time
from collections.abc import Mapping
from functools import partial
from typing import Final, cast

from smartgw.base.errors import Reason
from smartgw.base.header_names import LINE_NAMES
from smartgw.base.hostnames import is_localhost
from smartgw.base.permissions import DEFAULT_TENANT
from smartgw.features.sign_in.data import browser
from smartgw.features.sign_in.data.service_worker import REPLACEMENT_WORKER
from smartgw.features.sign_in.data.sessions import (
    Redirect,
    Session,
    Sessions,
    cookie_name_of,
    is_https,
    origin_of,
    quote_target,
)
from smartgw.features.sign_in.data.sign_outs import SESSION_SECONDS
from smartgw.features.sign_in.data.tickets import (
    CALLBACK_PATH,
    OPEN_PATH,
    SIGN_OUT_PATH,
    SIGNED_IN_PATH,
)
from smartgw.features.sign_in.data.unasked_passwords import AppPassword
from smartgw.proxy.plugins.basic_auth import BasicAuthPlugin, withhold_password
from smartgw.proxy.plugins.caching import made_uncacheable
from smartgw.proxy.plugins.destination import clearance_of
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
_LINK_COOKIES: Final = (browser.LINK_COOKIE, browser.FRAMED_LINK_COOKIE)
_COOKIE_PREFIX: Final = COOKIE_PREFIX.lower().encode()
_PAGE_LINES: Final = tuple(": ".join(header).encode() for header in browser.PAGE_HEADERS.items())
_SIGN_IN_LINK: Final = browser.link("Sign in again", "/")
_SIGN_OUT_LINK: Final = browser.link("Sign out", SIGN_OUT_PATH)
_SIGNED_OUT_COOKIE: Final = browser.set_cookie(
    browser.SESSION_COOKIE, browser.SIGNED_OUT, SESSION_SECONDS
)


class Gate(Plugin):
    """Runs outside all other plugins, so that neither they nor the app handle its cookies."""

    handles_responses = True
    depends_on = "the visitor's cookies"

    def __init__(self, proxy: Proxy, sessions: Sessions) -> None:
        PluginEntry.__init__(self, "sign_in", "")
        self._proxy = proxy
        self._sessions = sessions

    def request(self, exchange: Exchange, routed: Routed) -> Outcome:
        cookies, app_cookie_lines = split_cookie_lines(exchange.request.lines)
        if _must_hide_password(exchange, routed):
            withhold_password(exchange, routed)
        elif hashes := _hashes_of_named_user(exchange, routed, cookies):
            if not _asks_for_password(exchange, routed):
                routed.run_next(AppPassword(exchange.request.lines, hashes))
            withhold_password(exchange, routed)
        change_request(exchange, routed, HeaderChanges(_REPLACED, [], app_cookie_lines))
        if routed.visit is None:  # Otherwise, an open request is being checked again.
            routed.visit = GateVisit(self._proxy, self._sessions, cookies)
        visit = cast("GateVisit", routed.visit)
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
        response.lines = lines if visit is None else visit.complete_response(lines)


class GateVisit:
    """The sign-in state of one request."""

    def __init__(self, proxy: Proxy, sessions: Sessions, cookies: Mapping[str, str]) -> None:
        self._proxy = proxy
        self._sessions = sessions
        self._cookies = cookies
        self._verified: dict[str, Session] = {}
        self._new_cookies: list[str] = []
        self._ends_at = math.inf
        self._replaces_worker = False

    def complete_response(self, lines: list[bytes]) -> list[bytes]:
        """Add the gateway's cookies to a response, after all other plugins have changed it."""
        if self._replaces_worker:
            # A cache would hand the replacement to people who are signed in.
            return made_uncacheable(lines)
        for cookie in self._new_cookies:
            lines.append(b"Set-Cookie: " + cookie.encode())
        return lines

    def authorize(self, rule: SignInPlugin, exchange: Exchange, routed: Routed) -> Outcome:
        """Admit or reject the request, or ask the visitor to sign in."""
        if _admits_key(rule, exchange):
            return None
        if (link := self._link_session(rule, exchange)) is not None:
            clearance_of(routed).has_used_link = True
            return self._admit(exchange, routed, link)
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

    def _link_session(self, rule: SignInPlugin, exchange: Exchange) -> Session | None:
        """Return the session of a link, if that is what admits the visitor."""
        names = [name for name in _LINK_COOKIES if name in self._cookies]
        if not (names and _guards_whole_app(rule, exchange)):
            return None
        # Anybody can send a visitor to a link, which must not change who they are.
        now = time.time()
        if any(session.passes(rule, now) for session in self._all_sessions(exchange, now)):
            return None
        assert exchange.vhost is not None
        for session in filter(None, (self._session(exchange, name) for name in names)):
            # For a route to another app, `_session` returns what it has verified for the first.
            if session.ticket.is_link and session.ticket.audience[1] == exchange.vhost.app_id:
                return session if self._admits_hostname(rule, exchange) else None
        return None

    def _authorize_user(self, rule: SignInPlugin, exchange: Exchange, routed: Routed) -> Outcome:
        if not self._admits_hostname(rule, exchange):
            return _UNLISTED_HOSTNAME
        # The session comes first, because an Authorization header beside it belongs to the app.
        now = time.time()
        for cookie_name in self._cookies:
            account = cookie_name.removeprefix(browser.ACCOUNT_PREFIX).removesuffix(rule.realm)
            session = self._session(exchange, cookie_name) if account in rule.accounts else None
            if session is not None and session.ticket.account and session.passes(rule, now):
                ends_at = session.ticket.signed_in // 1000 + rule.session_seconds
                self._ends_at = min(self._ends_at, ends_at)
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
        if not self._sessions.problem(rule):
            if _is_worker_script(exchange) and not self._is_signed_in(exchange):
                return self._replace_worker()
            if _is_form_submission(exchange):
                return Decide(partial(self._offer_resending, rule, exchange))
        # A challenge would make the browser prompt in the middle of a page.
        return _SIGN_IN_FIRST if is_browser else _BASIC_CHALLENGE

    async def _show_form(self, rule: SignInPlugin, exchange: Exchange) -> Outcome:
        return self._redirect(*self._begin(rule, exchange, exchange.request.target))

    async def _offer_resending(self, rule: SignInPlugin, exchange: Exchange) -> Outcome:
        """Respond to a form without a session. The browser keeps its data until the tab moves."""
        url, self._new_cookies = self._begin(rule, exchange, SIGNED_IN_PATH.encode())
        text = (
            "What you entered has not been sent. Keep this tab open while you sign in. "
            "Then come back and reload this page to send it again."
        )
        link = browser.link("Sign in", url, new_tab=True)
        body = browser.page("Your session has ended", text, link)
        lines = (*_PAGE_LINES, b"WWW-Authenticate: Bearer")
        return PluginAnswer(401, lines, body, "a form was sent without a session")

    def _begin(self, rule: SignInPlugin, exchange: Exchange, target: bytes) -> Redirect:
        is_trusted = self._trusts_hostname(rule, exchange)
        return self._sessions.begin(
            rule, exchange, self._cookies, time.time(), target=target, trusts_hostname=is_trusted
        )

    def _replace_worker(self) -> PluginAnswer:
        self._replaces_worker = True
        return REPLACEMENT_WORKER

    def _admit(self, exchange: Exchange, routed: Routed, session: Session) -> Outcome:
        if _is_forged(exchange):
            return _CROSS_ORIGIN
        change_request(exchange, routed, HeaderChanges(_IDENTITY, [], session.lines))
        routed.user = session.user
        routed.is_still_allowed = self._has_sessions
        return None

    async def serve_endpoint(self, exchange: Exchange) -> Outcome:
        """Respond to a request for one of the gateway's paths on the app's hostname."""
        raw_path, _, query = exchange.request.target.partition(b"?")
        path = raw_path.decode("latin-1")
        if path == SIGN_OUT_PATH:
            return await self._serve_sign_out(exchange)
        if path == OPEN_PATH:
            return self._redirect(origin_of(exchange) + quote_target(query), [])
        if path == CALLBACK_PATH:
            redirect = await self._sessions.finish(exchange, self._cookies, time.time())
            if redirect is not None:
                return self._redirect(*redirect)
        elif path != SIGNED_IN_PATH:
            return PluginRefusal(Reason.RESERVED_PATH)
        if not self._is_signed_in(exchange):
            text = "This sign-in has expired, was already used, or began in another browser."
            return _refusal_page("Sign-in failed", text, _SIGN_IN_LINK, cause=_STALE_SIGN_IN)
        if path == SIGNED_IN_PATH:
            text = "Close this tab, and reload the previous one to send what you entered."
            return _page(200, "You are signed in", text, "")
        # The Back button leads here, through the form.
        action = browser.link("Open the app", "/")
        return _page(200, "You are signed in", "You don't need to sign in again.", action)

    async def _serve_sign_out(self, exchange: Exchange) -> Outcome:
        address = browser.address(origin_of(exchange))
        if _is_cross_origin(exchange):
            return _page(200, "Sign out?", "This ends your session at:", address + _SIGN_OUT_LINK)
        now = time.time()
        sessions = self._all_sessions(exchange, now)
        elsewhere = self._sessions.sign_out_url(exchange, now)
        self._new_cookies = [_SIGNED_OUT_COOKIE]
        has_ended = True
        for session in sessions:
            if session.ticket.account:
                self._new_cookies.append(browser.set_cookie(cookie_name_of(session.ticket)))
            has_ended = has_ended and await self._sessions.end(exchange, session)
        if not has_ended and elsewhere:
            text = "Your session could not be ended, so this browser can still sign in."
            return _page(503, "Sign-out incomplete", text, browser.link("Try again", elsewhere))
        if not has_ended:
            text = "This browser has left the app, but open tabs stay connected. Close them."
            return _page(503, "Sign-out incomplete", text, address + _SIGN_IN_LINK)
        rules = (rule for rule in self._sessions.rules(exchange) if rule.users)
        had_every_session = all(any(each.passes(rule, now) for each in sessions) for rule in rules)
        # The form's hostname may have another login that would sign the visitor right back in.
        # A script cannot follow the redirect, so it gets one only if that is likely.
        if elsewhere and (_is_navigation(exchange) or not had_every_session):
            return self._redirect(elsewhere, self._new_cookies)
        return _page(200, "You are signed out", "You have left this app:", address + _SIGN_IN_LINK)

    def _all_sessions(self, exchange: Exchange, now: float) -> list[Session]:
        """Return the browser's sessions at this hostname."""
        names = (browser.SESSION_COOKIE, browser.ACCOUNT_PREFIX)
        cookies = (value for name, value in self._cookies.items() if name.startswith(names))
        sessions = (self._sessions.verify(exchange, cookie, now) for cookie in cookies)
        return [session for session in sessions if session is not None]

    def _is_signed_in(self, exchange: Exchange) -> bool:
        """Return whether any entry of the app admits one of the browser's sessions."""
        now = time.time()
        sessions = self._all_sessions(exchange, now)
        if any(session.ticket.is_link for session in sessions):
            return True
        rules = self._sessions.rules(exchange)
        return any(session.passes(rule, now) for session in sessions for rule in rules)

    def _lists_hostname(self, rule: SignInPlugin, exchange: Exchange) -> bool:
        """Return whether the app or the rule names the hostname, unlike most custom domains."""
        listener = exchange.downstream.client_address.listener
        table = self._proxy.targets.table_of(exchange)
        assert exchange.vhost is not None
        is_declared = table.is_declared(exchange.vhost.app_id, exchange.hostname, listener)
        return is_declared or rule.lists_hostname(exchange.hostname)

    def _trusts_hostname(self, rule: SignInPlugin, exchange: Exchange) -> bool:
        """Return whether a code may go to the request's hostname without the visitor seeing it."""
        listener = exchange.downstream.client_address.listener
        table = self._proxy.targets.table_of(exchange)
        assert exchange.vhost is not None
        if table.leads_to(exchange.vhost.app_id, exchange.hostname, listener):
            return self._lists_hostname(rule, exchange)
        return rule.lists_hostname(exchange.hostname) and table.is_unclaimed(exchange.hostname)

    def _admits_hostname(self, rule: SignInPlugin, exchange: Exchange) -> bool:
        """Whoever controls a hostname's DNS receives its codes and cookies, and can use them."""
        if self._lists_hostname(rule, exchange):
            return True
        if rule.is_platform or not rule.allows_custom_domains:
            return False  # Any tenant can verify a domain, and would then get the users' sessions.
        assert exchange.vhost is not None
        table = self._proxy.targets.table_of(exchange)
        is_own = table.is_custom_domain(exchange.vhost.app_id, exchange.hostname)
        return is_own and not table.is_delegated(exchange.hostname)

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
        if time.time() >= self._ends_at:
            return False
        return all(self._session(exchange, name) is not None for name in self._verified)

    async def _challenge(
        self, rule: SignInPlugin, exchange: Exchange, session: Session | None
    ) -> Outcome:
        """Respond to a visitor who has no session, or is not listed."""
        denial = ""
        if session is not None and self._sessions.has_current_groups(exchange, session):
            denial = self._sessions.deny(exchange, session, rule)
        if not _is_navigation(exchange):
            if _is_worker_script(exchange) and not self._is_signed_in(exchange):
                return self._replace_worker()
            if session is not None:
                return PluginRefusal(Reason.NOT_ALLOWED, _UNLISTED_ACCOUNT)
            if _is_form_submission(exchange) and is_https(exchange):
                return await self._offer_resending(rule, exchange)
            return _SIGN_IN_FIRST
        if denial:
            text = f"{denial} Ask the page's owner for access, or use another account."
            return _refusal_page("Access denied", text, _SIGN_OUT_LINK, cause=_UNLISTED_ACCOUNT)
        if not is_https(exchange):
            text = "You can sign in to this app only over HTTPS."
            return _refusal_page("HTTPS required", text, "", cause="sign_in requires HTTPS")
        return self._redirect(*self._begin(rule, exchange, exchange.request.target))

    def _redirect(self, location: str, cookies: list[str]) -> PluginAnswer:
        self._new_cookies = cookies
        lines = (b"Location: " + location.encode(), b"Cache-Control: no-store")
        return PluginAnswer(302, lines, is_sign_in=True)


def _has_key(exchange: Exchange) -> bool:
    return exchange.consumer is not None and exchange.consumer.kind is ConsumerKind.KEY


def _guards_whole_app(rule: SignInPlugin, exchange: Exchange) -> bool:
    """Return whether an entry is the app's own, and not the platform's or only a route's."""
    assert exchange.vhost is not None
    rules = exchange.vhost.config.rules
    if rule.is_platform or rules is None:
        return False
    return any(plugin.text == rule.text for plugin in rules.rules.plugins)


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


def _hashes_of_named_user(
    exchange: Exchange, routed: Routed, cookies: Mapping[str, str]
) -> set[str]:
    """Return the hashes that any entry of the app has for the user whom a program names.

    A browser's password came from the form, so credentials beside a session are the app's own.
    """
    name = basic_credentials(exchange.request.lines)[0]
    if name is None or any(cookie.startswith(browser.ACCOUNT_PREFIX) for cookie in cookies):
        return set()
    if any(isinstance(each, BasicAuthPlugin) and name in each.users for each in routed.plugins):
        return set()  # that plugin checks it, and is meant to pass it on
    assert exchange.vhost is not None
    rules = exchange.vhost.config.rules
    entries = (*routed.plugins, *(() if rules is None else rules.sign_ins))
    lists = (each.users for each in entries if isinstance(each, SignInPlugin))
    return {users[name] for users in lists if name in users}


def _asks_for_password(exchange: Exchange, routed: Routed) -> bool:
    """Return whether an entry refuses a request without a session unless its password is right."""
    return any(
        isinstance(rule, SignInPlugin)
        and rule.users
        and not (rule.is_exempt(exchange.request.target) or _admits_key(rule, exchange))
        for rule in routed.plugins
    )


def _is_navigation(exchange: Exchange) -> bool:
    request = exchange.request
    if request.method != b"GET" or exchange.upgrade is not None:
        return False
    # A script cannot follow the redirect. Service workers pass navigations on as "same-origin".
    if first_value(request.lines, b"sec-fetch-mode") in (b"cors", b"no-cors"):
        return False
    return b"text/html" in (first_value(request.lines, b"accept") or b"")


def _is_worker_script(exchange: Exchange) -> bool:
    """Return whether a browser is installing or updating a service worker."""
    request = exchange.request
    return request.method == b"GET" and first_value(request.lines, b"service-worker") == b"script"


def _is_form_submission(exchange: Exchange) -> bool:
    """Return whether one of the app's own pages has posted a form."""
    lines = exchange.request.lines
    return (
        exchange.request.method == b"POST"
        and first_value(lines, b"sec-fetch-mode") in (b"navigate", b"same-origin")
        and b"text/html" in (first_value(lines, b"accept") or b"")
        and not _is_cross_origin(exchange)
    )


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
    if cors.allows(exchange.vhost.config, request.captured.get(ORIGIN)):
        return False
    site = first_value(request.lines, b"sec-fetch-site")
    if site is not None:
        return site not in (b"same-origin", b"none")
    return request.captured.get(ORIGIN) not in (None, origin_of(exchange).encode())


def _refusal_page(title: str, text: str, action: str, *, cause: str) -> PluginAnswer:
    return PluginAnswer(403, _PAGE_LINES, browser.page(title, text, action), cause)


def _page(status: int, title: str, text: str, action: str) -> PluginAnswer:
    return PluginAnswer(status, _PAGE_LINES, browser.page(title, text, action), is_sign_in=True)
