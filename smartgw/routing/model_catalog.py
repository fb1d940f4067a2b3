"""A tenant's models, their prices and their deployments (contract 13.14, 13.17, 14.22)."""

from bisect import bisect_left, bisect_right
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from enum import Enum, auto
from itertools import accumulate
from typing import Any, Final, NamedTuple

MAX_DEPLOYMENTS: Final = 16
"""Of one model."""
MAX_WEIGHT: Final = 1_000_000
ERROR_STATUSES: Final = (500, 502)
"""Statuses after which a model may opt in to fallback, although the call may have run."""


class Standing(Enum):
    """Whether the hosts of an app take requests now."""

    SERVING = auto()
    FULL = auto()
    """All healthy hosts have as many requests as they allow."""
    AWAY = auto()
    """It has no healthy host."""


@dataclass(frozen=True, slots=True)
class Deployment:
    """One way to serve a model: the hosts of an app.

    Attributes:
        weight: its share of the requests among deployments of the same priority. 0: none.
        priority: deployments with a higher number get a call only if those with lower ones fail.
        llm: the fields of the catalog's `llm` settings that differ for this deployment, as JSON.
        overrides: the same settings as values for the attributes of `LlmTerms`.
    """

    deployment_id: str
    app_id: str
    weight: int = 1
    priority: int = 0
    llm: Mapping[str, object] = field(default_factory=dict)
    overrides: Mapping[str, Any] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class Catalog:
    """The models of an app that is a catalog.

    Attributes:
        models: the deployments of each model, sorted by its name.
        default: the model of calls that name none.
        fallback_on: by model, the `ERROR_STATUSES` after which another server gets the call.
    """

    models: Mapping[str, tuple[Deployment, ...]]
    default: str | None = None
    fallback_on: Mapping[str, tuple[int, ...]] = field(default_factory=dict)


class Candidate(NamedTuple):
    """A deployment at the hosts of this cluster, or at those of peer clusters (`remote`)."""

    deployment: Deployment
    remote: bool


def candidates(
    deployments: Sequence[Deployment],
    standings: Mapping[str, Standing],
    number: Callable[[], float],
    *,
    peers: bool,
) -> list[Candidate]:
    """Return the order in which a call tries the deployments of its model.

    Lower priority numbers come first. Within a priority, this cluster comes before its peers, and
    the order is drawn by weight. Deployments without an available local host are tried here last,
    because a host may have returned by then.

    Args:
        standings: the state of the local hosts by app id. Apps that are not active are missing.
        number: returns random numbers in [0, 1).
        peers: whether other clusters may serve the call.

    Returns:
        An empty list if nothing can serve the call now.
    """
    active = [one for one in deployments if one.weight and one.app_id in standings]
    order: list[Candidate] = []
    unavailable: list[Candidate] = []
    for priority in sorted({one.priority for one in active}):
        tier = [one for one in active if one.priority == priority]
        serving = [one for one in tier if standings[one.app_id] is Standing.SERVING]
        order += [Candidate(one, remote=False) for one in draw_all(serving, number)]
        if peers:
            order += [Candidate(one, remote=True) for one in draw_all(tier, number)]
        unavailable += [
            Candidate(one, remote=False)
            for one in tier
            if standings[one.app_id] is not Standing.SERVING
        ]
    return order + unavailable if order else []


def draw(deployments: Sequence[Deployment], number: float) -> Deployment:
    """Return one of these deployments, by weight. At least one has a weight above 0."""
    shares = [*accumulate(one.weight for one in deployments)]
    return deployments[bisect_right(shares, number * shares[-1])]


def draw_all(deployments: Sequence[Deployment], number: Callable[[], float]) -> list[Deployment]:
    """Return these deployments in an order that is drawn by weight. All weights are above 0."""
    left, drawn = [*deployments], []
    while left:
        drawn.append(draw(left, number()))
        left.remove(drawn[-1])
    return drawn


def listed(app_id: str, model: str) -> dict[str, Any]:
    """Return a model as OpenAI's API lists it. `app_id` is the catalog's."""
    return {"id": model, "object": "model", "created": 0, "owned_by": app_id}


ANY_MODEL: Final = "*"
"""The name of the price that applies to models without their own."""
COST_SCALE: Final = 10**12
"""Costs are integers in this fraction of the currency unit, so that sums are exact."""

ModelPrice = tuple[str, int, int, int]
"""A model, and the cost of one input, cached input and output token in 1/`COST_SCALE`."""


def find_price(prices: tuple[ModelPrice, ...], model: str) -> ModelPrice | None:
    """Return the price with exactly this name, or None."""
    index = bisect_left(prices, (model,))
    return prices[index] if index < len(prices) and prices[index][0] == model else None


def cost_of(price: ModelPrice, *, prompt: int, cached: int, output: int) -> int:
    """Return the cost of a call in 1/`COST_SCALE`. The `cached` tokens are part of `prompt`."""
    _, input_price, cached_price, output_price = price
    return (prompt - cached) * input_price + cached * cached_price + output * output_price
