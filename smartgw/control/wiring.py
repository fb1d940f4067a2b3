"""Declares which features need which others, and creates them accordingly."""

from collections.abc import Callable, Iterable, Sequence
from typing import Any, NamedTuple, TypeVar, overload

from smartgw.control.context import Context
from smartgw.control.feature import Feature

A = TypeVar("A", bound=Feature)
B = TypeVar("B", bound=Feature)
C = TypeVar("C", bound=Feature)
D = TypeVar("D", bound=Feature)


class Wiring(NamedTuple):
    """A feature, and the features that its constructor receives after the context."""

    feature: type[Feature]
    dependencies: Sequence[type[Feature]]


class MissingFeature(Exception):
    """A feature that the gateway or another feature needs is not listed."""


@overload
def wire(feature: Callable[[Context], Feature], /) -> Wiring: ...
@overload
def wire(feature: Callable[[Context, A], Feature], a: type[A], /) -> Wiring: ...
@overload
def wire(feature: Callable[[Context, A, B], Feature], a: type[A], b: type[B], /) -> Wiring: ...
@overload
def wire(
    feature: Callable[[Context, A, B, C], Feature], a: type[A], b: type[B], c: type[C], /
) -> Wiring: ...
@overload
def wire(
    feature: Callable[[Context, A, B, C, D], Feature],
    a: type[A],
    b: type[B],
    c: type[C],
    d: type[D],
    /,
) -> Wiring: ...
def wire(feature: Any, /, *dependencies: type[Feature]) -> Wiring:
    """Declare a feature's dependencies. mypy checks them against its constructor."""
    return Wiring(feature, dependencies)


def check_dependencies(wirings: Sequence[Wiring], required: Iterable[type[Feature]]) -> None:
    """Raise MissingFeature unless `wirings` has all dependencies and the `required` features."""
    listed = {wiring.feature for wiring in wirings}
    users = [("the gateway", required), *((cls.__name__, needed) for cls, needed in wirings)]
    for user, dependencies in users:
        if missing := [cls.__name__ for cls in dependencies if cls not in listed]:
            raise MissingFeature(
                f"{user} needs {' and '.join(missing)}, which FEATURES in smartgw/app.py must list"
            )


def create_features(wirings: Sequence[Wiring], context: Context) -> list[Feature]:
    """Create each feature after its dependencies, and return them in the order of `wirings`."""
    dependencies = dict(wirings)
    created: dict[type[Feature], Feature] = {}

    def create(feature: type[Feature]) -> Feature:
        if feature not in created:
            created[feature] = feature(context, *map(create, dependencies[feature]))
        return created[feature]

    return [create(feature) for feature in dependencies]
