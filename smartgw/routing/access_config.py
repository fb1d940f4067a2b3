"""An app's access config: who may call it, and with which budgets.

The apps feature builds these values from API requests and stored records.
"""

from dataclasses import dataclass, field
from enum import StrEnum
from typing import Final

from smartgw.routing.model_catalog import ModelCatalog, ModelPrice

CALLER_KINDS: Final = ("anyone", "keys", "sessions")
MAX_TEXT: Final = 256
"""Maximum length of an issuer, role, subject or model name."""
OUTPUT_TOKEN_RANGE: Final = range(1, 10_000_001)
"""The valid range of a call's output token limit."""
THOUSANDTHS: Final = 1_000
BUDGET_SCOPES: Final = ("app", "caller", "day", "month")
MAX_PERIOD_UNITS: Final = 10**12
"""The largest daily or monthly budget."""


class AppProtocol(StrEnum):
    """The protocol that an app speaks on top of HTTP."""

    HTTP = "http"
    V2 = "v2"
    LLM = "llm"


@dataclass(frozen=True, slots=True)
class IssuerRule:
    """Admits callers with a token from an issuer, either by role or by subject.

    Exactly one of `role` and `subject` is set.
    """

    issuer: str
    role: str = ""
    subject: str = ""


@dataclass(frozen=True, slots=True)
class BudgetGroup:
    """Daily and monthly budgets that some of a tenant's API keys share across all apps."""

    tenant: str
    name: str
    day: int | None = None
    month: int | None = None

    @property
    def id(self) -> str:
        """The group's unique ID in the installation."""
        return budget_group_id(self.tenant, self.name)


def budget_group_id(tenant: str, name: str) -> str:
    """Return the `BudgetGroup.id` of a tenant's group."""
    return f"{tenant}.{name}"


def budget_group_name(group_id: str) -> str:
    """Return the name in a `BudgetGroup.id`. A name has no dot, so it is returned unchanged."""
    return group_id.rpartition(".")[2]


@dataclass(frozen=True, slots=True)
class UnitBudgets:
    """Budget capacities in units. None means that there is no such budget.

    Attributes:
        app: the capacity for all callers together.
        caller: the capacity for each caller.
        day: the capacity for each caller per UTC day.
        month: the capacity for each caller per UTC calendar month.
        group: the budgets that the caller shares with other keys. Only `overridden_by` sets it.
        smallest: the smallest of these capacities, or None if there is no budget.
    """

    app: int | None = None
    caller: int | None = None
    day: int | None = None
    month: int | None = None
    group: BudgetGroup | None = None
    smallest: int | None = field(init=False, repr=False)

    def __post_init__(self) -> None:
        limits = [self.app, self.caller, self.day, self.month]
        if self.group is not None:
            limits += [self.group.day, self.group.month]
        capacities = [units for units in limits if units is not None]
        object.__setattr__(self, "smallest", min(capacities, default=None))

    def overridden_by(
        self, key: UnitBudgets | None, group: BudgetGroup | None = None
    ) -> UnitBudgets:
        """Return an app's budgets as they apply to a key with these budgets and this group."""
        if key is None and group is None:
            return self
        own = key or self
        return UnitBudgets(
            app=self.app,
            caller=own.caller or self.caller,
            day=own.day or self.day,
            month=own.month or self.month,
            group=group,
        )


@dataclass(frozen=True, slots=True)
class TokenWeights:
    """The cost of a token, in thousandths of a unit.

    `input` applies to the part of the prompt that is not cached.
    """

    input: int = THOUSANDTHS
    cached: int = THOUSANDTHS
    output: int = THOUSANDTHS


@dataclass(frozen=True, slots=True)
class LlmConfig:
    """How model calls are parsed and priced.

    Attributes:
        output: the output token limit to add to a call that has none. If None, only a budget adds
            a limit.
        cap: the request field that holds that limit.
        bytes_per_token: the ratio for estimating prompt tokens, in thousandths.
        interrupted: what an interrupted stream costs, "reservation" or "estimate".
        model: the model name to send to the host instead of the client's, or None.
        paths: the fixed cost in units by method and path, for paths outside the known formats.
        tools: the provider's tools that callers with a limit may use despite their cost.
        prices: token prices for usage reports, sorted by model.
        explicit: the names of the settings that the app has set, which override those of a catalog.
    """

    output: int | None = None
    cap: str = "max_tokens"
    bytes_per_token: int = 2 * THOUSANDTHS
    weights: TokenWeights = TokenWeights()
    model: str | None = None
    paths: tuple[tuple[str, int], ...] = ()
    tools: tuple[str, ...] = ()
    prices: tuple[ModelPrice, ...] = ()
    interrupted: str = "reservation"
    explicit: tuple[str, ...] = ()


LLM_MAX_BODY_BYTES: Final = 32 << 20
LLM_RESPONSE_TIMEOUT: Final = 600
LLM_IDLE_TIMEOUT: Final = 300
"""Default response and idle timeouts of a model app, in seconds."""


@dataclass(frozen=True, slots=True)
class AppAccessConfig:
    """Defines who may call an app and how calls are metered.

    Attributes:
        anyone, keys, sessions, issuers: the accepted kinds of callers. Any match is enough.
        internal: whether the app is served only on `listen.private`.
        max_body: maximum size of a request body in bytes, or None.
        llm: None unless `protocol` is LLM.
        catalog: the model catalog, for an app that has no hosts of its own.
        public: whether the app stays externally reachable when a catalog uses it as a deployment.
    """

    anyone: bool = True
    keys: bool = False
    sessions: bool = False
    issuers: tuple[IssuerRule, ...] = ()
    internal: bool = False
    protocol: AppProtocol = AppProtocol.HTTP
    budget: UnitBudgets | None = None
    max_body: int | None = None
    llm: LlmConfig | None = None
    catalog: ModelCatalog | None = None
    public: bool = False
    checks_credentials: bool = field(init=False)
    """Whether the gateway, rather than the app, checks credentials."""
    is_free: bool = field(init=False)
    """Whether calls are unmetered and unrestricted."""

    def __post_init__(self) -> None:
        object.__setattr__(
            self, "checks_credentials", bool(self.keys or self.sessions or self.issuers)
        )
        unbounded = self.budget is None and self.max_body is None
        object.__setattr__(self, "is_free", unbounded and self.protocol is AppProtocol.HTTP)

    @property
    def closed(self) -> bool:
        """Whether access to the app is restricted."""
        return self.internal or not self.anyone


OPEN_ACCESS: Final = AppAccessConfig()
"""The default config, which lets anyone call the app."""


def check_printable(field_name: str, text: str) -> str:
    """Return an issuer, role, subject or model name. Raises ValueError if it is invalid."""
    if not 0 < len(text) <= MAX_TEXT or not text.isprintable():
        raise ValueError(f"{field_name}: must be text of 1 to {MAX_TEXT} printable characters")
    return text
