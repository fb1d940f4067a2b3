"""Reads and writes files given on the command line, reporting failures as CommandError."""

import os
import stat
import sys
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

from smartgw.base.documents import load_toml
from smartgw.client.errors import CommandError, explain_file_error
from smartgw_hosts.files import open_atomic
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
    """Write a file, which keeps its old content if that fails. Raises CommandError."""
    try:
        if not path.is_file():  # a device or a pipe, or else there is nothing to lose
            path.write_bytes(content)
            return
        old = path.stat()
        with open_atomic(path.resolve(), mode=stat.S_IMODE(old.st_mode), random_name=True) as file:
            if sys.platform != "win32":
                with suppress(PermissionError):  # only root can give a file away
                    os.fchown(file.fileno(), old.st_uid, old.st_gid)
            file.write(content)
    except OSError as error:
        raise CommandError(explain_file_error(error, path)) from None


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
