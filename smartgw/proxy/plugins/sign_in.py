"""The `sign_in` plugin, which admits the people that it lists.

This module has only the rule. `features/sign_in` establishes who the visitor is.
"""

import re
import unicodedata
from hashlib import sha256
from typing import Final, Protocol, cast

from smartgw.proxy.plugins.passwords import Users
from smartgw.proxy.plugins.plugin import Decision, Outcome, Plugin, PluginSettings
from smartgw.proxy.plugins.users import read_users
from smartgw.routing.rules.form import format_value
from smartgw.routing.rules.paths import decoded
from smartgw.routing.rules.plugin_entry import Admits
from smartgw.routing.rules.routed import Routed
from smartgw.transport.exchange import Exchange

_DOMAIN: Final = r"[A-Za-z0-9-]{1,63}(\.[A-Za-z0-9-]{1,63}){0,8}"
EMAIL: Final = rf"[!-?A-~]{{1,64}}@{_DOMAIN}"
"""Only ASCII, because other letters can turn into ASCII when their case is folded."""
_HOSTNAME: Final = rf"(\*\.)?{_DOMAIN}"
_GROUP: Final = r"[^\x00-\x1f\x7f]{1,256}"
_PATH: Final = r"(/(?!\.+(/|$))[A-Za-z0-9._~@:+=-]+)+/?"
_AMBIGUOUS: Final = re.compile(r"\.\.|[%\\;\x00-\x1f\ufffd]")
_MAX_EXEMPT_PATH_BYTES: Final = 2_048
_MIN_SESSION_SECONDS: Final = 60
_DEFAULT_SESSION_SECONDS: Final = 30 * 86_400
MAX_SESSION_SECONDS: Final = 365 * 86_400
_SHARED_REALM: Final = "~"
"""Begins a realm, which is part of the name of a cookie."""


class Visit(Protocol):
    """The sign-in state of one request, in `Routed.visit`."""

    def authorize(self, rule: SignInPlugin, exchange: Exchange, routed: Routed) -> Outcome:
        """Admit or reject the request, or ask the visitor to sign in."""

    def on_password_checked(
        self, rule: SignInPlugin, exchange: Exchange, routed: Routed, result: object
    ) -> Outcome:
        """Continue `authorize` with the result of `CheckPassword`."""


class SignInPlugin(Plugin):
    """Admits people by password or through the identity provider, and API keys by group.

    Attributes:
        users: The password hash of each user. Empty if people sign in through the provider.
        accounts: The name of each user, by `account_id`.
        passwords: Builds the check of a name and a password.
        allows_custom_domains: Whether people can sign in on all of the app's custom domains.
        session_seconds: How long a session lasts after its user has entered the password.
        policy: The name of the policy that the entry comes from, or empty.
    """

    policy = ""
    guard = True
    signs_in = True
    depends_on = "who signs in"

    def __init__(self, settings: PluginSettings) -> None:
        super().__init__(settings)
        emails = _read(settings, "emails", 1_000, EMAIL, "an address such as ann@example.com")
        domains = _read(settings, "domains", 100, _DOMAIN, "a domain such as example.com")
        self.emails = frozenset(map(str.lower, emails))
        self.domains = frozenset(map(str.lower, domains))
        self.groups = frozenset(_read(settings, "groups", 100, _GROUP, "a group name"))
        self.key_groups = frozenset(_read(settings, "key_groups", 100, _GROUP, "a group name"))
        hostnames = _read(settings, "hostnames", 100, _HOSTNAME, "a name such as app.example.com")
        self._hostnames = frozenset(name.lower().encode() for name in hostnames)
        exempt = _read(settings, "exempt", 100, _PATH, "a path prefix such as /webhooks")
        self._exempt = tuple(path.rstrip("/").encode() + b"/" for path in exempt)
        self.users = {} if settings.value("users") is None else read_users(settings)
        self.accounts = {account_id(name, hashed): name for name, hashed in self.users.items()}
        self.passwords = Users(self.users)
        self._spellings = {name.decode().casefold(): name for name in self.users}
        self.prompts = bool(self.users)
        self.allows_custom_domains = bool(self.users) and not self._hostnames
        self.needs_provider = bool(emails or domains or self.groups)
        self.session_seconds = settings.number(
            "session_seconds", _MIN_SESSION_SECONDS, MAX_SESSION_SECONDS, _DEFAULT_SESSION_SECONDS
        )
        if not self.users and settings.value("session_seconds") is not None:
            settings.refuse(
                "session_seconds",
                "applies only to users with a password; remove it, and set the length of "
                "sessions at the identity provider",
            )
        if self.users and self.needs_provider:
            settings.refuse(
                "users",
                "cannot be combined with emails, domains or groups: people sign in either with "
                "a password or through the identity provider",
            )
        if settings.strict:
            _refuse_case_variants(settings, self.users)
        if not (self.users or self.needs_provider or settings.errors):
            settings.refuse(
                "", "must specify who may sign in: set users, emails, domains or groups"
            )

    @property
    def realm(self) -> str:
        """Names the apps of a tenant that share password sessions. Empty for only this app."""
        return shared_realm(self.policy) if self.policy or self.is_platform else ""

    def allows(self, email: str, groups: frozenset[str]) -> bool:
        """Return whether a person is listed. `email` is verified and in lowercase, or empty."""
        return (
            email in self.emails
            or email.partition("@")[2] in self.domains
            or not self.groups.isdisjoint(groups)
        )

    def listed_name(self, typed: bytes) -> bytes:
        """Return a name as `users` spells it.

        An unknown name is case-folded too, so that guessing limits do not reveal which names exist.
        """
        if typed in self.users:
            return typed
        folded = typed.decode(errors="replace").casefold()
        return self._spellings.get(folded, folded.encode())

    def lists_hostname(self, hostname: bytes) -> bool:
        """Return whether `hostnames` has a name. As in custom domains, `*.` matches one label."""
        return hostname in self._hostnames or b"*." + hostname.partition(b".")[2] in self._hostnames

    def is_exempt(self, target: bytes) -> bool:
        """Return whether a target is below an exempt path, however the app decodes it."""
        if not self._exempt:
            return False
        path = target.partition(b"?")[0]
        if not (path + b"/").startswith(self._exempt) or len(path) > _MAX_EXEMPT_PATH_BYTES:
            return False
        text = unicodedata.normalize("NFKC", decoded(path).decode(errors="replace"))
        return _AMBIGUOUS.search(text) is None

    def admits(self) -> Admits:
        lists = {
            "user": [name.decode() for name in self.users],
            "email": self.emails,
            "domain": self.domains,
            "group": self.groups,
            "key group": self.key_groups,
            "hostname": [name.decode() for name in self._hostnames],
            "exempt path": [path.decode() for path in self._exempt],
        }
        exemption = "anyone can reach the paths that sign_in exempts"
        method = "a password" if self.users else "single sign-on"
        return Admits(
            credential=f"{method} or an API key" if self.key_groups else method,
            passwords=frozenset((name.decode(), hashed) for name, hashed in self.users.items()),
            anonymous_callers=exemption if self._exempt else "",
            allowed=frozenset(f"{kind} {item}" for kind, items in lists.items() for item in items),
            denied=frozenset(() if self.allows_custom_domains else ("unlisted custom domains",)),
        )

    def request(self, exchange: Exchange, routed: Routed) -> Outcome:
        if self.is_exempt(exchange.request.target):
            return None
        return cast("Visit", routed.visit).authorize(self, exchange, routed)

    def resume_request(self, exchange: Exchange, routed: Routed, result: object) -> Outcome:
        if isinstance(result, Decision):
            return result.outcome
        return cast("Visit", routed.visit).on_password_checked(self, exchange, routed, result)


def shared_realm(policy: str) -> str:
    """Return the realm of a policy's apps, or for "", that of the platform's entries."""
    return _SHARED_REALM + policy


def account_id(name: bytes, hashed: str) -> str:
    """Identify a user together with their password, so that changing it ends their sessions.

    The hash has a random salt, so the ID cannot be used to guess the password.
    """
    return sha256(name + b":" + hashed.encode()).hexdigest()[:32]


def _refuse_case_variants(settings: PluginSettings, users: dict[bytes, str]) -> None:
    """Refuse a second spelling of a name, because it was meant to replace the first's password."""
    spellings: dict[str, str] = {}
    for encoded in users:
        name = encoded.decode()
        first = spellings.setdefault(name.casefold(), name)
        if first != name:
            settings.refuse(
                "users",
                f"{format_value(first)} and {format_value(name)} differ only in case; use the "
                "existing spelling to change a password, or another name for another person",
            )


def _read(
    settings: PluginSettings, name: str, maximum: int, pattern: str, expected: str
) -> list[str]:
    entries = settings.texts(name, maximum)
    for pointer, text in entries:
        if not re.fullmatch(pattern, text):
            settings.add_error(pointer, f"{format_value(text)} is not {expected}")
    return [text for _, text in entries]
