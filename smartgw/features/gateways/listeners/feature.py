"""Connects named listeners to the gateway."""

from collections.abc import Collection, Iterable, Iterator, Sequence
from itertools import islice
from typing import Final

from smartgw.control.api.operations import BoundOperation
from smartgw.control.context import Context
from smartgw.control.feature import Feature, PathParameter, Tag
from smartgw.features.gateways.data.topics import PORTS, PortUpdate
from smartgw.features.gateways.listeners.api import ListenersApi, listener_routes
from smartgw.features.gateways.listeners.records import BINDINGS, ListenerBinding, binding_key
from smartgw.state.config_state import ConfigState, StateDiff
from smartgw.state.problems import CHANGE_NOT_APPLIED
from smartgw.telemetry.problem import Finding

_MAX_FINDINGS: Final = 20


class ListenersFeature(Feature):
    """Named listeners."""

    data = "smartgw.features.gateways.data.extension"
    api_tags = (Tag("listeners", "Named listeners and their ports."),)
    path_parameters = (
        PathParameter("port", "A port in `listen.pool`.", example="10000", pattern="^[0-9]{1,5}$"),
    )

    def __init__(self, context: Context) -> None:
        super().__init__(context)
        self._findings: Sequence[Finding] = ()

    def routes(self) -> Iterable[BoundOperation]:
        return (*listener_routes(self.context), *ListenersApi(self.context).routes())

    def apply(self, state: ConfigState, changed: StateDiff) -> None:
        if keys := changed.of(BINDINGS.prefix):
            self._publish_ports(state, keys)
            self._findings = list(islice(self._port_findings(state), _MAX_FINDINGS))

    async def check(self, now: float) -> Sequence[Finding]:
        return self._findings

    def _publish_ports(self, state: ConfigState, keys: Collection[str]) -> None:
        updates: dict[str, PortUpdate | None] = {}
        for port in self.context.listeners.pool_ports:
            key = binding_key(self.context.settings.cluster, port)
            if key in keys:
                binding = state.get(key, ListenerBinding)
                update = None if binding is None else PortUpdate(binding.listener, binding.tls)
                updates[str(port)] = update
        self.context.data_plane.publish(PORTS, updates)

    def _port_findings(self, state: ConfigState) -> Iterator[Finding]:
        for binding in state.listed_records(BINDINGS.prefix, ListenerBinding):
            is_own = binding.cluster == self.context.settings.cluster
            if is_own and binding.port not in self.context.listeners.pool_ports:
                facts = {
                    "why": f"Listener {binding.listener} uses port {binding.port}, which is not in "
                    "this gateway's listen.pool.",
                    "effect": "This gateway does not serve the listener's apps on that port.",
                    "next": "Set the same listen.pool on all gateways of the cluster, or release "
                    "the port.",
                }
                yield Finding(CHANGE_NOT_APPLIED, facts)
