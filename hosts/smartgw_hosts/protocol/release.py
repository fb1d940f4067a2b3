"""The version of Smart Gateway that a host runs, as opposed to the version of its app."""

import re
from functools import lru_cache
from typing import Final

_RELEASE: Final = re.compile(r"([0-9]{1,6})\.([0-9]{1,6})\.([0-9]{1,6})([a-z.+][a-z0-9.+]{0,23})?")
_PRERELEASE_SUFFIXES: Final = ("a", "b", "rc", ".dev")


def read_release(value: object) -> str:
    """Return a reported version, or "" for anything else, so that the result is safe to display."""
    return value if isinstance(value, str) and _RELEASE.fullmatch(value) else ""


@lru_cache(maxsize=64)
def is_outdated(release: str, other: str) -> bool:
    """Return whether both versions are known, and `release` precedes `other`.

    Commits have no order, so any other commit of the same version counts as outdated.
    """
    first, second = _RELEASE.fullmatch(release), _RELEASE.fullmatch(other)
    if first is None or second is None:
        return False
    if _order(first) == _order(second) and "+" in release and "+" in other:
        return release != other
    return _order(first) < _order(second)


def _order(match: re.Match[str]) -> tuple[int, int, int, bool]:
    is_final = not (match[4] or "").startswith(_PRERELEASE_SUFFIXES)
    return int(match[1]), int(match[2]), int(match[3]), is_final
