"""Follows the sources of a gateway apart, in place of the bucket (contract 16.9)."""

import asyncio
import logging
import time
from collections import Counter
from collections.abc import Callable, Iterator
from typing import Final

from smartgw.base.os.executor import BackgroundExecutor
from smartgw.base.telemetry.problem import PartFault
from smartgw.control.health.heartbeat import ReportedRefusal
from smartgw.features.remote.cache import KeptBundle
from smartgw.features.remote.client import SourceAnswer, SourceAway, SourceClient
from smartgw.features.remote.verify import Addressee, TakenBundle
from smartgw.state.desired import Desired
from smartgw.state.disk.bundle import HighestSeen
from smartgw.state.disk.signed import SnapshotRefused
from smartgw.state.problems import STATE_DOWN
from smartgw.state.view import OnChange
from smartgw_hosts.protocol.rate_limited_log import RateLimitedLogger

_GATHER: Final = 0.1
"""Seconds between two requests, so that a burst of changes is one difference."""
_AWAY_PAUSE: Final = 1.0
_REFUSED_PAUSE: Final = 30.0
"""The most seconds between two requests, after no answer and after a refused one."""
_RECORDS_A_SECOND: Final = 3_000

_log = logging.getLogger(__name__)


class BundleFollower:
    """Implements `shared.StateSource`. `on_change` gets each state, `on_refusal` each verdict.

    Attributes:
        refusal: why the last bundle is not in force, or None.
    """

    def __init__(
        self,
        client: SourceClient,
        addressee: Addressee,
        kept: KeptBundle | None,
        on_change: OnChange,
        on_refusal: Callable[[], None],
    ) -> None:
        self.loaded = False
        self.fault = "no source has answered yet"
        self.refusal: ReportedRefusal | None = None
        self.counters: Counter[str] = Counter()
        self._client = client
        self._addressee = addressee
        self._kept = kept
        self._on_change = on_change
        self._on_refusal = on_refusal
        self._taken = TakenBundle()
        self._seen = HighestSeen()
        self._heard_at: float | None = None
        self._aside = BackgroundExecutor()
        self._log = RateLimitedLogger(60.0, _log)

    @property
    def desired(self) -> Desired:
        return self._taken.desired

    @property
    def live(self) -> bool:
        return not self.fault

    @property
    def age(self) -> float | None:
        if self.live:
            return 0.0
        return None if self._heard_at is None else max(0.0, time.time() - self._heard_at)

    def faults(self) -> Iterator[PartFault]:
        if self.fault:
            effect = f"Apps are served by the bundle of {self.age or 0:.0f} s ago."
            step = "Check the gateways of state.from, and there: smartgw gateways"
            yield PartFault(STATE_DOWN, {"why": self.fault, "effect": effect, "next": step})

    async def restore(self) -> Desired | None:
        """Take the last good bundle from the disk, if there is one. Never raises."""
        if self._kept is None:
            return None
        taken, self._seen = await self._kept.restore(), self._kept.seen
        if taken is None:
            return None
        self._taken = taken
        self._heard_at = self._kept.heard_at
        return taken.desired

    async def run(self) -> None:
        """Follow until cancelled."""
        pause = _GATHER
        while True:
            before = self.refusal
            try:
                await self._take(await self._client.poll(self._had()))
                pause = _GATHER
            except SourceAway as error:
                pause = min(2 * pause, _AWAY_PAUSE)
                self._failed(str(error))
            except SnapshotRefused as error:
                # The next one comes whole. After a change it may be mended soon.
                least = _GATHER + len(self.desired.records) / _RECORDS_A_SECOND
                pause = min(2 * pause if self.refusal == before else least, _REFUSED_PAUSE)
                self._failed(f"the bundle of {self._client.url} is refused, {error}")
                self._on_refusal()
            except Exception as error:  # an error of ours must not end all news
                pause = _AWAY_PAUSE
                self._log(logging.ERROR, "internal", "state: a bundle failed", error=error)
                self._failed("internal error")
            await asyncio.sleep(pause)

    def _had(self) -> dict[str, str | int]:
        """Return the query of the next request."""
        head, generation = self._taken.head, self._seen.generation
        if head is None or self.refusal is not None or (self._kept and self._kept.full):
            return {}
        # One less is answered at once, which shows that the source is back.
        return {"have": head.version, "generation": generation if self.live else generation - 1}

    async def _take(self, answer: SourceAnswer) -> None:
        if answer.data is None:
            if not self.loaded or self.refusal is not None:
                raise SourceAway(f"{self._client.url} sends no bundle")
            self._heard(answer)
            return
        try:
            taken = await self._aside.run(
                self._taken.then, answer.data, self._addressee, self._seen
            )
        except SnapshotRefused as refused:
            first = self.desired.generation + 1
            self.refusal = ReportedRefusal(
                generation=answer.generation or first,
                since=first,
                reason=refused.fault,
                detail=refused.detail[:256],
            )
            raise
        self._taken = taken
        self._seen = taken.seen
        self.refusal = None
        self.loaded = True
        self.counters["changes"] += bool(taken.difference)
        self.counters["received_bytes"] += len(answer.data)
        if self._kept is not None:
            self._kept.add(answer.data, taken)
        self._heard(answer)
        self._on_change(taken.desired, taken.difference)

    def _heard(self, answer: SourceAnswer) -> None:
        self.fault = ""
        self._heard_at = time.time() - answer.age
        if self._kept is not None:
            self._kept.heard_at = self._heard_at

    def _failed(self, why: str) -> None:
        self.fault = why
        self._log(logging.WARNING, self._client.url, f"state: {why}")
        self._client.turn()
