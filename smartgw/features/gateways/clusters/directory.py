"""Reads the cluster directory from files or over HTTP, and follows its changes.

Sources are read in order, and the first valid list applies. Lists are never merged.
"""

import asyncio
import logging
import random
import ssl
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Protocol
from urllib.parse import urlsplit

import aiohttp

from smartgw.base.http_client import fetch
from smartgw.base.os.saved_value import SavedValue
from smartgw.features.gateways.clusters.problems import directory_findings
from smartgw.routing.clusters.view import (
    REJECTION_REASONS,
    ClusterView,
    Directory,
    Mode,
    SourceFailureReason,
)
from smartgw.settings.sections.peers import PeersConfig
from smartgw.telemetry.metrics import Family, by_label, counter, gauge
from smartgw.telemetry.problem import Finding
from smartgw_hosts.file_watch import FileWatch
from smartgw_hosts.ownership.clusters import (
    MAX_BYTES,
    PATH,
    ClusterList,
    ClusterListReason,
    ListRefused,
    parse,
    parse_age,
)
from smartgw_hosts.ownership.source import FetchedList
from smartgw_hosts.protocol.identity import PublicKey
from smartgw_hosts.protocol.rate_limited_log import RateLimitedLogger
from smartgw_hosts.resolver import CachingResolver
from smartgw_hosts.tasks import Tasks, wait_at_most
from smartgw_hosts.text import read_text, trusting
from smartgw_hosts.ticks import next_tick

TIMEOUT = 2.0
"""Seconds to wait for a validator's complete response."""


@dataclass(frozen=True, slots=True)
class SourceFailure:
    """A failed read of a source, with a reason code and a human-readable message."""

    reason: SourceFailureReason | ClusterListReason
    text: str


class Source(Protocol):
    """A source of the directory. `name` is its path or URL."""

    @property
    def name(self) -> str: ...

    async def read(self) -> FetchedList | SourceFailure:
        """Read the source once. While a file is unchanged, return the same failure object."""


class ListFile:
    """A cluster list in a file, which is reread when it changes.

    An invalid file is reported only if it is unchanged between two reads, because a write may be in
    progress.
    """

    def __init__(self, path: Path) -> None:
        self.name = str(path)
        self._path = path
        self._watch = FileWatch(path)
        self._is_stable = False
        self._latest: FetchedList | SourceFailure | None = None
        self._reported: FetchedList | SourceFailure | None = None

    async def read(self) -> FetchedList | SourceFailure:
        # Read in a thread so that a slow disk does not block traffic.
        return await asyncio.to_thread(self._poll_file)

    def _poll_file(self) -> FetchedList | SourceFailure:
        changed = self._watch.changed() or self._latest is None
        if changed or not self._is_stable:
            # Read twice, because two writes within one file system clock tick have the same
            # timestamp.
            self._is_stable = not changed
            result = self._parse_file()
            if result != self._latest:
                self._latest = result
        assert self._latest is not None
        if self._reported is None or self._is_stable or isinstance(self._latest, FetchedList):
            self._reported = self._latest
        return self._reported

    def _parse_file(self) -> FetchedList | SourceFailure:
        try:
            return FetchedList(parse(read_text(Path(self._path)).encode(), strict=True), 0.0)
        except OSError as error:
            return SourceFailure(
                SourceFailureReason.UNREACHABLE, f"cannot be read: {error.strerror}"
            )
        except ListRefused as error:
            return SourceFailure(error.reason, str(error))


class Validator:
    """A cluster list served over HTTP. If `url` is only an origin, `PATH` is appended."""

    def __init__(self, url: str, tls: ssl.SSLContext | None = None) -> None:
        self.name = url
        parts = urlsplit(url)
        self._url = url if parts.path.strip("/") else f"{parts.scheme}://{parts.netloc}{PATH}"
        self._tls = tls
        self._resolver = CachingResolver()
        self._cached: tuple[bytes, ClusterList] = (b"", ClusterList(()))

    async def read(self) -> FetchedList | SourceFailure:
        try:
            # Don't follow redirects, because only configured sources may define the clusters.
            status, data, age = await fetch(
                self._url, self._resolver, max_bytes=MAX_BYTES, seconds=TIMEOUT, tls=self._tls
            )
        except TimeoutError:
            return SourceFailure(
                SourceFailureReason.TIMED_OUT, f"no complete response within {TIMEOUT:g} s"
            )
        except (aiohttp.ClientError, OSError, ValueError) as error:
            os_message = error.strerror if isinstance(error, OSError) else None
            text = os_message or str(error) or type(error).__name__
            return SourceFailure(SourceFailureReason.UNREACHABLE, ascii(text[:200]).strip("'\""))
        if status != 200:
            return SourceFailure(SourceFailureReason.STATUS, f"returned status {status}")
        if len(data) > MAX_BYTES:
            return SourceFailure(
                ClusterListReason.TOO_LARGE, f"the response is larger than {MAX_BYTES} bytes"
            )
        if data != self._cached[0]:
            try:
                # Parse in a thread, because a large list would block traffic for too long.
                self._cached = data, await asyncio.to_thread(parse, data)
            except ListRefused as error:
                return SourceFailure(error.reason, str(error))
        return FetchedList(self._cached[1], parse_age(age))


_GRACE_CHECK_SECONDS = 0.5
FILE_POLL_SECONDS = 0.5
"""Polling interval for a file, so that a change takes effect within a second."""
MIN_POLL_SECONDS = 1.0
"""Minimum interval between polls, because unauthenticated requests can trigger `refresh`."""
START_SECONDS = 5.0

_log = logging.getLogger(__name__)


class DirectoryFollower:
    """Keeps `view` in sync with the cluster directory, and calls `changed` with each new view.

    `own_key` is this cluster's key, which the directory should list. The last list is saved in
    `saved_file`, so that a restart without the directory still knows this cluster's apps.
    """

    def __init__(
        self,
        own_id: str,
        own_key: PublicKey | None,
        settings: PeersConfig,
        changed: Callable[[ClusterView], None],
        saved_file: Path | None = None,
    ) -> None:
        self._own_id = own_id
        self._own_key = own_key
        self._changed = changed
        self._settings = PeersConfig()
        self._directory: Directory | None = None
        self._sources: Sequence[Source] = ()
        self._source = ""
        self._failures: dict[str, SourceFailure] = {}
        self._mode_transitions = dict.fromkeys(Mode, 0)
        self._log = RateLimitedLogger(60.0, _log)
        self._wake = asyncio.Event()
        self._polled = asyncio.Event()
        self._saved = SavedValue[ClusterList | None](
            saved_file,
            "the last cluster list",
            default=None,
            decode=parse,
            encode=lambda clusters: None if clusters is None else clusters.text(),
        )
        self._saved.load()
        self._apply_settings(settings)
        self.view = self._current()
        self._mode_transitions[self.view.mode] = 1

    # ---- lifecycle ----

    async def start(self, tasks: Tasks) -> None:
        """Start polling, and wait briefly for the first result. Read errors are not raised."""
        tasks.supervise(lambda: self._run(tasks), name="cluster directory")
        tasks.every(_GRACE_CHECK_SECONDS, self._check_grace, name="directory grace period")
        if self._sources:
            try:
                async with asyncio.timeout(START_SECONDS):
                    await self._polled.wait()
            except TimeoutError:
                _log.warning(
                    "the cluster directory is slow to load; starting without it and retrying in "
                    "the background"
                )

    async def stop(self) -> None:
        await self._saved.close()

    def configure(self, settings: PeersConfig) -> None:
        """Apply new settings. The current list stays active until a new one is read."""
        if settings != self._settings:
            self._apply_settings(settings)
            self._publish_view()
            self._wake.set()

    def refresh(self) -> None:
        """Schedule an early poll, because a host has reported a newer cluster list."""
        self._wake.set()

    # ---- status ----

    @property
    def confirmed_ago(self) -> float | None:
        """Return the seconds since the list was confirmed at its origin, or None without a list."""
        directory = self._directory
        if directory is None or directory.confirmed is None or directory.view.clusters is None:
            return None
        return max(0.0, time.monotonic() - directory.confirmed)

    def faults(self) -> Iterator[Finding]:
        """Yield the current findings."""
        source, error = self._source, ""
        if self._failures:
            source, failure = next(iter(self._failures.items()))
            error = f"{source}: {failure.text}"
        yield from directory_findings(self.view, self._own_key, source, error)

    def status(self) -> dict[str, Any]:
        """Return the `peers` section of the gateway status."""
        view, directory = self.view, self._directory
        listed = () if view.clusters is None else view.clusters.clusters
        age = self.confirmed_ago
        refused = {} if directory is None else directory.counters
        return {
            "mode": view.mode.value,
            "directory_hash": view.directory_hash,
            "affinity": view.affinity,
            "failover": view.failover,
            "source": self._source or None,
            "age_seconds": None if age is None else round(age, 3),
            "clusters": [
                {
                    "id": cluster.id,
                    "state": cluster.state.value,
                    "gateways": [gateway.url for gateway in cluster.gateways],
                }
                for cluster in listed
            ],
            "refused": {reason.value: count for reason, count in refused.items() if count},
            "errors": {name: failure.text for name, failure in self._failures.items()},
        }

    def families(self) -> Iterable[Family]:
        """Return the metrics of the directory."""
        modes = {mode.value: int(mode is self.view.mode) for mode in Mode}
        yield by_label(
            name="smartgw_directory_mode",
            help="Current mode of the cluster directory: 1 for the active mode, 0 for the others.",
            label="mode",
            values=modes,
            kind="gauge",
        )
        yield by_label(
            "smartgw_directory_mode_transitions_total",
            "Cluster directory mode changes, by new mode.",
            "mode",
            {mode.value: count for mode, count in self._mode_transitions.items()},
        )
        directory = self._directory
        refused = dict.fromkeys(REJECTION_REASONS, 0) if directory is None else directory.counters
        yield by_label(
            "smartgw_directory_errors_total",
            "Cluster directory fetches that did not return a valid cluster list.",
            "reason",
            {reason.value: count for reason, count in refused.items()},
        )
        changes = 0 if directory is None else directory.changes
        yield counter("smartgw_directory_changes_total", "Updates to the cluster list.", changes)
        clusters = 0 if self.view.clusters is None else len(self.view.clusters.voters)
        yield gauge("smartgw_clusters", "Clusters that are active or draining.", clusters)

    # ---- polling ----

    def _apply_settings(self, settings: PeersConfig) -> None:
        before, self._settings = self._settings, settings
        if _sources(settings) != _sources(before):
            self._failures.clear()
            if settings.file is not None:
                self._sources = (ListFile(settings.file),)
            else:
                ca = settings.tls_ca
                tls = None if ca is None else trusting(ca)
                self._sources = tuple(Validator(url, tls) for url in settings.validators)
        if not self._sources:
            self._directory = None
        elif self._directory is None:
            self._directory = Directory(self._own_id, settings.grace_period, self._saved.value)
        else:
            self._directory.configure(settings.grace_period)

    async def _run(self, tasks: Tasks) -> None:
        while True:
            with tasks.guard("cluster directory"):
                await self._poll()
            self._polled.set()
            if self._settings.file is not None:
                await next_tick(FILE_POLL_SECONDS)
                continue
            started_at = time.monotonic()
            await wait_at_most(self._wake, self._poll_interval())
            self._wake.clear()
            await asyncio.sleep(
                max(
                    0.0,
                    started_at + min(MIN_POLL_SECONDS, self._poll_interval()) - time.monotonic(),
                )
            )

    def _poll_interval(self) -> float:
        # Add jitter so that gateways started together do not poll in lockstep.
        return self._settings.poll_interval * random.uniform(0.9, 1.0)

    async def _poll(self) -> None:
        directory = self._directory
        if directory is None:
            return
        for source in self._sources:
            result = await source.read()
            if directory is not self._directory or source not in self._sources:
                return  # the settings changed during the read
            if not isinstance(result, SourceFailure) and directory.too_old(result.age):
                text = f"its list was last confirmed {result.age:g} s ago"
                result = SourceFailure(SourceFailureReason.STALE, text)
            if isinstance(result, SourceFailure):
                self._record_failure(directory, source, result)
                continue
            self._record_success(source)
            directory.activate(result.clusters, time.monotonic(), result.age)
            if directory.last_known is not None:
                self._saved.save(directory.last_known)
            break
        else:
            directory.failed(time.monotonic())
        self._publish_view()

    def _record_failure(self, directory: Directory, source: Source, failure: SourceFailure) -> None:
        if self._failures.get(source.name) is failure:
            return
        directory.record_rejection(failure.reason)
        self._failures[source.name] = failure
        text = f"cannot get the cluster list from {source.name}: {failure.text}"
        self._log(logging.WARNING, f"{source.name} {failure.reason}", text)

    def _record_success(self, source: Source) -> None:
        self._source = source.name
        if self._failures.pop(source.name, None) is not None:
            text = f"{source.name} is providing the cluster list again"
            self._log(logging.INFO, source.name, text)

    def _check_grace(self) -> None:
        """End the grace period on time, even if a slow read is in progress."""
        directory = self._directory
        if directory is not None and directory.due is not None:
            directory.tick(time.monotonic())
            self._publish_view()

    def _current(self) -> ClusterView:
        directory = self._directory
        return ClusterView(Mode.NONE, self._own_id) if directory is None else directory.view

    def _publish_view(self) -> None:
        """Publish the view if it has changed. If the callback fails, the next poll retries."""
        view = self._current()
        if view == self.view:
            return
        self._changed(view)
        if view.mode is not self.view.mode:
            self._mode_transitions[view.mode] += 1
        if view.directory_hash != self.view.directory_hash:
            count = 0 if view.clusters is None else len(view.clusters.voters)
            _log.info(
                "clusters: %d active or draining, hash %s, %s",
                count,
                view.directory_hash,
                view.mode.value,
            )
        self.view = view


def _sources(settings: PeersConfig) -> tuple[object, ...]:
    return settings.file, settings.validators, settings.tls_ca
