"""Logging, signal handling and process limits for `serve` and `host`."""

import asyncio
import json
import logging
import resource
import signal
import sys
import time
from collections.abc import Callable
from typing import Any

from smartgw.cli.output import folded, width
from smartgw_hosts.protocol.rate_limited_log import RateLimitedLogger


class _JsonLines(logging.Formatter):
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


class _Lines(logging.Formatter):
    """Formats log records as text, prefixing every line with the time and level.

    A record's optional `copy` attribute holds the end of its message, which is printed without the
    prefix so that it can be copied.
    """

    def formatMessage(self, record: logging.LogRecord) -> str:
        whole, lines = record.message, []
        copied = getattr(record, "copy", "")
        for record.message in whole.removesuffix(copied).splitlines() or [""]:
            lines += self.wrap(super().formatMessage(record).rstrip())
        record.message = whole
        return "\n".join([*lines, copied] if copied else lines)

    def wrap(self, line: str) -> list[str]:
        return [line]


class _WrappedLines(_Lines):
    """Formats log records for a terminal, omitting the date and wrapping long lines."""

    default_time_format, default_msec_format = "%H:%M:%S", None

    def wrap(self, line: str) -> list[str]:
        return folded(line, width(sys.stderr))


def log_to_stderr(level: str, *, as_json: bool) -> None:
    """Send log records at or above `level` to stderr, as text or JSON."""
    lines = _WrappedLines if sys.stderr.isatty() else _Lines
    handler = logging.StreamHandler(sys.stderr)
    handler.setFormatter(
        _JsonLines() if as_json else lines("%(asctime)s %(levelname)s %(message)s")
    )
    logging.basicConfig(level=level.upper(), handlers=[handler])


def quiet_loop(logger: logging.Logger) -> None:
    """Log each type of event loop callback exception at most once every 30 seconds.

    A single client or a memory shortage can cause thousands of exceptions per second.
    """
    say = RateLimitedLogger(30.0, logger)

    def told(loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
        error = context.get("exception")
        # When memory is low, even the message may be missing.
        text = str(context.get("message", "a callback failed"))
        say(logging.ERROR, f"loop {type(error).__name__}", text, error=error)

    asyncio.get_running_loop().set_exception_handler(told)


def open_many_files() -> None:
    """Raise the open file limit to the hard limit, because every connection needs descriptors."""
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))


def cancel_on_signal() -> None:
    """Cancel the current task on SIGTERM or Ctrl-C."""
    task = asyncio.current_task()
    assert task is not None
    on_end(lambda number: task.cancel())


def on_end(end: Callable[[int], object]) -> None:
    """Call `callback` on the first SIGTERM or SIGINT. A second signal exits immediately."""
    loop = asyncio.get_running_loop()
    signals = (signal.SIGTERM, signal.SIGINT)

    def first(number: int) -> None:
        for each in signals:
            loop.remove_signal_handler(each)
            signal.signal(each, signal.SIG_DFL)
        end(number)

    for number in signals:
        loop.add_signal_handler(number, first, number)
