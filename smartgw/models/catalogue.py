"""A catalogue: the models of a tenant, and which deployment serves a request (contract 13.14,
13.17).
"""

from bisect import bisect_right
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from enum import Enum, auto
from functools import partial
from itertools import accumulate
from typing import Any, Final

from smartgw.errors import Reason
from smartgw.rules.document import RulesFault, RulesRefused
from smartgw.rules.form import RulesForm
from smartgw_hosts.protocol.ids import check_app_id, check_id, check_text

MAX_MODELS: Final = 1_000
MAX_DEPLOYMENTS: Final = 16
"""Of one model."""
MAX_WEIGHT: Final = 1_000_000


class Standing(Enum):
    """Whether the hosts of an app take requests now."""

    SERVING = auto()
    FULL = auto()
    """All healthy hosts have as many requests as they allow."""
    AWAY = auto()
    """It has no healthy host, or is suspended."""


@dataclass(frozen=True, slots=True)
class Deployment:
    """One way to serve a model: the hosts of an app.

    Attributes:
        weight: its share of the requests. 0: none.
    """

    deployment_id: str
    app_id: str
    weight: int = 1


@dataclass(frozen=True, slots=True)
class Catalogue:
    """The models of an app that is a catalogue.

    Attributes:
        models: the deployments of each model, sorted by its name.
        default: the model of calls that name none.
    """

    models: Mapping[str, tuple[Deployment, ...]]
    default: str | None = None


def choose(
    catalogue: Catalogue, model: str, standing: Callable[[str], Standing], number: float
) -> Deployment | Reason:
    """Return the deployment for a call of a model, or why there is none.

    Names are compared byte for byte. `standing` tells of an app by its id, `number` is a random one
    in [0, 1).
    """
    deployments = catalogue.models.get(model)
    if deployments is None:
        return Reason.MODEL_NOT_FOUND
    standings = [standing(one.app_id) if one.weight else Standing.AWAY for one in deployments]
    serving = [
        one for one, found in zip(deployments, standings, strict=True) if found is Standing.SERVING
    ]
    if not serving:
        return Reason.SATURATED if Standing.FULL in standings else Reason.NO_UPSTREAM
    return draw(serving, number)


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
    """Return a model as OpenAI's API lists it. `app_id` is the catalogue's."""
    return {"id": model, "object": "model", "created": 0, "owned_by": app_id}


def read_catalogue(value: object) -> Catalogue | None:
    """Parse the `catalogue` member of an app's record. None: the app is no catalogue.

    Raises ValueError with all that is wrong.
    """
    if value is None:
        return None
    faults: list[RulesFault] = []
    form = RulesForm(value, "", faults)
    members = form.form("models")
    names = sorted(members)
    if len(names) > MAX_MODELS:
        members.refuse("", f"has {len(names):,} models; write {MAX_MODELS:,} at most")
        names = []
    models = {}
    for name in names:
        _check(members, name, partial(check_text, "the model's name"), name)
        entries = members.entries(name, MAX_DEPLOYMENTS, 0)
        models[name] = tuple(_deployment(RulesForm(one, where, faults)) for where, one in entries)
        if len({one.deployment_id for one in models[name]}) < len(models[name]):
            members.refuse(name, "has two deployments with the same id")
    default = form.value("default")
    if default is not None and not (isinstance(default, str) and default in models):
        form.refuse("default", "is none of the models")
    form.end()
    if faults:
        raise RulesRefused(*faults)
    return Catalogue(models, None if default is None else str(default))


def write_catalogue(catalogue: Catalogue | None) -> dict[str, Any] | None:
    """Return the JSON value that `read_catalogue` parses."""
    if catalogue is None:
        return None
    models = {
        name: [
            {"id": one.deployment_id, "app": one.app_id, "weight": one.weight}
            for one in deployments
        ]
        for name, deployments in catalogue.models.items()
    }
    return {"models": models, "default": catalogue.default}


def _deployment(form: RulesForm) -> Deployment:
    deployment_id, app_id = form.value("id"), form.value("app")
    _check(form, "id", partial(check_id, "the deployment's id"), deployment_id)
    _check(form, "app", check_app_id, app_id)
    weight = form.number("weight", 0, MAX_WEIGHT, 1)
    form.end()
    return Deployment(str(deployment_id), str(app_id), weight)


def _check(form: RulesForm, name: str, check: Callable[[object], str], value: object) -> None:
    try:
        check(value)
    except ValueError as error:
        form.refuse(name, str(error))
