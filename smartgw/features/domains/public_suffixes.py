"""Looks up names in Mozilla's list of public suffixes (publicsuffix.org)."""

from functools import cache
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from publicsuffixlist import PublicSuffixList


@cache
def _suffixes() -> "PublicSuffixList":
    # Reading the list takes tenths of a second and megabytes: only gateways with domains do.
    from publicsuffixlist import PublicSuffixList

    return PublicSuffixList()


def registered(name: str) -> str:
    """Return the registered domain of a name in A-labels."""
    return _suffixes().privatesuffix(name) or name


def is_public_suffix(name: str) -> bool:
    """Return whether anyone can register names directly below `name`, in A-labels.

    The first call loads the list, which takes some tenths of a second.
    """
    return bool(_suffixes().is_public(name))
