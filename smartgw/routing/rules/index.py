"""The order of an app's matches, and their index by path (contract 15.5)."""

from collections.abc import Iterable, Iterator
from typing import Final

from smartgw.routing.rules.criteria import Check, checks_of
from smartgw.routing.rules.document import Route, RouteMatch
from smartgw.routing.rules.networks import Networks
from smartgw.routing.rules.paths import VARIABLE, Segments, folded

_ENDLESS: Final = 1 << 60
_STEP_BYTES: Final = 128
"""Bytes around a variable whose comparison takes as long as a step."""


class Row:
    """A match with one of its hosts and SNI names, which has a place in the order of all.

    Attributes:
        place: its index in that order.
        host, sni: as in `RouteMatch`, empty for any.
        guards: the guards of its route.
        checks: the criteria of its match.
        methods: those of its match, None for any.
        clients: the networks of its match, None for any.
    """

    __slots__ = ("checks", "clients", "guards", "host", "match", "methods", "place", "route", "sni")

    def __init__(
        self,
        route: Route,
        match: RouteMatch,
        host: bytes,
        sni: bytes,
        guards: frozenset[str],
        checks: list[Check],
        clients: Networks | None,
    ) -> None:
        self.place = 0
        self.route = route
        self.match = match
        self.host = host
        self.sni = sni
        self.guards = guards
        self.checks = checks
        self.clients = clients
        self.methods = match.methods or None


class _Around:
    """Branches by the bytes around a variable, which are as many `before` and `after` it in all."""

    __slots__ = ("after", "before", "branches")

    def __init__(self, before: int, after: int) -> None:
        self.before = before
        self.after = after
        self.branches: dict[bytes, _Branch] = {}


class _Branch:
    """The matches whose paths begin with the same segments.

    Attributes:
        literals: the next branches by segment.
        bare: the next branch for a segment that is just a variable.
        variables: those for other segments with one, by the lengths around it.
        wholes, prefixes: by host, the matches whose path ends here.
    """

    __slots__ = ("bare", "literals", "prefixes", "variables", "wholes")

    def __init__(self) -> None:
        self.literals: dict[bytes, _Branch] = {}
        self.bare: _Branch | None = None
        self.variables: dict[tuple[int, int], _Around] = {}
        self.wholes: dict[bytes, list[Row]] = {}
        self.prefixes: dict[bytes, list[Row]] = {}

    def next(self, segment: bytes) -> "_Branch":
        """Return the branch behind a segment of a pattern, a new one if there is none."""
        before, variable, after = segment.partition(VARIABLE)
        if not variable:
            return self.literals.setdefault(segment, _Branch())
        if not before and not after:
            self.bare = self.bare or _Branch()
            return self.bare
        sizes = len(before), len(after)
        alike = self.variables.setdefault(sizes, _Around(*sizes))
        return alike.branches.setdefault(before + after, _Branch())


class RouteIndex:
    """The rows of a table by path and host. With `fold`, case does not count."""

    def __init__(self, rows: Iterable[Row], *, fold: bool) -> None:
        self._root = _Branch()
        for row in rows:
            path, branch = row.match.path, self._root
            for segment in folded(path.segments) if fold else path.segments:
                branch = branch.next(segment)
            ends = branch.wholes if path.whole else branch.prefixes
            ends.setdefault(row.host, []).append(row)

    def ends(
        self, path: Segments, most: int = _ENDLESS
    ) -> tuple[list[dict[bytes, list[Row]]], int]:
        """Return the rows whose paths fit, in lists that are sorted each, and the steps it took.

        `path` may be that of a pattern: then they fit whatever it fits, if it is a whole path.
        After more than `most` steps it stops, and the rows are incomplete.
        """
        found: list[dict[bytes, list[Row]]] = []
        branches, steps = [self._root], 0
        for segment in path:
            size = len(segment)
            following: list[_Branch] = []
            for branch in branches:
                steps += 1 + 2 * len(branch.variables)
                if steps > most:
                    return found, steps
                if len(branch.prefixes):
                    found.append(branch.prefixes)
                if branch.bare is not None and size:
                    following.append(branch.bare)
                child = branch.literals.get(segment)
                if child is not None:
                    following.append(child)
                if not len(branch.variables):
                    continue
                for alike in branch.variables.values():
                    before, after = alike.before, alike.after
                    if size > before + after:
                        steps += (before + after) // _STEP_BYTES
                        child = alike.branches.get(segment[:before] + segment[size - after :])
                        if child is not None:
                            following.append(child)
            branches = following
            if not branches:
                break
        for branch in branches:
            if len(branch.wholes):
                found.append(branch.wholes)
            if len(branch.prefixes):
                found.append(branch.prefixes)
        return found, steps + len(branches)


def hosts_above(name: bytes) -> list[bytes]:
    """Return the hosts of rows that fit a hostname, or all that a wildcard fits."""
    found = [b"", name]
    place = name.find(b".", 1)
    while place >= 0:
        found.append(name[place:])
        place = name.find(b".", place + 1)
    return found


def in_order(routes: Iterable[Route]) -> list[Row]:
    """Return all matches in their order, each host and SNI name for itself (15.5)."""
    rows = list(_rows(routes))
    rows.sort(key=_rank)
    for place, row in enumerate(rows):
        row.place = place
    return rows


def _rows(routes: Iterable[Route]) -> Iterator[Row]:
    for route in routes:
        guards = frozenset(plugin.text for plugin in route.plugins if plugin.guard)
        for match in route.matches:
            checks = checks_of(match)
            clients = _clients_of(match)
            for host in match.hosts or (b"",):
                for sni in match.sni or (b"",):
                    yield Row(route, match, host, sni, guards, checks, clients)


def _clients_of(match: RouteMatch) -> Networks | None:
    if not match.clients:
        return None
    networks = Networks()
    for text in match.clients:
        networks.add(text, allowed=True)
    return networks


_Rank = tuple[int, list[tuple[int, int]], tuple[int, int], tuple[int, int], bool, int, int, bool]


def _rank(row: Row) -> _Rank:
    """Return what decides the place of a row. The place in the document decides the rest."""
    match = row.match
    path = [_segment_rank(segment) for segment in match.path.segments]
    path.append((2, 0) if match.path.whole else (3, 0))
    named = len(match.headers) + len(match.cookies)
    return (
        -row.route.priority,
        path,
        _name_rank(row.host),
        _name_rank(row.sni),
        not match.clients,
        -named,
        -len(match.query),
        not match.methods,
    )


def _segment_rank(segment: bytes) -> tuple[int, int]:
    # All that is written out ranks alike: two different segments never fit the same path.
    return (1, 1 - len(segment)) if VARIABLE in segment else (0, 0)


def _name_rank(name: bytes) -> tuple[int, int]:
    if not name:
        return 2, 0
    return (1, -len(name)) if name[:1] == b"." else (0, 0)
