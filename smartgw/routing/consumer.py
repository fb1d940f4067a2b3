"""Consumers: callers authenticated by an API key, a token or a session."""

from dataclasses import dataclass, field
from enum import StrEnum
from typing import Final
from urllib.parse import quote

from smartgw.base.errors import Reason
from smartgw.routing.access_config import AppAccessConfig, IssuerRule, UnitBudgets
from smartgw_hosts.protocol.enrollment import allows

_ALL_MODELS: Final = ("*",)


class ConsumerKind(StrEnum):
    """How a consumer was authenticated."""

    KEY = "key"
    TOKEN = "token"
    SESSION = "session"


@dataclass(frozen=True, slots=True)
class Consumer:
    """An authenticated caller, whose identity is also passed to the serving gateway.

    Attributes:
        name: the key id, token subject or session id.
        issuer: the issuer of the token or session; empty for an API key.
        role: the role that authorizes a token to call the app, or empty.
        groups: the key's groups or the token's roles. Only the gateway that the client connects to
            knows them.
        models: patterns for the models that a key may request.
        budget: the key's budgets, which override the app's per-caller budgets, or None.
        budget_group: the `BudgetGroup.id` of the key's group, or empty.
        line: the header line that identifies the caller to the host.
        text: a unique consumer id for logs and counters.
    """

    kind: ConsumerKind
    name: str
    issuer: str = ""
    role: str = ""
    groups: frozenset[str] = frozenset()
    models: tuple[str, ...] = _ALL_MODELS
    budget: UnitBudgets | None = None
    budget_group: str = ""
    line: bytes = field(init=False, repr=False)
    text: str = field(init=False, repr=False)

    def __post_init__(self) -> None:
        issuer = f";issuer={_structured_string(self.issuer)}" if self.issuer else ""
        line = f"x-smartgw-caller: {self.kind.value};id={_structured_string(self.name)}{issuer}"
        object.__setattr__(self, "line", line.encode())
        object.__setattr__(self, "text", f"{self.issuer} {self.name}" if self.issuer else self.name)

    @property
    def is_limited(self) -> bool:
        """Whether the consumer is restricted to specific models."""
        return self.models != _ALL_MODELS


class ValidCredential:
    """The data needed to check later that a verified key or token is still valid.

    Attributes:
        expires_at: the expiration time in Unix seconds, or None if there is none.
        digest: SHA-256 of an API key's text. Empty for tokens and forwarded requests.
        issuer: the issuer of a token, empty for an API key.
        kid: the id of the key that signed the token, if the token specifies it.
        signer: the `IssuerKey.material` of that key.
    """

    __slots__ = ("digest", "expires_at", "issuer", "kid", "signer")

    def __init__(
        self,
        expires_at: float | None,
        *,
        digest: str = "",
        issuer: str = "",
        kid: str | None = None,
        signer: str = "",
    ) -> None:
        self.expires_at = expires_at
        self.digest = digest
        self.issuer = issuer
        self.kid = kid
        self.signer = signer


@dataclass(frozen=True, slots=True)
class CallerRefusal:
    """Why a caller was rejected. Only `NOT_ALLOWED` has a detail message."""

    reason: Reason
    detail: str = ""


WRONG_KIND: Final = CallerRefusal(
    Reason.NOT_ALLOWED, "the app does not accept this type of credential"
)
NO_ROLE: Final = CallerRefusal(Reason.NOT_ALLOWED, "the token has no role that may call the app")


def rule_for(
    rules: tuple[IssuerRule, ...], issuer: str, subject: str, roles: frozenset[str]
) -> IssuerRule | None:
    """Return the first rule that lets a token call an app, or None."""
    for rule in rules:
        if rule.issuer == issuer and (rule.role in roles if rule.role else rule.subject == subject):
            return rule
    return None


def may_use_model(consumer: Consumer | None, model: str) -> bool:
    """Return whether a caller may ask for a model."""
    return consumer is None or allows(consumer.models, model)


def accepts_consumer(access: AppAccessConfig, consumer: Consumer | None) -> bool:
    """Return whether an app accepts a consumer that another gateway has authenticated."""
    if access.anyone or consumer is None:
        return access.anyone
    if consumer.kind is ConsumerKind.KEY:
        return access.keys
    if consumer.kind is ConsumerKind.SESSION:
        return access.sessions
    roles = frozenset((consumer.role,))
    return rule_for(access.issuers, consumer.issuer, consumer.name, roles) is not None


def _structured_string(text: str) -> str:
    """Encode text as a structured field String (RFC 9651 3.3.3) or Display String (3.3.8)."""
    if text.isascii() and text.isprintable():
        escaped = text.replace("\\", "\\\\").replace('"', '\\"')
        return f'"{escaped}"'
    # Display Strings require lowercase hexadecimal digits.
    safe = "".join(chr(code) for code in range(32, 127) if chr(code) not in '%"')
    parts = (part if part in safe else quote(part, safe="").lower() for part in text)
    return f'%"{"".join(parts)}"'
