"""Reads and writes files given on the command line, reporting failures as CommandError."""

import os
import sys
from pathlib import Path
from typing import Any, Final

from smartgw.base.documents import load_toml
from smartgw.client.errors import CommandError, explain_file_error
from smartgw_hosts.protocol.strict_json import parse_object
from smartgw_hosts.text import MAX_BYTES, read_text

MAX_DOCUMENT_BYTES: Final = 32 << 20
YAML_SUFFIXES: Final = (".yaml", ".yml")
NOT_YAML: Final = "YAML is not supported; write the file in TOML or JSON"


def read_file(name: str | Path, max_bytes: int = MAX_BYTES, *, one_line: bool = False) -> str:
    """Return the text of a file, or of standard input for `-`. Raises CommandError."""
    is_stdin = name == "-"
    try:
        return read_text(sys.stdin.buffer if is_stdin else Path(name), max_bytes, one_line=one_line)
    except (OSError, ValueError) as error:
        reason = getattr(error, "strerror", None) or error
        raise CommandError(f"{'standard input' if is_stdin else name}: {reason}") from None


def write_file(path: Path, content: bytes) -> None:
    """Write a file, which keeps its old content if the disk is full. Raises CommandError.

    It is written in place, because a rename would lose its owner, its links or its mount. On a
    copy-on-write file system, even that needs space.
    """
    damage = ""
    try:
        if path.is_file():
            _grow(path, len(content))
            with path.open("r+b") as file:
                damage = ". The file may be partly overwritten"
                file.write(content)
                file.truncate()
        else:
            path.write_bytes(content)
    except OSError as error:
        raise CommandError(explain_file_error(error, path) + damage) from None


def _grow(path: Path, size: int) -> None:
    """Claim the space for `size` bytes, or else leave the file as it was."""
    old_size = path.stat().st_size
    try:
        with path.open("ab") as file:
            file.write(bytes(max(0, size - old_size)))
    except OSError:
        os.truncate(path, old_size)
        raise


def is_toml(name: str, text: str) -> bool:
    """Return whether a file is TOML instead of JSON, by its extension or else by its content."""
    if (suffix := Path(name).suffix.lower()) in (".toml", ".json"):
        return suffix == ".toml"
    # Empty input is valid TOML, but usually comes from a broken pipeline, so it must fail as JSON.
    return text.lstrip()[:1] not in ("{", "")


def read_source(name: str) -> tuple[dict[str, Any], str]:
    """Return the parsed content and the raw text of a TOML or JSON file, or of stdin for `-`."""
    text = read_file(name, MAX_DOCUMENT_BYTES)
    try:
        return load_toml(text) if is_toml(name, text) else parse_object(text.encode()), text
    except RecursionError:
        raise CommandError(f"{name}: is nested too deeply") from None
    except ValueError as error:
        is_yaml = Path(name).suffix.lower() in YAML_SUFFIXES
        raise CommandError(f"{name}: {NOT_YAML if is_yaml else error}") from None
