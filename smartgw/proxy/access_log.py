"""Writes the access log in batches.

Traffic never waits for the log. If the disk is full or slow, lines are dropped and counted. Lines
are formatted on the event loop in small slices, because formatting in a thread would hold the GIL
for up to 5 ms. Only the writes, which release the GIL, happen in a thread.
"""

import asyncio
import os
import queue
import select
import stat
import sys
import threading
import time
from collections import deque
from collections.abc import Callable

from smartgw.proxy.log_line import TARGET, Entry, Formatter, RequestSampler, count, count_usage
from smartgw.telemetry.traffic_counts import TrafficCounts, VariantKey

FLUSH_INTERVAL = 0.1
# Limits per slice (lines, and bytes of request targets), so that formatting one slice blocks the
# event loop for well under a millisecond.
SLICE_LINES = 256
SLICE_BYTES = 65_536
MAX_ENTRIES = 32_768
MAX_PENDING_BYTES = 4 << 20


class _Writer(threading.Thread):
    """A thread that writes batches of log lines to one file descriptor.

    Lines that cannot be written are dropped without raising. If `path` is None, the thread writes
    to standard output. A deleted or renamed file is reopened.
    """

    def __init__(self, path: str | None) -> None:
        super().__init__(name="accesslog", daemon=True)
        self._path = path
        self._queue: queue.SimpleQueue[tuple[bytes, int] | None] = queue.SimpleQueue()
        self._fd = -1
        self._partial_line = False
        self._reopen = False
        self._is_pipe = False
        # Each counter is updated by a single thread, so reading needs no lock.
        self.queued_bytes = 0
        self.done_bytes = 0
        self.written = 0
        self.dropped = 0

    def open(self) -> None:
        """Open the sink. Raises OSError if that fails."""
        if self._path is None:
            self._fd = sys.__stdout__.fileno() if sys.__stdout__ is not None else 1
        else:
            # Without O_NONBLOCK, opening a FIFO that has no reader would block.
            flags = os.O_WRONLY | os.O_APPEND | os.O_CREAT | os.O_CLOEXEC | os.O_NONBLOCK
            self._fd = os.open(self._path, flags, 0o640)
        self._is_pipe = stat.S_ISFIFO(os.fstat(self._fd).st_mode)

    def put(self, data: bytes, lines: int) -> None:
        self.queued_bytes += len(data)
        self._queue.put((data, lines))

    def reopen(self) -> None:
        self._reopen = True

    def finish(self) -> None:
        self._queue.put(None)

    def run(self) -> None:
        while (item := self._queue.get()) is not None:
            data, lines = item
            written = self._write(data)
            done = lines if written == len(data) else data.count(b"\n", 0, written)
            self.written += done
            self.dropped += lines - done
            self.done_bytes += len(data)
        self._close()

    def _write(self, data: bytes) -> int:
        """Write `data`, and return the number of bytes written."""
        try:
            self._reopen_if_rotated()
        except OSError:
            return 0
        # If the previous write ended mid-line, start this batch on a new line.
        prefix_length = 1 if self._partial_line else 0
        data = b"\n" + data if prefix_length else data
        view = memoryview(data)
        done = 0
        try:
            while done < len(view):
                try:
                    done += os.write(self._fd, view[done : self._chunk_end(data, done)])
                except BlockingIOError:
                    self._wait_until_writable()
        except OSError, ValueError:
            pass
        written = max(0, done - prefix_length)
        if done:
            self._partial_line = written > 0 and data[done - 1] != 0x0A
        return written

    def _wait_until_writable(self) -> None:
        # Use poll() because select() only supports file descriptors below 1,024.
        poller = select.poll()
        poller.register(self._fd, select.POLLOUT)
        poller.poll()

    def _chunk_end(self, data: bytes, start: int) -> int:
        """Return the end offset of the next chunk to write.

        Workers may share a pipe, and pipe writes are atomic only up to PIPE_BUF bytes (pipe(7)).
        """
        end = data.rfind(b"\n", start, start + select.PIPE_BUF) + 1 if self._is_pipe else 0
        return end or len(data)

    def _reopen_if_rotated(self) -> None:
        if self._path is None:
            return
        if self._fd >= 0 and not self._reopen and self._is_current():
            return
        self._reopen = False
        self._close()
        self.open()
        self._partial_line = False

    def _is_current(self) -> bool:
        try:
            path_stat = os.stat(self._path or "")
        except OSError:
            return False
        fd_stat = os.fstat(self._fd)
        return os.path.samestat(path_stat, fd_stat) or not stat.S_ISREG(fd_stat.st_mode)

    def _close(self) -> None:
        if self._path is not None and self._fd >= 0:
            fd, self._fd = self._fd, -1
            os.close(fd)


class AccessLog:
    """Collects log entries on the hot path and writes them in the background.

    `append(entry)` is as cheap as `deque.append`. `sink` is "stdout" (or "-"), "off", or a file
    path. `written` and `dropped` count lines. Even when logging is off, requests are counted by app
    and host, and recent requests are recorded.
    """

    append: Callable[[Entry], None]
    """Look it up for each call, because it is replaced while there is nothing to flush."""

    def __init__(
        self,
        sink: str,
        *,
        max_entries: int = MAX_ENTRIES,
        max_pending_bytes: int = MAX_PENDING_BYTES,
    ) -> None:
        self._entries: deque[Entry] = deque()
        self._traffic = TrafficCounts()
        self._sampler = RequestSampler()
        self.append = self._entries.append
        self._formatter = Formatter()
        self._max_entries = max_entries
        self._max_pending = max_pending_bytes
        self._dropped = 0
        self._timer: asyncio.TimerHandle | None = None
        self._writer: _Writer | None = None
        if sink != "off":
            self._writer = _Writer(None if sink in ("stdout", "-") else sink)

    @property
    def written(self) -> int:
        return self._writer.written if self._writer else 0

    @property
    def dropped(self) -> int:
        return self._dropped + self._writer.dropped if self._writer else 0

    def start(self) -> None:
        """Start periodic flushing. Raises OSError if the file cannot be opened."""
        if self._writer is not None:
            self._writer.open()
            self._writer.start()
        self._schedule(asyncio.get_running_loop(), FLUSH_INTERVAL)

    def reopen(self) -> None:
        """Open the file again before the next batch, for log rotation on SIGHUP."""
        if self._writer is not None:
            self._writer.reopen()

    async def stop(self, timeout: float = 1.0) -> None:
        """Flush the remaining lines, waiting at most `timeout` seconds for the writer."""
        if self._timer is None:
            return
        self._timer.cancel()
        self._timer = None
        while self._entries:
            self._flush_slice()
        if self._writer is not None:
            self._writer.finish()
            await asyncio.to_thread(self._writer.join, timeout)

    def count_variant(self, key: VariantKey, failed: bool) -> None:
        """Count a request for an app that is in a rollout."""
        self._traffic.count_variant(key, 1, int(failed))

    def take_traffic(self) -> TrafficCounts:
        """Return the counts since the last call."""
        counts, self._traffic = self._traffic, TrafficCounts()
        sampler, self._sampler = self._sampler, RequestSampler()
        counts.recent_requests.add(sampler.summaries())
        return counts

    def _schedule(self, loop: asyncio.AbstractEventLoop, delay: float) -> None:
        self._timer = loop.call_later(delay, self._tick, loop)

    def _tick(self, loop: asyncio.AbstractEventLoop) -> None:
        if not self._entries:
            self.append = self._append_and_resume
            return
        # Drain a long queue over several loop iterations so that other work can run.
        full = self._flush_slice()
        self._schedule(loop, 0.0 if full and self._entries else FLUSH_INTERVAL)

    def _append_and_resume(self, entry: Entry) -> None:
        self._entries.append(entry)
        if self._timer is not None:  # not stopped
            self._schedule(asyncio.get_running_loop(), FLUSH_INTERVAL)
        self.append = self._entries.append

    def _flush_slice(self) -> bool:
        """Count and write the next slice of lines. Return whether the slice was full."""
        entries = self._entries
        while len(entries) > self._max_entries:
            count_usage(entries.popleft(), self._traffic)
            self._dropped += 1
        batch: list[Entry] = []
        size = 0
        while entries and len(batch) < SLICE_LINES and size < SLICE_BYTES:
            entry = entries.popleft()
            batch.append(entry)
            size += len(entry[TARGET])
        full = len(batch) == SLICE_LINES or size >= SLICE_BYTES
        count(batch, self._traffic, self._sampler)
        if self._writer is None:
            return full
        if self._writer.queued_bytes - self._writer.done_bytes > self._max_pending:
            self._dropped += len(batch)
            return full
        data, failed = self._formatter.lines(batch, time.time() - time.monotonic())
        self._dropped += failed
        self._writer.put(data, len(batch) - failed)
        return full
