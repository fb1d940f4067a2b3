"""The version of Smart Gateway that a host runs, as opposed to the version of its app."""

import re
from contextlib import suppress
from functools import cache, lru_cache
from importlib import metadata
from typing import Final

_RELEASE: Final = re.compile(r"([0-9]{1,6})\.([0-9]{1,6})\.([0-9]{1,6})([a-z.+][a-z0-9.+]{0,23})?")
_PRERELEASE_SUFFIXES: Final = ("a", "b", "rc", ".dev")


@cache
def own_release() -> str:
    """Return the installed version, or "" if the code does not run from a package."""
    for package in ("smart-gateway", "smart-gateway-sdk"):
        with suppress(metadata.PackageNotFoundError):
            return read_release(metadata.version(package))
    return ""


def read_release(value: object) -> str:
    """Return a reported version, or "" for anything else, so that the result is safe to display."""
    return value if isinstance(value, str) and _RELEASE.fullmatch(value) else ""


@lru_cache(maxsize=256)
def is_older(release: str, other: str) -> bool:
    """Return whether both versions are known, and `release` precedes `other`."""
    first, second = _RELEASE.fullmatch(release), _RELEASE.fullmatch(other)
    return first is not None and second is not None and _order(first) < _order(second)


def _order(match: re.Match[str]) -> tuple[int, int, int, bool]:
    is_final = not (match[4] or "").startswith(_PRERELEASE_SUFFIXES)
    return int(match[1]), int(match[2]), int(match[3]), is_final
