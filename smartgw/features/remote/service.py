"""Runs a remote gateway's state: polls its sources, caches bundles and sends reports (16.8, 16.9).

Bundles are cached exactly as the cluster signed them, so write access to the disk is not enough to
change them. A remote gateway receives no reports over NATS, because reports name the apps of all
tenants.
"""

import asyncio
import logging
import time
from collections import Counter
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Final

from smartgw.base.os.executor import BackgroundExecutor
from smartgw.base.settings.core import Settings
from smartgw.base.telemetry.problem import PartFault
from smartgw.control.health.heartbeat import (
    MAX_REFUSALS,
    GatewayReport,
    ReportedRefusal,
    StateReport,
)
from smartgw.control.sync.applier import Acceptance
from smartgw.features.remote.client import SourceAnswer, SourceAway, SourceClient
from smartgw.features.remote.verify import Addressee, TakenBundle
from smartgw.state.desired import Desired, StateDifference
from smartgw.state.disk.bundle import DIFFERENCE, HighestSeen, SnapshotRefused, signer_of
from smartgw.state.disk.folder import BundleWriter
from smartgw.state.problems import STATE_DOWN
from smartgw.state.service import FollowedState
from smartgw.state.view import OnChange
from smartgw_hosts.protocol.identity import PublicKey
from smartgw_hosts.protocol.rate_limited_log import RateLimitedLogger
from smartgw_hosts.tasks import end, wait_at_most

_MOST_DIFFERENCES: Final = 500
"""Maximum number of cached deltas, each of which must be verified at startup."""
_MOST_BYTES: Final = 16 << 20


class KeptBundle(BundleWriter[TakenBundle]):
    """Caches bundles and deltas on disk. `synced_at` is when they were last known current."""

    def __init__(self, folder: Path, seed_file: Path | None, addressee: Addressee) -> None:
        super().__init__(folder, seed_file)
        self.heard_at = 0.0
        self._addressee = addressee
        # Replaced atomically, so that the writer thread sees consistent files and generation.
        self._wanted: tuple[tuple[bytes, ...], HighestSeen] = (), HighestSeen()
        self._written: tuple[bytes, ...] = ()
        self._rotated = False

    @property
    def seen(self) -> HighestSeen:
        """The highest generation ever applied here, even if the cached files were rejected."""
        return self._wanted[1]

    @property
    def full(self) -> bool:
        """Whether the deltas should be replaced by a full bundle."""
        if self._rotated:
            return True  # the previous key will be removed from the settings
        differences = self._wanted[0][1:]
        return len(differences) >= _MOST_DIFFERENCES or sum(map(len, differences)) > _MOST_BYTES

    def add(self, data: bytes, taken: TakenBundle) -> None:
        """Cache the bundle or delta that produced a state."""
        files, before = self._wanted
        if not data.startswith(DIFFERENCE.magic):
            files = (data,)
        elif taken.seen.version != before.version:
            files = (*files, data)
        self._wanted = (files, taken.seen)
        self._rotated = signer_of(data) != signer_of(files[0])
        self.mark_dirty()

    def read(self) -> TakenBundle | None:
        self._wanted = ((), self._files.seen())
        self.heard_at = self._files.marked_at()
        return self._files.load(self._decode)

    def _decode(self, bundle: bytes, differences: bytes, seen: HighestSeen) -> TakenBundle:
        taken, files = TakenBundle().then(bundle, self._addressee, HighestSeen()), [bundle]
        for data in DIFFERENCE.split(differences):
            taken = taken.then(data, self._addressee, taken.seen)
            files.append(data)
        assert taken.head is not None
        # Other tenants' changes increase the generation without producing a file.
        if taken.head.version != seen.version:
            taken.head.check_generation(seen)
        self.heard_at = self.heard_at or taken.head.time
        self._wanted = tuple(files), max(taken.seen, seen, key=lambda one: one.generation)
        return taken

    def make(self) -> Callable[[float], None]:
        return lambda _: self._files.mark(self._write_files(), self.heard_at)

    def keep(self, wall: float) -> None:
        self._write_files()

    def _write_files(self) -> HighestSeen:
        self._files.lock()
        (files, seen), written = self._wanted, self._written
        if files is not written:
            # If this write fails, the end of the delta file is in an unknown state.
            self._written = ()
            if written and written[0] is files[0]:
                self._files.append(b"".join(files[len(written) :]))
            else:
                self._files.replace(files[0], b"".join(files[1:]))
            self._written = files
        return seen


_GATHER: Final = 0.1
"""Seconds between polls, so that a burst of changes becomes one delta."""
_AWAY_PAUSE: Final = 1.0
_REFUSED_PAUSE: Final = 30.0
"""Maximum backoff in seconds after a failed request and after a rejected bundle."""
_RECORDS_A_SECOND: Final = 3_000

_log = logging.getLogger(__name__)


class BundleFollower:
    """A `StateSource` that polls for bundles.

    `on_change` is called with each new state, and `on_refusal` whenever a bundle is rejected.

    Attributes:
        refusal: Why the last bundle was rejected, or None.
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
        self.fault = "no source has responded yet"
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
            effect = f"Apps are served from a bundle that is {self.age or 0:.0f} s old."
            step = (
                "Check the gateways listed in state.sources, and run this against them: smartgw "
                "gateways"
            )
            yield PartFault(STATE_DOWN, {"why": self.fault, "effect": effect, "next": step})

    async def restore(self) -> Desired | None:
        """Load the last good bundle from disk, if there is one. Never raises."""
        if self._kept is None:
            return None
        taken, self._seen = await self._kept.restore(), self._kept.seen
        if taken is None:
            return None
        self._taken = taken
        self._heard_at = self._kept.heard_at
        return taken.desired

    async def run(self) -> None:
        """Poll for bundles until canceled."""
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
                # The next poll fetches a full bundle. Reset the backoff if the state has changed,
                # because the change may have fixed the error.
                least = _GATHER + len(self.desired.records) / _RECORDS_A_SECOND
                pause = min(2 * pause if self.refusal == before else least, _REFUSED_PAUSE)
                self._failed(f"the bundle from {self._client.url} was rejected, {error}")
                self._on_refusal()
            except Exception as error:  # an internal error must not stop polling
                pause = _AWAY_PAUSE
                self._log(
                    logging.ERROR, "internal", "state: failed to process a bundle", error=error
                )
                self._failed("internal error")
            await asyncio.sleep(pause)

    def _had(self) -> dict[str, str | int]:
        """Return the query parameters for the next poll."""
        head, generation = self._taken.head, self._seen.generation
        if head is None or self.refusal is not None or (self._kept and self._kept.full):
            return {}
        # An older generation gets an immediate response, which shows that the source is back.
        return {"have": head.version, "generation": generation if self.live else generation - 1}

    async def _take(self, answer: SourceAnswer) -> None:
        if answer.data is None:
            if not self.loaded or self.refusal is not None:
                raise SourceAway(f"{self._client.url} did not send a bundle")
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


_AGAIN: Final = 1.0
"""Seconds before retrying a report that no source accepted."""
_FAREWELL: Final = 5.0
"""Maximum seconds to wait for the final report to be sent at shutdown."""
_NOTHING: Final = StateReport(generation=0, version="", desired_generation=0, desired_version="")


class ApartState(FollowedState):
    """A remote gateway's state. Call `load`, then `start`. The first bundle calls `on_loaded`."""

    def __init__(
        self, settings: Settings, acceptance: Acceptance, on_loaded: Callable[[], None]
    ) -> None:
        keys = [*map(PublicKey.parse, settings.state.public_keys)]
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
            # Let the report task send it, so that an earlier report cannot overtake the final one.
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
        # A remote gateway cannot know whether an API call is waiting for it, so always hurry.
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
    """Return a state report that includes the rejection of a whole bundle, if any."""
    if state is None and refusal is None:
        return None
    state = state or _NOTHING
    # A delta may span several generations, and does not show which of them was rejected.
    since = state.generation + 1
    refused = [
        one.model_copy(update={"since": one.since or min(since, one.generation)})
        for one in state.refused
    ]
    if refusal is not None:
        refused = [refusal, *refused][:MAX_REFUSALS]
        if refusal.generation > state.desired_generation:
            # The version of a refused bundle is unknown, because its content is not trusted.
            wanted = {"desired_generation": refusal.generation, "desired_version": ""}
            state = state.model_copy(update=wanted)
    return state.model_copy(update={"refused": tuple(refused)})
