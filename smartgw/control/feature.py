"""The interface between the gateway and its features."""

from collections.abc import Sequence
from typing import ClassVar

from smartgw.base.telemetry.problem import ProblemType


class Feature:
    """A part of the gateway that lives in one folder of `smartgw/features`.

    Every member has a default, so a feature defines only what it needs.
    """

    problems: ClassVar[Sequence[ProblemType]] = ()
    """The problem types that the feature can report."""
