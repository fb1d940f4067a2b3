"""Reads the systemd unit of an installed host."""

import shlex
from typing import Final

TOKEN_FILE_NAME: Final = "join-token"
"""The name of the token file in a service's directory."""


def read_setting(unit: str, name: str) -> str:
    """Return a setting in the text of a unit, or "" if it is missing."""
    return unit.partition(f"\n{name}=")[2].partition("\n")[0]


def read_options(unit: str) -> list[tuple[str, str]]:
    """Return the options of a unit's command as names without dashes, and values."""
    command = read_setting(unit, "ExecStart")
    words = shlex.split(command.replace("%%", "%").replace("$$", "$"))
    return [word[2:].partition("=")[::2] for word in words if word.startswith("--")]
