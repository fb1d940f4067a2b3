"""A catalogue: the models of a tenant, and which deployment serves a request (contract 13.14,
13.17).
"""

from bisect import bisect_right
from collections.abc import Callable, Container, Mapping, Sequence
from dataclasses import dataclass, field
from enum import Enum, auto
from functools import partial
from itertools import accumulate
from typing import Any, Final, NamedTuple

from smartgw.routing.rules.document import RulesFault, RulesRefused
from smartgw.routing.rules.form import RulesForm
from smartgw_hosts.protocol.ids import check_app_id, check_id, check_text

MAX_MODELS: Final = 1_000
MAX_DEPLOYMENTS: Final = 16
"""Of one model."""
MAX_WEIGHT: Final = 1_000_000
MAX_PRIORITY: Final = 1_000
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
    """

    deployment_id: str
    app_id: str
    weight: int = 1
    priority: int = 0
    llm: Mapping[str, object] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class Catalogue:
    """The models of an app that is a catalogue.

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
    fallback_on = _fallback_on(form.form("fallback_on"), models)
    form.end()
    if faults:
        raise RulesRefused(*faults)
    return Catalogue(models, None if default is None else str(default), fallback_on)


def write_catalogue(catalogue: Catalogue | None) -> dict[str, Any] | None:
    """Return the JSON value that `read_catalogue` parses."""
    if catalogue is None:
        return None
    models = {
        name: [_write_deployment(one) for one in deployments]
        for name, deployments in catalogue.models.items()
    }
    written: dict[str, Any] = {"models": models, "default": catalogue.default}
    if catalogue.fallback_on:
        written["fallback_on"] = {name: [*codes] for name, codes in catalogue.fallback_on.items()}
    return written


def _write_deployment(deployment: Deployment) -> dict[str, Any]:
    written: dict[str, Any] = {
        "id": deployment.deployment_id,
        "app": deployment.app_id,
        "weight": deployment.weight,
    }
    if deployment.priority:
        written["priority"] = deployment.priority
    if deployment.llm:
        written["llm"] = dict(deployment.llm)
    return written


def _deployment(form: RulesForm) -> Deployment:
    deployment_id, app_id = form.value("id"), form.value("app")
    _check(form, "id", partial(check_id, "the deployment's id"), deployment_id)
    _check(form, "app", check_app_id, app_id)
    weight = form.number("weight", 0, MAX_WEIGHT, 1)
    priority = form.number("priority", 0, MAX_PRIORITY, 0)
    # `read_terms` validates these fields, together with the settings that they override.
    settings = form.form("llm")
    llm = {name: value for name in settings if (value := settings.value(name)) is not None}
    form.end()
    return Deployment(
        deployment_id=str(deployment_id),
        app_id=str(app_id),
        weight=weight,
        priority=priority,
        llm=llm,
    )


def _fallback_on(form: RulesForm, models: Container[str]) -> dict[str, tuple[int, ...]]:
    found: dict[str, tuple[int, ...]] = {}
    for name in sorted(form):
        statuses = [status for _, status in form.entries(name, len(ERROR_STATUSES), 0)]
        if name not in models:
            form.refuse(name, "is not one of the models")
        elif any(status not in ERROR_STATUSES for status in statuses):
            form.refuse(name, "may contain only 500 and 502; 429, 503 and 529 always fall back")
        elif statuses:
            found[name] = tuple(status for status in ERROR_STATUSES if status in statuses)
    return found


def _check(form: RulesForm, name: str, check: Callable[[object], str], value: object) -> None:
    try:
        check(value)
    except ValueError as error:
        form.refuse(name, str(error))
