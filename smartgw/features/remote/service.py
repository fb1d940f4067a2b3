"""Keeps a remote gateway's state in sync with its sources.

The service polls for bundles, caches them and sends reports. Bundles are cached exactly as the
cluster signed them, so an attacker with write access to the disk cannot alter them. A remote
gateway receives no reports over NATS, because reports name the apps of all tenants.
"""

import asyncio
import logging
import time
from collections import Counter
from collections.abc import Callable, Iterator
from http import HTTPStatus
from pathlib import Path
from typing import Final

from smartgw.base.os.executor import BackgroundExecutor
from smartgw.control.health.heartbeat import (
    MAX_REFUSALS,
    GatewayReport,
    ReportedRefusal,
    StateReport,
)
from smartgw.control.sync.applier import ChangeApplier
from smartgw.features.credentials.remote.client import (
    SourceClient,
    SourceResponse,
    SourceUnavailable,
)
from smartgw.features.remote.verify import BundleRecipient, VerifiedBundle
from smartgw.routing.clusters.recent_changes import MissedChanges
from smartgw.settings.gateway import Settings
from smartgw.state.config_state import ConfigState, StateDiff
from smartgw.state.disk.bundle import DELTA_FORMAT, HighestSeen, SnapshotRefused, signer_of
from smartgw.state.disk.folder import BundleWriter
from smartgw.state.problems import CHANGES_BLOCKED
from smartgw.state.service import SyncedState
from smartgw.state.view import OnChange
from smartgw.telemetry.problem import Finding
from smartgw_hosts.protocol.identity import PublicKey
from smartgw_hosts.protocol.rate_limited_log import RateLimitedLogger
from smartgw_hosts.tasks import Tasks, wait_at_most

_MAX_DELTAS: Final = 500
"""Maximum number of cached deltas, each of which must be verified at startup."""
_MAX_DELTA_BYTES: Final = 16 << 20


class BundleCache(BundleWriter[VerifiedBundle]):
    """Caches bundles and deltas on disk. `synced_at` is when they were last up to date."""

    def __init__(self, folder: Path, seed_file: Path | None, recipient: BundleRecipient) -> None:
        super().__init__(folder, seed_file)
        self.synced_at = 0.0
        self._recipient = recipient
        # Replaced atomically, so that the writer thread sees consistent files and generation.
        self._pending: tuple[tuple[bytes, ...], HighestSeen] = (), HighestSeen()
        self._written: tuple[bytes, ...] = ()
        self._rotated = False

    @property
    def seen(self) -> HighestSeen:
        """The highest generation ever applied here, even if the cached files were rejected."""
        return self._pending[1]

    @property
    def full(self) -> bool:
        """Whether the deltas should be replaced by a full bundle."""
        if self._rotated:
            return True  # the previous key will be removed from the settings
        deltas = self._pending[0][1:]
        return len(deltas) >= _MAX_DELTAS or sum(map(len, deltas)) > _MAX_DELTA_BYTES

    def add(self, data: bytes, verified: VerifiedBundle) -> None:
        """Cache the bundle or delta that produced a state."""
        files, before = self._pending
        if not data.startswith(DELTA_FORMAT.magic):
            files = (data,)
        elif verified.seen.version != before.version:
            files = (*files, data)
        self._pending = (files, verified.seen)
        self._rotated = signer_of(data) != signer_of(files[0])
        self.mark_dirty()

    def read(self) -> VerifiedBundle | None:
        self._pending = ((), self._files.highest_seen())
        self.synced_at = self._files.recorded_at()
        return self._files.load(self._decode)

    def _decode(self, bundle: bytes, deltas: bytes, seen: HighestSeen) -> VerifiedBundle:
        verified, files = VerifiedBundle().apply(bundle, self._recipient, HighestSeen()), [bundle]
        for data in DELTA_FORMAT.split(deltas):
            verified = verified.apply(data, self._recipient, verified.seen)
            files.append(data)
        assert verified.head is not None
        # Other tenants' changes increase the generation without producing a file.
        if verified.head.version != seen.version:
            verified.head.check_generation(seen)
        self.synced_at = self.synced_at or verified.head.time
        self._pending = tuple(files), max(verified.seen, seen, key=lambda item: item.generation)
        return verified

    def prepare_write(self) -> Callable[[float], None]:
        return lambda _: self._files.record_generation(self._write_files(), self.synced_at)

    def flush(self, now: float) -> None:
        self._write_files()

    def _write_files(self) -> HighestSeen:
        self._files.lock()
        (files, seen), written = self._pending, self._written
        if files is not written:
            # If this write fails, the end of the delta file is in an unknown state.
            self._written = ()
            if written and written[0] is files[0]:
                self._files.append(b"".join(files[len(written) :]))
            else:
                self._files.replace(files[0], b"".join(files[1:]))
            self._written = files
        return seen


_POLL_INTERVAL: Final = 0.1
"""Seconds between polls, so that a burst of changes becomes one delta."""
_MAX_RETRY_SECONDS: Final = 1.0
_MAX_REJECTED_RETRY_SECONDS: Final = 30.0
"""Maximum backoff in seconds after a failed request and after a rejected bundle."""
_RECORDS_PER_SECOND: Final = 3_000


class BundleFollower:
    """A `StateSource` that polls for bundles.

    `on_change` is called with each new state, and `on_refusal` whenever a bundle is rejected.

    Attributes:
        refusal: Why the last bundle was rejected, or None.
        missed: What the sources' responses have shown to be missing since the last successful poll.
    """

    def __init__(
        self,
        client: SourceClient,
        recipient: BundleRecipient,
        cache: BundleCache | None,
        on_change: OnChange,
        on_refusal: Callable[[], None],
    ) -> None:
        self.loaded = False
        self.fault = "no source has responded yet"
        self.refusal: ReportedRefusal | None = None
        self.missed = MissedChanges()
        self.counters: Counter[str] = Counter()
        self._client = client
        self._recipient = recipient
        self._cache = cache
        self._on_change = on_change
        self._on_refusal = on_refusal
        self._verified = VerifiedBundle()
        self._seen = HighestSeen()
        self._synced_at: float | None = None
        self._executor = BackgroundExecutor()
        self._log = RateLimitedLogger(60.0, logging.getLogger(__name__))

    @property
    def state(self) -> ConfigState:
        return self._verified.desired

    @property
    def live(self) -> bool:
        return not self.fault

    @property
    def age(self) -> float | None:
        if self.live:
            return 0.0
        return None if self._synced_at is None else max(0.0, time.time() - self._synced_at)

    def findings(self) -> Iterator[Finding]:
        if self.fault:
            effect = f"Apps are served from a bundle that is {self.age or 0:.0f} s old."
            step = (
                "Check the gateways listed in state.sources, and run this against them: smartgw "
                "gateways"
            )
            yield Finding(CHANGES_BLOCKED, {"why": self.fault, "effect": effect, "next": step})

    async def restore(self) -> ConfigState | None:
        """Load the last good bundle from disk, if there is one. Never raises."""
        if self._cache is None:
            return None
        verified, self._seen = await self._cache.restore(), self._cache.seen
        if verified is None:
            return None
        self._verified = verified
        self._synced_at = self._cache.synced_at
        return verified.desired

    async def run(self) -> None:
        """Poll for bundles until canceled."""
        pause = _POLL_INTERVAL
        while True:
            before = self.refusal
            try:
                await self._handle_response(await self._client.poll(self._poll_query()))
                pause = _POLL_INTERVAL
            except SourceUnavailable as error:
                pause = min(2 * pause, _MAX_RETRY_SECONDS)
                if error.status == HTTPStatus.UNAUTHORIZED:
                    # It has been deleted or has lost its token, so no change will ever reach it.
                    self.missed = MissedChanges(self.state.generation + 1, all_apps=True)
                self._failed(str(error))
            except SnapshotRefused as error:
                # The next poll fetches a full bundle. Reset the backoff if the state has changed,
                # because the change may have fixed the error.
                min_pause = _POLL_INTERVAL + len(self.state.records) / _RECORDS_PER_SECOND
                pause = min(
                    2 * pause if self.refusal == before else min_pause, _MAX_REJECTED_RETRY_SECONDS
                )
                self._failed(f"the bundle from {self._client.url} was rejected, {error}")
                self._on_refusal()
            except Exception:
                self._failed("internal error")
                raise
            await asyncio.sleep(pause)

    def _poll_query(self) -> dict[str, str | int]:
        head, generation = self._verified.head, self._seen.generation
        if head is None or self.refusal is not None or (self._cache and self._cache.full):
            return {}
        # Sending an older generation triggers an immediate response, which shows that the source
        # has recovered.
        return {"have": head.version, "generation": generation if self.live else generation - 1}

    async def _handle_response(self, response: SourceResponse) -> None:
        if response.data is None:
            if not self.loaded or self.refusal is not None:
                raise SourceUnavailable(f"{self._client.url} did not send a bundle")
            self._mark_synced(response)
            return
        try:
            verified = await self._executor.run(
                self._verified.apply, response.data, self._recipient, self._seen
            )
        except SnapshotRefused as rejection:
            first = self.state.generation + 1
            self.refusal = ReportedRefusal(
                generation=response.generation or first,
                since=first,
                reason=rejection.fault,
                detail=rejection.detail[:256],
            )
            self.missed = self.missed.merged_with(MissedChanges(response.generation))
            raise
        self._verified = verified
        self._seen = verified.seen
        self.refusal = None
        self.loaded = True
        self.counters["changes"] += bool(verified.difference)
        self.counters["received_bytes"] += len(response.data)
        if self._cache is not None:
            self._cache.add(response.data, verified)
        self._mark_synced(response)
        self._on_change(verified.desired, verified.difference)

    def _mark_synced(self, response: SourceResponse) -> None:
        self.fault = ""
        self.missed = MissedChanges()
        self._synced_at = time.time() - response.age
        if self._cache is not None:
            self._cache.synced_at = self._synced_at

    def _failed(self, reason: str) -> None:
        self.fault = reason
        self._log(logging.WARNING, self._client.url, f"state: {reason}")
        self._client.next_source()


_REPORT_RETRY_SECONDS: Final = 1.0
"""Seconds before retrying a report that no source accepted."""
_FINAL_REPORT_TIMEOUT: Final = 5.0
"""Maximum seconds to wait for the final report to be sent at shutdown."""
_EMPTY_REPORT: Final = StateReport(
    generation=0, version="", desired_generation=0, desired_version=""
)


class RemoteState(SyncedState):
    """The state of a remote gateway.

    Call `load`, then `start`. `on_loaded` is called when the first bundle arrives.
    """

    def __init__(
        self, settings: Settings, acceptance: ChangeApplier, on_loaded: Callable[[], None]
    ) -> None:
        keys = [*map(PublicKey.parse, settings.state.public_keys)]
        recipient, folder = (
            BundleRecipient(settings.cluster, settings.gateway, keys),
            settings.state.dir,
        )
        cache = (
            None if folder is None else BundleCache(folder, settings.identity.seed_file, recipient)
        )
        self._client = SourceClient(settings)
        self._follower = BundleFollower(
            self._client,
            recipient,
            cache,
            on_change=self._changed,
            on_refusal=lambda: acceptance.on_report(),
        )
        super().__init__(self._follower, cache)
        self._acceptance = acceptance
        self._on_loaded = on_loaded
        self._has_loaded = False
        self._report: GatewayReport | None = None
        self._report_due = asyncio.Event()
        self._jobs = Tasks()
        self._reporting: asyncio.Task[None] | None = None

    async def load(self) -> tuple[ConfigState, StateDiff] | None:
        state = await self._follower.restore()
        return None if state is None else (state, state.full_diff())

    async def start(self) -> None:
        await super().start()
        self._jobs.supervise(self._follower.run, name="bundle polls")
        self._reporting = self._jobs.supervise(self._send_reports, name="reports to the source")

    async def stop(self) -> None:
        if self._reporting is not None and self._leaving:
            # Let the report task send it, so that an earlier report cannot overtake the final one.
            await asyncio.wait([self._reporting], timeout=_FINAL_REPORT_TIMEOUT)
        await self._jobs.stop()
        await super().stop()
        await self._client.close()

    @property
    def missed(self) -> MissedChanges:
        """See `BundleFollower.missed`."""
        return self._follower.missed

    def report(self, report: GatewayReport) -> None:
        """Send this gateway's report to a source soon."""
        if not self._leaving:
            self._report = report
            self._report_due.set()

    @property
    def _leaving(self) -> bool:
        return self._report is not None and self._report.leaving

    def _changed(self, desired: ConfigState, difference: StateDiff) -> None:
        self._acceptance.apply(desired, difference)
        # A remote gateway cannot know whether an API call is waiting for it, so treat every change
        # as urgent.
        self._acceptance.expedite(desired.generation)
        if not self._has_loaded:
            self._has_loaded = True
            self._on_loaded()
        if not difference.written and (last := self._report) and last.revision == desired.revision:
            self._acceptance.on_report()  # only the mode or a refusal has changed

    async def _send_reports(self) -> None:
        while self._report_due.is_set() or not self._leaving:
            await self._report_due.wait()
            self._report_due.clear()
            assert self._report is not None
            try:
                await self._send(self._report)
            except SourceUnavailable:
                if self._leaving:
                    return
                await wait_at_most(self._report_due, _REPORT_RETRY_SECONDS)
                self._report_due.set()

    async def _send(self, report: GatewayReport) -> None:
        state = _with_refusals(report.state, self._follower.refusal)
        await self._client.report(report.model_copy(update={"state": state}).as_json())


def _with_refusals(
    state: StateReport | None, refusal: ReportedRefusal | None
) -> StateReport | None:
    """Return a state report that includes the rejection of a whole bundle, if any."""
    if state is None and refusal is None:
        return None
    state = state or _EMPTY_REPORT
    # A delta may span several generations, and does not show which of them was rejected.
    since = state.generation + 1
    refused = [
        item.model_copy(update={"since": item.since or min(since, item.generation)})
        for item in state.refused
    ]
    if refusal is not None:
        refused = [refusal, *refused][:MAX_REFUSALS]
        if refusal.generation > state.desired_generation:
            # The version of a refused bundle is unknown, because its content is not trusted.
            target = {"desired_generation": refusal.generation, "desired_version": ""}
            state = state.model_copy(update=target)
    return state.model_copy(update={"refused": tuple(refused)})
