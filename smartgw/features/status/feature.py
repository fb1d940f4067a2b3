"""Connects the status feature to the gateway."""

from collections.abc import Callable

from smartgw.control.context import Context
from smartgw.control.feature import Feature
from smartgw.control.live_status import Status, Transition
from smartgw.features.certificates.feature import CertificatesFeature
from smartgw.features.status.apps import AppStatuses
from smartgw.features.status.hostnames import HostnameStatuses
from smartgw.state.config_state import ConfigState, StateDiff


class StatusFeature(Feature):
    """The status of apps and hostnames. Implements `Statuses`."""

    def __init__(self, context: Context) -> None:
        super().__init__(context)
        self._listeners: list[Callable[[Transition], None]] = []
        self.apps = AppStatuses(context)
        self.hostnames = HostnameStatuses(context, self.apps.serving, self._publish)
        context.statuses = self

    def apply(self, state: ConfigState, changed: StateDiff) -> None:
        self.hostnames.apply(changed)

    def hostname(self, hostname: str, app_id: str | None) -> Status | None:
        return self.hostnames.status(hostname, app_id)

    def app(self, app_id: str) -> Status | None:
        return self.apps.serving(app_id)

    def subscribe(self, listener: Callable[[Transition], None]) -> Callable[[], None]:
        self._listeners.append(listener)
        return lambda: self._listeners.remove(listener)

    async def recheck(self, hostname: str) -> None:
        if (orders := self.context.feature(CertificatesFeature).service) is not None:
            await orders.runner.recheck(hostname)
        await self.hostnames.recheck(hostname)

    def _publish(self, transition: Transition) -> None:
        for listener in tuple(self._listeners):
            listener(transition)
