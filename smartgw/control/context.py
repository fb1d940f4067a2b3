"""The core services and other features that are available to a feature."""

from __future__ import annotations

from typing import TYPE_CHECKING, TypeVar, cast

from smartgw.control.api.services import ApiServices

if TYPE_CHECKING:
    from collections.abc import Callable

    from smartgw.control.api.application import Api
    from smartgw.control.credential_use import CredentialUse
    from smartgw.control.event_source import EventSource
    from smartgw.control.handover import Handover
    from smartgw.control.live_status import Statuses

F = TypeVar("F")


class Context(ApiServices):
    """The core services of a gateway. `control/core.py` creates, starts and stops them."""

    api: Api
    credential_use: CredentialUse
    handover: Handover
    statuses: Statuses
    """Set by the status feature. Available once `Feature.load` is called."""
    event_sources: tuple[EventSource, ...] = ()
    """What webhooks report. A feature adds its sources in its constructor."""

    def __init__(self) -> None:
        self._instances: dict[object, object] = {}

    def feature(self, cls: Callable[[Context], F]) -> F:
        """Return the gateway's instance of a feature, creating it on first use."""
        if cls not in self._instances:
            self._instances[cls] = cls(self)
        return cast("F", self._instances[cls])
