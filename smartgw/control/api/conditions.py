"""Parses and evaluates the conditional request headers (RFC 9110 13.1)."""

import re
from dataclasses import dataclass
from typing import Final, Self

from aiohttp import web

from smartgw.control.api.responses import ApiError, bad_parameter

_TAG: Final = re.compile(r'[ \t]*((?:W/)?"[!\x23-\x7e]*")[ \t]*(?:,|\Z)')
_ETAG_FIELD: Final = re.compile(r"[0-9]+-[0-9a-f]+")
"""The `etag` field of a resource, which generated clients pass on without adding quotes."""


@dataclass(frozen=True, slots=True)
class Conditions:
    """The entity tags in If-Match and If-None-Match as they were sent, or None without the header.

    The `etag` that the methods take has no quotes, and is None if the resource does not exist.
    """

    match: frozenset[str] | None = None
    none_match: frozenset[str] | None = None

    def __bool__(self) -> bool:
        return self.match is not None or self.none_match is not None

    @classmethod
    def of(cls, request: web.Request, *, supported: bool) -> Self:
        """Return a request's conditions. A read that does not support them ignores them.

        Raises:
            ApiError: A header is malformed, or a write has a condition that it cannot honor.
        """
        if supported:
            return cls(_tags(request, "If-Match"), _tags(request, "If-None-Match"))
        for name in ("If-Match", "If-None-Match"):
            if name in request.headers and request.method not in ("GET", "HEAD"):
                raise bad_parameter(name, f"this operation does not support {name}; remove it")
        return cls()

    def excludes(self, etag: str | None) -> bool:
        """Return whether If-None-Match names this version, which gives a read the status 304."""
        names = {"*", f'"{etag}"', f'W/"{etag}"'}
        return etag is not None and not names.isdisjoint(self.none_match or ())

    def check(self, noun: str, etag: str | None, *, exists: bool = True) -> None:
        """Raise ApiError 412 unless the conditions allow a write over this version.

        The caller must store its change with compare-and-swap against the same version, and check
        again after a conflict.

        Args:
            noun: Names the resource in the error.
            exists: False if If-None-Match should treat the target as absent despite its ETag.
        """
        # If-Match uses the strong comparison, so a weak tag never matches.
        if self.match is not None and (etag is None or self.match.isdisjoint(("*", f'"{etag}"'))):
            problem = "does not exist" if etag is None else f"is at version {etag}; read it again"
        elif exists and self.excludes(etag):
            problem = "already exists"
        else:
            return
        raise ApiError(412, "precondition_failed", f"precondition failed: the {noun} {problem}")


def _tags(request: web.Request, name: str) -> frozenset[str] | None:
    if name not in request.headers:
        return None
    text = ", ".join(request.headers.getall(name)).strip(" \t")
    if text == "*":
        return frozenset("*")
    if _ETAG_FIELD.fullmatch(text):
        return frozenset((f'"{text}"',))
    tags: set[str] = set()
    position = 0
    while position < len(text):
        if (match := _TAG.match(text, position)) is None:
            raise bad_parameter(name, f'{name}: must be * or quoted entity tags, such as "5-18f"')
        tags.add(match[1])
        position = match.end()
    return frozenset(tags)
