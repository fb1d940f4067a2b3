"""What an app's record says about its callers and their budgets (contract 14.1).

`features/apps/terms.py` builds these values from API requests and stored records.
"""

from dataclasses import dataclass, field
from enum import StrEnum
from typing import Final

from smartgw.routing.model_catalog import Catalog, ModelPrice

CALLER_KINDS: Final = ("anyone", "keys", "sessions")
MAX_TEXT: Final = 256
"""Characters of an issuer, a role, a subject and a model."""
CAPS: Final = range(1, 10_000_001)
"""Tokens that a call may ask for."""
THOUSANDTHS: Final = 1_000


class AppProtocol(StrEnum):
    """What an app speaks above HTTP (contract 14.10)."""

    HTTP = "http"
    V2 = "v2"
    LLM = "llm"


@dataclass(frozen=True, slots=True)
class IssuerRule:
    """Callers with a token of an issuer: all with a role, or the one with a subject.

    One of `role` and `subject` is empty.
    """

    issuer: str
    role: str = ""
    subject: str = ""


@dataclass(frozen=True, slots=True)
class UnitBudgets:
    """Capacities of buckets in units, None for no such bucket (contract 14.11).

    Attributes:
        app: of all callers together.
        caller: of each caller.
        day: of each caller in a day (UTC).
        smallest: the units that fit into all of them when they are empty, None for any number.
    """

    app: int | None = None
    caller: int | None = None
    day: int | None = None
    smallest: int | None = field(init=False, repr=False)

    def __post_init__(self) -> None:
        known = [units for units in (self.app, self.caller, self.day) if units is not None]
        object.__setattr__(self, "smallest", min(known, default=None))


@dataclass(frozen=True, slots=True)
class TokenWeights:
    """What a token costs, in thousandths of a unit.

    `input` counts for the whole prompt but its cached part.
    """

    input: int = THOUSANDTHS
    cached: int = THOUSANDTHS
    output: int = THOUSANDTHS


@dataclass(frozen=True, slots=True)
class LlmTerms:
    """How calls of a model are read and priced (contract 14.10 to 14.14).

    Attributes:
        output: tokens to ask the host for if a call has no cap.
        cap: the member of a call that caps them.
        bytes_per_token: in thousandths.
        model: the model that the host is asked for in place of the client's, or None.
        paths: units of a call by method and path, for paths that no format has.
        prices: token prices for usage reports, sorted by model.
    """

    output: int = 4_096
    cap: str = "max_tokens"
    bytes_per_token: int = 2 * THOUSANDTHS
    weights: TokenWeights = TokenWeights()
    model: str | None = None
    paths: tuple[tuple[str, int], ...] = ()
    prices: tuple[ModelPrice, ...] = ()


LLM_BUDGETS: Final = UnitBudgets(1_000_000, 250_000)
LLM_BODY: Final = 32 << 20
LLM_HEAD: Final = 600
LLM_GAP: Final = 300
"""Deadlines in seconds of an app of models that names none."""


@dataclass(frozen=True, slots=True)
class AppTerms:
    """Who may call an app, and what that costs.

    Attributes:
        anyone, keys, sessions, issuers: who may call. One that fits is enough.
        internal: the app is served at `listen.trusted` only.
        max_body: maximum size of a request body in bytes, or None.
        llm: None unless `protocol` is LLM.
        catalog: the models that the app has instead of hosts, or None (contract 13.14).
        public: the app is served to the outside even if a catalog deploys it (contract 13.14).
    """

    anyone: bool = True
    keys: bool = False
    sessions: bool = False
    issuers: tuple[IssuerRule, ...] = ()
    internal: bool = False
    protocol: AppProtocol = AppProtocol.HTTP
    budget: UnitBudgets | None = None
    max_body: int | None = None
    llm: LlmTerms | None = None
    catalog: Catalog | None = None
    public: bool = False
    asks: bool = field(init=False)
    """Credentials are the gateway's affair here, not the app's."""
    is_free: bool = field(init=False)
    """Calls cost nothing, and may be anything."""

    def __post_init__(self) -> None:
        object.__setattr__(self, "asks", bool(self.keys or self.sessions or self.issuers))
        unbounded = self.budget is None and self.max_body is None
        object.__setattr__(self, "is_free", unbounded and self.protocol is AppProtocol.HTTP)

    @property
    def closed(self) -> bool:
        """Whether it would be wrong to serve the app to everybody."""
        return self.internal or not self.anyone


OPEN: Final = AppTerms()
"""The terms of an app of which nothing is said."""


def check_printable(field_name: str, text: str) -> str:
    """Return an issuer, role, subject or model name. Raises ValueError if it is invalid."""
    if not 0 < len(text) <= MAX_TEXT or not text.isprintable():
        raise ValueError(f"{field_name}: must be text of 1 to {MAX_TEXT} printable characters")
    return text
