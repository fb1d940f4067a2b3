"""Writes the audit log: one JSON line for each change.

The line is written before the response is sent. A write failure is counted and reported, but does
not undo the change. The log contains no secrets. The file is recreated after rotation.

Whatever collects a gateway's output rotates it by size, together with its other messages. So lines
that go there are also kept in `state.dir`, by age.
"""

import asyncio
import contextlib
import json
import logging
import os
import queue
import sys
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, Final

from smartgw.base.os.daily_log import DailyLog
from smartgw.base.wording import summarize_names
from smartgw.control.api.models import rfc3339
from smartgw.control.api.operations import ApiRequest
from smartgw.control.health.changes import ReportedChange
from smartgw.state.interface import ChangeOwners, RecordVersions
from smartgw_hosts.protocol.rate_limited_log import RateLimitedLogger

MAX_LINE: Final = 64 << 10
"""Maximum length in bytes. A longer line omits `before` and `after`."""
_KEPT_DAYS: Final = 400
_MAX_KEPT_BYTES: Final = 512 << 20
_SIGN_IN_ACTIONS: Final = frozenset(
    (
        "app.sign_in",
        "app.sign_in_failure",
        "app.deny",
        "session.create",
        "session.end",
        "session.deny",
    )
)
"""Visitors can cause any number of these, so they are kept apart and cannot displace changes."""
_STREAMS: Final = ("stderr", "stdout")
_MAX_WAITING: Final = 256
_TIMEOUT: Final = 2.0
"""Seconds that a request waits for its audit line to be written. If the disk is slower, the request
continues and the line is written later.
"""

type _Lines = Sequence[Mapping[str, Any]]
_log = logging.getLogger(__name__)


class Audit:
    """Writes to `sink`: "stderr", "stdout", "off" or a path. `written` and `lost` count lines.

    Args:
        folder: Where to keep the lines by age as well, if the sink is "stderr" or "stdout".
        on_change: Called for every change, even if the sink is "off".
    """

    def __init__(
        self,
        sink: str,
        gateway: str,
        cluster: str,
        *,
        folder: Path | None = None,
        on_change: Callable[[ReportedChange, RecordVersions], None] | None = None,
    ) -> None:
        self.written = 0
        self.lost = 0
        self._sink = sink
        self._kept = {
            name: DailyLog(folder / name, days=_KEPT_DAYS, max_bytes=_MAX_KEPT_BYTES)
            for name in ("changes", "sign-ins")
            if folder is not None and sink in _STREAMS
        }
        self._names = {"gateway": gateway, "cluster": cluster}
        self._on_change = on_change
        self._log = RateLimitedLogger(60.0, _log)
        self._waiting = 0
        self._lines: queue.SimpleQueue[tuple[_Lines, Callable[[str], None]] | None]
        self._lines = queue.SimpleQueue()
        # Use a dedicated daemon thread, so that a blocked sink cannot stall other work or shutdown.
        self._thread = threading.Thread(target=self._write, name="audit", daemon=True)
        self._running = False

    def close(self) -> None:
        """Stop the writer thread once it has written all queued lines."""
        if self._running:
            self._lines.put(None)

    async def record(
        self,
        call: ApiRequest,
        action: str,
        subject: Mapping[str, str],
        before: Any,
        after: Any,
        *,
        owners: ChangeOwners | None = None,
    ) -> None:
        """Write an audit line for an action, such as "app.replace", on `subject`.

        `before` and `after` are JSON values. I/O errors are logged instead of raised. `owners`
        defaults to the owners of the records that the call has written.
        """
        changed = " ".join(dict.fromkeys(subject.values())) or self._names["gateway"]
        line = self._report_change(call, action, changed, before, after, owners)
        await self._wait({**line, **subject, "before": before, "after": after})

    async def record_all(
        self, call: ApiRequest, action: str, records: Sequence[Mapping[str, Any]]
    ) -> None:
        """Write one audit line for each changed record. Each line has `record`, `before` and
        `after`.
        """
        before = {entry["record"]: entry["before"] for entry in records}
        after = {entry["record"]: entry["after"] for entry in records}
        line = self._report_change(call, action, summarize_names(before), before, after)
        await self._wait(*({**line, **entry, "action": action} for entry in records))

    def event(self, action: str, fields: Mapping[str, Any]) -> None:
        """Write an audit line for the outcome of a change, without waiting for the disk."""
        self._queue({"time": rfc3339(time.time()), **self._names, "action": action, **fields})

    def _report_change(
        self,
        call: ApiRequest,
        action: str,
        changed: str,
        before: Any,
        after: Any,
        owners: ChangeOwners | None = None,
    ) -> dict[str, Any]:
        """Report a change to `on_change`, and return the fields that all its audit lines share."""
        caller = call.service
        now, author = time.time(), call.intent.author
        author_fields: dict[str, Any] = {}
        records: RecordVersions = {}
        if author is not None:
            author_fields = {"generation": author.generation, "note": author.note}
            records = author.records
            author.records = {}
        author_fields = {name: value for name, value in author_fields.items() if value}
        if self._on_change is not None:
            change = ReportedChange(
                gateway=self._names["gateway"],
                cluster=self._names["cluster"],
                time=now,
                request_id=call.request_id[:256],
                author=caller.subject,
                action=action,
                subject=changed[:1000],
                before=before,
                after=after,
                rollout="" if author is None else author.rollout,
                undoes=None if author is None else author.undoes or None,
                **author_fields,
            )
            if owners is None:
                owners = ChangeOwners() if author is None else author.owners
            self._on_change(change.with_owners(owners, caller.permissions), records)
        return {
            "time": rfc3339(now),
            **self._names,
            "issuer": caller.issuer,
            "subject": caller.subject,
            "request_id": call.request_id,
            "action": action,
            **author_fields,
        }

    async def _wait(self, *lines: Mapping[str, Any]) -> None:
        if (written := self._queue(*lines)) is not None:
            await asyncio.wait((written,), timeout=_TIMEOUT)

    def _queue(self, *lines: Mapping[str, Any]) -> asyncio.Future[None] | None:
        """Queue lines. Return a future that completes once they are written, or None if dropped."""
        if self._sink == "off":
            return None
        if self._waiting >= _MAX_WAITING:
            self._record_result(f"{self._sink}: the write queue is full", len(lines))
            return None
        if not self._running:
            self._running = True
            self._thread.start()
        loop = asyncio.get_running_loop()
        written: asyncio.Future[None] = loop.create_future()

        def done(failure: str) -> None:
            self._waiting -= 1
            self._record_result(failure, len(lines))
            if not written.done():
                written.set_result(None)

        self._waiting += 1

        def notify(failure: str) -> None:
            loop.call_soon_threadsafe(done, failure)

        self._lines.put((lines, notify))
        return written

    def _record_result(self, failure: str, count: int) -> None:
        if failure:
            self.lost += count
            self._log(
                logging.ERROR,
                "audit",
                f"cannot write to the audit log, so an entry was lost: {failure}",
            )
        else:
            self.written += count

    def _write(self) -> None:
        while (item := self._lines.get()) is not None:
            lines, done = item
            failure = ""
            for fields in lines:
                failure = self._write_line(fields) or failure
            # The event loop may have been closed in the meantime.
            with contextlib.suppress(RuntimeError):
                done(failure)

    def _write_line(self, fields: Mapping[str, Any]) -> str:
        """Try each destination, and return the last failure, if any."""
        try:
            data = _line(fields)
        except ValueError as error:
            return str(error)
        kept = self._kept.get("sign-ins" if fields["action"] in _SIGN_IN_ACTIONS else "changes")
        failure = ""
        try:
            _append(self._sink, data)
        except (OSError, ValueError) as error:
            failure = f"{self._sink}: {getattr(error, 'strerror', None) or error}"
        if kept is not None:
            try:
                _append(str(kept.reserve(len(data), datetime.now(UTC).date())), data)
            except OSError as error:
                failure = f"{kept.folder}: {error.strerror}"
        return failure


def _line(fields: Mapping[str, Any]) -> bytes:
    data = json.dumps(fields, separators=(",", ":")).encode() + b"\n"
    if len(data) <= MAX_LINE or "truncated" in fields:
        return data
    return _line({**fields, "before": None, "after": None, "truncated": True})


def _append(sink: str, data: bytes) -> None:
    """Append data in a single write, so that lines from several processes never interleave."""
    if sink in _STREAMS:
        stream = sys.__stderr__ if sink == "stderr" else sys.__stdout__
        _write_fully(2 if stream is None else stream.fileno(), data)
        return
    # Reopen the file for each write to support log rotation. Changes are rare, so this is cheap.
    flags = os.O_WRONLY | os.O_APPEND | os.O_CREAT | os.O_CLOEXEC | os.O_NONBLOCK
    descriptor = os.open(sink, flags, 0o640)
    try:
        _write_fully(descriptor, data)
    finally:
        os.close(descriptor)


def _write_fully(descriptor: int, data: bytes) -> None:
    if os.write(descriptor, data) != len(data):
        raise OSError(0, "incomplete write")
