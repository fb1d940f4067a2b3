"""Replaces a running gateway without dropping connections (contract 11.1).

`workers/handover.py` has the protocol between the two generations.
"""

import asyncio
import errno
import time
from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Any

from smartgw.base.os.listeners import Listeners, ListeningSocket, acquire
from smartgw.base.settings.core import Settings
from smartgw.control.context import Context
from smartgw.control.workers import handover
from smartgw.proxy.worker.drain import DrainStep

if TYPE_CHECKING:
    from smartgw.control.api.server import ApiListeners

_BIND_SECONDS = 5.0
"""Time for the workers of a generation that was just killed to exit and free its addresses."""


async def open_listeners(
    settings: Settings, activated: Sequence[ListeningSocket], addresses: Sequence[str]
) -> tuple[Listeners, handover.Taking | None]:
    """Get the listening sockets from the running gateway, or bind them. Raises OSError.

    Args:
        activated: sockets from the service manager.
        addresses: further addresses to bind. See `Feature.addresses`.
    """
    path = settings.processes.handover
    deadline = time.monotonic() + _BIND_SECONDS
    while True:
        taking = None if path is None else await handover.ask(path)
        try:
            handed = () if taking is None else taking.listeners
            return acquire(settings, activated, handed, dns_addresses=addresses), taking
        except OSError as error:
            if taking is not None:
                taking.close()
                raise
            may_retry = path is not None and not activated and time.monotonic() < deadline
            if error.errno != errno.EADDRINUSE or not may_retry:
                raise
        await asyncio.sleep(0.1)


class Handover:
    """Takes over from the previous generation, and hands over to the next one.

    Attributes:
        on_sync: answers `Taking.sync` of the next generation. A feature may replace it.
    """

    def __init__(self, context: Context, api_listeners: "ApiListeners") -> None:
        self.on_sync: Callable[[Mapping[str, Any]], Mapping[str, Any]] = lambda request: {}
        self._context = context
        self._api_listeners = api_listeners
        self._offer: handover.Offer | None = None

    async def take_over(self, taking: handover.Taking) -> None:
        """Replace the running gateway once this one, which has started, can serve its hosts."""
        context = self._context
        await context.readiness.wait_for(taking.hosts)
        # The previous generation must not stop while one of our workers is being replaced.
        await context.data_plane.there()
        for feature in context.features:
            await feature.take_over(taking)
        await context.data_plane.order(DrainStep.RESUME)
        await self._api_listeners.open_internal(context.listeners.internal.socket)
        await taking.take()
        context.heartbeat.reporting = True
        context.heartbeat.report_now()

    def offer(self, *, needed: bool) -> None:
        """Listen for the next generation, if the settings allow a handover. See `Offer.open`."""
        if (path := self._context.settings.processes.handover) is not None:
            self._offer = handover.Offer(path, self._context.listeners, self)
            self._offer.open(needed=needed)

    async def close(self) -> None:
        """Stop listening for the next generation."""
        if self._offer is not None:
            await self._offer.close()

    # ---- the old generation's side: see `handover.OldGeneration` ----

    def state(self) -> Mapping[str, Any]:
        """Return the ids of the healthy hosts, and the fields that features add."""
        state = {"hosts": self._context.readiness.hosts.routed()}
        for feature in self._context.features:
            state.update(feature.handover_state())
        return state

    def handover_aborted(self) -> None:
        """Restore the operator's token file, which the new generation may have replaced."""
        self._api_listeners.write_token(self._context.listeners.internal.socket)

    async def release_sockets(self) -> None:
        """Stop accepting, because the next generation serves now."""
        context = self._context
        context.heartbeat.reporting = False
        await context.leaving.begin(wait=False, final=True)
        for feature in context.features:
            await feature.release_sockets()
        await self._api_listeners.close_internal()
        # This process may drain for minutes. If the next generation dies meanwhile, a socket that
        # is still open here would keep every gateway from starting.
        context.listeners.close()
        await context.data_plane.refresh()  # a worker answers after it has closed its copies

    async def release_files(self) -> None:
        """Leave the files that outlive a restart to the next generation."""
        for feature in self._context.features:
            await feature.release_files()
        if self._context.shared is not None:
            await self._context.shared.hand_over()
