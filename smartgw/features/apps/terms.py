"""The members of an app that say who may call it, and what that costs (contract 14.1)."""

from typing import Annotated, Literal

from pydantic import Field

from smartgw.control.api.fields import Id, Model

Units = Annotated[int, Field(ge=1, le=1_000_000_000)]
_Name = Annotated[str, Field(min_length=1, max_length=256)]
_Number = Annotated[float, Field(ge=0, le=1000)]
_Price = Annotated[float, Field(ge=0, le=1_000_000)]


class IssuerRole(Model):
    """Callers whose token of an issuer has a role."""

    issuer: _Name = Field(examples=["https://id.example"])
    role: _Name = Field(examples=["invoker"])


class IssuerSubject(Model):
    """The caller whose token of an issuer has this subject."""

    issuer: _Name = Field(examples=["https://id.example"])
    subject: _Name = Field(examples=["alice"])


class BudgetForm(Model):
    """Capacities of buckets that refill in 60 s, and of a day. null: none."""

    app: Units | None = Field(default=None, description="Units of all callers together.")
    caller: Units | None = Field(default=None, description="Units of each caller.")
    day: Units | None = Field(default=None, description="Units of each caller in a day (UTC).")


class WeightsForm(Model):
    """Units of a token, with three decimals at most."""

    input: _Number = 1
    cached: _Number = 1
    output: _Number = 1


class PriceForm(Model):
    """The price of a million tokens, in any one currency, with at most six decimals."""

    input: _Price = Field(examples=[0.15])
    cached: _Price | None = Field(
        default=None, examples=[0.075], description="For cached input. null: the same as `input`."
    )
    output: _Price = Field(default=0, examples=[0.6])


class LlmForm(Model):
    """How calls of an app with the protocol `llm` are read and priced."""

    output: int = Field(
        default=4096, ge=1, le=10_000_000, description="Tokens to ask for if a call has no cap."
    )
    cap: Literal["max_tokens", "max_completion_tokens"] = "max_tokens"
    bytes_per_token: _Number = 2
    weights: WeightsForm = WeightsForm()
    model: _Name | None = Field(
        default=None, description="What the host is asked for in place of the client's model."
    )
    paths: dict[str, Units] = Field(
        default={},
        max_length=100,
        examples=[{"POST /v1/audio/speech": 500}],
        description="Units of a call by method and path.",
    )
    prices: dict[_Name, PriceForm] = Field(
        default={},
        max_length=1000,
        examples=[{"llama-3": {"input": 0.15, "output": 0.6}}],
        description="Prices by model, for usage reports. `*` applies to all other models.",
    )


class DeploymentLlmForm(Model):
    """The `llm` settings that differ for one deployment. Null: the catalog's setting applies."""

    model: _Name | None = Field(default=None, description="The model name that its servers expect.")
    output: int | None = Field(default=None, ge=1, le=10_000_000)
    cap: Literal["max_tokens", "max_completion_tokens"] | None = None
    bytes_per_token: _Number | None = None
    weights: WeightsForm | None = None
    prices: dict[_Name, PriceForm] | None = Field(
        default=None, max_length=1000, description="Replaces the catalog's prices."
    )


class DeploymentForm(Model):
    """One way to serve a model: the hosts of an app."""

    id: Id = Field(examples=["stable"])
    app: _Name = Field(examples=["llama"])
    weight: int = Field(default=1, ge=0, le=1_000_000, description="Its share of the calls.")
    priority: int = Field(
        default=0,
        ge=0,
        le=1_000,
        description="Lower numbers are tried first. Weights apply within a priority.",
    )
    llm: DeploymentLlmForm = DeploymentLlmForm()


class CatalogueForm(Model):
    """The models that an app has instead of hosts."""

    models: dict[_Name, list[DeploymentForm]] = Field(
        max_length=1000, examples=[{"llama-3": [{"id": "stable", "app": "llama", "weight": 1}]}]
    )
    default: _Name | None = Field(
        default=None, examples=["llama-3"], description="The model of calls that name none."
    )
    fallback_on: dict[_Name, list[Literal[500, 502]]] = Field(
        default={},
        max_length=1000,
        examples=[{"llama-3": [500, 502]}],
        description="By model, the statuses besides 429, 503 and 529 that cause a fallback.",
    )


class TermsForm(Model):
    """Who may call an app, and what that costs."""

    callers: list[Literal["anyone", "keys", "sessions"] | IssuerRole | IssuerSubject] = Field(
        default=["anyone"],
        min_length=1,
        max_length=100,
        examples=[["keys", {"issuer": "https://id.example", "role": "invoker"}]],
        description="Who may call the app. One that fits is enough.",
    )
    exposure: Literal["auto", "public", "internal"] = Field(
        default="auto",
        description="An internal app is served at `listen.trusted` only. `auto` is internal for "
        "an app that a catalog deploys, and public otherwise.",
    )
    protocol: Literal["http", "v2", "llm"] = Field(
        default="http",
        description="What the app speaks: anything, the Open Inference Protocol, or a model's API.",
    )
    budget: BudgetForm | None = Field(
        default=None,
        examples=[{"caller": 1000}],
        description="null: none, and for `llm` 1,000,000 units for the app, 250,000 for a caller.",
    )
    max_body: int | None = Field(
        default=None,
        ge=1,
        le=1 << 40,
        examples=[1048576],
        description="Bytes of a request's body. null: any, and for `llm` 32 MiB.",
    )
    llm: LlmForm | None = Field(default=None, examples=[None])
    catalogue: CatalogueForm | None = Field(default=None, examples=[None])
