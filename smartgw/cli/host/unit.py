"""Reads the systemd unit of an installed host."""

import shlex
from collections.abc import Iterable
from typing import Final

TOKEN_FILE_NAME: Final = "join-token"
"""The name of the token file in a service's directory."""
TAKEOVER_VARIABLE: Final = "SMARTGW_TAKEOVER"
"""The pipe on which a process that a reload has started reports that it has taken over."""


def read_setting(unit: str, name: str) -> str:
    """Return a setting in the text of a unit, or "" if it is missing."""
    return unit.partition(f"\n{name}=")[2].partition("\n")[0]


def read_command(unit: str) -> list[str]:
    """Return the words of a unit's command."""
    return shlex.split(read_setting(unit, "ExecStart").replace("%%", "%").replace("$$", "$"))


def read_options(unit: str) -> list[tuple[str, str]]:
    """Return the options of a unit's command as names without dashes, and values."""
    return split_options(read_command(unit))


def split_options(words: Iterable[str]) -> list[tuple[str, str]]:
    """Return the names and values of the words that look like `--name=value`."""
    return [word[2:].partition("=")[::2] for word in words if word.startswith("--")]
