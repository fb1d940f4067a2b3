"""The sessions that the API hostname keeps in cookies of its own.

A login has the same realm, person and start time as the app sessions that come from it, so one
record ends them all. With a password, it signs its browser in to the realm's apps. With the
provider, it only lets the browser sign out without visiting the app.
"""

import json
import re
from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import replace
from operator import attrgetter
from typing import Final

from smartgw.features.sign_in.data import browser
from smartgw.features.sign_in.data.tickets import CODE_SECONDS, Purpose, Ticket, Tickets, digest
from smartgw.proxy.plugins.sign_in_cookies import COOKIE_PREFIX

_PREFIX: Final = f"{COOKIE_PREFIX}login-"
_NAME: Final = re.compile(rf"{_PREFIX}[A-Za-z0-9_-]{{8}}")
_MAX_COOKIES: Final = 32
MAX_LOGIN_BYTES: Final = 4_000
"""With the state cookies, this keeps the Cookie header within the usual limit of 8 KiB."""


def new_login(ticket: Ticket) -> Ticket:
    """Return the login of a visitor who has just been identified."""
    tenant, app_id, _ = ticket.audience
    return Ticket(
        expires=ticket.session_end,
        audience=[tenant, "" if ticket.realm else app_id, ""],
        origin=ticket.origin,
        realm=ticket.realm,
        account=ticket.account,
        user="" if ticket.account else ticket.user,
        signed_in=ticket.signed_in,
        lifetime=ticket.lifetime,
        key_id=ticket.key_id,
    )


def usable_login(logins: Iterable[Ticket], session_seconds: int, now: float) -> Ticket | None:
    """Return the newest login that can start a session, given the current length of sessions."""
    margin = min(CODE_SECONDS, session_seconds // 4)  # the time to reach the app
    usable = (
        login
        for login in logins
        if not login.reauthenticate
        and now + margin < login.signed_in // 1000 + min(login.lifetime, session_seconds)
    )
    return max(usable, key=attrgetter("signed_in"), default=None)


class Logins:
    """The logins of one browser.

    Attributes:
        active: Those that have neither expired nor ended.
    """

    def __init__(
        self,
        cookies: Mapping[str, str],
        tickets: Tickets,
        has_ended: Callable[[Ticket], bool],
        now: float,
    ) -> None:
        self._tickets = tickets
        self._now = now
        self._names = [name for name in cookies if _NAME.fullmatch(name)][-_MAX_COOKIES:]
        opened = (tickets.open(Purpose.LOGIN, cookies[name], now) for name in self._names)
        self.active = [login for login in opened if login is not None and not has_ended(login)]

    def of_realm(self, ticket: Ticket) -> list[Ticket]:
        """Return the logins for the tenant and the realm of a sign-in."""
        return [each for each in self.active if each.tenant_and_realm == ticket.tenant_and_realm]

    def add(self, login: Ticket, replaced: Collection[Ticket]) -> tuple[list[str], list[Ticket]]:
        """Return the Set-Cookie values that add a login, and the logins that make room for it."""
        others = [
            each for each in self.active if each not in replaced and _name(each) != _name(login)
        ]
        kept = [login]
        evicted = []
        size = self._size(login)
        for other in sorted(others, key=attrgetter("expires"), reverse=True):
            size += self._size(other)
            if size > MAX_LOGIN_BYTES:
                evicted.append(other)
            else:
                kept.append(other)
        return [self.cookie(login), *self.deletions(keep=kept)], evicted

    def cookie(self, login: Ticket) -> str:
        """Return the Set-Cookie value that stores a login."""
        sealed = self._tickets.seal(Purpose.LOGIN, login)
        return browser.set_cookie(_name(login), sealed, login.expires - int(self._now))

    def disabled_cookies(self, logins: Iterable[Ticket]) -> list[str]:
        """Return Set-Cookie values that keep logins only for another attempt to end them."""
        return [self.cookie(replace(login, reauthenticate=True)) for login in logins]

    def deletions(self, *, keep: Iterable[Ticket]) -> list[str]:
        """Return the Set-Cookie values that delete all other logins, including invalid ones."""
        kept = set(map(_name, keep))
        return [browser.set_cookie(name) for name in self._names if name not in kept]

    def _size(self, login: Ticket) -> int:
        return len(f"{_name(login)}={self._tickets.seal(Purpose.LOGIN, login)}; ")


def _name(login: Ticket) -> str:
    """Each login has its own cookie, so that tabs that sign in together lose none."""
    identity = json.dumps([*login.tenant_and_realm, login.person, login.signed_in])
    return _PREFIX + digest(identity)[:8]
