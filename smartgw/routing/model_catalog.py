"""A tenant's models, their prices and their deployments."""

from bisect import bisect_left, bisect_right
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from enum import Enum, auto
from itertools import accumulate
from typing import Any, Final, NamedTuple

from smartgw.routing.rules.document import UrlUpstream

MAX_DEPLOYMENTS: Final = 16
"""Maximum number of deployments per model."""
MAX_WEIGHT: Final = 1_000_000
ERROR_STATUSES: Final = (500, 502)
"""Statuses for which a model can enable fallback, even though the call may already have run."""


class AppAvailability(Enum):
    """Whether a deployment's hosts can currently accept requests."""

    SERVING = auto()
    FULL = auto()
    """All healthy hosts are at their concurrency limit."""
    AWAY = auto()
    """The deployment has no healthy host."""


@dataclass(frozen=True, slots=True)
class ModelProvider:
    """A model API that gateways call directly.

    Attributes:
        upstream: has the API's base URL as its only URL.
        secret: the name of the tenant's secret that holds the API key, or None.
        header: the header that carries the key, or None to send it as a bearer token.
    """

    upstream: UrlUpstream
    secret: str | None = None
    header: str | None = None

    @property
    def url(self) -> str:
        return str(self.upstream.urls[0])


@dataclass(frozen=True, slots=True)
class Deployment:
    """A deployment of a model, served by the hosts of one app or by a provider.

    Attributes:
        app_id: empty if the deployment has a `provider`.
        weight: the share of requests among deployments of the same priority; 0 disables it.
        priority: deployments with a higher number are used only if those with lower numbers fail.
        llm: the `llm` settings that this deployment overrides, as JSON.
        overrides: the same settings as `LlmConfig` attribute values.
    """

    deployment_id: str
    app_id: str
    weight: int = 1
    priority: int = 0
    llm: Mapping[str, object] = field(default_factory=dict)
    overrides: Mapping[str, Any] = field(default_factory=dict)
    provider: ModelProvider | None = None


@dataclass(frozen=True, slots=True)
class ModelCatalog:
    """The models that a catalog app offers.

    Attributes:
        models: the deployments of each model, sorted by model name.
        default: the model for requests that do not specify one.
        fallback_on: per model, the `ERROR_STATUSES` that trigger a fallback to another server.
    """

    models: Mapping[str, tuple[Deployment, ...]]
    default: str | None = None
    fallback_on: Mapping[str, tuple[int, ...]] = field(default_factory=dict)


class DeploymentCandidate(NamedTuple):
    """A deployment to try, either in this cluster or in peer clusters (`remote`)."""

    deployment: Deployment
    remote: bool


def candidates(
    deployments: Sequence[Deployment],
    availability: Mapping[str, AppAvailability],
    number: Callable[[], float],
    *,
    peers: bool,
) -> list[DeploymentCandidate]:
    """Return the order in which a call tries the deployments of its model.

    Lower priority numbers come first. Within a priority, this cluster comes before its peers, and
    the order is drawn by weight. Deployments without an available local host are tried here last,
    because a host may have returned by then.

    Args:
        availability: the state of the local hosts by deployment id. Deployments whose app is not
            active are missing.
        number: returns random numbers in [0, 1).
        peers: whether other clusters may serve the call. They are never asked to call a provider.

    Returns:
        An empty list if nothing can serve the call now.
    """
    active = [
        deployment
        for deployment in deployments
        if deployment.weight and deployment.deployment_id in availability
    ]
    order: list[DeploymentCandidate] = []
    unavailable: list[DeploymentCandidate] = []
    for priority in sorted({deployment.priority for deployment in active}):
        tier = [deployment for deployment in active if deployment.priority == priority]
        serving = [
            deployment
            for deployment in tier
            if availability[deployment.deployment_id] is AppAvailability.SERVING
        ]
        order += [
            DeploymentCandidate(deployment, remote=False)
            for deployment in weighted_shuffle(serving, number)
        ]
        if peers:
            on_hosts = [deployment for deployment in tier if deployment.provider is None]
            order += [
                DeploymentCandidate(deployment, remote=True)
                for deployment in weighted_shuffle(on_hosts, number)
            ]
        unavailable += [
            DeploymentCandidate(deployment, remote=False)
            for deployment in tier
            if availability[deployment.deployment_id] is not AppAvailability.SERVING
        ]
    return order + unavailable if order else []


def weighted_shuffle(
    deployments: Sequence[Deployment], number: Callable[[], float]
) -> list[Deployment]:
    """Return the deployments in weighted random order. All weights must be positive."""
    remaining, ordered = [*deployments], []
    while remaining:
        shares = [*accumulate(deployment.weight for deployment in remaining)]
        ordered.append(remaining.pop(bisect_right(shares, number() * shares[-1])))
    return ordered


def model_list_entry(app_id: str, model: str) -> dict[str, Any]:
    """Return a model in OpenAI's list format. `app_id` identifies the catalog."""
    return {"id": model, "object": "model", "created": 0, "owned_by": app_id}


ANY_MODEL: Final = "*"
"""The name of the default price, for models that have no price entry."""
COST_SCALE: Final = 10**12
"""Costs are integers in this fraction of the currency unit, so that sums are exact."""

ModelPrice = tuple[str, int, int, int, int]
"""A model, and the cost of one input, cached, cache-write and output token in 1/`COST_SCALE`."""


def find_price(prices: tuple[ModelPrice, ...], model: str) -> ModelPrice | None:
    """Return the price with exactly this name, or None."""
    index = bisect_left(prices, (model,))
    return prices[index] if index < len(prices) and prices[index][0] == model else None


def cost_of(price: ModelPrice, *, prompt: int, cached: int, cache_write: int, output: int) -> int:
    """Return a call's cost in 1/`COST_SCALE`. `cached` and `cache_write` are parts of `prompt`."""
    _, input_price, cached_price, write_price, output_price = price
    uncached = prompt - cached - cache_write
    input_cost = uncached * input_price + cached * cached_price + cache_write * write_price
    return input_cost + output * output_price
