"""A consumer is a caller that is known by a key, a token or a session (contract 14)."""

from dataclasses import dataclass, field
from enum import StrEnum
from typing import Final
from urllib.parse import quote

from smartgw.base.errors import Reason
from smartgw.routing.access_policy import AppTerms, IssuerRule, UnitBudgets
from smartgw_hosts.protocol.enrollment import allows

_ALL_MODELS: Final = ("*",)


class ConsumerKind(StrEnum):
    """How a consumer is known."""

    KEY = "key"
    TOKEN = "token"
    SESSION = "session"


@dataclass(frozen=True, slots=True)
class Consumer:
    """Who calls, once a credential has shown it. The gateway that serves knows the same.

    Attributes:
        name: the id of a key, the subject of a token, or the id of a session.
        issuer: who vouches for a token or a session, empty for a key.
        role: the role by which a token may call the app, or empty.
        groups: the groups of a key, else the roles of a token. Only the gateway that the client
            speaks to knows them.
        models: patterns of the models that a key may ask for.
        budget: the budgets of a key, which replace those of the app for each caller, or None.
        line: the field line that tells the host (14.20).
        text: the id of the consumer for logs and counters, which no other has.
    """

    kind: ConsumerKind
    name: str
    issuer: str = ""
    role: str = ""
    groups: frozenset[str] = frozenset()
    models: tuple[str, ...] = _ALL_MODELS
    budget: UnitBudgets | None = None
    line: bytes = field(init=False, repr=False)
    text: str = field(init=False, repr=False)

    def __post_init__(self) -> None:
        issuer = f";issuer={_item(self.issuer)}" if self.issuer else ""
        line = f"x-smartgw-caller: {self.kind.value};id={_item(self.name)}{issuer}"
        object.__setattr__(self, "line", line.encode())
        object.__setattr__(self, "text", f"{self.issuer} {self.name}" if self.issuer else self.name)

    @property
    def is_limited(self) -> bool:
        """Whether it may ask for some models only."""
        return self.models != _ALL_MODELS


class ValidCredential:
    """What is needed to check later that a verified key or token is still valid.

    Attributes:
        ends: when it expires, in Unix seconds. None: never.
        digest: SHA-256 of an API key's text. Empty for tokens and forwarded requests.
        issuer: the issuer of a token, empty for an API key.
        kid: the id of the issuer's key that signed the token, if the token names one.
        signer: the `IssuerKey.material` of that key.
    """

    __slots__ = ("digest", "ends", "issuer", "kid", "signer")

    def __init__(
        self,
        ends: float | None,
        *,
        digest: str = "",
        issuer: str = "",
        kid: str | None = None,
        signer: str = "",
    ) -> None:
        self.ends = ends
        self.digest = digest
        self.issuer = issuer
        self.kid = kid
        self.signer = signer


@dataclass(frozen=True, slots=True)
class CallerRefusal:
    """Why a caller may not go on. Only `NOT_ALLOWED` has a detail."""

    reason: Reason
    detail: str = ""


WRONG_KIND: Final = CallerRefusal(Reason.NOT_ALLOWED, "the app is not for callers of this kind")
NO_ROLE: Final = CallerRefusal(Reason.NOT_ALLOWED, "the token has no role that may call the app")


def rule_for(
    rules: tuple[IssuerRule, ...], issuer: str, subject: str, roles: frozenset[str]
) -> IssuerRule | None:
    """Return the first rule that lets a token call an app, or None."""
    for rule in rules:
        if rule.issuer == issuer and (rule.role in roles if rule.role else rule.subject == subject):
            return rule
    return None


def may_ask(consumer: Consumer | None, model: str) -> bool:
    """Return whether a caller may ask for a model (contract 14.9)."""
    return consumer is None or allows(consumer.models, model)


def is_for(terms: AppTerms, consumer: Consumer | None) -> bool:
    """Return whether an app is for a consumer that another gateway has let pass."""
    if terms.anyone or consumer is None:
        return terms.anyone
    if consumer.kind is ConsumerKind.KEY:
        return terms.keys
    if consumer.kind is ConsumerKind.SESSION:
        return terms.sessions
    roles = frozenset((consumer.role,))
    return rule_for(terms.issuers, consumer.issuer, consumer.name, roles) is not None


def _item(text: str) -> str:
    """Return a string of a structured field (RFC 9651 3.3.3), or one for display (3.3.8)."""
    if text.isascii() and text.isprintable():
        escaped = text.replace("\\", "\\\\").replace('"', '\\"')
        return f'"{escaped}"'
    # Its form has the hexadecimal digits in lower case.
    safe = "".join(chr(code) for code in range(32, 127) if chr(code) not in '%"')
    parts = (part if part in safe else quote(part, safe="").lower() for part in text)
    return f'%"{"".join(parts)}"'
