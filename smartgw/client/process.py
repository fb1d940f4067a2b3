"""Logging and signal handling for `serve` and `host`."""

import asyncio
import json
import logging
import os
import sys
import time
from concurrent import futures
from functools import partial
from typing import Any, TextIO

from smartgw.base.os import disk
from smartgw.client.output import width, wrap_line
from smartgw_hosts.protocol.rate_limited_log import RateLimitedLogger
from smartgw_hosts.system import on_shutdown_signal

_MAX_QUEUED_RECORDS = 4_096
_WRITE_SECONDS = 0.01
"""How long to wait for a log record to be written, so that it survives a crash right afterward."""


class _JsonFormatter(logging.Formatter):
    """Formats each log record as a JSON object."""

    def format(self, record: logging.LogRecord) -> str:
        fields = {
            "time": time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(record.created)),
            "level": record.levelname.lower(),
            "logger": record.name,
            "message": record.getMessage(),
        }
        if record.exc_info:
            fields["exception"] = self.formatException(record.exc_info)
        return json.dumps(fields)


class _TextFormatter(logging.Formatter):
    """Formats log records as text, prefixing every line with the time and level.

    A record's optional `copy` attribute holds the end of its message, which is printed without the
    prefix so that it can be copied.
    """

    def formatMessage(self, record: logging.LogRecord) -> str:
        full_message, lines = record.message, []
        copyable = getattr(record, "copy", "")
        for record.message in full_message.removesuffix(copyable).splitlines() or [""]:
            lines += wrap_line(super().formatMessage(record).rstrip(), width(sys.stderr))
        record.message = full_message
        return "\n".join([*lines, copyable] if copyable else lines)


class _StderrHandler(logging.StreamHandler[TextIO]):
    """Drops the records that cannot be written, for example because the disk is full."""

    def handleError(self, record: logging.LogRecord) -> None:
        # The default prints a traceback to the same stream, which leaves fragments in the log.
        if not isinstance(sys.exception(), OSError):
            super().handleError(record)


class _BackgroundHandler(logging.Handler):
    """Writes to stderr in a thread. Drops the records that cannot be written or queued."""

    def __init__(self) -> None:
        super().__init__()
        self._writer = disk.WriterThread("log")
        self._last_write: futures.Future[None] | None = None

    def emit(self, record: logging.LogRecord) -> None:
        if self._writer.queued >= _MAX_QUEUED_RECORDS:
            return
        try:
            line = f"{self.format(record)}\n".encode(errors="backslashreplace")
            self._last_write = self._writer.submit(partial(_write_to_stderr, line))
            self._writer.wait(_WRITE_SECONDS)
        except Exception:
            self.handleError(record)

    def flush(self) -> None:
        if self._last_write is not None:
            futures.wait([self._last_write], disk.STALL_SECONDS)


def _write_to_stderr(data: bytes) -> None:
    # A stalled write to `sys.stderr` would hold a lock that the interpreter needs to exit.
    while data:
        data = data[os.write(sys.stderr.fileno(), data) :]


def log_to_stderr(level: str, *, as_json: bool, background: bool = False) -> None:
    """Send log records at or above `level` to stderr, as text or JSON.

    With `background`, a stalled disk or a full pipe does not stop the process.
    """
    time_format = "%H:%M:%S" if sys.stderr.isatty() else None
    handler = _BackgroundHandler() if background else _StderrHandler(sys.stderr)
    handler.setFormatter(
        _JsonFormatter()
        if as_json
        else _TextFormatter("%(asctime)s %(levelname)s %(message)s", time_format)
    )
    logging.basicConfig(level=level.upper(), handlers=[handler])


def rate_limit_loop_errors(logger: logging.Logger) -> None:
    """Log each type of event loop callback exception at most once every 30 seconds.

    A single client or a memory shortage can cause thousands of exceptions per second.
    """
    log_limited = RateLimitedLogger(30.0, logger)

    def handle_exception(loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
        error = context.get("exception")
        # When memory is low, even the message may be missing.
        text = str(context.get("message", "a callback failed"))
        log_limited(logging.ERROR, f"loop {type(error).__name__}", text, error=error)

    asyncio.get_running_loop().set_exception_handler(handle_exception)


def cancel_on_signal() -> None:
    """Cancel the current task on SIGTERM or Ctrl-C."""
    task = asyncio.current_task()
    assert task is not None
    on_shutdown_signal(lambda number: task.cancel())
