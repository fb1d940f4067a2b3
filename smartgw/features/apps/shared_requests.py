"""Finds which routes of another version of the rules may get the requests of each route.

The answer may list a route too many, but never one too few.
"""

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from typing import Final

from smartgw.features.apps.overlap import Overlap, is_single_path, overlap_of
from smartgw.features.apps.route_analysis import covers
from smartgw.routing.rules.document import Route, RouteMatch, Rules
from smartgw.routing.rules.index import MatchRow, hostname_keys
from smartgw.routing.rules.paths import regex_input
from smartgw.routing.rules.table import RouteTable

_MAX_WORK: Final = 200_000
"""The work limit for one table. A unit takes about a microsecond."""
_OVERLAP_COST: Final = 10


class Unmergeable(Exception):
    """No rules are known to admit exactly the requests that two versions both admit."""


class Routes:
    """The matches of some routes, in order of precedence."""

    def __init__(self, routes: Sequence[Route]) -> None:
        self._shape = [(route.matches, route.priority) for route in routes]
        self._names = [route.name for route in routes]
        self._table = RouteTable("", Rules(routes=tuple(routes)))
        self._work = 0

    def counterparts(self, other: Routes) -> dict[str, list[str | None]]:
        """Return the routes in `other` for each of these, by name. Raises Unmergeable.

        None stands for no route. The one that takes whatever the others leave comes last.
        """
        if self._shape == other._shape:
            return {name: [twin] for name, twin in zip(self._names, other._names, strict=True)}
        own = {_key(row): row.position for row in reversed(self._table.rows)}
        positions = [own.get(_key(row), len(self._table.rows)) for row in other._table.rows]
        found: dict[str, dict[str | None, None]] = {name: {} for name in self._names}
        for row in self._table.rows:
            found[row.route.name] |= dict.fromkeys(self._counterparts_of(row, other, positions))
        return {name: list(names) for name, names in found.items()}

    def _counterparts_of(
        self, row: MatchRow, other: Routes, positions: Sequence[int]
    ) -> Iterator[str | None]:
        """`positions` says where this table has each row of the other one."""
        whole = self._overlap(row, row)
        if whole is None or self._is_taken(whole, row):
            return
        last = other._first_covering(whole)
        earlier = other._table.rows[: None if last is None else last.position]
        self._spend(len(earlier) // 16)
        # A row that precedes this one in both tables takes the same requests in both.
        for rival in [each for each in earlier if positions[each.position] >= row.position]:
            overlap = self._overlap(row, rival)
            parts = () if overlap is None else overlap.by_method()
            if any(
                not (self._is_taken(part, row) or other._is_taken(part, rival)) for part in parts
            ):
                yield rival.route.name
        yield None if last is None else last.route.name

    def gates(self, older: Routes) -> list[MatchRow]:
        """Return the paths that have a route only for some clients, which makes that a guard."""
        known = {row.match for row in older._table.rows}
        paths = (
            MatchRow(row.route, public, row.host, row.sni, row.guards, [], None)
            for row in self._table.rows
            if (public := _for_anyone(row.match)) != row.match
            if row.match.clients or row.match not in known
        )
        return [
            row
            for row in paths
            if (whole := self._overlap(row, row)) and self._first_covering(whole) is None
        ]

    def overlapping(self, others: Iterable[MatchRow]) -> set[str]:
        """Return the names of the routes that may match a request of these rows."""
        rows = self._table.rows
        return {row.route.name for other in others for row in rows if self._overlap(row, other)}

    def _overlap(self, first: MatchRow, second: MatchRow) -> Overlap | None:
        self._spend(_OVERLAP_COST + len(first.match.clients) * len(second.match.clients))
        return overlap_of(first, second)

    def _is_taken(self, requests: Overlap, row: MatchRow) -> bool:
        first = self._first_covering(requests)
        return first is not None and first.position < row.position

    def _first_covering(self, requests: Overlap) -> MatchRow | None:
        """Return the first row that certainly matches all of these requests."""
        index, row, path = self._table.index, requests.row, requests.row.match.path
        candidates, steps = index.find_rows(path.segments, _MAX_WORK)
        text = regex_input(path.segments) if is_single_path(path) else None
        for regex, rows_by_host in index.by_regex.items():
            if regex in requests.regexes or (text is not None and regex.matches(text)):
                candidates.append(rows_by_host)
        hosts = hostname_keys(row.host)
        rows = [each for by_host in candidates for host in hosts for each in by_host.get(host, ())]
        self._spend(steps + len(index.by_regex) + 2 * len(rows))
        covering = (
            other
            for other in rows
            if (path.exact or not other.match.path.exact or other.match.path.regex)
            and covers(other, row)
        )
        return min(covering, key=lambda other: other.position, default=None)

    def _spend(self, work: int) -> None:
        self._work += work
        if self._work > _MAX_WORK:
            raise Unmergeable


def _key(row: MatchRow) -> tuple[RouteMatch, bytes, bytes]:
    return replace(row.match, hosts=(), sni=()), row.host, row.sni


def _for_anyone(match: RouteMatch) -> RouteMatch:
    return replace(match, clients=(), headers=(), cookies=(), query=())
