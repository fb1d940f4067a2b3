"""Finds the paths that a route's `rewrite` leads to, so that its guards can protect them."""

import re
from collections.abc import Iterable
from typing import Final, NamedTuple

from smartgw.routing.rules.document import Route, RouteMatch
from smartgw.routing.rules.paths import VARIABLE, Segments, folded, segments_of
from smartgw.routing.rules.plugin_entry import PluginEntry

_TEMPLATE: Final = re.compile(r"([^?]*?)(?:\{(\w+)\})?")
_PLACEHOLDER: Final = re.compile(rb"\{\w+\}")


class Relocation(NamedTuple):
    """The paths that the upstream receives for one match of a route.

    Attributes:
        template: the `to` of the route's last `rewrite`, or empty.
        segments: the folded start of those paths, with `VARIABLE` for any segment.
        tail: the placeholder that continues the path, or empty if nothing follows.
    """

    route: Route
    match: RouteMatch
    template: str
    segments: Segments
    tail: str

    @property
    def landmark(self) -> bytes:
        """The last fixed segment, or nothing if the paths are not confined to a part of the app."""
        return next((each for each in reversed(self.segments) if VARIABLE not in each), b"")

    def includes(self, path: Segments, *, with_extensions: bool) -> bool:
        """Return whether a folded path is one of these."""
        count = len(self.segments)
        if (
            with_extensions
            and len(path) >= count
            and path[count - 1].startswith(self.segments[-1] + b".")
        ):
            return _starts_with(path, self.segments[:-1])
        return _starts_with(path, self.segments) and bool(self.tail or not any(path[count:]))

    def is_opened_by(self, other: Relocation, *, has_guards: bool) -> bool:
        """Return whether another route is meant to serve some of these paths on its own terms."""
        if self.tail == "path" and other.template == self.template:
            return True  # each page has one URL, so the precedence of the routes has decided
        if not _starts_with(other.segments, self.segments):
            return False
        if has_guards or not other.template or self.tail != "rest":
            return True
        return _starts_with(other.match.path.segments, self.match.path.segments)


def relocation_of(route: Route, match: RouteMatch, shared: Iterable[PluginEntry]) -> Relocation:
    """Return where a match leads. Without `segments`, it may lead anywhere."""
    templates = [each.new_path for each in (*shared, *route.plugins) if each.new_path]
    template = templates[-1] if templates else ""
    anywhere = Relocation(route, match, template, (), "")
    default = "{rest}" if route.strip_path else "{path}"
    parts = _TEMPLATE.fullmatch(template.removesuffix("{query}") or default)
    if parts is None or "{prefix}" in template:
        return anywhere  # with a query, the path does not say which page is meant
    head, tail = parts[1], parts[2] or ""
    if tail not in ("", "rest", "path") and match.path.regex is None:
        head, tail = parts[0], ""  # only a group of an expression spans several segments
    if head and not head.startswith("/"):
        return anywhere
    segments = segments_of(_PLACEHOLDER.sub(VARIABLE, head.encode()))
    if tail == "path":
        segments += match.path.segments
    return Relocation(route, match, template, folded(tuple(filter(None, segments))), tail)


def _starts_with(path: Segments, start: Segments) -> bool:
    pairs = zip(path, start, strict=False)
    return len(path) >= len(start) and all(VARIABLE in b or a == b for a, b in pairs)
