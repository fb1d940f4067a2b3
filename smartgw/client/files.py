"""Reads files given on the command line, reporting failures as CommandError."""

import sys
import tomllib
from pathlib import Path
from typing import Any

from smartgw.client.errors import CommandError
from smartgw_hosts.protocol.strict_json import parse_object


def read_source(name: str) -> tuple[dict[str, Any], str]:
    """Return a file's parsed content and raw text. *.toml files are TOML, all others JSON."""
    try:
        text = sys.stdin.read() if name == "-" else Path(name).read_text(encoding="utf-8-sig")
        return tomllib.loads(text) if name.endswith(".toml") else parse_object(text.encode()), text
    except (OSError, ValueError, RecursionError) as error:
        raise CommandError(f"{name}: {getattr(error, 'strerror', None) or error}") from None
