"""Connects the probes feature to the gateway."""

from collections.abc import Callable, Iterable

from smartgw.control.api.operations import BoundOperation
from smartgw.control.feature import Feature
from smartgw.features.probes.api import ProbesApi
from smartgw.features.probes.service import Probes
from smartgw.state.config_state import ConfigState, StateDiff


class ProbesFeature(Feature):
    """Reachability probes for the hostnames of apps."""

    data = "smartgw.features.probes.data.extension"

    stops_first = True
    service: Probes | None = None
    """None before `load`."""
    https_port: Callable[[], int | None]
    """Returns the public HTTPS port if it differs from the listener's. Set by the certificates
    feature.
    """

    def routes(self) -> Iterable[BoundOperation]:
        return ProbesApi(lambda: self.service).bounds

    async def load(self) -> None:
        self.service = Probes(self.context, self.context.data_plane, self.https_port)

    def apply(self, state: ConfigState, changed: StateDiff) -> None:
        if self.service is not None:
            self.service.apply(state, changed)

    async def stop(self) -> None:
        if self.service is not None:
            await self.service.stop()
