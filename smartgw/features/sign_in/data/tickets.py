"""The encrypted values that a browser carries between an app's hostname and the API hostname."""

import json
from dataclasses import asdict, dataclass, field
from enum import StrEnum
from hashlib import sha256
from typing import Final

from smartgw.base.encryption import DecryptionError, Encryptor, sealed_by
from smartgw.features.credentials.settings import OidcConfig
from smartgw.features.sign_in.data.sign_outs import (
    ACCOUNT,
    SESSION_SECONDS,
    SignOut,
    app_realm,
    keys_for,
)
from smartgw_hosts.protocol.identity import encode64

START_PATH: Final = "/sign-in"
"""On the API hostname."""
PASSWORD_PATH: Final = "/sign-in/password"
"""The form on the API hostname."""
LINK_PATH: Final = "/sign-in/link"
"""Where links lead, on the API hostname."""
API_SIGN_OUT_PATH: Final = "/sign-out"
"""On the API hostname, where no app's service worker can intercept it."""
CALLBACK_PATH: Final = "/.smartgw/callback"
SIGN_OUT_PATH: Final = "/.smartgw/sign-out"
SIGNED_IN_PATH: Final = "/.smartgw/signed-in"
"""Where a visitor arrives who signs in beside a tab with a form that is waiting to be sent."""
OPEN_PATH: Final = "/.smartgw/open"
"""Redirects to the target in its query."""
_MAX_CLOCK_DIFFERENCE: Final = 3600
ATTEMPT_SECONDS: Final = 900
CODE_SECONDS: Final = 60


class Purpose(StrEnum):
    """The steps of a sign-in, in order. A ticket is valid for only one of them.

    With a password, FORM replaces REQUEST, STATE and CONSENT. LOGIN is a cookie of the API
    hostname, and SESSION is a cookie of the app's hostname. A link begins with CODE.
    """

    REQUEST = "request"
    FORM = "form"
    STATE = "state"
    CONSENT = "consent"
    LOGIN = "login"
    CODE = "code"
    SESSION = "session"
    SIGN_OUT = "sign-out"


@dataclass(frozen=True, slots=True, kw_only=True)
class Ticket:
    """What is known at one step of a sign-in.

    Attributes:
        expires: Unix seconds.
        audience: the tenant, the app ID and the hostname.
        origin, api: the origins of the app and of the API.
        app_cookie, api_cookie: the digests of the browser's state cookies at those origins.
        consent: whether the visitor must agree before anything is sent to `origin`.
        reauthenticate: whether the visitor must enter credentials, even if they are signed in.
        wanted: the `group_hint` of each group in the app's rules, or "*" for too many to list.
        scope: a digest of those groups, which shows whether a session predates a new group.
        rule: the digest of the `sign_in` entry whose password the form asks for.
        route: the name of the route that led to the form, if the app has routes.
        realm: the `realm` of that entry.
        target: where to start again if the form has expired, or the page that a link opens.
        account: the `account_id` of a visitor who has entered a password, or a link's ID.
        is_link: whether the visitor has opened a link, which then is their account.
        is_framed: whether they have done so in a frame.
        signed_in: when the visitor was identified, in Unix milliseconds.
        lifetime: how many seconds after `signed_in` the session ends.
        user, email, groups: the visitor. `email` is empty unless it is verified.
        has_groups, groups_omitted: whether the provider sent any group, or said that it left them
            out. These only explain a denial.
        realms: the realms of an app's entries, whose logins a visitor who signs out must not keep.
        key_id: the key that encrypted the ticket or its source. Whatever comes from the ticket gets
            the same key, so that no session outlasts the rotation of a leaked one.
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
    realm: str = ""
    target: str = ""
    account: str = ""
    is_link: bool = False
    is_framed: bool = False
    signed_in: int = 0
    lifetime: int = SESSION_SECONDS
    user: str = ""
    email: str = ""
    groups: list[str] = field(default_factory=list)
    has_groups: bool = False
    groups_omitted: bool = False
    realms: list[str] = field(default_factory=list)
    key_id: str = field(default="", compare=False)

    @property
    def session_end(self) -> int:
        """When the session ends, in Unix seconds."""
        return self.signed_in // 1000 + self.lifetime

    @property
    def tenant_and_realm(self) -> tuple[str, str]:
        """Identifies the apps that the session is for."""
        tenant, app_id, _ = self.audience
        return tenant, self.realm or app_realm(app_id)

    @property
    def person(self) -> str:
        """Names the visitor in sign-outs, where a password user is never the provider's."""
        return ACCOUNT + self.account if self.account else self.user

    def sign_out(self) -> SignOut:
        """Return the record that ends the session in all of its apps."""
        tenant, realm = self.tenant_and_realm
        return SignOut(
            tenant=tenant,
            realm=realm,
            user=self.person,
            sessions=(self.signed_in,),
            lifetime=self.lifetime,
        )

    def sign_out_keys(self) -> tuple[str, ...]:
        """Return the keys of the records that can end the session."""
        return keys_for(*self.tenant_and_realm, self.person)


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
        fields.pop("key_id", None)
        content = json.dumps(fields, separators=(",", ":")).encode()
        return self._encryptor.seal(self._record(purpose), content, key_id=ticket.key_id)

    def open(self, purpose: Purpose, text: str, now: float, *, grace: int = 0) -> Ticket | None:
        """Return a ticket, or None if it is forged, expired or meant for another purpose.

        Args:
            grace: For how many seconds after it has expired the ticket is still returned.
        """
        try:
            fields = json.loads(self._encryptor.open(self._record(purpose), text))
        except DecryptionError:
            return None
        # A browser can still have a cookie with a field that another version wrote.
        known = {name: fields[name] for name in fields.keys() & Ticket.__dataclass_fields__}
        ticket = Ticket(**known, key_id=sealed_by(text))
        # A ticket that lasts longer comes from a gateway whose clock was wrong.
        latest = now + max(ticket.lifetime, ATTEMPT_SECONDS) + _MAX_CLOCK_DIFFERENCE
        return ticket if now - grace < ticket.expires <= latest else None

    def _record(self, purpose: Purpose) -> str:
        return f"sign-in {purpose} {self._provider}"


def digest(text: str) -> str:
    """Return a 132-bit digest that is safe in URLs and cookie names."""
    return encode64(sha256(text.encode(errors="surrogatepass")).digest())[:22]


def group_hint(group: str) -> str:
    """Abbreviate a group to keep URLs short. Access is always decided by the full name."""
    return digest(group)[:5]
