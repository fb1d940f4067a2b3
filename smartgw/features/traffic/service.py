"""Records this gateway's traffic, and keeps the history across restarts."""

import asyncio
import gzip
import logging
import time
import zlib
from collections import deque
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final

from smartgw.base import slices
from smartgw.base.os.saved_value import SavedValue
from smartgw.base.permissions import DEFAULT_TENANT
from smartgw.control.context import Context
from smartgw.features.tenants.former import Deletions
from smartgw.features.traffic.recorder import Recorder
from smartgw.state.config_state import ConfigState, StateDiff
from smartgw.telemetry.traffic_counts import TrafficCounts
from smartgw_hosts.tasks import Tasks

FILE_NAME: Final = "traffic.history"
SAVE_SECONDS: Final = 60.0
_SAVED_BYTES_PER_SECOND: Final = 64 << 10
"""A large history is saved less often, to stay below this average rate."""
_MAX_PENDING: Final = 120

_log = logging.getLogger(__name__)


class TrafficRecording:
    """Feeds the `recorder`, and saves it in `state.dir`.

    Only the serving process uses the file. In an upgrade, the old process saves it for the last
    time while it hands over. The new process holds its own counts back until it has loaded the
    file, so nothing is counted twice.
    """

    def __init__(self, context: Context, on_recorded: Callable[[TrafficCounts], None]) -> None:
        self.recorder = Recorder(context.heartbeat.name, self._tenant_of)
        self._context = context
        self._on_recorded = on_recorded
        self._path = context.settings.state.file(FILE_NAME)
        self._file = SavedValue(
            self._path, "the traffic history", default=b"", decode=bytes, encode=bytes
        )
        self._pending: deque[tuple[TrafficCounts, float]] = deque(maxlen=_MAX_PENDING)
        self._arrived = asyncio.Event()
        self._lock = asyncio.Lock()
        self._tasks = Tasks()
        self._deletions = Deletions(context)
        self._file_time = context.started_at
        """The Unix time up to which the loaded history reflects deletions."""
        self._is_loaded = False
        self._saved_at = time.monotonic()
        context.monitor.on_traffic.append(self._receive)

    def start(self) -> None:
        """Start recording in the background."""
        self._tasks.when(self._arrived, self._take_arrived, name="traffic history")

    async def stop(self) -> None:
        """Stop recording, and save the history for the next process."""
        async with self._lock:
            was_running = self._tasks.running("traffic history")
            await self._tasks.stop()
            if was_running and self._is_loaded and self._path is not None:
                await self._context.monitor.flush()
                self._record()
                await self._forget_deleted()
                await self._save(with_minute=True)
                await self._file.close(seconds=None)  # the next process is waiting for the file

    def apply(self, state: ConfigState, changed: StateDiff) -> None:
        """Note the deleted apps and tenants, whose traffic the next update drops."""
        self._deletions.apply(state, changed)

    def _receive(self, counts: TrafficCounts) -> None:
        self._pending.append((counts, time.time()))
        self._arrived.set()

    async def _take_arrived(self) -> None:
        if self._is_loaded or self._context.heartbeat.reporting:
            async with self._lock:
                await self._update()

    async def _update(self) -> None:
        if not self._is_loaded:
            self._is_loaded = True
            if self._path is not None:
                await self._load(self._path)
        self._record()
        await self._forget_deleted()
        interval = max(SAVE_SECONDS, self.recorder.history.size / _SAVED_BYTES_PER_SECOND)
        if self._path is not None and time.monotonic() >= self._saved_at + interval:
            await self._save(with_minute=False)

    def _record(self) -> None:
        while self._pending:
            counts, now = self._pending.popleft()
            self.recorder.add(counts, now)
            self._on_recorded(counts)

    async def _forget_deleted(self) -> None:
        deleted = await self._deletions.take(since=self._file_time)
        if deleted.apps or deleted.tenants:
            self._record()
            self.recorder.forget(deleted.apps, deleted.tenants)

    def _tenant_of(self, app_id: str) -> str:
        return self._context.apps.tenant_of(app_id) or DEFAULT_TENANT

    async def _load(self, path: Path) -> None:
        try:
            self._file_time = (await asyncio.to_thread(path.stat)).st_mtime
            await slices.run(self.recorder.restore(await asyncio.to_thread(_read_lines, path)))
        except FileNotFoundError:
            return
        except (OSError, EOFError, zlib.error, ValueError, LookupError, TypeError) as error:
            _log.warning("ignoring the traffic history in %s: %s", path, error)
            self.recorder.clear()

    async def _save(self, *, with_minute: bool) -> None:
        self._saved_at = time.monotonic()
        dumped = slices.sliced(self.recorder.dump(with_minute=with_minute))
        lines = [line.encode() async for line in dumped]
        self._file.save(await asyncio.to_thread(_compress, lines))


def _read_lines(path: Path) -> list[bytes]:
    """Read the file, whose gzip checksum reveals any damage."""
    return gzip.decompress(path.read_bytes()).splitlines()


def _compress(lines: Sequence[bytes]) -> bytes:
    # The timestamp makes each save rewrite the file, whose age says which deletions it reflects.
    return gzip.compress(b"\n".join(lines), compresslevel=1, mtime=time.time())
