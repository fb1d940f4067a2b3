"""Finds the route of a request (contract 15.4 to 15.7).

All matches of an app stand in one order, made when its rules change. A request meets only those
whose path and host fit.
"""

import re
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Final
from urllib.parse import unquote_to_bytes

from smartgw.errors import Reason
from smartgw.field_names import LINE_NAMES
from smartgw.rules.document import (
    HOSTS,
    MAX_WITHOUT,
    Criterion,
    Route,
    RouteMatch,
    Rules,
    SomeHosts,
    fits,
)
from smartgw.rules.index import RouteIndex, Row, hosts_above, in_order
from smartgw.rules.paths import VARIABLE, Segments, folded, has_dots, readings, segments_of

# Without any of these, and in lower case, a path has one reading only.
_ODD: Final = re.compile(rb"[%\\;A-Z\x80-\xff]|//|/\Z")
_ANY_HOST: Final = [b""]
_Ends = dict[bytes, list[Row]]
"""Rows whose paths fit, by host."""
MAX_LOOKS: Final = 50_000
"""Segments and matches that a request is compared with, and values that it has for a text with
`*`. Usual are some ten; more would keep other requests waiting."""
FREE_LOOKS: Final = 1_500
"""Enough to try 1,000 routes of one path. Requests that need more are limited by costly.py."""
_LOOK_BYTES: Final = 256
"""Bytes of values whose search takes as long as one look."""


class _TooManyLooksError(Exception):
    """A request has more values than can be compared."""


@dataclass(frozen=True)
class FoundRoute:
    """The route of a request.

    Attributes:
        match: the match of the route that fits.
        variables: the decoded values of the variables in its path.
        matched_segments: the number of segments that its path has matched.
    """

    route: Route
    match: RouteMatch
    variables: dict[str, bytes]
    matched_segments: int


@dataclass(frozen=True)
class Missing:
    """Why a request has no route.

    Attributes:
        allow: the methods that would have one, sorted, if only the method is wrong.
    """

    reason: Reason
    allow: tuple[bytes, ...] = ()


class _Asked:
    """A request. `hosts` are those of rows that fit its hostname.

    Fields, cookies and query are parsed when the first match asks for them.
    """

    __slots__ = (
        *("_cookies", "_headers", "_lines", "_names", "_query", "_text"),
        *("allow", "hosts", "looks", "method", "sni"),
    )

    def __init__(
        self,
        method: bytes,
        hosts: list[bytes],
        sni: bytes,
        query: bytes,
        lines: Sequence[bytes],
        names: frozenset[bytes],
        looks: int,
    ) -> None:
        """`names`: those of the headers that matches ask for."""
        self.method = method
        self.hosts = hosts
        self.sni = sni
        self.allow: set[bytes] = set()
        self.looks = looks
        self._text = query
        self._lines = lines
        self._names = names
        self._headers: _Values | None = None
        self._cookies: _Values | None = None
        self._query: _Values | None = None

    def spend(self, looks: int) -> None:
        """Count work for this request. Raises _TooManyLooksError."""
        self.looks -= looks
        if self.looks < 0:
            raise _TooManyLooksError

    def fitting(self, index: RouteIndex, path: Segments) -> list[_Ends]:
        """Return the rows whose paths fit. With variables, thousands of patterns may."""
        found, steps = index.ends(path, self.looks)
        self.spend(steps + len(found) * len(self.hosts))
        return found

    def fits(self, row: Row) -> bool:
        """Return whether all but path, host and method fit."""
        self.spend(1)
        sni, match = row.sni, row.match
        if sni and sni != self.sni and not (sni[:1] == b"." and self.sni.endswith(sni)):
            return False
        if match.headers:
            if self._headers is None:
                self._headers = _headers(self._lines, self._names)
            if not self._meets(self._headers, match.headers):
                return False
        if match.cookies:
            if self._cookies is None:
                self._cookies = _cookies(self._lines)
            if not self._meets(self._cookies, match.cookies):
                return False
        if match.query:
            if self._query is None:
                self._query = _parameters(self._text)
            if not self._meets(self._query, match.query):
                return False
        return True

    def _meets(self, values: "_Values", criteria: Sequence[Criterion]) -> bool:
        for criterion in criteria:
            given, glob = values.get(criterion.name), criterion.value
            if glob is None or given is None:
                if glob is not None or given is not None:
                    return False
            elif len(glob) == 1:
                if glob[0] not in given:
                    return False
            else:
                self.spend(len(given) + sum(map(len, given)) // _LOOK_BYTES)
                if not any([fits(glob, value) for value in given]):
                    return False
        return True


_Values = dict[bytes, set[bytes]]
"""The values of each name. Of several one is enough."""


def _headers(lines: Sequence[bytes], names: frozenset[bytes]) -> _Values:
    found: _Values = {}
    for line in lines:
        name = LINE_NAMES[line]
        if name in names:
            found.setdefault(name, set()).add(line.partition(b":")[2].strip(b" \t"))
    return found


def _cookies(lines: Sequence[bytes]) -> _Values:
    found: _Values = {}
    for line in lines:
        if line[:7].lower() == b"cookie:":
            for pair in line[7:].split(b";"):
                name, equals, value = pair.strip(b" \t").partition(b"=")
                if equals:
                    found.setdefault(name, set()).add(value)
    return found


def _parameters(query: bytes) -> _Values:
    found: _Values = {}
    for pair in query.replace(b"+", b" ").split(b"&"):
        if pair:
            name, _, value = pair.partition(b"=")
            found.setdefault(unquote_to_bytes(name), set()).add(unquote_to_bytes(value))
    return found


class RouteTable:
    """The rules of an app, ready for requests. It does not change.

    Attributes:
        readable: without it no request may pass, because its guards are not known.
        rows: all matches in their order, each host and SNI name for itself.
        upstreams: by name, without `HOSTS`.
        others: by route, what `HOSTS` means beside upstreams of some hosts: the others. So a new
            version gets its share of the callers and no more (15.12).
        index: these by path.
    """

    def __init__(self, app_id: str, rules: Rules | None) -> None:
        """`rules`: None if this version cannot read them."""
        self.app_id = app_id
        self.readable = rules is not None
        self.rules = rules = rules or Rules()
        self.upstreams = dict(rules.upstreams)
        self.others: dict[str, SomeHosts] = {}
        for route in rules.routes:
            named = [self.upstreams.get(name) for name, _ in route.to]
            some = [upstream for upstream in named if isinstance(upstream, SomeHosts)]
            if some and HOSTS in dict(route.to):
                self.others[route.name] = SomeHosts(without=tuple(some[:MAX_WITHOUT]))
        self.rows = tuple(in_order(rules.routes))
        # What most requests find, made once.
        self._found = [
            FoundRoute(row.route, row.match, {}, len(row.match.path.segments)) for row in self.rows
        ]
        self._hosts = any(row.host for row in self.rows)
        self._names = frozenset(one.name for row in self.rows for one in row.match.headers)
        self.index = RouteIndex(self.rows, fold=False)
        paths = [match.path for route in rules.routes for match in route.matches]
        cased = any(folded(path.segments) != path.segments for path in paths)
        self._slashed = any(path.whole and path.segments[-1:] == (b"",) for path in paths)
        self._guards_differ = len({row.guards for row in self.rows}) > 1
        # Whether a host might take a path for that of another route with another guard.
        self._guarded = self._guards_differ and not rules.literal_paths
        self._folded = RouteIndex(self.rows, fold=True) if cased and self._guarded else self.index
        self._always_odd = cased or self._slashed

    def find(
        self,
        method: bytes,
        hostname: bytes,
        sni: bytes,
        target: bytes,
        lines: Sequence[bytes],
        looks: int = MAX_LOOKS,
    ) -> FoundRoute | Missing:
        """Return the route of a request, or why it has none.

        Args:
            hostname: in lower case, without a port.
            sni: the name that the TLS connection is for, in lower case. Empty without one.
            target: the target of the request, with its query.
            lines: its field lines.
            looks: if it needs more, the reason is HEAD_TOO_LARGE.
        """
        try:
            return self._find(method, hostname, sni, target, lines, looks)
        except _TooManyLooksError:
            return Missing(Reason.HEAD_TOO_LARGE)

    def _find(
        self,
        method: bytes,
        hostname: bytes,
        sni: bytes,
        target: bytes,
        lines: Sequence[bytes],
        looks: int,
    ) -> FoundRoute | Missing:
        path, _, query = target.partition(b"?")
        segments = segments_of(path)
        hosts = hosts_above(hostname) if self._hosts else _ANY_HOST
        asked = _Asked(method, hosts, sni, query, lines, self._names, looks)
        ways: list[Segments] | None = None
        odd = _ODD.search(path) is not None
        if not self.rules.literal_paths:
            if odd:
                ways = readings(path, slashed=self._slashed)
                if ways is None or any([has_dots(way) for way in ways]):
                    return Missing(Reason.AMBIGUOUS_PATH)
            elif has_dots(segments):
                return Missing(Reason.AMBIGUOUS_PATH)
        row = self._first(asked.fitting(self.index, segments), asked)
        if row is None:
            if asked.allow:
                return Missing(Reason.NO_METHOD, tuple(sorted(asked.allow)))
            return Missing(Reason.NO_ROUTE)
        if self._guarded and (odd or self._always_odd):
            if ways is None:
                ways = readings(path, slashed=self._slashed)
            if ways is None or self._evades(row, ways, asked):
                return Missing(Reason.AMBIGUOUS_PATH)
        if self._guards_differ and not method.isupper():
            # Many frameworks turn a method into capitals before they look at it.
            asked.method = method.upper()
            if self._evades(row, ways or [segments], asked):
                return Missing(Reason.BAD_REQUEST)
        if self.rules.literal_paths and _rewrites(row.route) and has_dots(segments):
            return Missing(Reason.AMBIGUOUS_PATH)
        pattern = row.match.path
        if not pattern.names:
            return self._found[row.place]
        variables = _values(pattern.segments, pattern.names, segments)
        return FoundRoute(row.route, row.match, variables, len(pattern.segments))

    def _first(self, fitting: Sequence[_Ends], asked: _Asked) -> Row | None:
        """Return the first row in the order that fits, of those whose path does.

        The methods of those that do not fit for their method only are added to `asked.allow`.
        """
        best: Row | None = None
        method = asked.method
        for ends in fitting:
            for host in asked.hosts:
                for row in ends.get(host, ()):
                    if best is not None and row.place > best.place:
                        break
                    methods = row.match.methods
                    takes = not methods or method in methods
                    if (takes or best is None) and asked.fits(row):
                        if takes:
                            best = row
                            break
                        asked.allow |= methods
        return best

    def _evades(self, row: Row, ways: Iterable[Segments], asked: _Asked) -> bool:
        """Return whether a host may read the path as one with a guard that this row lacks."""
        seen: set[tuple[int, ...]] = set()
        for way in ways:
            for index, path in ((self.index, way), (self._folded, folded(way))):
                fitting = asked.fitting(index, path)
                places = tuple(map(id, fitting))
                if places in seen:
                    continue
                seen.add(places)
                other = self._first(fitting, asked)
                if other is not None and not other.guards <= row.guards:
                    return True
        return False


def _rewrites(route: Route) -> bool:
    return route.strip_path or any([plugin.rewrites for plugin in route.plugins])


def _values(pattern: Segments, names: Sequence[str], path: Segments) -> dict[str, bytes]:
    found: dict[str, bytes] = {}
    for written, segment in zip(pattern, path, strict=False):
        before, variable, after = written.partition(VARIABLE)
        if variable:
            found[names[len(found)]] = segment[len(before) : len(segment) - len(after)]
    return found
