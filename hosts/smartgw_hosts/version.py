"""Reads the version of Smart Gateway that this process runs, and watches its interpreter."""

import json
import os
import sys
from contextlib import suppress
from functools import cache
from importlib import metadata
from pathlib import Path
from typing import Final

from smartgw_hosts.protocol.release import read_release

_BUILD_RECORD: Final = "smartgw/installation/record.json"


@cache
def own_release() -> str:
    """Return the installed version, or "" if the code does not run from a package.

    Many commits share a version number, so a build that knows its commit reports `0.1.0+bd8ce34`.
    """
    for package in ("smart-gateway", "smart-gateway-sdk"):
        with suppress(metadata.PackageNotFoundError):
            distribution = metadata.distribution(package)
            return read_release(distribution.version + _commit_suffix(distribution))
    return ""


def _commit_suffix(distribution: metadata.Distribution) -> str:
    record = Path(str(distribution.locate_file(_BUILD_RECORD)))
    try:
        commit = json.loads(record.read_bytes())["commit"]
    except OSError, ValueError, KeyError:
        return ""
    return f"+{commit[:7]}" if commit else ""


def _find_python() -> str | None:
    path = sys.executable or ""
    return os.path.realpath(path) if os.path.exists(path) else None


_PYTHON_AT_START: Final = _find_python()


def python_changed() -> bool:
    """Return whether this process's interpreter is gone, or its name now leads to another one.

    An update that replaces the interpreter under the same name keeps environments working.
    """
    return _find_python() != _PYTHON_AT_START
