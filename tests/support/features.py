"""Finds a gateway's features."""

from collections.abc import Iterable
from typing import TypeVar

F = TypeVar("F")


def find_feature(features: Iterable[object], cls: type[F]) -> F:
    """Return the instance of a feature."""
    return next(feature for feature in features if isinstance(feature, cls))
