"""The app fields that define its access config and budgets.

The same models validate API requests and stored records. `parse_access_config` then checks the
rules that JSON Schema cannot express, and builds the compact values that workers use.
"""

from collections.abc import Callable, Iterator, Mapping
from dataclasses import asdict
from functools import partial
from itertools import starmap
from typing import Annotated, Any, Final, Literal

from pydantic import Field

from smartgw.base.codec import validate
from smartgw.base.hostnames import canonical_label
from smartgw.base.secrets import check_secret_name
from smartgw.control.api.models import Id, Model
from smartgw.routing.access_config import (
    BUDGET_SCOPES,
    CALLER_KINDS,
    LLM_MAX_BODY_BYTES,
    MAX_PERIOD_UNITS,
    MAX_TEXT,
    OPEN_ACCESS,
    OUTPUT_TOKEN_RANGE,
    THOUSANDTHS,
    AppAccessConfig,
    AppProtocol,
    IssuerRule,
    LlmConfig,
    TokenWeights,
    UnitBudgets,
    check_printable,
)
from smartgw.routing.model_catalog import (
    ERROR_STATUSES,
    MAX_DEPLOYMENTS,
    MAX_WEIGHT,
    Deployment,
    ModelCatalog,
    ModelPrice,
    ModelProvider,
)
from smartgw.routing.rules.document import UrlUpstream
from smartgw.routing.rules.reader import read_url
from smartgw_hosts.protocol.ids import check_app_id, check_text

_MAX_NUMBER: Final = 1_000
_MAX_PRICE: Final = 1_000_000
_MILLIONTHS: Final = 1_000_000
_OPERATION_PATHS: Final = (
    "/chat/completions",
    "/completions",
    "/embeddings",
    "/messages",
    "/responses",
)

Units = Annotated[int, Field(ge=1, le=1_000_000_000)]
PeriodUnits = Annotated[int, Field(ge=1, le=MAX_PERIOD_UNITS)]
_Name = Annotated[str, Field(min_length=1, max_length=MAX_TEXT)]
_Number = Annotated[float, Field(ge=0, le=_MAX_NUMBER)]
_Price = Annotated[float, Field(ge=0, le=_MAX_PRICE)]
_Tokens = Annotated[int, Field(ge=OUTPUT_TOKEN_RANGE[0], le=OUTPUT_TOKEN_RANGE[-1])]
_Interrupted = Literal["reservation", "estimate"]
_CapField = Literal["max_tokens", "max_completion_tokens"]


class IssuerRole(Model):
    """Allows callers whose token comes from this issuer and has this role."""

    issuer: _Name = Field(examples=["https://id.example"])
    role: _Name = Field(examples=["invoker"])


class IssuerSubject(Model):
    """Allows the caller whose token comes from this issuer and has this subject."""

    issuer: _Name = Field(examples=["https://id.example"])
    subject: _Name = Field(examples=["alice"])


class BudgetSpec(Model):
    """Per-minute, daily and monthly budgets, in units. Null means no limit."""

    app: Units | None = Field(
        default=None, description="Units per minute for all callers combined."
    )
    caller: Units | None = Field(default=None, description="Units per minute for each caller.")
    day: PeriodUnits | None = Field(default=None, description="Units per UTC day for each caller.")
    month: PeriodUnits | None = Field(
        default=None, description="Units per UTC calendar month for each caller."
    )


class WeightsSpec(Model):
    """Units charged per token, with at most three decimal places."""

    input: _Number = Field(default=1, description="Units per input token.")
    cached: _Number = Field(default=1, description="Units per cached input token.")
    output: _Number = Field(default=1, description="Units per output token.")


class PriceSpec(Model):
    """Prices per million tokens, in a currency of your choice, with up to six decimal places."""

    input: _Price = Field(examples=[0.15])
    cached: _Price | None = Field(
        default=None,
        examples=[0.075],
        description="The price of cached input. If null, `input` applies.",
    )
    cache_write: _Price | None = Field(
        default=None,
        examples=[0.1875],
        description="The price of input that is written to the cache. If null, `input` applies.",
    )
    output: _Price = Field(default=0, examples=[0.6])


class LlmSpec(Model):
    """How calls to an app that uses the `llm` protocol are parsed and priced."""

    output: _Tokens | None = Field(
        default=None,
        description="The output token cap for calls that do not set one. If null, only calls with "
        "a budget get a cap, of 4,096 to 32,768 tokens depending on the budget's size.",
    )
    cap: _CapField = Field(
        default="max_tokens", description="The request field that carries the output token limit."
    )
    bytes_per_token: _Number = Field(
        default=2, description="Bytes per token, for estimating prompt size."
    )
    weights: WeightsSpec = WeightsSpec()
    interrupted: _Interrupted = Field(
        default="reservation",
        description="What an interrupted stream costs: its whole reservation, or an estimate of "
        "the prompt and the output so far.",
    )
    model: _Name | None = Field(
        default=None, description="The model name sent to the host instead of the client's."
    )
    paths: dict[str, Units] = Field(
        default={},
        max_length=100,
        examples=[{"POST /v1/audio/speech": 500}],
        description="Fixed cost per call in units, by method and path.",
    )
    tools: list[_Name] = Field(
        default=[],
        max_length=100,
        examples=[["code_execution"]],
        description="Tools of the provider that callers with a budget or a model limit may use, "
        "although the gateway cannot count what they cost.",
    )
    prices: dict[_Name, PriceSpec] = Field(
        default={},
        max_length=1000,
        examples=[{"llama-3": {"input": 0.15, "output": 0.6}}],
        description="Prices by model, for usage reports. `*` applies to all other models.",
    )


class DeploymentLlmSpec(Model):
    """A deployment's `llm` settings. Null inherits the setting of its app, or else the catalog."""

    model: _Name | None = Field(
        default=None, description="The model name that the deployment's servers expect."
    )
    output: _Tokens | None = Field(
        default=None, description="The output token limit for calls that do not set one."
    )
    cap: _CapField | None = Field(
        default=None, description="The request field that carries the output token limit."
    )
    bytes_per_token: _Number | None = Field(
        default=None, description="Bytes per token, for estimating prompt size."
    )
    weights: WeightsSpec | None = None
    interrupted: _Interrupted | None = Field(
        default=None, description="What an interrupted stream costs."
    )
    prices: dict[_Name, PriceSpec] | None = Field(
        default=None, max_length=1000, description="Prices by model, or `*` for any model."
    )


class DeploymentSpec(Model):
    """A deployment, which serves a model from the hosts of an app or from a URL."""

    id: Id = Field(examples=["stable"])
    app: _Name | None = Field(
        default=None, examples=["llama"], description="The app whose hosts serve the deployment."
    )
    url: _Name | None = Field(
        default=None,
        examples=[None],
        description="The base URL of a hosted provider, instead of `app`.",
    )
    secret: str | None = Field(
        default=None,
        examples=[None],
        description="The name of the secret that holds the API key for `url`.",
    )
    header: Literal["x-api-key", "api-key", "x-goog-api-key"] | None = Field(
        default=None,
        examples=[None],
        description="The header that carries the key. If null, the key is sent as a bearer token.",
    )
    weight: int = Field(
        default=1, ge=0, le=MAX_WEIGHT, description="The deployment's relative share of calls."
    )
    priority: int = Field(
        default=0,
        ge=0,
        le=1_000,
        description="Lower numbers are tried first. Weights apply within a priority.",
    )
    llm: DeploymentLlmSpec = DeploymentLlmSpec()


class CatalogSpec(Model):
    """A model catalog. An app with a catalog routes calls to deployments instead of hosts."""

    models: dict[_Name, list[DeploymentSpec]] = Field(
        max_length=1000,
        examples=[{"llama-3": [{"id": "stable", "app": "llama", "weight": 1}]}],
        description="The deployments for each model name.",
    )
    default: _Name | None = Field(
        default=None,
        examples=["llama-3"],
        description="The model for calls that do not specify one.",
    )
    fallback_on: dict[_Name, list[Literal[500, 502]]] = Field(
        default={},
        max_length=1000,
        examples=[{"llama-3": [500, 502]}],
        description=(
            "For each model, the statuses that trigger a fallback in addition to 429, 503 and 529."
        ),
    )


class AppAccessConfigSpec(Model):
    """An app's access config and budgets."""

    callers: list[Literal["anyone", "keys", "sessions"] | IssuerRole | IssuerSubject] = Field(
        default=["anyone"],
        min_length=1,
        max_length=100,
        examples=[["keys", {"issuer": "https://id.example", "role": "invoker"}]],
        description="The callers allowed to use the app. A caller must match at least one entry. "
        "If omitted, a catalog requires `keys`, unless it already admits only some callers.",
    )
    exposure: Literal["auto", "public", "internal"] = Field(
        default="auto",
        description="An internal app is served at `listen.private` only. With `auto`, the app is "
        "internal only if a catalog uses it as a deployment.",
    )
    protocol: Literal["http", "v2", "llm"] = Field(
        default="http",
        description=(
            "The app's protocol: generic HTTP, the Open Inference Protocol (`v2`), or an LLM API."
        ),
    )
    budget: BudgetSpec | None = Field(
        default=None,
        examples=[{"caller": 1000}],
        description="If null, there is no budget.",
    )
    max_body: int | None = Field(
        default=None,
        ge=1,
        le=1 << 40,
        examples=[1048576],
        description=(
            "The maximum request body size in bytes. If null, it is unlimited, or 32 MiB for `llm`."
        ),
    )
    llm: LlmSpec | None = Field(default=None)
    catalog: CatalogSpec | None = Field(default=None)


ACCESS_CONFIG_FIELDS: Final = tuple(AppAccessConfigSpec.model_fields)
"""The fields of an app's JSON that make up its access config."""


def read_access_config(fields: Mapping[str, object]) -> AppAccessConfig | None:
    """Validate and parse the access config fields of a stored app. Raises ValueError."""
    return (
        parse_access_config(validate(AppAccessConfigSpec.model_validate_json, fields))
        if fields
        else None
    )


def parse_access_config(spec: AppAccessConfigSpec) -> AppAccessConfig | None:
    """Build the access config from validated fields, or return None if all are defaults.

    Raises:
        ValueError: The fields are inconsistent. The message starts with the name of a field.
    """
    issuers = [
        IssuerRule(**{name: check_printable(name, text) for name, text in caller})
        for caller in spec.callers
        if not isinstance(caller, str)
    ]
    catalog = None if spec.catalog is None else _parse_catalog(spec.catalog)
    implies_llm = catalog is not None and "protocol" not in spec.model_fields_set
    protocol = AppProtocol.LLM if implies_llm else AppProtocol(spec.protocol)
    is_llm = protocol is AppProtocol.LLM
    for name, value in (("llm", spec.llm), ("catalog", catalog)):
        if value is not None and not is_llm:
            raise ValueError(f'{name}: requires the protocol "llm"')
    budget = UnitBudgets() if is_llm else None
    if spec.budget is not None:
        budget = UnitBudgets(**spec.budget.model_dump())
    access = AppAccessConfig(
        anyone="anyone" in spec.callers,
        keys="keys" in spec.callers,
        sessions="sessions" in spec.callers,
        issuers=tuple(dict.fromkeys(issuers)),
        internal=spec.exposure == "internal",
        protocol=protocol,
        budget=budget,
        max_body=spec.max_body or (LLM_MAX_BODY_BYTES if is_llm else None),
        llm=_parse_app_llm(spec.llm or LlmSpec()) if is_llm else None,
        catalog=catalog,
        public=spec.exposure == "public",
    )
    return None if access == OPEN_ACCESS else access


def write_access_config(access: AppAccessConfig | None) -> dict[str, Any]:
    """Serialize an access config to JSON, including default values."""
    access = access or OPEN_ACCESS
    return {
        "callers": [
            *(kind for kind in CALLER_KINDS if getattr(access, kind)),
            *(
                {name: text for name, text in asdict(rule).items() if text}
                for rule in access.issuers
            ),
        ],
        "exposure": "internal" if access.internal else "public" if access.public else "auto",
        "protocol": access.protocol.value,
        "budget": access.budget and write_budget(access.budget),
        "max_body": access.max_body,
        "llm": access.llm and _write_llm(access.llm),
        "catalog": access.catalog and _write_catalog(access.catalog),
    }


def format_version(access: AppAccessConfig | None) -> int:
    """Return the lowest version of an app's record that can hold this access config."""
    if access is None or access.llm is None:
        return 1
    prices = [*_write_prices(access.llm).values()]
    for deployments in () if access.catalog is None else access.catalog.models.values():
        for deployment in deployments:
            if isinstance(own := deployment.llm.get("prices"), dict):
                prices += own.values()
    return 2 if access.llm.tools or any("cache_write" in price for price in prices) else 1


def write_budget(budget: UnitBudgets) -> dict[str, int | None]:
    """Serialize a budget in the format of `BudgetSpec`."""
    return {scope: getattr(budget, scope) for scope in BUDGET_SCOPES}


def _parse_app_llm(spec: LlmSpec) -> LlmConfig:
    settings = _parse_llm(spec)
    explicit = (name for name in spec.model_fields_set if settings.get(name, ()) != ())
    return LlmConfig(**settings, explicit=tuple(sorted(explicit)))


def _parse_llm(spec: LlmSpec | DeploymentLlmSpec) -> dict[str, Any]:
    """Return the `LlmConfig` attributes for the fields that are not null."""
    settings = {name: value for name, value in spec if value is not None}
    if spec.bytes_per_token is not None:
        settings["bytes_per_token"] = _thousandths(spec.bytes_per_token)
    if spec.bytes_per_token == 0:
        raise ValueError("llm: bytes_per_token must be greater than 0")
    if isinstance(spec, LlmSpec):
        if not all(map(_is_operation, spec.paths)):
            raise ValueError(
                'llm: each key in paths must be a method and a path, such as "POST '
                '/v1/audio/speech"'
            )
        settings["paths"] = tuple(sorted(spec.paths.items()))
        settings["tools"] = tuple(sorted({check_printable("llm", name) for name in spec.tools}))
    if spec.weights is not None:
        settings["weights"] = TokenWeights(*(_thousandths(weight) for _, weight in spec.weights))
    if spec.model is not None:
        check_printable("llm", spec.model)
    if spec.prices is not None:
        settings["prices"] = tuple(sorted(starmap(_parse_price, spec.prices.items())))
    return settings


def _write_prices(llm: LlmConfig) -> dict[str, dict[str, float]]:
    prices = {
        model: dict(zip(PriceSpec.model_fields, (n / _MILLIONTHS for n in amounts), strict=True))
        for model, *amounts in llm.prices
    }
    for price in prices.values():
        if price["cache_write"] == price["input"]:
            del price["cache_write"]  # see `format_version`
    return prices


def _write_llm(llm: LlmConfig) -> dict[str, Any]:
    """Omit unset fields, because a default that is written back would override a catalog."""
    settings = {
        "output": llm.output,
        "cap": llm.cap,
        "bytes_per_token": _decimal(llm.bytes_per_token),
        "weights": {
            kind: _decimal(getattr(llm.weights, kind)) for kind in WeightsSpec.model_fields
        },
        "interrupted": llm.interrupted,
        "model": llm.model,
        "paths": dict(llm.paths),
        "tools": list(llm.tools),
        "prices": _write_prices(llm),
    }
    return {name: value for name, value in settings.items() if name in llm.explicit}


def _is_operation(text: str) -> bool:
    method, _, path = text.partition(" ")
    return text.isascii() and method.isupper() and path.startswith("/")


def _thousandths(number: float) -> int:
    if round(number, 3) != number:
        raise ValueError(
            f"llm: must be a number from 0 to {_MAX_NUMBER} with at most three decimals"
        )
    return round(number * THOUSANDTHS)


def _decimal(thousandths: int) -> int | float:
    return thousandths / THOUSANDTHS if thousandths % THOUSANDTHS else thousandths // THOUSANDTHS


def _parse_price(model: str, price: PriceSpec) -> ModelPrice:
    def millionths(kind: str, amount: float) -> int:
        if round(amount, 6) != amount:
            raise ValueError(
                f'llm: prices: the {kind} price of "{model}" must be a number from 0 to '
                f"{_MAX_PRICE:,} with at most six decimals"
            )
        return round(amount * _MILLIONTHS)

    return (
        check_text("llm: prices: the model name", model),
        millionths("input", price.input),
        millionths("cached", price.input if price.cached is None else price.cached),
        millionths("cache_write", price.input if price.cache_write is None else price.cache_write),
        millionths("output", price.output),
    )


def _parse_catalog(spec: CatalogSpec) -> ModelCatalog:
    if errors := "; ".join(_catalog_errors(spec)):
        raise ValueError(f"catalog: {errors}")
    return ModelCatalog(
        models={
            model: tuple(_parse_deployment(model, deployment) for deployment in deployments)
            for model, deployments in sorted(spec.models.items())
        },
        default=spec.default,
        fallback_on={
            model: tuple(sorted({*statuses}))
            for model, statuses in sorted(spec.fallback_on.items())
            if statuses
        },
    )


def _catalog_errors(spec: CatalogSpec) -> Iterator[str]:
    """Yield every error of a catalog, prefixed with its JSON pointer."""
    for model, deployments in sorted(spec.models.items()):
        pointer = _pointer("models", model)
        yield from _check(pointer, partial(check_text, "the model's name"), model)
        if "*" in model:
            yield (
                f"{pointer}: a model's name cannot be a pattern; name each model, or serve all of "
                "a server's models with `smartgw apps create APP --protocol llm --callers keys`"
            )
        if len(deployments) > MAX_DEPLOYMENTS:
            yield (
                f"{pointer}: has {len(deployments):,} entries, but the maximum is {MAX_DEPLOYMENTS}"
            )
            continue
        for index, deployment in enumerate(deployments):
            yield from _deployment_errors(f"{pointer}/{index}", deployment)
        if len({deployment.id for deployment in deployments}) < len(deployments):
            yield f"{pointer}: has two deployments with the same id"
    if spec.default is not None and spec.default not in spec.models:
        yield "/default: is not one of the models"
    for model, statuses in sorted(spec.fallback_on.items()):
        pointer = _pointer("fallback_on", model)
        if len(statuses) > len(ERROR_STATUSES):
            yield (
                f"{pointer}: has {len(statuses):,} entries, but the maximum is "
                f"{len(ERROR_STATUSES)}"
            )
        if model not in spec.models:
            yield f"{pointer}: is not one of the models"


def _deployment_errors(pointer: str, spec: DeploymentSpec) -> Iterator[str]:
    if (spec.app is None) == (spec.url is None):
        yield f"{pointer}: must have either app or url"
    if spec.app is not None:
        yield from _check(f"{pointer}/app", check_app_id, spec.app)
    if spec.url is not None:
        yield from _check(f"{pointer}/url", _parse_base_url, spec.url)
    if spec.secret is not None:
        yield from _check(f"{pointer}/secret", check_secret_name, spec.secret)
        if spec.url is None:
            yield f"{pointer}/secret: requires url"
    elif spec.header is not None:
        yield f"{pointer}/header: requires secret"


def _parse_base_url(text: str) -> UrlUpstream:
    url = read_url(text, canonical_label)
    for operation in filter(url.path.endswith, _OPERATION_PATHS):
        raise ValueError(f"must be the provider's base URL; remove {operation}")
    return UrlUpstream((url,))


def _pointer(field: str, model: str) -> str:
    return f"/{field}/{model.replace('~', '~0').replace('/', '~1')}"


def _check(pointer: str, check: Callable[[str], object], value: str) -> Iterator[str]:
    try:
        check(value)
    except ValueError as error:
        yield f"{pointer}: {error}"


def _parse_deployment(model: str, spec: DeploymentSpec) -> Deployment:
    try:
        overrides = _parse_llm(spec.llm)
    except ValueError as error:
        raise ValueError(f'catalog: model "{model}", deployment "{spec.id}": {error}') from None
    provider = None
    if spec.url is not None:
        provider = ModelProvider(_parse_base_url(spec.url), spec.secret, spec.header)
    return Deployment(
        deployment_id=spec.id,
        app_id=spec.app or "",
        provider=provider,
        weight=spec.weight,
        priority=spec.priority,
        llm=spec.llm.model_dump(include={*overrides}, exclude_unset=True),
        overrides=overrides,
    )


def _write_catalog(catalog: ModelCatalog) -> dict[str, Any]:
    fallback_on = {model: [*statuses] for model, statuses in catalog.fallback_on.items()}
    return {
        "models": {
            model: [*map(_write_deployment, deployments)]
            for model, deployments in catalog.models.items()
        },
        "default": catalog.default,
        **({"fallback_on": fallback_on} if fallback_on else {}),
    }


def _write_deployment(deployment: Deployment) -> dict[str, Any]:
    target: dict[str, str | None] = {"app": deployment.app_id}
    if (provider := deployment.provider) is not None:
        target = {"url": provider.url, "secret": provider.secret, "header": provider.header}
    return {
        "id": deployment.deployment_id,
        **{name: value for name, value in target.items() if value is not None},
        "weight": deployment.weight,
        **({"priority": deployment.priority} if deployment.priority else {}),
        **({"llm": dict(deployment.llm)} if deployment.llm else {}),
    }
