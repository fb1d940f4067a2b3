"""The encrypted values that a browser carries between an app's hostname and the API hostname."""

import json
from dataclasses import asdict, dataclass, field
from enum import StrEnum
from hashlib import sha256
from typing import Final

from smartgw.base.encryption import DecryptionError, Encryptor
from smartgw.features.credentials.settings import OidcConfig
from smartgw_hosts.protocol.identity import encode64

START_PATH: Final = "/sign-in"
"""On the API hostname."""
PASSWORD_PATH: Final = "/sign-in/password"
"""The form on the API hostname."""
CALLBACK_PATH: Final = "/.smartgw/callback"
SIGN_OUT_PATH: Final = "/.smartgw/sign-out"
_MAX_SECONDS_LEFT: Final = 13 * 3600
"""A session's lifetime, plus an hour for clock differences. No gateway issues a longer ticket."""
ATTEMPT_SECONDS: Final = 900
CODE_SECONDS: Final = 60


class Purpose(StrEnum):
    """The steps of a sign-in, in order. A ticket is valid for only one of them.

    With a password, FORM replaces REQUEST, STATE and CONSENT.
    """

    REQUEST = "request"
    FORM = "form"
    STATE = "state"
    CONSENT = "consent"
    CODE = "code"
    SESSION = "session"


@dataclass(frozen=True, slots=True, kw_only=True)
class Ticket:
    """What is known at one step of a sign-in.

    Attributes:
        expires: Unix seconds.
        audience: the tenant, the app ID and the hostname.
        origin, api: the origins of the app and of the API.
        app_cookie, api_cookie: the digests of the browser's state cookies at those origins.
        consent: whether the visitor must agree before anything is sent to `origin`.
        reauthenticate: whether the provider should ask for credentials again.
        wanted: the `group_hint` of each group in the app's rules, or "*" for too many to list.
        scope: a digest of those groups, which shows whether a session predates a new group.
        rule: the digest of the `sign_in` entry whose password the form asks for.
        route: the name of the route that led to the form, if the app has routes.
        account: the `account_id` of a visitor who has entered a password.
        signed_in: when the visitor was identified, in Unix milliseconds.
        user, email, groups: the visitor. `email` is empty unless it is verified.
        has_groups, groups_omitted: whether the provider sent any group, or said that it left them
            out. These only explain a denial.
    """

    expires: int
    audience: list[str]
    origin: str = ""
    api: str = ""
    app_cookie: str = ""
    api_cookie: str = ""
    consent: bool = False
    reauthenticate: bool = False
    wanted: str = ""
    scope: str = ""
    rule: str = ""
    route: str = ""
    account: str = ""
    signed_in: int = 0
    user: str = ""
    email: str = ""
    groups: list[str] = field(default_factory=list)
    has_groups: bool = False
    groups_omitted: bool = False


class Tickets:
    """Encrypts and verifies tickets. Changing the provider or the client invalidates them all."""

    def __init__(self, encryptor: Encryptor, config: OidcConfig) -> None:
        self._encryptor = encryptor
        self._provider = json.dumps(
            [config.issuer, config.client_id, config.groups_claim, config.trust_unverified_email]
        )

    def seal(self, purpose: Purpose, ticket: Ticket) -> str:
        """Return a ticket as text that is safe in URLs and cookies."""
        fields = {name: value for name, value in asdict(ticket).items() if value}
        content = json.dumps(fields, separators=(",", ":")).encode()
        return self._encryptor.seal(self._record(purpose), content)

    def open(self, purpose: Purpose, text: str, now: float) -> Ticket | None:
        """Return a ticket, or None if it is forged, expired or meant for another purpose."""
        try:
            ticket = Ticket(**json.loads(self._encryptor.open(self._record(purpose), text)))
        except DecryptionError:
            return None
        return ticket if now < ticket.expires <= now + _MAX_SECONDS_LEFT else None

    def _record(self, purpose: Purpose) -> str:
        return f"sign-in {purpose} {self._provider}"


def digest(text: str) -> str:
    """Return a 132-bit digest that is safe in URLs and cookie names."""
    return encode64(sha256(text.encode(errors="surrogatepass")).digest())[:22]


def group_hint(group: str) -> str:
    """Abbreviate a group to keep URLs short. Access is always decided by the full name."""
    return digest(group)[:5]
