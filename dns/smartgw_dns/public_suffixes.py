"""Looks up names in Mozilla's Public Suffix List (publicsuffix.org)."""

from functools import cache

lazy from publicsuffixlist import PublicSuffixList


@cache
def _suffixes() -> PublicSuffixList:
    return PublicSuffixList()


def registered_domain(name: str) -> str:
    """Return the registered domain of a name given as A-labels."""
    return _suffixes().privatesuffix(name) or name


def is_public_suffix(name: str) -> bool:
    """Return whether anyone can register names directly under `name`, given as A-labels.

    The first call loads the list, which takes a few hundred milliseconds.
    """
    return bool(_suffixes().is_public(name))


def has_public_suffix(name: str) -> bool:
    """Return whether a name ends in a top-level domain that exists."""
    return _suffixes().publicsuffix(name, accept_unknown=False) is not None
