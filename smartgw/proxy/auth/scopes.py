"""The scopes of an API key: which methods and paths it may use (contract 14.9).

A scope is methods with commas between, or `*`, then a space and a path. `/x/*` is all below `/x/`.
"""

import re
from collections.abc import Iterable
from dataclasses import dataclass
from functools import lru_cache
from typing import Final

from smartgw_hosts.http.syntax import is_token

EVERYTHING: Final = "* /*"
MAX_SCOPE: Final = 1_024
"""Characters of a scope."""
_ALL: Final = b"/"
# Hosts decode, merge slashes, resolve dots and cut parameters, each in its own way.
_ODD: Final = re.compile(
    rb"[^\x21-\x7e]|//|[\\;]|/\.\.?(?=/|\Z)|%(?![0-9A-Fa-f]{2})"
    rb"|%(?:[01].|25|2[D-Fd-f]|3[0-9Bb]|4[1-9A-Fa-f]|5[0-9ACFacf]|6[1-9A-Fa-f]|7[0-9AEFaef])"
)


@dataclass(frozen=True, slots=True)
class Scope:
    """One scope. `methods` None: any. `below`: all below the path fits."""

    methods: frozenset[bytes] | None
    path: bytes
    below: bool


@lru_cache(maxsize=4_096)
def read_scope(text: str) -> Scope:
    """Parse a scope. Raises ValueError."""
    named, space, path = text.partition(" ")
    methods = named.encode().split(b",")
    if not space or len(text) > MAX_SCOPE or path[:1] != "/":
        raise ValueError('must be methods and a path, such as "GET,POST /v1/*"')
    if named != "*" and not all(is_token(one) and one.isupper() for one in methods):
        raise ValueError("methods must be in capitals, with commas between, or *")
    below = path.endswith("/*")
    plain = path.encode().removesuffix(b"*") if below else path.encode()
    if b"?" in plain or _ODD.search(plain):
        raise ValueError("no request can have this path; write it plainly, without a query")
    return Scope(None if named == "*" else frozenset(methods), plain, below)


def is_odd(path: bytes) -> bool:
    """Return whether hosts may read a path otherwise than it is written. `*` is no path."""
    return path[:1] != b"/" or _ODD.search(path) is not None


def may_use(scopes: Iterable[str], method: bytes, target: bytes) -> bool:
    """Return whether one of the scopes has this request."""
    path, odd = target.partition(b"?")[0], None
    for text in scopes:
        scope = read_scope(text)
        wanted = b"GET" if method == b"HEAD" and method not in (scope.methods or ()) else method
        if scope.methods is not None and wanted not in scope.methods:
            continue
        if scope.below and scope.path == _ALL:
            return True
        if odd is None:
            odd = is_odd(path)
        if not odd and (path.startswith(scope.path) if scope.below else path == scope.path):
            return True
    return False
