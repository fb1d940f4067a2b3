"""The state of a gateway apart: its bundles come from sources, and its reports go there (16.9).

It hears no reports on the bus, because they name the apps of all tenants.
"""

import asyncio
from collections.abc import Callable
from typing import Final

from smartgw.base.settings.core import Settings
from smartgw.control.health.heartbeat import (
    MAX_REFUSALS,
    GatewayReport,
    ReportedRefusal,
    StateReport,
)
from smartgw.control.sync.applier import Acceptance
from smartgw.features.remote.cache import KeptBundle
from smartgw.features.remote.client import SourceAway, SourceClient
from smartgw.features.remote.follower import BundleFollower
from smartgw.features.remote.verify import Addressee
from smartgw.state.desired import Desired, StateDifference
from smartgw.state.service import FollowedState
from smartgw_hosts.protocol.identity import PublicKey
from smartgw_hosts.tasks import end, wait_at_most

_AGAIN: Final = 1.0
"""Seconds until a report is sent again that no source has taken."""
_FAREWELL: Final = 5.0
"""The most seconds that the end waits for the report which says so."""
_NOTHING: Final = StateReport(generation=0, version="", wanted_generation=0, wanted_version="")


class ApartState(FollowedState):
    """Create it, call `load`, then `start`. `on_loaded` is called after the first bundle."""

    def __init__(
        self, settings: Settings, acceptance: Acceptance, on_loaded: Callable[[], None]
    ) -> None:
        keys = [*map(PublicKey.parse, settings.state.keys)]
        addressee, folder = Addressee(settings.cluster, settings.gateway, keys), settings.state.dir
        kept = (
            None if folder is None else KeptBundle(folder, settings.identity.seed_file, addressee)
        )
        self._client = SourceClient(settings)
        self._follower = BundleFollower(
            self._client,
            addressee,
            kept,
            on_change=self._changed,
            on_refusal=lambda: acceptance.on_report(),
        )
        super().__init__(self._follower, kept)
        self._acceptance = acceptance
        self._on_loaded = on_loaded
        self._begun = False
        self._report: GatewayReport | None = None
        self._due = asyncio.Event()
        self._tasks: list[asyncio.Task[None]] = []

    async def load(self) -> Desired | None:
        return await self._follower.restore()

    async def start(self) -> None:
        await super().start()
        self._tasks = [
            asyncio.create_task(self._follower.run(), name="bundles"),
            asyncio.create_task(self._send_reports(), name="reports"),
        ]

    async def stop(self) -> None:
        tasks, self._tasks = self._tasks, []
        if tasks and self._leaving:
            # In turn, so that no earlier report overtakes the last one.
            await asyncio.wait(tasks, timeout=_FAREWELL, return_when=asyncio.FIRST_COMPLETED)
        await end(*tasks)
        await super().stop()
        await self._client.close()

    def report(self, report: GatewayReport) -> None:
        """Send this gateway's report to a source soon."""
        if not self._leaving:
            self._report = report
            self._due.set()

    @property
    def _leaving(self) -> bool:
        return self._report is not None and self._report.leaving

    def _changed(self, desired: Desired, difference: StateDifference) -> None:
        self._acceptance.follow(desired, difference)
        # It cannot hear whether somebody waits.
        self._acceptance.hurry(desired.generation)
        if not self._begun:
            self._begun = True
            self._on_loaded()
        if not difference.written and (last := self._report) and last.revision == desired.revision:
            self._acceptance.on_report()  # only the mode or a refusal has changed

    async def _send_reports(self) -> None:
        while self._due.is_set() or not self._leaving:
            await self._due.wait()
            self._due.clear()
            assert self._report is not None
            try:
                await self._send(self._report)
            except SourceAway:
                if self._leaving:
                    return
                await wait_at_most(self._due, _AGAIN)
                self._due.set()

    async def _send(self, report: GatewayReport) -> None:
        state = _with_refusals(report.state, self._follower.refusal)
        await self._client.report(report.model_copy(update={"state": state}).as_json())


def _with_refusals(
    state: StateReport | None, refusal: ReportedRefusal | None
) -> StateReport | None:
    """Return the report on a state, with the refusal of a whole bundle."""
    if state is None and refusal is None:
        return None
    state = state or _NOTHING
    # One difference may bring several generations, and does not say which of them is refused.
    since = state.generation + 1
    refused = [
        one.model_copy(update={"since": one.since or min(since, one.generation)})
        for one in state.refused
    ]
    if refusal is not None:
        refused = [refusal, *refused][:MAX_REFUSALS]
        if refusal.generation > state.wanted_generation:
            # The version of a refused bundle is unknown, because its content is not trusted.
            wanted = {"wanted_generation": refusal.generation, "wanted_version": ""}
            state = state.model_copy(update=wanted)
    return state.model_copy(update={"refused": tuple(refused)})
