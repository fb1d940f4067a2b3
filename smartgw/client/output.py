"""Formats output, and escapes control characters.

On a terminal, prose is wrapped and table rows are shortened to fit. A pipe or file gets neither.
"""

import argparse
import json
import os
import re
import sys
import textwrap
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Any, TextIO

from smartgw.base.redaction import hide_secrets
from smartgw.client.errors import CommandError

WIDTH = 80
"""The width of help texts, and of a terminal that does not report its size."""
_COLUMN_GAP = "  "
_MIN_CELL_WIDTH = 24
"""Cells are not shortened below this width, which fits generated IDs and timestamps."""
_COMMAND = re.compile(
    r"(?:(?<=`)|(?<=: )|(?<=  ))(?:smartgw|sudo|systemctl|journalctl|kubectl|docker|kill) "
    r".*?(?=`|[.,;:] |$)"
)
"""A command in backticks, after a colon or after indentation, up to the end of its clause."""
_NO_BREAK = "\0"
"""A placeholder for a non-breaking space. `sanitize` removes it from all input."""


def width(file: TextIO | None = None) -> int:
    """Return the line width for a stream (stdout by default). Only a terminal has a limit."""
    try:
        return os.get_terminal_size((file or sys.stdout).fileno()).columns or WIDTH
    except OSError, ValueError:
        return sys.maxsize


def sanitize(text: str) -> str:
    """Replace control characters, because some of the text comes from untrusted hosts."""
    return "".join(char if char.isprintable() else "?" for char in text)


def print_lines(lines: Iterable[str]) -> None:
    """Print lines to stdout."""
    report(lines, sys.stdout)


def redraw(lines: Iterable[str], reserved_lines: int) -> None:
    """Clear the terminal and print as many lines as fit, leaving `reserved_lines` free."""
    max_lines = os.get_terminal_size(sys.stdout.fileno()).lines - reserved_lines - 1
    wrapped = [part for line in lines for part in wrap_line(sanitize(line), width())]
    if len(wrapped) > max_lines:
        wrapped[max_lines - 1 :] = [
            f"... and {len(wrapped) - max_lines + 1} more lines; run without --watch"
        ]
    print("\x1b[2J\x1b[H" + "\n".join(wrapped))


def print_result(
    args: argparse.Namespace, value: object, text: str | Iterable[str], *, failed: object = False
) -> int:
    """Print the result of a command and return its exit code.

    Args:
        args: The parsed command line.
        value: The result to print with `--json`.
        text: The result to print otherwise. Lines are escaped and wrapped, but a single string is
            printed as is.
        failed: If true, the exit code is 1.
    """
    if args.json:
        print(json.dumps(value))
    elif isinstance(text, str):
        print(text)
    else:
        print_lines(text)
    return 1 if failed else 0


def print_secret(
    args: argparse.Namespace,
    value: object,
    secret: str,
    notes: Iterable[str],
    *,
    if_lost: str = "Delete or revoke what this command has created, and then repeat it",
) -> int:
    """Like `print_result`, but the notes go to stderr, so that the secret can be redirected.

    Raises:
        CommandError: The secret cannot be written. The message ends with `if_lost`.
    """
    try:
        print(json.dumps(value) if args.json else secret, flush=True)
    except OSError as error:
        raise CommandError(
            f"the change was made, but the new secret could not be printed ({error.strerror}) "
            f"and cannot be recovered. {if_lost}"
        ) from None
    report(() if args.json else notes, sys.stderr)
    return 0


def print_error(program: str, text: str) -> None:
    """Print an error message to stderr, without the secrets that it may quote."""
    with suppress(OSError):  # a warning that cannot be logged must not stop a gateway
        report(f"{program}: {hide_secrets(text)}".splitlines(), sys.stderr)


def report(lines: Iterable[str], file: TextIO) -> None:
    """Print lines to a stream, wrapping them if it is a terminal."""
    columns = width(file)
    for line in lines:
        print("\n".join(wrap_line(sanitize(line), columns)), file=file)


def wrap_line(line: str, columns: int, indent: int = 0) -> list[str]:
    """Wrap a line to `columns`. Commands and long words are not split, so that they can be copied.

    Continuation lines are indented by `indent`, or else by four more spaces than the line.
    """
    if len(line) <= columns:
        return [line]
    lines = textwrap.wrap(
        _COMMAND.sub(lambda match: match[0].replace(" ", _NO_BREAK), line),
        columns,
        subsequent_indent=" " * (indent or len(line) - len(line.lstrip()) + 4),
        break_on_hyphens=False,
        break_long_words=False,
    )
    return [part.replace(_NO_BREAK, " ") for part in lines]


def with_label(label: str, text: str) -> list[str]:
    """Return `text` wrapped and aligned to the right of a label."""
    return wrap_line((label + sanitize(text)).rstrip(), width(), len(label))


def table(rows: Sequence[Sequence[str]], columns: int | None = None) -> Iterator[str]:
    """Yield one line for each row.

    If the table is wider than `columns` (by default, the width of stdout), its widest cells are
    shortened first, and then the end of each row.
    """
    columns = columns or width()
    cells = [[sanitize(str(cell)) for cell in row] for row in rows]
    widths = [min(columns, max(map(len, column))) for column in zip(*cells, strict=True)]
    available = columns - len(_COLUMN_GAP) * (len(widths) - 1)
    while sum(widths) > available and max(widths) > _MIN_CELL_WIDTH:
        widths[widths.index(max(widths))] -= 1
    for row in cells:
        padded = (_shorten(cell, size).ljust(size) for cell, size in zip(row, widths, strict=True))
        yield _shorten(_COLUMN_GAP.join(padded).rstrip(), columns)


def _shorten(text: str, length: int) -> str:
    return text if len(text) <= length else f"{text[: length - 3]}..."


def listing(headings: Sequence[str], rows: Sequence[Sequence[str]], empty: str) -> Iterator[str]:
    """Yield a table, or the message `empty` if there are no rows."""
    yield from table([headings, *rows]) if rows else [empty]


def duration(seconds: float) -> str:
    """Return a duration with at most two units: "3 s", "2 m 5 s", "4 h 12 m", "3 d 1 h"."""
    total = int(seconds)
    for size, unit, minor_size, minor_unit in ((86400, "d", 3600, "h"), (3600, "h", 60, "m")):
        if total >= size:
            return f"{total // size} {unit} {total % size // minor_size} {minor_unit}"
    return f"{total // 60} m {total % 60} s" if total >= 60 else f"{total} s"


def cell_text(value: object) -> str:
    """Format a JSON value for a person. An empty value is shown as "-"."""
    if isinstance(value, bool):
        return "yes" if value else "no"
    if isinstance(value, dict):
        value = list(_assignments(value))
    if isinstance(value, list):
        value = ", ".join(map(str, value))
    return "-" if value in (None, "") else str(value)


def _assignments(record: Mapping[str, Any], prefix: str = "") -> Iterator[str]:
    for name, value in record.items():
        if isinstance(value, dict):
            yield from _assignments(value, f"{prefix}{name}.")
        elif value is not None:
            yield f"{prefix}{name}={value}"


def field_lines(record: Mapping[str, Any], name_width: int = 0) -> Iterator[str]:
    """Yield each field of a JSON object as its name, padded to `name_width`, and its value."""
    name_width = name_width or max(map(len, record), default=0) + 1
    for name, value in record.items():
        yield from with_label(f"{name:<{name_width}} ", cell_text(value))
