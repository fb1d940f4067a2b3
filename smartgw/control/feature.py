"""The interface between the gateway and its features."""

from collections.abc import Iterable, Mapping, Sequence
from typing import Any, ClassVar

from smartgw.base.telemetry.metrics import Family
from smartgw.base.telemetry.problem import PartFault, ProblemType
from smartgw.base.telemetry.traffic_counts import TrafficCounts
from smartgw.state.kinds import Kind


class Feature:
    """A part of the gateway that lives in one folder of `smartgw/features`.

    Every member has a default, so a feature defines only what it needs.
    """

    kinds: ClassVar[Sequence[Kind[Any]]] = ()
    """The kinds of records that the feature keeps in the shared state."""

    data: ClassVar[str | None] = None
    """The dotted name of the module that every data plane loads. See `LocalDataPlane`.

    The module runs in workers, so it must not import the control plane.
    """

    problems: ClassVar[Sequence[ProblemType]] = ()
    """The problem types that the feature can report."""

    def faults(self) -> Iterable[PartFault]:
        """Return what is wrong now. This must be cheap, because `/readyz` calls it too."""
        return ()

    async def check(self, traffic: TrafficCounts) -> Iterable[PartFault]:
        """Run once a second, and return the faults that take time or history to find.

        Args:
            traffic: the requests that all workers have finished since the last call.
        """
        return ()

    def status(self) -> Mapping[str, Any]:
        """Return the feature's sections of `GET /api/v3/status` by name, as JSON values."""
        return {}

    def metrics(self) -> Iterable[Family]:
        """Return the feature's metrics for `/metrics`."""
        return ()
