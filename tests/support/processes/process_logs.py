"""Reads the logs of test processes, and finds tracebacks for the plugin in `tracebacks.py`."""

import contextlib
import json
import re
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

HEADER = "Traceback (most recent call last):"

_SINGLE = rf"{re.escape(HEADER)}\n(?:[ \t].*\n)*(?:.*\n)?"
_CHAINED = r"\n(?:During handling of|The above exception was).*\n\n"
_TRACEBACK = re.compile(rf"(?:^.*\n)?^.*?{_SINGLE}(?:{_CHAINED}{_SINGLE})*", re.MULTILINE)
"""A traceback with its chained exceptions and the preceding line, which is the log message."""

_lock = threading.Lock()
_open_logs: set[ProcessLog] = set()
_found: list[str] = []
_enabled = False


def read_json_log(path: Path) -> list[dict[str, Any]]:
    """Return the complete entries of a JSON Lines log that a process may still be writing.

    Linux extends a file one page at a time, so a reader can see part of a single `write`.
    """
    *complete, _partial = path.read_bytes().split(b"\n")
    return [json.loads(line) for line in complete]


def find_tracebacks(text: str) -> Iterator[str]:
    """Yield the tracebacks in a plain-text or JSON log."""
    if HEADER not in text:
        return
    plain = []
    for line in text.splitlines():
        if line.startswith("{") and HEADER in line:
            with contextlib.suppress(ValueError, KeyError):
                record = json.loads(line)
                line = f"{record['message']}\n{record['exception']}"
        plain.append(line + "\n")
    yield from _TRACEBACK.findall("".join(plain))


class ProcessLog:
    """Log files that are checked for tracebacks until `close`. Inactive outside end-to-end tests.

    Args:
        name: Identifies the process in a failure message.
        folder: The folder of the log files, which need not exist yet.
        pattern: A glob pattern that matches the log files in `folder`.
    """

    def __init__(self, name: str, folder: Path, pattern: str) -> None:
        self._name = name
        self._folder = folder
        self._pattern = pattern
        self._offsets: dict[Path, int] = {}
        if _enabled:
            with _lock:
                _open_logs.add(self)

    def close(self) -> None:
        """Check the rest of the log. Call this before the files are removed."""
        with _lock:
            if self in _open_logs:
                _open_logs.remove(self)
                self._read(final=True)

    def _read(self, *, final: bool) -> None:
        with contextlib.suppress(FileNotFoundError):  # A process removed its own folder.
            for path in self._folder.glob(self._pattern):
                self._read_file(path, final=final)

    def _read_file(self, path: Path, *, final: bool) -> None:
        offset = self._offsets.get(path, 0)
        if path.stat().st_size < offset:
            offset = 0  # A restarted process truncated the file.
        with path.open("rb") as file:
            file.seek(offset)
            data = file.read()
        if not final:
            data = data[: data.rfind(b"\n") + 1]
        tracebacks = list(find_tracebacks(data.decode(errors="replace")))
        if tracebacks and not final:
            last_line = tracebacks[-1].splitlines()[-1]
            if last_line.startswith(" ") or last_line.endswith(HEADER):
                return  # The process is still writing this traceback.
        self._offsets[path] = offset + len(data)
        _found.extend(f"{self._name} ({path}):\n{traceback}" for traceback in tracebacks)


def enable(enabled: bool) -> None:
    """Set whether the logs that are created from now on are checked."""
    global _enabled
    _enabled = enabled


def take_tracebacks() -> list[str]:
    """Return the tracebacks logged since the last call, each with the name of its log."""
    with _lock:
        for log in _open_logs:
            log._read(final=False)
        found = _found.copy()
        _found.clear()
    return found
