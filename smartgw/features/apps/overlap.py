"""Describes the requests that two route matches have in common, and builds examples of them.

Nothing here decides where a request goes: callers put the examples to the real route table. Each
header, cookie and query parameter is taken to have one value, because the table itself rejects a
request whose repeated values could avoid a guard.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from ipaddress import ip_network
from itertools import product, zip_longest
from typing import Final
from urllib.parse import quote_from_bytes

from smartgw.routing.rules.document import Criterion, RouteMatch, glob_matches
from smartgw.routing.rules.index import MatchRow, hostname_keys
from smartgw.routing.rules.paths import VARIABLE, PathPattern, Segments, regex_input
from smartgw.routing.rules.regex import Regex
from smartgw.routing.rules.table import FoundRoute, RouteMiss, RouteTable

_WORDS: Final = (b"example", b"0")
"""Values for variables. The second is for routes that happen to match the first."""
_ANY_METHOD: Final = (b"GET", b"POST", b"SEARCH")
_ANY_CLIENT: Final = ("203.0.113.1", "2001:db8::1")
_ANY_HOSTNAME: Final = b"app.invalid"
_MAX_EXAMPLE_NETWORKS: Final = 2
_MAX_TEXT: Final = 200


@dataclass(frozen=True, slots=True)
class Example:
    """A request. `details` describes those of its other parts that the routes depend on."""

    method: bytes
    path: bytes
    query: bytes
    hostname: bytes
    sni: bytes
    lines: tuple[bytes, ...]
    client: str
    details: tuple[str, ...]

    def route_in(self, table: RouteTable) -> FoundRoute | RouteMiss:
        target = self.path + self.query
        return table.find(self.method, self.hostname, self.sni, target, self.lines, self.client)

    def __str__(self) -> str:
        text = f"{self.method.decode()} {(self.path + self.query).decode()}"
        if self.details:
            text += f" ({', '.join(self.details)})"
        return text if len(text) <= _MAX_TEXT else f"{text[:_MAX_TEXT]}..."


@dataclass(frozen=True, slots=True)
class Overlap:
    """The requests that match two rows.

    Attributes:
        row: Matches all of these requests, and possibly others. Its path is never an expression.
        regexes: The expressions that the path must match as well.
        segments: The path of the examples, which may be narrower than that of `row`.
    """

    row: MatchRow
    regexes: tuple[Regex, ...]
    segments: Segments

    @property
    def has_regex(self) -> bool:
        match = self.row.match
        criteria = (*match.headers, *match.cookies, *match.query)
        return bool(self.regexes) or any(criterion.regex for criterion in criteria)

    def by_method(self) -> list[Overlap]:
        """Split the requests by method, because different routes may take different methods."""
        row = self.row
        methods = sorted(row.match.methods, key=lambda method: (method != b"GET", method))
        matches = [replace(row.match, methods=frozenset([method])) for method in methods]
        parts = [replace(self, row=_row_like(row, match, row.host, row.sni)) for match in matches]
        return parts or [self]

    def examples(self) -> Iterator[Example]:
        """Yield requests that probably match both rows, the plainest first."""
        match = self.row.match
        lines = [name + b": " + value for name, value in _example_values(match.headers)]
        lines += [b"Cookie: %b=%b" % pair for pair in _example_values(match.cookies)]
        pairs = (
            _quote(name) + b"=" + _quote(value) for name, value in _example_values(match.query)
        )
        query = b"&".join(pairs)
        for (hostname, sni), client, method, path in product(
            self._names(), self._clients(), sorted(match.methods) or _ANY_METHOD, self._paths()
        ):
            details = [_printable(line) for line in lines]
            if self.row.host:
                details.append(f"Host: {hostname.decode()}")
            if self.row.sni:
                details.append(f"SNI name {sni.decode()}")
            if match.clients:
                details.append(f"from {client}")
            yield Example(
                method=method,
                path=path,
                query=query and b"?" + query,
                hostname=hostname,
                sni=sni,
                lines=tuple(lines),
                client=client,
                details=tuple(details),
            )

    def _names(self) -> list[tuple[bytes, bytes]]:
        """Return hostnames with SNI names. The table may reject a request in which they differ."""
        hostname = _example_name(self.row.host)
        sni = _example_name(self.row.sni)
        same = (hostname or sni or _ANY_HOSTNAME, sni or hostname)
        return list(dict.fromkeys([same, (hostname or _ANY_HOSTNAME, sni)]))

    def _clients(self) -> Sequence[str]:
        networks = map(ip_network, self.row.match.clients[:_MAX_EXAMPLE_NETWORKS])
        addresses = [str(network[index]) for network in networks for index in (-1, 0)]
        return list(dict.fromkeys(addresses)) or _ANY_CLIENT

    def _paths(self) -> list[bytes]:
        paths = []
        for word in _WORDS:
            path = b"".join(b"/" + _quote(part.replace(VARIABLE, word)) for part in self.segments)
            paths.append(path or b"/")
            if not self.row.match.path.exact:
                paths += [path + b"/" + word, path + b"/", path + (b"/" + word) * 4]
        shortest = (_quote(regex.lowest_value(), safe="/%") for regex in self.regexes)
        return list(dict.fromkeys([*(path for path in shortest if path[:1] == b"/"), *paths]))


def overlap_of(first: MatchRow, second: MatchRow) -> Overlap | None:
    """Return the requests that match both rows, or None if there are certainly none."""
    one, other = first.match, second.match
    host = _narrower_name(first.host, second.host)
    sni = _narrower_name(first.sni, second.sni)
    paths = _common_path(_as_segments(one.path), _as_segments(other.path))
    if host is None or sni is None or paths is None:
        return None
    path, example_segments = paths
    regexes = tuple(filter(None, (one.path.regex, other.path.regex)))
    if is_single_path(path) and not all(r.matches(regex_input(path.segments)) for r in regexes):
        return None
    methods = one.methods | other.methods
    if one.methods and other.methods and not (methods := one.methods & other.methods):
        return None
    clients = one.clients + other.clients
    if one.clients and other.clients and not (clients := _common_networks(one, other)):
        return None
    match = RouteMatch(
        path,
        methods=methods,
        headers=one.headers + other.headers,
        cookies=one.cookies + other.cookies,
        query=one.query + other.query,
        clients=clients,
    )
    for criteria in (match.headers, match.cookies, match.query):
        if any(map(_is_contradictory, _by_name(criteria).values())):
            return None
    return Overlap(_row_like(first, match, host, sni), regexes, example_segments)


def is_single_path(path: PathPattern) -> bool:
    """Return whether a pattern matches only one path."""
    return path.exact and not any(VARIABLE in segment for segment in path.segments)


def _row_like(row: MatchRow, match: RouteMatch, host: bytes, sni: bytes) -> MatchRow:
    return MatchRow(row.route, match, host, sni, row.guards, [], None)


# ---- hostnames and networks ----


def _narrower_name(first: bytes, second: bytes) -> bytes | None:
    if second in hostname_keys(first):
        return first
    return second if first in hostname_keys(second) else None


def _example_name(name: bytes) -> bytes:
    return _WORDS[0] + name if name.startswith(b".") else name


def _common_networks(first: RouteMatch, second: RouteMatch) -> tuple[str, ...]:
    """Two networks overlap only if one contains the other, so the smaller is what they share."""
    if first.clients == second.clients:
        return first.clients
    pairs = product(map(ip_network, first.clients), map(ip_network, second.clients))
    return tuple(
        str(one if one.prefixlen >= other.prefixlen else other)
        for one, other in pairs
        if one.version == other.version and one.overlaps(other)
    )


# ---- paths ----


def _as_segments(path: PathPattern) -> PathPattern:
    """Widen a regular expression to the prefix that all of its paths have."""
    if path.regex is None:
        return path
    complete_segments = path.regex.common_prefix().partition(b"%")[0].split(b"/")[1:-1]
    is_plain = all(segment and VARIABLE not in segment for segment in complete_segments)
    return PathPattern(tuple(complete_segments) if is_plain else ())


def _common_path(first: PathPattern, second: PathPattern) -> tuple[PathPattern, Segments] | None:
    """Return a pattern for all paths that match both, and segments for an example."""
    length = max(len(first.segments), len(second.segments))
    if any(path.exact and len(path.segments) < length for path in (first, second)):
        return None
    segments, example = [], []
    for one, other in zip_longest(first.segments, second.segments):
        common = _common_segment(other if one is None else one, one if other is None else other)
        if common is None:
            return None
        example.append(common)
        # `a{x}` and `{y}b` also share `ab`, which their combination `a{z}b` does not match.
        segments.append(common if common in (one, other) else one)
    return PathPattern(tuple(segments), exact=first.exact or second.exact), tuple(example)


def _common_segment(first: bytes, second: bytes) -> bytes | None:
    if VARIABLE not in first:
        return first if _segment_matches(second, first) else None
    if VARIABLE not in second:
        return second if _segment_matches(first, second) else None
    ends = _common_ends([first.split(VARIABLE), second.split(VARIABLE)])
    return None if ends is None else VARIABLE.join(ends)


def _segment_matches(pattern: bytes, literal: bytes) -> bool:
    parts = tuple(pattern.split(VARIABLE))
    return len(literal) >= len(pattern) and glob_matches(parts, literal)


def _common_ends(globs: Sequence[Sequence[bytes]]) -> tuple[bytes, bytes] | None:
    """Return the longest start and end of some patterns, or None if no value has them all."""
    start = max((glob[0] for glob in globs), key=len)
    end = max((glob[-1] for glob in globs), key=len)
    agree = all(start.startswith(glob[0]) and end.endswith(glob[-1]) for glob in globs)
    return (start, end) if agree else None


# ---- headers, cookies and query parameters ----


def _by_name(criteria: Sequence[Criterion]) -> dict[bytes, list[Criterion]]:
    groups: dict[bytes, list[Criterion]] = {}
    for criterion in criteria:
        groups.setdefault(criterion.name, []).append(criterion)
    return groups


def _is_contradictory(criteria: Sequence[Criterion]) -> bool:
    """Return True if certainly no value satisfies all of the criteria for one name."""
    globs = [criterion.value for criterion in criteria if criterion.value is not None]
    if not globs:
        return False
    if len(globs) < len(criteria):
        return True  # it must be both present and absent
    for glob in globs:
        if len(glob) == 1:
            return not all(_accepts(criterion, glob[0]) for criterion in criteria)
    return _common_ends(globs) is None


def _accepts(criterion: Criterion, value: bytes) -> bool:
    if criterion.regex is not None:
        return criterion.regex.matches(value)
    return criterion.value is not None and glob_matches(criterion.value, value)


def _example_values(criteria: Sequence[Criterion]) -> Iterator[tuple[bytes, bytes]]:
    """Yield a name and a value for each name that must be present."""
    for name, group in _by_name(criteria).items():
        globs = [criterion.value for criterion in group if criterion.value is not None]
        if not globs:
            continue
        start, end = _common_ends(globs) or (b"", b"")
        inner = b"".join(part for glob in globs for part in glob[1:-1])
        values = [glob[0] for glob in globs if len(glob) == 1]
        values.append(start + inner + _WORDS[0] + end)
        values += [criterion.regex.lowest_value() for criterion in group if criterion.regex]
        accepted = (value for value in values if all(_accepts(each, value) for each in group))
        yield name, next(accepted, values[0])


def _quote(text: bytes, safe: str = "") -> bytes:
    return quote_from_bytes(text, safe).encode()


def _printable(text: bytes) -> str:
    return text.decode("latin-1").encode("unicode_escape").decode()
