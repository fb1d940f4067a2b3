"""Finds the route of a request by path, headers, cookies and query.

Work is charged to a budget before it is done. One work unit costs about as much as a set lookup.
"""

from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from itertools import product
from typing import Final

from smartgw.base.header_names import LINE_NAMES
from smartgw.routing.rules.document import Glob, Route, RouteMatch, glob_matches
from smartgw.routing.rules.networks import Networks
from smartgw.routing.rules.paths import (
    VARIABLE,
    PathPattern,
    Segments,
    decoded,
    folded,
    regex_input,
)
from smartgw.routing.rules.regex import Regex
from smartgw_hosts.http.syntax import normalize_header_name

MATCH_BUDGET: Final = 20_000
"""Work units per request: enough for thousands of matches on one path. A few dozen is typical."""
_NORMALIZED_BYTES: Final = normalize_header_name(bytes(range(256)))
_HEADER: Final = 0
_COOKIE: Final = 1
_QUERY: Final = 2
# Work units for a name-value pair, an escape, one part of a glob, and `Regex.may_match`.
_PAIR_COST: Final = 12
_ESCAPE_COST: Final = 5
_GLOB_PART_COST: Final = 4
_RANGE_COST: Final = 4
_BYTES_PER_WORK_UNIT: Final = 8
"""The number of bytes that can be searched per work unit in the worst case."""


class MatchBudgetExceededError(Exception):
    """Matching a request would exceed the work budget."""


class Check:
    """A criterion compiled for matching.

    Attributes:
        source: whether it applies to a header, a cookie or the query.
        piece: a rare trigram that every matching value contains, or 0 for none.
        passes: how often a comparison may read each byte of a value.
    """

    __slots__ = ("glob", "name", "passes", "piece", "regex", "source")

    def __init__(self, source: int, name: bytes, glob: Glob | None, regex: Regex | None) -> None:
        self.source = source
        self.name = name
        self.glob = glob
        self.regex = regex
        self.piece = 0
        # A search restarts repeatedly when the pattern is repetitive.
        inner = () if glob is None else glob[1:-1]
        self.passes: int = max([0, *[1 + part.count(part[:1]) // 4 for part in inner]])


def checks_of(match: RouteMatch) -> list[Check]:
    """Return all criteria of a match."""
    sources = {_HEADER: match.headers, _COOKIE: match.cookies, _QUERY: match.query}
    return [
        Check(source, criterion.name, criterion.value, criterion.regex)
        for source, criteria in sources.items()
        for criterion in criteria
    ]


def choose_trigrams(checks: Iterable[Check]) -> None:
    """Assign each glob its rarest trigram, counted across all of these checks."""
    glob_trigrams = {
        candidate: _trigrams(candidate.glob)
        for candidate in checks
        if candidate.glob and len(candidate.glob) > 1
    }
    counts = Counter([piece for pieces in glob_trigrams.values() for piece in pieces])
    for check, pieces in glob_trigrams.items():
        check.piece = min(pieces, key=counts.__getitem__, default=0)


def _trigrams(texts: Iterable[bytes]) -> set[int]:
    """Return every trigram as an integer, at a cost of one work unit per byte."""
    found: set[int] = set()
    for text in texts:
        for start in range(len(text) - 2):
            found.add(text[start] << 16 | text[start + 1] << 8 | text[start + 2])
    return found


class _ValueSet:
    """A request's values for one name. A criterion only needs to match one of them.

    Attributes:
        size: the total size of the values in bytes.
        spent: the work units spent matching globs against the values.
        pieces: the values' trigrams, computed only once that is worthwhile.
    """

    __slots__ = ("pieces", "size", "spent", "values")

    def __init__(self) -> None:
        self.values: set[bytes] = set()
        self.size = 0
        self.spent = 0
        self.pieces: set[int] | None = None


type _Values = dict[bytes, _ValueSet]


class ReferencedNames:
    """The header, cookie and query names that an app's matches refer to.

    Attributes:
        begins: for each byte, whether a referenced header name can start with it.
    """

    __slots__ = ("all", "begins", "sources")

    def __init__(self, checks: list[Check]) -> None:
        self.all = {check.name for check in checks}
        self.sources = tuple({check.source for check in checks})
        firsts = {check.name[0] for check in checks if check.source == _HEADER}
        self.begins = bytes([byte in firsts for byte in _NORMALIZED_BYTES]) if firsts else b""


class RequestValues:
    """A request's headers, cookies and query parameters, parsed on first use.

    All methods raise `MatchBudgetExceededError` when the work budget is exhausted.

    Attributes:
        has_repeats: whether a name that has been parsed so far has several different values.
    """

    __slots__ = (
        "_cookies",
        "_headers",
        "_lines",
        "_matched",
        "_names",
        "_query",
        "_text",
        "has_repeats",
        "work_units",
    )

    def __init__(self, query: bytes, lines: Sequence[bytes], names: ReferencedNames) -> None:
        self.work_units = MATCH_BUDGET
        self.has_repeats = False
        self._text = query
        self._lines = lines
        self._names = names
        self._headers: _Values | None = None
        self._cookies: _Values | None = None
        self._query: _Values | None = None
        self._matched: dict[tuple[str, bytes], bool] | None = None

    def spend(self, work_units: int) -> None:
        """Charge work units to this request's budget."""
        self.work_units -= work_units
        if self.work_units < 0:
            raise MatchBudgetExceededError

    def meets(self, checks: list[Check]) -> bool:
        """Return whether the request passes all of the checks."""
        for check in checks:
            self.spend(1)
            value_set, glob = self._values(check.source).get(check.name), check.glob
            if glob is None or value_set is None:
                if glob is not None or value_set is not None:
                    return False
            elif len(glob) == 1:
                if glob[0] not in value_set.values:
                    return False
            elif not self._search(check, glob, value_set):
                return False
        return True

    def matches(self, regex: Regex, value: bytes) -> bool:
        """Return whether a value matches. Results are cached, because guard checks repeat them."""
        self.spend(_RANGE_COST)
        if not regex.may_match(value):
            return False
        if self._matched is None:
            self._matched = {}
        key = regex.text, value
        if key not in self._matched:
            self.spend(regex.cost(value))
            self._matched[key] = regex.matches(value)
        return self._matched[key]

    def narrow_repeats(self) -> Iterator[None]:
        """Leave each repeated name with one of its values, and yield for every combination."""
        repeated = [
            value_set
            for source in self._names.sources
            for value_set in self._values(source).values()
            if len(value_set.values) > 1
        ]
        for combination in product(*[sorted(value_set.values) for value_set in repeated]):
            self.spend(_PAIR_COST * len(repeated))
            for value_set, value in zip(repeated, combination, strict=True):
                value_set.values = {value}
                value_set.size = len(value)
                value_set.pieces = None
            yield

    def _search(self, check: Check, glob: Glob, value_set: _ValueSet) -> bool:
        """Return whether any value matches a glob, using trigrams to rule out most globs."""
        regex = check.regex
        if regex is not None:
            return any(self.matches(regex, value) for value in value_set.values)
        if value_set.pieces is None and value_set.size < min(2 * value_set.spent, self.work_units):
            self.spend(value_set.size)
            value_set.pieces = _trigrams(value_set.values)
        if value_set.pieces is not None and check.piece and check.piece not in value_set.pieces:
            return False
        work_units = (
            _GLOB_PART_COST * len(glob) * len(value_set.values)
            + check.passes * value_set.size // _BYTES_PER_WORK_UNIT
        )
        self.spend(work_units)
        value_set.spent += work_units
        return any(glob_matches(glob, value) for value in value_set.values)

    def _values(self, source: int) -> _Values:
        if source == _HEADER:
            if self._headers is None:
                self._headers = self._read_headers()
            return self._headers
        if source == _COOKIE:
            if self._cookies is None:
                self._cookies = self._read_cookies()
            return self._cookies
        if self._query is None:
            self._query = self._read_query()
        return self._query

    def _read_headers(self) -> _Values:
        found: _Values = {}
        for line in self._lines:
            # The first byte rules out most lines, and a lookup takes 500 instructions.
            if self._names.begins[line[0]] and (name := LINE_NAMES[line]) in self._names.all:
                self.spend(_PAIR_COST)
                self._add(found, name, line.partition(b":")[2].strip(b" \t"))
        return found

    def _read_cookies(self) -> _Values:
        found: _Values = {}
        for line in self._lines:
            if line[:7].lower() == b"cookie:":
                self.spend(_PAIR_COST * (1 + line.count(b";")))
                for pair in line[7:].split(b";"):
                    name, equals, value = pair.strip(b" \t").partition(b"=")
                    if equals and name in self._names.all:
                        self._add(found, name, value)
        return found

    def _read_query(self) -> _Values:
        found: _Values = {}
        query = self._text
        self.spend(_PAIR_COST * query.count(b"&") + _ESCAPE_COST * query.count(b"%"))
        for pair in query.replace(b"+", b" ").split(b"&"):
            if pair:
                name, _, value = pair.partition(b"=")
                name = decoded(name)
                if name in self._names.all:
                    self.spend(_PAIR_COST)
                    self._add(found, name, decoded(value))
        return found

    def _add(self, found: _Values, name: bytes, value: bytes) -> None:
        value_set = found.get(name)
        if value_set is None:
            value_set = found[name] = _ValueSet()
        elif value not in value_set.values:
            self.has_repeats = True
        value_set.values.add(value)
        value_set.size += len(value)


_UNLIMITED: Final = 1 << 60
_STEP_BYTES: Final = 128
"""The number of bytes around a variable that can be compared in one step."""


class MatchRow:
    """A match paired with one hostname and one SNI name, ranked among all rows.

    Attributes:
        position: the row's index in precedence order.
        host, sni: as in `RouteMatch`, empty for any.
        guards: the route's guards.
        checks: the match's criteria.
        methods: the match's methods, None for any.
        clients: the match's client networks, None for any.
    """

    __slots__ = (
        "checks",
        "clients",
        "guards",
        "host",
        "match",
        "methods",
        "position",
        "route",
        "sni",
    )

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
        self.position = 0
        self.route = route
        self.match = match
        self.host = host
        self.sni = sni
        self.guards = guards
        self.checks = checks
        self.clients = clients
        self.methods = match.methods or None


class _AffixGroup:
    """Branches for variable segments that share the same prefix and suffix lengths."""

    __slots__ = ("after", "before", "branches")

    def __init__(self, before: int, after: int) -> None:
        self.before = before
        self.after = after
        self.branches: dict[bytes, _Branch] = {}


class _Branch:
    """A trie node for the matches whose paths begin with the same segments.

    Most branches have one child or none, so they share empty tables until they need their own.

    Attributes:
        first_segment, first: the first literal segment, and its child branch.
        literals: the other child branches by literal segment.
        bare: the child for a segment that consists only of a variable.
        variables: children for other variable segments, by prefix and suffix length.
        exact, prefixes: the matches whose path ends here, by hostname.
    """

    __slots__ = ("bare", "exact", "first", "first_segment", "literals", "prefixes", "variables")

    def __init__(self) -> None:
        self.first_segment = b""
        self.first: _Branch | None = None
        self.literals: dict[bytes, _Branch] = _NO_LITERALS
        self.bare: _Branch | None = None
        self.variables: dict[tuple[int, int], _AffixGroup] = _NO_VARIABLES
        self.exact: dict[bytes, list[MatchRow]] = _NO_ROWS
        self.prefixes: dict[bytes, list[MatchRow]] = _NO_ROWS

    def child(self, segment: bytes) -> _Branch:
        """Return the child branch for a pattern segment, creating it if necessary."""
        before, variable, after = segment.partition(VARIABLE)
        if not variable:
            return self._literal_child(segment)
        if not before and not after:
            self.bare = self.bare or _Branch()
            return self.bare
        sizes = len(before), len(after)
        if not len(self.variables):
            self.variables = {}
        group = self.variables.setdefault(sizes, _AffixGroup(*sizes))
        return group.branches.setdefault(before + after, _Branch())

    def _literal_child(self, segment: bytes) -> _Branch:
        first = self.first
        if first is None:
            first = _Branch()
            self.first = first
            self.first_segment = segment
        if segment == self.first_segment:
            return first
        if not len(self.literals):
            self.literals = {}
        return self.literals.setdefault(segment, _Branch())

    def ends(self, exact: bool) -> dict[bytes, list[MatchRow]]:
        """Return `exact` or `prefixes`, for adding a row."""
        if exact and not len(self.exact):
            self.exact = {}
        if not exact and not len(self.prefixes):
            self.prefixes = {}
        return self.exact if exact else self.prefixes


_NO_LITERALS: Final[dict[bytes, _Branch]] = {}
_NO_VARIABLES: Final[dict[tuple[int, int], _AffixGroup]] = {}
_NO_ROWS: Final[dict[bytes, list[MatchRow]]] = {}


class RouteIndex:
    """Indexes route rows by path and hostname. With `fold`, paths are case-insensitive."""

    def __init__(self, rows: Iterable[MatchRow], *, fold: bool) -> None:
        self._root = _Branch()
        self.by_regex: dict[Regex, dict[bytes, list[MatchRow]]] = {}
        # A match can have thousands of rows, so its path is followed only once.
        ends_of_matches: dict[int, dict[bytes, list[MatchRow]]] = {}
        for row in rows:
            ends = ends_of_matches.get(id(row.match))
            if ends is None:
                ends = self._ends(row.match.path, fold)
                ends_of_matches[id(row.match)] = ends
            if row.host in ends:
                ends[row.host].append(row)
            else:
                ends[row.host] = [row]

    def _ends(self, path: PathPattern, fold: bool) -> dict[bytes, list[MatchRow]]:
        if path.regex is not None:
            return self.by_regex.setdefault(path.regex.caseless if fold else path.regex, {})
        branch = self._root
        for segment in folded(path.segments) if fold else path.segments:
            branch = branch.child(segment)
        return branch.ends(path.exact)

    def find_regex_rows(
        self, path: Segments, values: RequestValues
    ) -> list[dict[bytes, list[MatchRow]]]:
        """Return the rows whose regular expression matches a path, which `find_rows` omits."""
        values.spend(_ESCAPE_COST * len(path))
        text = regex_input(path)
        return [ends for regex, ends in self.by_regex.items() if values.matches(regex, text)]

    def find_rows(
        self, path: Segments, max_steps: int = _UNLIMITED
    ) -> tuple[list[dict[bytes, list[MatchRow]]], int]:
        """Return sorted lists of the rows that match a path, and the number of steps taken.

        `path` may be an exact pattern, in which case the rows match every path that the pattern
        does. The search stops after `max_steps` steps and then returns incomplete results.
        """
        found: list[dict[bytes, list[MatchRow]]] = []
        branches, steps = [self._root], 0
        for segment in path:
            size = len(segment)
            following: list[_Branch] = []
            for branch in branches:
                steps += 1 + 2 * len(branch.variables)
                if steps > max_steps:
                    return found, steps
                if len(branch.prefixes):
                    found.append(branch.prefixes)
                if branch.bare is not None and size:
                    following.append(branch.bare)
                child = branch.first
                if child is not None and segment != branch.first_segment:
                    child = branch.literals.get(segment)
                if child is not None:
                    following.append(child)
                if not len(branch.variables):
                    continue
                for group in branch.variables.values():
                    before, after = group.before, group.after
                    if size > before + after:
                        steps += (before + after) // _STEP_BYTES
                        child = group.branches.get(segment[:before] + segment[size - after :])
                        if child is not None:
                            following.append(child)
            branches = following
            if not branches:
                break
        for branch in branches:
            if len(branch.exact):
                found.append(branch.exact)
            if len(branch.prefixes):
                found.append(branch.prefixes)
        return found, steps + len(branches)


def hostname_keys(name: bytes) -> list[bytes]:
    """Return the index keys that match a hostname or cover a wildcard."""
    found = [b"", name]
    position = name.find(b".", 1)
    while position >= 0:
        found.append(name[position:])
        position = name.find(b".", position + 1)
    return found


def ranked_rows(routes: Iterable[Route], guards: dict[str, frozenset[str]]) -> list[MatchRow]:
    """Return one row per match, hostname and SNI name, in precedence order.

    `guards` has the guards of each route, by its name.
    """
    rows = list(_rows(routes, guards))
    path_ranks = _path_ranks(rows)
    rows.sort(key=lambda row: _rank(row, path_ranks[id(row.match)]))
    for position, row in enumerate(rows):
        row.position = position
    return rows


def _rows(routes: Iterable[Route], guards: dict[str, frozenset[str]]) -> Iterator[MatchRow]:
    for route in routes:
        for match in route.matches:
            checks = checks_of(match)
            clients = _clients_of(match)
            for host, sni in product(match.hosts or (b"",), match.sni or (b"",)):
                yield MatchRow(route, match, host, sni, guards[route.name], checks, clients)


def _clients_of(match: RouteMatch) -> Networks | None:
    if not match.clients:
        return None
    networks = Networks()
    for text in match.clients:
        networks.add(text, allowed=True)
    return networks


_LITERAL_RANK: Final = -(1 << 30)
type _Rank = tuple[int, int, tuple[int, int], tuple[int, int], bool, int, int, bool]


def _path_ranks(rows: list[MatchRow]) -> dict[int, int]:
    """Return the precedence of each match's path, by the match's `id`. The lowest comes first."""
    paths = {id(row.match): row.match.path for row in rows}
    keys = {match_id: _path_key(path) for match_id, path in paths.items()}
    ranks = {key: rank for rank, key in enumerate(sorted(set(keys.values())))}
    return {match_id: ranks[key] for match_id, key in keys.items()}


def _path_key(path: PathPattern) -> tuple[int, ...]:
    if path.regex is not None:
        return ()
    # All literal segments rank equally, because two different literals never match the same path.
    # Around a variable, more literal text ranks higher.
    ranks = [-len(each) if VARIABLE in each else _LITERAL_RANK for each in path.segments]
    ranks.append(0 if path.exact else 1)
    return tuple(ranks)


def _rank(row: MatchRow, path_rank: int) -> _Rank:
    """Return a row's sort key. Document order breaks ties."""
    match = row.match
    named = len(match.headers) + len(match.cookies)
    return (
        -row.route.priority,
        path_rank,
        _name_rank(row.host),
        _name_rank(row.sni),
        not match.clients,
        -named,
        -len(match.query),
        not match.methods,
    )


def _name_rank(name: bytes) -> tuple[int, int]:
    if not name:
        return 2, 0
    return (1, -len(name)) if name[:1] == b"." else (0, 0)
