"""Records discovery events to disk (contract 1.9).

A background thread does the writing, so the event loop never blocks. If the disk is too slow, the
recording restarts with a full snapshot so that it can always be replayed.
"""

import contextlib
import fcntl
import logging
import os
import threading
import time
from collections import deque
from pathlib import Path
from typing import Any, Final

from smartgw.state import predecessor
from smartgw_hosts.protocol.rate_limited_log import RateLimitedLogger
from smartgw_hosts.registry import event_log
from smartgw_hosts.registry.event_log import Input
from smartgw_hosts.registry.pool import Pool

FLUSH_INTERVAL: Final = 0.2
MAX_QUEUED_INPUTS: Final = 50_000
"""Maximum number of inputs waiting to be written. Each takes about one kilobyte."""
LINES_PER_BATCH: Final = 32
"""Number of lines to encode before releasing the GIL to the event loop."""
RETRY_DELAY: Final = 10.0
"""Seconds before a failed recording is restarted."""

_log = logging.getLogger(__name__)


class Recording:
    """Appends discovery events to `path`.

    The file and its rotated predecessor, `path`.1, together take at most `max_bytes` bytes.
    """

    def __init__(self, path: Path, max_bytes: int) -> None:
        self.path = path
        self.rotated_path = path.with_name(f"{path.name}.1")
        self.fault = ""
        self.counters = {"lines": 0, "lost": 0}
        self._max_file_bytes = max_bytes // 2
        self._log = RateLimitedLogger(60.0, _log)
        self._pool: Pool | None = None
        self._queue: deque[Input] = deque()
        self._snapshot_reason = "start"
        """The reason why a snapshot must precede the next input, or empty if none is needed."""
        self._snapshot_at = 0.0
        self._wake = threading.Event()
        self._stopping = False
        self._thread = threading.Thread(target=self._run, name="recording", daemon=True)
        # The remaining attributes are used only by the writer thread.
        self._descriptor: int | None = None
        self._size = 0
        self._checksum = ""
        self._rotation_requested = False

    def start(self, pool: Pool) -> None:
        """Start recording the inputs of `pool`."""
        self._pool = pool
        self._thread.start()

    def stop(self) -> None:
        """Flush the remaining lines, blocking for at most 5 seconds."""
        self._stopping = True
        self._wake.set()
        if self._thread.is_alive():
            self._thread.join(5.0)

    def record(self, entry: Input) -> None:
        """Record an input before the pool processes it. Never waits or raises."""
        if self._snapshot_reason:
            if self._pool is None or entry[1] < self._snapshot_at:
                self.counters["lost"] += 1
                return
            snapshot = event_log.begin_entry(
                self._pool, entry[1], time.time(), self._snapshot_reason
            )
            self._snapshot_reason = ""
            self._queue.append(snapshot)
        elif len(self._queue) >= MAX_QUEUED_INPUTS:
            self._queue.clear()
            self._snapshot_reason = "lost"
            self.counters["lost"] += MAX_QUEUED_INPUTS
            return
        self._queue.append(entry)

    def status(self) -> dict[str, Any]:
        """Return the recording's section of the status."""
        return {"file": str(self.path), "error": self.fault or None, **self.counters}

    # --- writer thread

    def _run(self) -> None:
        while True:
            self._wake.wait(FLUSH_INTERVAL)
            stopping = self._stopping
            taking_over = predecessor.holds_locks()
            try:
                self._write_out()
            except OSError as error:
                if taking_over and isinstance(error, BlockingIOError):
                    self._restart(FLUSH_INTERVAL)
                else:
                    self._handle_failure(error.strerror or str(error))
            except Exception as error:
                self._handle_failure(f"internal error: {type(error).__name__}")
                self._log(logging.ERROR, "internal", "recording: failed", error=error)
            if stopping:
                self._close()
                return

    def _write_out(self) -> None:
        lines: list[bytes] = []
        while self._queue:
            try:
                entry = self._queue.popleft()
            except IndexError:  # the event loop cleared the queue
                break
            if entry[0] == "begin":
                self._flush(lines)
                self._open_or_rotate(entry[-1])
            elif self._descriptor is None:
                self.counters["lost"] += 1
                continue
            line, self._checksum = event_log.encode(entry, self._checksum)
            if self._size + len(line) > self._max_file_bytes:
                self._flush(lines)
                self._handle_overflow(entry)
                continue
            self._size += len(line)
            lines.append(line)
            if len(lines) % LINES_PER_BATCH == 0:
                time.sleep(0)
        self._flush(lines)
        if self._size > self._max_file_bytes * 0.9 and not self._rotation_requested:
            # The event loop queues a snapshot before its next input, which rotates the file.
            self._rotation_requested = True
            self._snapshot_reason = "full"

    def _open_or_rotate(self, reason: str) -> None:
        """Open the file for a new snapshot, rotating it first if it is full."""
        self._rotation_requested = False
        if self._descriptor is None:
            self._open()
        if reason == "full" or self._size > self._max_file_bytes * 0.9 or self._has_other_format():
            self._close()
            os.replace(self.path, self.rotated_path)
            self._open()
        if self.fault:
            _log.info("recording: writing has resumed")
        self.fault = ""

    def _handle_overflow(self, entry: Input) -> None:
        if entry[0] == "begin" and self._size == 0:
            self._handle_failure(
                "the host snapshot does not fit; increase discovery.record_max_bytes"
            )
            return
        self.counters["lost"] += 1
        self._close()
        self._snapshot_reason = "full"

    def _open(self) -> None:
        flags = os.O_RDWR | os.O_CREAT | os.O_APPEND | os.O_CLOEXEC | os.O_NOFOLLOW
        self._descriptor = os.open(self.path, flags, 0o600)
        try:
            fcntl.flock(self._descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError as error:
            # During a handover, the old generation keeps writing until it exits.
            raise OSError(error.errno, "another process is writing to it") from None
        self._size = os.fstat(self._descriptor).st_size
        # Remove a partial last line left by a crash or a full disk before appending.
        end = self._size
        while end > 0:
            start = max(0, end - (64 << 10))
            found = os.pread(self._descriptor, end - start, start).rfind(b"\n")
            if found >= 0:
                end = start + found + 1
                break
            end = start
        if end < self._size:
            self._size = end
            os.ftruncate(self._descriptor, end)

    def _has_other_format(self) -> bool:
        assert self._descriptor is not None
        head = os.pread(self._descriptor, 200, 0)
        return head != b"" and event_log.recording_format(head) != event_log.FORMAT

    def _flush(self, lines: list[bytes]) -> None:
        data = memoryview(b"".join(lines))
        count = len(lines)
        lines.clear()
        while data:
            assert self._descriptor is not None
            data = data[os.write(self._descriptor, data) :]
        self.counters["lines"] += count

    def _handle_failure(self, reason: str) -> None:
        self.fault = f"{self.path} cannot be written ({reason})"
        self._log(
            logging.ERROR,
            reason,
            f"recording: {self.fault}; recording will restart when the file is writable",
        )
        self._restart(RETRY_DELAY)

    def _restart(self, delay: float) -> None:
        self._close()
        self._queue.clear()
        self._snapshot_at = time.monotonic() + delay
        self._snapshot_reason = "lost"

    def _close(self) -> None:
        if self._descriptor is not None:
            with contextlib.suppress(OSError):
                os.close(self._descriptor)
            self._descriptor = None
