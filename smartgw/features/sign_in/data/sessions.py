"""Starts sign-ins on an app's hostname, and issues and verifies its session cookies."""

import secrets
from collections.abc import Collection, Iterable, Mapping
from dataclasses import replace
from typing import Final
from urllib.parse import quote

from smartgw.base.hostnames import is_localhost
from smartgw.base.permissions import DEFAULT_TENANT
from smartgw.features.certificates.settings import CertsConfig
from smartgw.features.credentials.settings import OidcConfig
from smartgw.features.sign_in.data import browser
from smartgw.features.sign_in.data.sign_outs import SignOut
from smartgw.features.sign_in.data.tickets import (
    API_SIGN_OUT_PATH,
    ATTEMPT_SECONDS,
    PASSWORD_PATH,
    SIGNED_IN_PATH,
    START_PATH,
    Purpose,
    Ticket,
    Tickets,
    digest,
    group_hint,
)
from smartgw.features.sign_in.data.topics import CLAIM_CODE, DENIED, SIGN_OUT
from smartgw.proxy.plugins.rewrite import placeholder_value
from smartgw.proxy.plugins.sign_in import SignInPlugin
from smartgw.proxy.worker.data_plane import Extension, LocalDataPlane
from smartgw.settings.gateway import Settings
from smartgw.transport.exchange import Exchange
from smartgw.transport.headers import ORIGIN
from smartgw_hosts.cache import MIB, Cache
from smartgw_hosts.protocol.identity import decode64, encode64

_MAX_TARGET_BYTES: Final = 2_500
_MAX_FORM_TARGET_BYTES: Final = 1_000
_MAX_HINTS: Final = 200
_MAX_REALMS: Final = 20

type Redirect = tuple[str, list[str]]
"""A location and Set-Cookie values."""
_MAX_NAMES: Final = 3


def explain_denial(rule: SignInPlugin, ticket: Ticket) -> str:
    """Say what the rule requires, and what the provider sent instead.

    Anybody with an account at the provider can read this, so it never has a listed address.
    """
    wanted = []
    received = []
    if rule.emails:
        wanted.append("a listed email address")
    if rule.domains:
        wanted.append(f"an email address at {_some_of(rule.domains)}")
    if wanted:
        received.append(f"the address {ticket.email}" if ticket.email else "no verified address")
    if rule.groups:
        wanted.append(f"membership in {_some_of(rule.groups)}")
        received.append(_describe_groups(ticket))
    return (
        f"This page requires {', or '.join(wanted)}. "
        f"Your identity provider sent {', and '.join(received)}."
    )


def _some_of(names: Collection[str]) -> str:
    shown = [f'"{name}"' for name in sorted(names)[:_MAX_NAMES]]
    if len(names) > _MAX_NAMES:
        shown.append(f"{len(names) - _MAX_NAMES} more")
    return " or ".join(shown)


def _describe_groups(ticket: Ticket) -> str:
    if ticket.groups_omitted:
        return "no groups, because you are in too many for a token"
    return "only other groups" if ticket.has_groups else "no groups"


class Session:
    """A verified session.

    Attributes:
        lines: the identity headers for the app.
        opened_by: what decrypted the cookie. New settings replace it.
        sign_out_keys: the keys of the records that can end the session.
    """

    __slots__ = (
        "groups",
        "is_denial_audited",
        "lines",
        "opened_by",
        "sign_out_keys",
        "ticket",
        "user",
    )

    def __init__(self, ticket: Ticket, opened_by: Tickets | None) -> None:
        self.ticket = ticket
        self.is_denial_audited = False
        self.opened_by = opened_by
        self.sign_out_keys = ticket.sign_out_keys()
        self.user = ticket.user.encode()
        self.groups = frozenset(ticket.groups)
        self.lines = [b"Remote-User: " + self.user]
        if ticket.email:
            self.lines.append(b"Remote-Email: " + ticket.email.encode())
        if ticket.groups:
            names = (name.replace("%", "%25").replace(",", "%2C") for name in ticket.groups)
            self.lines.append(b"Remote-Groups: " + ",".join(names).encode().strip())

    def passes(self, rule: SignInPlugin, now: float) -> bool:
        """Return whether an entry lists the session's person. A link is nobody."""
        ticket = self.ticket
        if not ticket.account:
            return rule.allows(ticket.email, self.groups)
        is_listed = ticket.account in rule.accounts and ticket.realm == rule.realm
        return is_listed and now < ticket.signed_in // 1000 + rule.session_seconds


class Sessions(Extension):
    """The sessions of one process."""

    def __init__(
        self, plane: LocalDataPlane, sign_outs: Mapping[str, SignOut], link_apps: Mapping[str, str]
    ) -> None:
        self._plane = plane
        self._link_apps = link_apps
        self._sign_outs = sign_outs
        self.configure(plane.settings)

    def configure(self, settings: Settings) -> None:
        self._cache: Cache[tuple[str, str, str, bytes], Session] = Cache(8 * MIB)
        self._tickets: Tickets | None = None
        self._problem = ""
        config = settings.section(OidcConfig)
        self._has_provider = config.issuer is not None
        encryptor = self._plane.routes.encryptor
        if settings.state.sources:
            self._problem = "remote gateways cannot sign people in; use an API key"
        elif encryptor is None or not settings.hostnames:
            self._problem = "signing in requires hostnames and encryption.key_file"
        else:
            self._tickets = Tickets(encryptor, config)

    def problem(self, rule: SignInPlugin) -> str:
        """Return why browsers cannot sign in here, or an empty string."""
        lacks_provider = rule.needs_provider and not self._has_provider
        return self._problem or ("signing in requires oidc.issuer" if lacks_provider else "")

    def verify(self, exchange: Exchange, cookie: str, now: float) -> Session | None:
        """Return the session in a cookie, if it is valid for the request's app and hostname."""
        vhost = exchange.vhost
        assert vhost is not None
        key = cookie, vhost.tenant, vhost.app_id, exchange.hostname
        session = self._cache.entries.get(key)
        if session is None:
            ticket = self._open(Purpose.SESSION, cookie, exchange, now)
            if ticket is None:
                return None
            session = Session(ticket, self._tickets)
            self._cache.put(key, session, 1_500 + 4 * len(cookie))
        return session if self.is_valid(session, now) else None

    def is_valid(self, session: Session, now: float) -> bool:
        """Return whether a session has neither expired nor ended, nor predates the settings."""
        ticket = session.ticket
        if ticket.is_link and self._link_apps.get(ticket.account) != ticket.audience[1]:
            return False
        if self._sign_outs:
            for key in session.sign_out_keys:
                record = self._sign_outs.get(key)
                if record is not None and record.ends(ticket.signed_in):
                    return False
        return now < ticket.expires and session.opened_by is self._tickets

    async def end(self, exchange: Exchange, session: Session) -> bool:
        """End a session on all gateways. Return False if that failed."""
        ticket = session.ticket
        # Anybody whom the provider knows can get a cookie, so a useless one must store nothing.
        rules = self.rules(exchange)
        if not (ticket.account or any(rule.allows(ticket.email, session.groups) for rule in rules)):
            return True
        return await self._plane.control.call(SIGN_OUT, ticket.sign_out())

    def sign_out_url(self, exchange: Exchange, now: float) -> str:
        """Return the page that checks for logins of the app's password entries, or "" if none."""
        realms = sorted({rule.realm for rule in self.rules(exchange) if rule.users})
        if not realms or self._tickets is None:
            return ""
        origin = origin_of(exchange)
        url = self._api_origin(origin) + API_SIGN_OUT_PATH
        if len(realms) > _MAX_REALMS:
            return url
        request = Ticket(
            expires=int(now) + ATTEMPT_SECONDS,
            audience=_audience(exchange),
            origin=origin,
            realms=realms,
        )
        return f"{url}?request={self._tickets.seal(Purpose.SIGN_OUT, request)}"

    def has_current_groups(self, exchange: Exchange, session: Session) -> bool:
        """Return whether the app's rules name the same groups as when the session began."""
        return session.ticket.scope == _scope(self._named_groups(exchange))

    def deny(self, exchange: Exchange, session: Session, rule: SignInPlugin) -> str:
        """Return why a rule rejects a session, and audit the session's first denial."""
        reason = explain_denial(rule, session.ticket)
        if not session.is_denial_audited:
            session.is_denial_audited = True
            tenant, app_id, hostname = session.ticket.audience
            details = {
                "subject": f"user:{session.ticket.user}",
                "tenant": tenant,
                "app_id": app_id,
                "hostname": hostname,
                "client_ip": exchange.client,
                "reason": reason,
            }
            self._plane.control.notify(DENIED, details)
        return reason

    def begin(
        self,
        rule: SignInPlugin,
        exchange: Exchange,
        cookies: Mapping[str, str],
        now: float,
        *,
        target: bytes,
        trusts_hostname: bool,
    ) -> Redirect:
        """Send a visitor to the API hostname. The URL to return to stays in the state cookie.

        Args:
            trusts_hostname: Whether the request's hostname may get a code without a password.
        """
        assert self._tickets is not None
        if len(target) > _MAX_TARGET_BYTES or not target.startswith(b"/"):
            target = b"/"
        state = f"{secrets.token_urlsafe(16)}.{encode64(target)}"
        origin = origin_of(exchange)
        api = self._api_origin(origin)
        # The client chooses the scheme and the port, and somebody else may be listening there.
        is_same_scheme = origin.partition(":")[0] == api.partition(":")[0]
        is_gateways_port = is_same_scheme and _port_of(origin) == _port_of(api)
        request = Ticket(
            expires=int(now) + ATTEMPT_SECONDS,
            audience=_audience(exchange),
            origin=origin,
            api=api,
            app_cookie=digest(state),
        )
        new_cookies = browser.add_state(cookies, state)
        if rule.users:
            assert exchange.routed is not None
            found = exchange.routed.found
            route = "" if found is None else found.route.name
            # SIGNED_IN_PATH begins no attempt, so an expired form cannot start again there.
            quoted = "/" if target == SIGNED_IN_PATH.encode() else quote_target(target)
            request = replace(
                request,
                reauthenticate=not (trusts_hostname and is_gateways_port),
                rule=digest(rule.text),
                route=route,
                realm=rule.realm,
                target=quoted if len(quoted) <= _MAX_FORM_TARGET_BYTES else "/",
            )
            sealed = self._tickets.seal(Purpose.FORM, request)
            return f"{api}{PASSWORD_PATH}?request={sealed}", new_cookies
        groups = self._named_groups(exchange)
        request = replace(
            request,
            consent=not (is_gateways_port and self._is_operators_hostname(exchange)),
            reauthenticate=cookies.get(browser.SESSION_COOKIE) == browser.SIGNED_OUT,
            wanted="*" if len(groups) > _MAX_HINTS else " ".join(map(group_hint, groups)),
            scope=_scope(groups),
        )
        sealed = self._tickets.seal(Purpose.REQUEST, request)
        return f"{api}{START_PATH}?request={sealed}", new_cookies

    async def finish(
        self, exchange: Exchange, cookies: Mapping[str, str], now: float
    ) -> Redirect | None:
        """Exchange the code in a callback for a session. Return None if the code is invalid."""
        tickets = self._tickets
        text = exchange.request.target.partition(b"?code=")[2].decode("latin-1")
        code = self._open(Purpose.CODE, text, exchange, now)
        if code is None:
            return None
        target = _link_target(code, exchange) if code.is_link else _saved_target(code, cookies)
        # The wrong browser uses up the code too, because an attacker may have the state cookie.
        if not await self._plane.control.call(CLAIM_CODE, code.app_cookie) or target is None:
            return None
        session = Ticket(
            expires=code.session_end,
            signed_in=code.signed_in,
            lifetime=code.lifetime,
            key_id=code.key_id,
            realm=code.realm,
            audience=code.audience,
            scope=code.scope,
            account=code.account,
            is_link=code.is_link,
            is_framed=code.is_framed,
            user=code.user,
            email=code.email,
            groups=sorted(self._named_groups(exchange).intersection(code.groups)),
            has_groups=code.has_groups,
            groups_omitted=code.groups_omitted,
        )
        if not self.is_valid(Session(session, tickets), now):
            return None
        # The location is absolute, so that a target such as //example.com stays on this origin.
        return code.origin + quote_target(target), [
            self._cookie(session, now),
            browser.set_cookie(browser.state_name(code.app_cookie)),
        ]

    def _cookie(self, session: Ticket, now: float) -> str:
        assert self._tickets is not None
        sealed = self._tickets.seal(Purpose.SESSION, session)
        return browser.set_cookie(cookie_name_of(session), sealed, session.expires - int(now))

    def _api_origin(self, origin: str) -> str:
        """Return where a visitor who is at an app's origin reaches the API hostname."""
        settings = self._plane.settings
        hostname = settings.hostnames[0]
        port = _port_of(origin)
        if origin.startswith("https:"):
            return f"https://{hostname}{port and public_port(settings)}"
        if is_localhost(hostname):
            return f"http://{hostname}{port}"
        return f"https://{hostname}{public_port(settings)}"

    def _open(self, purpose: Purpose, text: str, exchange: Exchange, now: float) -> Ticket | None:
        ticket = None if self._tickets is None else self._tickets.open(purpose, text, now)
        return ticket if ticket is not None and ticket.audience == _audience(exchange) else None

    def _is_operators_hostname(self, exchange: Exchange) -> bool:
        """Return whether the operator controls both the app and the DNS of its hostname."""
        snapshot = self._plane.routes.snapshot
        if exchange.hostname.partition(b".")[2] not in snapshot.bases:
            return False
        tenant, app_id, _ = _audience(exchange)
        named = snapshot.lookup_exact(exchange.hostname)
        return tenant == DEFAULT_TENANT and named is not None and named.app_id == app_id

    def _named_groups(self, exchange: Exchange) -> set[str]:
        return set().union(*(rule.groups for rule in self.rules(exchange)))

    def rules(self, exchange: Exchange) -> list[SignInPlugin]:
        """Return the entries of the platform, the request's app and all of its routes."""
        assert exchange.vhost is not None
        rules = exchange.vhost.config.rules
        plugins = self._plane.proxy.filters.shared_plugins(exchange)
        plugins += () if rules is None else rules.sign_ins
        return [plugin for plugin in plugins if isinstance(plugin, SignInPlugin)]


def _saved_target(code: Ticket, cookies: Mapping[str, str]) -> bytes | None:
    """Return the page at which a sign-in began, or None if it began in another browser."""
    state = browser.find_state(cookies, code.app_cookie)
    return None if state is None else decode64(state.partition(".")[2])


def _link_target(code: Ticket, exchange: Exchange) -> bytes | None:
    """Return the page that a link opens, or None if the code did not come from the link's page."""
    is_from_link = exchange.request.captured.get(ORIGIN) == code.api.encode()
    return code.target.encode() if is_from_link else None


def origin_of(exchange: Exchange) -> str:
    """Return a request's origin. It has the scheme HTTPS, except for plain HTTP on localhost."""
    assert exchange.routed is not None
    authority = placeholder_value("authority", exchange, exchange.routed)
    if is_localhost(exchange.hostname.decode()) and not is_https(exchange):
        return "http://" + authority.decode().removesuffix(":80")
    return "https://" + authority.decode().removesuffix(":443")


def is_https(exchange: Exchange) -> bool:
    """Return whether the client used HTTPS, even if it came through a trusted proxy."""
    return exchange.downstream.client_address.caller_scheme(exchange.request) == b"https"


def quote_target(target: bytes) -> str:
    """Return a target that is safe to append to an origin in a Location header."""
    return quote(target, safe=bytes(range(0x21, 0x7F))) if target.startswith(b"/") else "/"


def cookie_name_of(ticket: Ticket) -> str:
    """Return the name of the app's cookie for a session."""
    if ticket.is_link:
        return browser.FRAMED_LINK_COOKIE if ticket.is_framed else browser.LINK_COOKIE
    if not ticket.account:
        return browser.SESSION_COOKIE
    return browser.ACCOUNT_PREFIX + ticket.account + ticket.realm


def _port_of(origin: str) -> str:
    """Return an origin's port as ":8443", or "" for the default port."""
    port = origin.rpartition(":")[2]
    return f":{port}" if port.isdigit() else ""


def _audience(exchange: Exchange) -> list[str]:
    vhost = exchange.vhost
    assert vhost is not None
    return [vhost.tenant or DEFAULT_TENANT, vhost.app_id, exchange.hostname.decode()]


def _scope(groups: Iterable[str]) -> str:
    return digest("\n".join(sorted(groups)))[:8]


def public_port(settings: Settings) -> str:
    """Return the gateway's public HTTPS port as ":8443", or "" for the default port."""
    listening = (int(address.rpartition(":")[2]) for address in settings.listen.https)
    port = settings.section(CertsConfig).redirect_port or next(listening, 443)
    return "" if port == 443 else f":{port}"
