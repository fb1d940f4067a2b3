"""Reads files given on the command line, reporting failures as CommandError."""

import sys
import tomllib
from pathlib import Path
from typing import Any

from smartgw.client.errors import CommandError
from smartgw_hosts.protocol.strict_json import parse_object


def is_toml(name: str, text: str) -> bool:
    """Return whether a file is TOML instead of JSON, by its extension or else by its content."""
    if name.endswith((".toml", ".json")):
        return name.endswith(".toml")
    # Empty input is valid TOML, but usually comes from a broken pipeline, so it must fail as JSON.
    return text.lstrip()[:1] not in ("{", "")


def read_source(name: str) -> tuple[dict[str, Any], str]:
    """Return the parsed content and the raw text of a TOML or JSON file, or of stdin for `-`."""
    try:
        text = sys.stdin.read() if name == "-" else Path(name).read_text(encoding="utf-8-sig")
        return tomllib.loads(text) if is_toml(name, text) else parse_object(text.encode()), text
    except (OSError, ValueError, RecursionError) as error:
        raise CommandError(f"{name}: {getattr(error, 'strerror', None) or error}") from None
