"""Starts sign-ins on an app's hostname, and issues and verifies its session cookies."""

import secrets
from collections import OrderedDict
from collections.abc import Collection, Iterable, Mapping
from dataclasses import replace
from typing import Final
from urllib.parse import quote

from smartgw.base.hostnames import is_localhost
from smartgw.base.permissions import DEFAULT_TENANT
from smartgw.features.certificates.settings import CertsConfig
from smartgw.features.credentials.settings import OidcConfig
from smartgw.features.sign_in.data import browser
from smartgw.features.sign_in.data.sign_outs import SESSION_SECONDS, SignOut, keys_for
from smartgw.features.sign_in.data.tickets import (
    ATTEMPT_SECONDS,
    PASSWORD_PATH,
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
from smartgw_hosts.protocol.identity import decode64, encode64

SIGNED_OUT: Final = "signed-out"
"""Replaces the session, because the provider would otherwise sign the visitor right back in."""
_MAX_CACHED_SESSIONS: Final = 2_048
_MAX_TARGET_BYTES: Final = 2_500
_MAX_HINTS: Final = 200

Redirect = tuple[str, list[str]]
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
        self.sign_out_keys = keys_for(ticket.audience[0], ticket.audience[1], _person(ticket))
        self.user = ticket.user.encode()
        self.groups = frozenset(ticket.groups)
        self.lines = [b"Remote-User: " + self.user]
        if ticket.email:
            self.lines.append(b"Remote-Email: " + ticket.email.encode())
        if ticket.groups:
            names = (name.replace("%", "%25").replace(",", "%2C") for name in ticket.groups)
            self.lines.append(b"Remote-Groups: " + ",".join(names).encode().strip())


class Sessions(Extension):
    """The sessions of one process."""

    def __init__(self, plane: LocalDataPlane, sign_outs: Mapping[str, SignOut]) -> None:
        self._plane = plane
        self._sign_outs = sign_outs
        self.configure(plane.settings)

    def configure(self, settings: Settings) -> None:
        self._cache: OrderedDict[tuple[str, str, str, bytes], Session] = OrderedDict()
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
        session = self._cache.get(key)
        if session is None:
            ticket = self._open(Purpose.SESSION, cookie, exchange, now)
            if ticket is None:
                return None
            if len(self._cache) >= _MAX_CACHED_SESSIONS:
                self._cache.popitem(last=False)
            session = self._cache[key] = Session(ticket, self._tickets)
        else:
            self._cache.move_to_end(key)
        return session if self.is_valid(session, now) else None

    def is_valid(self, session: Session, now: float) -> bool:
        """Return whether a session has neither expired nor ended, nor predates the settings."""
        if self._sign_outs:
            for key in session.sign_out_keys:
                record = self._sign_outs.get(key)
                if record is not None and record.ends(session.ticket.signed_in):
                    return False
        return now < session.ticket.expires and session.opened_by is self._tickets

    async def end(self, exchange: Exchange, session: Session) -> bool:
        """End a session on all gateways. Return False if that failed."""
        ticket = session.ticket
        # Anybody whom the provider knows can get a cookie, so a useless one must store nothing.
        if not any(
            ticket.account in rule.accounts or rule.allows(ticket.email, session.groups)
            for rule in self._rules(exchange)
        ):
            return True
        tenant, app_id, _ = ticket.audience
        ended = SignOut(
            tenant=tenant, app_id=app_id, user=_person(ticket), sessions=(ticket.signed_in,)
        )
        return await self._plane.control.call(SIGN_OUT, ended)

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
        self, rule: SignInPlugin, exchange: Exchange, cookies: Mapping[str, str], now: float
    ) -> Redirect:
        """Send a visitor to the API hostname. The URL to return to stays in the state cookie."""
        assert self._tickets is not None
        settings = self._plane.settings
        target = exchange.request.target
        if len(target) > _MAX_TARGET_BYTES or not target.startswith(b"/"):
            target = b"/"
        state = f"{secrets.token_urlsafe(16)}.{encode64(target)}"
        origin = origin_of(exchange)
        scheme, _, authority = origin.partition("://")
        port = authority.removeprefix(exchange.hostname.decode())
        api_port = port and _public_port(settings)
        api = f"https://{settings.hostnames[0]}{api_port}"
        if scheme == "http":
            is_local = is_localhost(settings.hostnames[0])
            secure_api = f"https://{settings.hostnames[0]}{_public_port(settings)}"
            api = f"http://{settings.hostnames[0]}{port}" if is_local else secure_api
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
            request = replace(request, rule=digest(rule.text), route=route)
            sealed = self._tickets.seal(Purpose.FORM, request)
            return f"{api}{PASSWORD_PATH}?request={sealed}", new_cookies
        groups = self._named_groups(exchange)
        request = replace(
            request,
            # The client chooses the port, and somebody else may be listening there.
            consent=port != api_port or not self._is_operators_hostname(exchange),
            reauthenticate=cookies.get(browser.SESSION_COOKIE) == SIGNED_OUT,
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
        if code is None or tickets is None:
            return None
        state = browser.find_state(cookies, code.app_cookie)
        # The wrong browser uses up the code too, because an attacker may have the state cookie.
        if not await self._plane.control.call(CLAIM_CODE, code.app_cookie) or state is None:
            return None
        session = Ticket(
            expires=code.signed_in // 1000 + SESSION_SECONDS,
            signed_in=code.signed_in,
            audience=code.audience,
            scope=code.scope,
            account=code.account,
            user=code.user,
            email=code.email,
            groups=sorted(self._named_groups(exchange).intersection(code.groups)),
            has_groups=code.has_groups,
            groups_omitted=code.groups_omitted,
        )
        if not self.is_valid(Session(session, self._tickets), now):
            return None
        sealed = tickets.seal(Purpose.SESSION, session)
        target = quote(decode64(state.partition(".")[2]), safe=bytes(range(0x21, 0x7F)))
        name = browser.ACCOUNT_PREFIX + code.account if code.account else browser.SESSION_COOKIE
        # The location is absolute, so that a target such as //example.com stays on this origin.
        return code.origin + target, [
            browser.set_cookie(name, sealed, SESSION_SECONDS),
            browser.set_cookie(browser.state_name(code.app_cookie)),
        ]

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
        return set().union(*(rule.groups for rule in self._rules(exchange)))

    def _rules(self, exchange: Exchange) -> list[SignInPlugin]:
        assert exchange.vhost is not None
        rules = exchange.vhost.policy.rules
        plugins = self._plane.proxy.filters.shared_plugins(exchange)
        plugins += () if rules is None else rules.sign_ins
        return [plugin for plugin in plugins if isinstance(plugin, SignInPlugin)]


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


def _person(ticket: Ticket) -> str:
    """Name a visitor in sign-outs, where a password user must not pass for the provider's."""
    return f"account:{ticket.account}" if ticket.account else ticket.user


def _audience(exchange: Exchange) -> list[str]:
    vhost = exchange.vhost
    assert vhost is not None
    return [vhost.tenant or DEFAULT_TENANT, vhost.app_id, exchange.hostname.decode()]


def _scope(groups: Iterable[str]) -> str:
    return digest("\n".join(sorted(groups)))[:8]


def _public_port(settings: Settings) -> str:
    """Return the gateway's public HTTPS port as ":8443", or "" for the default port."""
    listening = (int(address.rpartition(":")[2]) for address in settings.listen.https)
    port = settings.section(CertsConfig).redirect_port or next(listening, 443)
    return "" if port == 443 else f":{port}"
