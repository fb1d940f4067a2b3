"""What an app's record says about its callers and their budgets (contract 14.1).

`read_terms` reads these members of a request and of a stored record.
"""

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field, replace
from enum import StrEnum
from typing import Final

from smartgw.routing.model_catalogue import Catalogue, read_catalogue, write_catalogue
from smartgw.routing.model_prices import ModelPrice, read_prices, write_prices

MAX_CALLERS: Final = 100
MAX_TEXT: Final = 256
"""Characters of an issuer, a role, a subject and a model."""
UNITS: Final = range(1, 1_000_000_001)
BODIES: Final = range(1, (1 << 40) + 1)
CAPS: Final = range(1, 10_000_001)
"""Tokens that a call may ask for."""
_MAX_PATHS: Final = 100
_THOUSANDTHS: Final = 1_000
_MAX_WEIGHT: Final = 1_000
_RULES: Final = ({"issuer", "role"}, {"issuer", "subject"})
TERMS: Final = ("callers", "exposure", "protocol", "budget", "max_body", "llm", "catalogue")
"""The members of an app's record that `read_terms` reads."""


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

    input: int = _THOUSANDTHS
    cached: int = _THOUSANDTHS
    output: int = _THOUSANDTHS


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
    bytes_per_token: int = 2 * _THOUSANDTHS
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
        catalogue: the models that the app has instead of hosts, or None (contract 13.14).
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
    catalogue: Catalogue | None = None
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


def read_terms(members: Mapping[str, object]) -> AppTerms | None:
    """Return the terms in these members of a record, or None for `OPEN`.

    Missing members have their defaults. Raises ValueError that begins with the name of a member.
    """
    anyone, keys, sessions, issuers = read_callers(members.get("callers", ["anyone"]))
    catalogue = _catalogue(members.get("catalogue"))
    usual = "http" if catalogue is None else "llm"
    exposure, named = members.get("exposure", "auto"), members.get("protocol", usual)
    if exposure not in ("auto", "public", "internal"):
        raise ValueError('exposure: must be "auto", "public" or "internal"')
    if named not in ("http", "v2", "llm"):
        raise ValueError('protocol: must be "http", "v2" or "llm"')
    protocol = AppProtocol(str(named))
    spoken, most = members.get("llm"), members.get("max_body")
    budget = members.get("budget")
    llm = None
    if protocol is AppProtocol.LLM:
        llm = read_llm({} if spoken is None else spoken)
        budget = {} if budget is None else budget
        most = LLM_BODY if most is None else most
    elif spoken is not None:
        raise ValueError('llm: needs the protocol "llm"')
    if catalogue is not None and llm is None:
        raise ValueError('catalogue: needs the protocol "llm"')
    terms = AppTerms(
        anyone,
        keys,
        sessions,
        issuers,
        internal=exposure == "internal",
        protocol=protocol,
        budget=None
        if budget is None
        else read_budget(budget, None if llm is None else LLM_BUDGETS),
        max_body=None if most is None else _whole("max_body", most, BODIES),
        llm=llm,
        catalogue=catalogue,
        public=exposure == "public",
    )
    return None if terms == OPEN else terms


def write_terms(terms: AppTerms | None) -> dict[str, object]:
    """Return all members that `read_terms` reads."""
    terms = terms or OPEN
    callers: list[object] = [
        name for name in ("anyone", "keys", "sessions") if getattr(terms, name)
    ]
    for rule in terms.issuers:
        who = {"role": rule.role} if rule.role else {"subject": rule.subject}
        callers.append({"issuer": rule.issuer, **who})
    budget, llm = terms.budget, terms.llm
    values = (
        callers,
        "internal" if terms.internal else "public" if terms.public else "auto",
        terms.protocol.value,
        None if budget is None else write_budget(budget),
        terms.max_body,
        None if llm is None else _llm_members(llm),
        write_catalogue(terms.catalogue),
    )
    return dict(zip(TERMS, values, strict=True))


def _catalogue(value: object) -> Catalogue | None:
    try:
        catalogue = read_catalogue(value)
    except ValueError as error:
        raise ValueError(f"catalogue: {error}") from None
    if catalogue is None:
        return None
    for model, deployments in catalogue.models.items():
        for deployment in deployments:
            try:
                override_llm(LlmTerms(), deployment.llm)
            except ValueError as error:
                where = f'model "{model}", deployment "{deployment.deployment_id}"'
                raise ValueError(f"catalogue: {where}: {error}") from None
    return catalogue


def override_llm(terms: LlmTerms, overrides: Mapping[str, object]) -> LlmTerms:
    """Return a catalog's `llm` settings with the fields that a deployment overrides.

    Raises:
        ValueError: a field is invalid.
    """
    if not overrides:
        return terms
    if "paths" in overrides:
        raise ValueError("llm: paths applies to the whole catalog; set it in the catalog's llm")
    parsed = read_llm(overrides)
    return replace(terms, **{name: getattr(parsed, name) for name in overrides})


def read_callers(value: object) -> tuple[bool, bool, bool, tuple[IssuerRule, ...]]:
    """Return whether anyone, keys and sessions may call, and the rules for tokens of issuers."""
    if not isinstance(value, list) or not 0 < len(value) <= MAX_CALLERS:
        raise ValueError(f'callers: must be a list of 1 to {MAX_CALLERS}, such as ["keys"]')
    words: set[str] = set()
    issuers: list[IssuerRule] = []
    for each in value:
        if isinstance(each, str) and each in ("anyone", "keys", "sessions"):
            words.add(each)
        elif isinstance(each, Mapping) and each.keys() in _RULES:
            issuers.append(IssuerRule(**{name: _text(name, text) for name, text in each.items()}))
        else:
            raise ValueError(
                'callers: each must be "anyone", "keys", "sessions", {"issuer", "role"} or '
                '{"issuer", "subject"}'
            )
    told = tuple(dict.fromkeys(issuers))
    return "anyone" in words, "keys" in words, "sessions" in words, told


def read_budget(value: object, default: UnitBudgets | None = None) -> UnitBudgets:
    """Return the capacities in `{"app", "caller", "day"}`, of which null is none."""
    default = default or UnitBudgets()
    members = _object("budget", value, ("app", "caller", "day"))
    found = {name: members.get(name, getattr(default, name)) for name in ("app", "caller", "day")}
    return UnitBudgets(
        **{
            name: None if units is None else _whole("budget", units, UNITS)
            for name, units in found.items()
        }
    )


def write_budget(budget: UnitBudgets) -> dict[str, int | None]:
    """Return the value that `read_budget` reads."""
    return {"app": budget.app, "caller": budget.caller, "day": budget.day}


def read_llm(value: object) -> LlmTerms:
    """Return the terms of an app of models. A missing member has its default."""
    names = ("output", "cap", "bytes_per_token", "weights", "model", "paths", "prices")
    members = _object("llm", value, names)
    paths, model = members.get("paths", {}), members.get("model")
    cap, rate = members.get("cap", "max_tokens"), _decimal(members.get("bytes_per_token", 2))
    if cap not in ("max_tokens", "max_completion_tokens"):
        raise ValueError('llm: cap must be "max_tokens" or "max_completion_tokens"')
    if not rate:
        raise ValueError("llm: bytes_per_token must be more than 0")
    if not isinstance(paths, Mapping) or len(paths) > _MAX_PATHS:
        raise ValueError(f"llm: paths must be an object with at most {_MAX_PATHS} members")
    for named in paths:
        method, _, path = named.partition(" ")
        if not method.isascii() or not method.isupper() or path[:1] != "/" or not path.isascii():
            raise ValueError('llm: each of paths must be as "POST /v1/audio/speech"')
    return LlmTerms(
        output=_whole("llm", members.get("output", 4_096), CAPS),
        cap=str(cap),
        bytes_per_token=rate,
        weights=read_weights(members.get("weights", {})),
        model=None if model is None else _text("llm", model),
        paths=tuple(sorted((named, _whole("llm", units, UNITS)) for named, units in paths.items())),
        prices=read_prices(members.get("prices", {})),
    )


def read_weights(value: object) -> TokenWeights:
    """Return the weights in `{"input", "cached", "output"}`, each 1 by default."""
    names = ("input", "cached", "output")
    weights = _object("llm", value, names)
    return TokenWeights(*(_decimal(weights.get(name, 1)) for name in names))


def _llm_members(llm: LlmTerms) -> dict[str, object]:
    weights = llm.weights
    return {
        "output": llm.output,
        "cap": llm.cap,
        "bytes_per_token": _shown(llm.bytes_per_token),
        "weights": {
            "input": _shown(weights.input),
            "cached": _shown(weights.cached),
            "output": _shown(weights.output),
        },
        "model": llm.model,
        "paths": dict(llm.paths),
        # Omitted when empty, so that gateways of earlier versions can still read the record.
        **({"prices": write_prices(llm.prices)} if llm.prices else {}),
    }


def _shown(thousandths: int) -> int | float:
    whole, rest = divmod(thousandths, _THOUSANDTHS)
    return thousandths / _THOUSANDTHS if rest else whole


def _decimal(value: object) -> int:
    """Return a number in thousandths, which it must have exactly."""
    if isinstance(value, int | float) and type(value) is not bool and 0 <= value <= _MAX_WEIGHT:
        thousandths = round(value * _THOUSANDTHS)
        if thousandths / _THOUSANDTHS == value:
            return thousandths
    raise ValueError(f"llm: must be a number from 0 to {_MAX_WEIGHT} with three decimals at most")


def _object(name: str, value: object, known: Collection[str]) -> Mapping[str, object]:
    if not isinstance(value, Mapping) or not value.keys() <= {*known}:
        raise ValueError(f"{name}: must be an object, of {', '.join(known)} at most")
    return value


def _whole(name: str, value: object, allowed: range) -> int:
    if type(value) is not int or value not in allowed:
        raise ValueError(f"{name}: must be a whole number from {allowed[0]} to {allowed[-1]}")
    return value


def _text(name: str, value: object) -> str:
    if not isinstance(value, str) or not 0 < len(value) <= MAX_TEXT or not value.isprintable():
        raise ValueError(f"{name}: must be text of 1 to {MAX_TEXT} printable characters")
    return value
