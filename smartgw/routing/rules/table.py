"""Finds the route of a request.

An app's matches are sorted by precedence whenever its rules change. A request is checked only
against the matches for its path and hostname.
"""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from typing import Final

from smartgw.base.errors import Reason
from smartgw.routing.rules.document import (
    AppUpstream,
    HostSubset,
    Route,
    RouteMatch,
    Rules,
    StatusUpstream,
)
from smartgw.routing.rules.index import (
    MATCH_BUDGET,
    MatchBudgetExceededError,
    MatchRow,
    ReferencedNames,
    RequestValues,
    RouteIndex,
    choose_trigrams,
    hostname_keys,
    ranked_rows,
)
from smartgw.routing.rules.paths import (
    VARIABLE,
    Segments,
    decoded,
    folded,
    has_dots,
    interpretations,
    is_plain,
    parsing_cost,
    regex_input,
    segments_of,
)
from smartgw.routing.rules.weights import (
    can_lead,
    effective_routes,
    following,
    hosts_for_other_apps,
    narrowed_upstreams,
)

_ANY_HOST: Final = [b""]
_NO_VARIABLES: Final[dict[str, bytes]] = {}
_NO_GUARDS: Final[frozenset[str]] = frozenset()
_NO_NAMES: Final = ReferencedNames([])
type _RowsByHost = dict[bytes, list[MatchRow]]
"""The rows that match a path, by hostname."""
_STEP_COST: Final = 4
"""Work units per step in the index."""


@dataclass(frozen=True)
class FoundRoute:
    """The route that a request matched.

    Attributes:
        match: the match that selected the route.
        variables: the decoded values of the path variables.
        matched_segments: the number of path segments that were matched.
        captures: a regular expression's variables, as they appear in the `regex_input`.
        is_preview: the route follows one that only some client addresses reach.
    """

    route: Route
    match: RouteMatch
    variables: dict[str, bytes]
    matched_segments: int
    captures: dict[str, bytes] | None = None
    is_preview: bool = False


@dataclass(frozen=True)
class RouteMiss:
    """Why a request matched no route.

    Attributes:
        allow: the sorted methods that would match, if only the method is wrong.
    """

    reason: Reason
    allow: tuple[bytes, ...] = ()


class _RouteLookup:
    """The state of a route lookup for one request.

    Attributes:
        hosts, snis: the index keys for the request's hostname and SNI name.
        allow: the methods of rows that match except for the method, or None.
    """

    __slots__ = ("allow", "client", "hosts", "method", "snis", "values")

    def __init__(
        self,
        method: bytes,
        hosts: list[bytes],
        snis: set[bytes] | None,
        values: RequestValues,
        client: str,
    ) -> None:
        self.client = client
        self.method = method
        self.hosts = hosts
        self.snis = snis
        self.values = values
        self.allow: set[bytes] | None = None

    def candidates(self, index: RouteIndex, path: Segments) -> list[_RowsByHost]:
        """Return the rows that match a path; with variables, there may be thousands."""
        found, steps = index.find_rows(path, self.values.work_units // _STEP_COST)
        if len(index.by_regex):
            found += index.find_regex_rows(path, self.values)
        self.values.spend(_STEP_COST * steps + len(found) * (_STEP_COST + len(self.hosts)))
        return found

    def rows(self, candidates: list[_RowsByHost]) -> list[MatchRow]:
        """Return the candidate rows for the request's hostname."""
        rows = [row for ends in candidates for host in self.hosts for row in ends.get(host, [])]
        self.values.spend(_STEP_COST * len(rows))
        return rows

    def first(self, candidates: list[_RowsByHost]) -> MatchRow | None:
        """Return the highest-precedence candidate row that matches the request."""
        best: MatchRow | None = None
        for ends in candidates:
            for host in self.hosts:
                rows = ends.get(host)
                if rows is not None:
                    best = self._best_match(rows, best)
        return best

    def _best_match(self, rows: list[MatchRow], best: MatchRow | None) -> MatchRow | None:
        for row in rows:
            if best is not None and row.position > best.position:
                break
            self.values.spend(1)
            if self.snis is not None and row.sni not in self.snis:
                continue
            clients = row.clients
            if clients is not None:
                self.values.spend(_STEP_COST + clients.lookups())
                if not clients.find(self.client):
                    continue
            methods = row.methods
            if methods is None or self.method in methods:
                if self.values.meets(row.checks):
                    return row
            elif best is None and self.values.meets(row.checks):
                self.values.spend(_STEP_COST * len(methods))
                if self.allow is None:
                    self.allow = set()
                self.allow.update(methods)
        return best


class RouteTable:
    """An app's rules, compiled into an immutable lookup table.

    Attributes:
        readable: if False, all requests must be rejected, because the guards are unknown.
        rows: one row per match, hostname and SNI name, in precedence order.
        upstreams: the named upstreams, excluding `HOSTS`.
        apps: per route, the other apps that it leads to. Routes without any are left out.
        is_unprotected: `protection_of` has found that the rules turn nobody away.
        statuses: the status of each upstream that the gateway answers itself, or None if none is.
        narrowed: per route, the upstreams that lose some of their hosts to its other upstreams.
            This keeps a new version from getting more than its share of callers.
        for_other_apps: the hosts that get the requests of other apps' routes, or None for all.
        index: the rows indexed by path.
        restricts_methods: whether a request's method can decide if it is guarded or refused.
        sign_ins: the `sign_in` plugins of the app and all of its routes.
        prompts: whether any of the plugins can make a browser prompt for a password.
    """

    def __init__(self, app_id: str, rules: Rules | None) -> None:
        """`rules` is None if this gateway version cannot parse them."""
        self.app_id = app_id
        self.readable = rules is not None
        self.rules = rules = rules or Rules()
        plugins = rules.all_plugins()
        self.sign_ins = tuple([plugin for plugin in plugins if plugin.signs_in])
        self.prompts = any([plugin.prompts for plugin in plugins])
        self.upstreams = dict(rules.upstreams)
        self.statuses: dict[str, int] | None = {
            name: upstream.status
            for name, upstream in rules.upstreams
            if isinstance(upstream, StatusUpstream)
        } or None
        self.narrowed: dict[str, dict[str, HostSubset]] = {}
        self.for_other_apps = hosts_for_other_apps(rules)
        self.is_unprotected = False
        self.apps: dict[str, list[str]] = {}
        routes = effective_routes(rules)
        by_targets: dict[tuple[tuple[str, int], ...], dict[str, HostSubset]] = {}
        for route in routes:
            named = [self.upstreams.get(name) for name, _ in route.to]
            if apps := [each.app_id for each in named if isinstance(each, AppUpstream)]:
                self.apps[route.name] = apps
            if route.to not in by_targets:
                by_targets[route.to] = narrowed_upstreams(route.to, self.upstreams)
            if by_targets[route.to]:
                self.narrowed[route.name] = by_targets[route.to]
        self._guards = {route.name: self._guards_of(route) for route in rules.routes}
        self.rows = tuple(ranked_rows(routes, self._guards))
        # The rows without a path, if the routes that follow a split have others to follow too.
        self._leaders: list[_RowsByHost] | None = None
        pathless = [row for row in self.rows if _has_no_path(row.match)]
        if len(pathless) > 1 and any([route.follows for route in routes]):
            self._leaders = [{}]
            for row in pathless:
                self._leaders[0].setdefault(row.host, []).append(row)
        # Precomputed results for routes without path variables.
        self._found = [
            FoundRoute(row.route, row.match, _NO_VARIABLES, len(row.match.path.segments))
            for row in self.rows
        ]
        self._hosts = any(row.host for row in self.rows)
        self._snis = any(row.sni for row in self.rows)
        # The rows of a match share one list.
        lists = {id(row.checks): row.checks for row in self.rows}
        checks = [check for subset in lists.values() for check in subset]
        choose_trigrams(checks)
        self._names = ReferencedNames(checks) if checks else _NO_NAMES
        self._literal = rules.literal_paths
        self.index = RouteIndex(self.rows, fold=False)
        paths = [match.path for route in rules.routes for match in route.matches]
        self._depth = max([len(path.segments) for path in paths], default=0)
        cased = any(folded(path.segments) != path.segments for path in paths)
        self._slashed = any(path.exact and path.segments[-1:] == (b"",) for path in paths)
        if self.index.by_regex:
            # An expression can depend on every segment, on case and on a trailing slash.
            self._depth = MATCH_BUDGET
            cased = True
            self._slashed = True
        self._guards_differ = len({row.guards for row in self.rows}) > 1
        matches = [match for route in rules.routes for match in route.matches]
        self.restricts_methods = any(match.methods for match in matches) and (
            self._guards_differ
            or self.statuses is not None
            or not any(map(_matches_everything, matches))  # other methods get 405
        )
        closed = [route for route in rules.routes if self._is_closed(route)]
        self._closed_routes = {route.name for route in closed}
        # Such a route can catch the requests that lack a secret, and leave the rest to any other.
        self._closes_by_value = any(
            _tests_values(match) for route in closed for match in route.matches
        )
        # Whether a host could interpret a path as belonging to a route with different guards.
        self._guarded = self._guards_differ and not rules.literal_paths
        self._folded = RouteIndex(self.rows, fold=True) if cased and self._guarded else self.index
        self._always_ambiguous = cased or self._slashed

    def error_statuses(self, route: Route) -> list[int]:
        """Return the statuses of a route's upstreams if all are fixed errors, or else nothing."""
        statuses = self.statuses or {}
        found = [statuses[name] for name, _ in route.to if name in statuses]
        return found if len(found) == len(route.to) else []

    def is_blocked(self, route: Route) -> bool:
        """Return whether a route's upstreams only send 401 or 403, which makes them a guard.

        Other statuses stand for a missing page, a missing backend or maintenance.
        """
        statuses = self.error_statuses(route)
        return len(statuses) > 0 and all([status in (401, 403) for status in statuses])

    def _is_closed(self, route: Route) -> bool:
        """Return whether a route keeps the public out, or answers in place of the app."""
        return bool(self.error_statuses(route)) or any(
            [plugin.is_selective or plugin.fixed_status != 0 for plugin in route.plugins]
        )

    def _guards_of(self, route: Route) -> frozenset[str]:
        """Return a route's guards, in a form that can be compared between routes."""
        guards = [plugin.text for plugin in route.plugins if plugin.guard]
        if self.is_blocked(route):
            guards.append("status")
        return frozenset(guards) if guards else _NO_GUARDS

    def find(
        self,
        method: bytes,
        hostname: bytes,
        sni: bytes,
        target: bytes,
        lines: Sequence[bytes],
        client: str = "",
    ) -> FoundRoute | RouteMiss:
        """Return the request's route, or why it has none (HEADERS_TOO_LARGE if over budget).

        Args:
            hostname: in lowercase, without a port.
            sni: the lowercase TLS server name, or empty.
            target: the request target, including the query.
            lines: the request's header lines.
            client: the client's IP address, empty if it is unknown.
        """
        path, _, query = target.partition(b"?")
        hosts = hostname_keys(hostname) if self._hosts else _ANY_HOST
        snis = set(hostname_keys(sni)) if self._snis else None
        lookup = _RouteLookup(method, hosts, snis, RequestValues(query, lines, self._names), client)
        try:
            found = self._find(path, lookup)
            if self._leaders is not None and isinstance(found, FoundRoute) and found.route.follows:
                found = self._led(found, lookup.first(self._leaders))
            if self._snis and self._guards_differ and sni != hostname:
                lookup.snis = set(hostname_keys(hostname))
                found = self._recheck(found, path, lookup, Reason.MISDIRECTED)
            if self._guards_differ and lookup.values.has_repeats:
                # Hosts disagree about which value of a repeated name counts.
                for _ in lookup.values.narrow_repeats():
                    found = self._recheck(found, path, lookup, Reason.BAD_REQUEST)
        except MatchBudgetExceededError:
            return RouteMiss(Reason.HEADERS_TOO_LARGE)
        return found

    def _led(self, found: FoundRoute, leader: MatchRow | None) -> FoundRoute:
        """Send a request to the hosts that it gets on other paths, such as the testers' version."""
        route = found.route
        if leader is None or route.follows == (leader.route.follows or leader.route.name):
            return found
        # A guard on the leader may be all that keeps its version private.
        if not (
            leader.guards <= self._guards[route.name] and can_lead(leader.route, self.upstreams)
        ):
            return found
        return replace(
            found, route=following(route, leader.route), is_preview=bool(leader.match.clients)
        )

    def is_restricted(
        self, found: FoundRoute, method: bytes, hostname: bytes, sni: bytes, target: bytes
    ) -> bool:
        """Return whether only some visitors reach a route. The arguments are those of `find`.

        A header, cookie or query parameter acts as a credential if the same request is turned away
        without it.
        """
        match = found.match
        if match.clients or found.is_preview:
            return True
        if not (_tests_values(match) or self._closes_by_value):
            return False
        public = self.find(method, hostname, sni, target.partition(b"?")[0], lines=())
        if isinstance(public, RouteMiss):
            return True
        return public.route.name != found.route.name and public.route.name in self._closed_routes

    def safe_rewrite(self, received: bytes, rewritten: bytes) -> bytes:
        """Merge the slashes that a client has moved to the start of a rewritten target.

        Without its prefix, `/app//x/admin` is `//x/admin`, which some hosts read as `/admin`
        (RFC 3986 4.2). That would avoid a guard on `/app/admin`.
        """
        if self._guarded and rewritten[:2] in (b"//", b"/\\"):
            path = received.partition(b"?")[0]
            if b"//" in path or b"\\" in path:
                return b"/" + rewritten.lstrip(b"/\\")
        return rewritten

    def _recheck(
        self, found: FoundRoute | RouteMiss, path: bytes, lookup: _RouteLookup, reason: Reason
    ) -> FoundRoute | RouteMiss:
        """Refuse a request if `lookup`, another way to read it, leads to an additional guard."""
        if isinstance(found, RouteMiss):
            return found
        other = self._find(path, lookup)
        if isinstance(other, RouteMiss):
            is_unrouted = other.reason in (Reason.NO_ROUTE, Reason.ROUTE_METHOD_NOT_ALLOWED)
            return found if is_unrouted else other
        if self._guards[other.route.name] <= self._guards[found.route.name]:
            return found
        return RouteMiss(reason)

    def _find(self, path: bytes, lookup: _RouteLookup) -> FoundRoute | RouteMiss:
        method, plain = lookup.method, is_plain(path)
        variants: list[Segments] | None = None
        if self._literal or (plain and not (self._guarded and self._always_ambiguous)):
            lookup.values.spend(len(path) if plain else parsing_cost(path))
            segments = segments_of(path)
        else:
            variants, cost = interpretations(path, slashed=self._slashed)
            if variants is None or any([has_dots(variant) for variant in variants]):
                return RouteMiss(Reason.AMBIGUOUS_PATH)
            lookup.values.spend(cost)
            segments = variants[0]
        candidates = lookup.candidates(self.index, segments)
        row = lookup.first(candidates)
        if row is None:
            if lookup.allow:
                return RouteMiss(Reason.ROUTE_METHOD_NOT_ALLOWED, tuple(sorted(lookup.allow)))
            return RouteMiss(Reason.NO_ROUTE)
        if (
            self._guarded
            and variants is not None
            and self._bypasses_guard(row, variants, lookup, candidates)
        ):
            return RouteMiss(Reason.AMBIGUOUS_PATH)
        if self._guards_differ and not method.isupper():
            # Many frameworks convert the method to uppercase before routing.
            lookup.method = method.upper()
            if self._bypasses_guard(row, variants or [segments], lookup, []):
                return RouteMiss(Reason.BAD_REQUEST)
        if self._literal and _rewrites(row.route) and has_dots(segments):
            return RouteMiss(Reason.AMBIGUOUS_PATH)
        pattern = row.match.path
        if not pattern.names:
            return self._found[row.position]
        if pattern.regex is not None:
            text = regex_input(segments)
            lookup.values.spend(pattern.regex.cost(text))
            captures = pattern.regex.captures(text)
            lookup.values.spend(sum([parsing_cost(value) for value in captures.values()]))
            variables = {name: decoded(value) for name, value in captures.items()}
            return FoundRoute(row.route, row.match, variables, 0, captures)
        lookup.values.spend(2 * _STEP_COST * len(pattern.segments))
        variables = _values(pattern.segments, pattern.names, segments)
        return FoundRoute(row.route, row.match, variables, len(pattern.segments))

    def _bypasses_guard(
        self,
        row: MatchRow,
        variants: Iterable[Segments],
        lookup: _RouteLookup,
        tried: list[_RowsByHost],
    ) -> bool:
        """Return whether a host could interpret the path as a route with additional guards.

        `tried` contains rows that are already known not to select another route.
        """
        seen = {tuple(map(id, tried))}
        # Segments beyond the longest pattern can be ignored; it only matters that there are some.
        depth = self._depth
        starts = {
            (*variant[:depth], b"") if len(variant) > depth else variant: None
            for variant in variants
        }
        for variant in starts:
            lookup.values.spend(
                _STEP_COST * (10 + 2 * len(variant)) + sum(map(len, variant)) // _STEP_COST
            )
            for index, path in {(self.index, variant): None, (self._folded, folded(variant)): None}:
                candidates = lookup.candidates(index, path)
                candidate_ids = tuple(map(id, candidates))
                if candidate_ids in seen:
                    continue
                other = lookup.first(candidates)
                if other is None or other.guards <= row.guards:
                    if index is self.index or other is None or not _has_cased_regex(other):
                        seen.add(candidate_ids)
                    elif self._hides_guard(row, variant, lookup, candidates):
                        return True
                elif not (index.by_regex and _is_exempt(row, other, lookup, index, path)):
                    return True
        return False

    def _hides_guard(
        self, row: MatchRow, path: Segments, lookup: _RouteLookup, caseless: list[_RowsByHost]
    ) -> bool:
        """Return whether only its case keeps a path from matching a route with additional guards.

        `/[A-Z]+` is no exception to a guard on `/admin`, although it wins when case is ignored.
        """
        as_written = set(lookup.rows(lookup.candidates(self.index, path)))
        hidden: list[_RowsByHost] = [
            {each.host: [each]}
            for each in lookup.rows(caseless)
            if each not in as_written and not each.guards <= row.guards
        ]
        lookup.values.spend(len(hidden) * len(lookup.hosts))
        return lookup.first(hidden) is not None


def _tests_values(match: RouteMatch) -> bool:
    return bool(match.headers or match.cookies or match.query)


def _has_cased_regex(row: MatchRow) -> bool:
    regex = row.match.path.regex
    return regex is not None and regex.caseless is not regex


def _is_exempt(
    row: MatchRow, guard: MatchRow, lookup: _RouteLookup, index: RouteIndex, path: Segments
) -> bool:
    """Return whether `row` overrides `guard` for this path with or without a trailing slash.

    If `/docs/.*` is an exception to a guard on `/`, it must be able to serve `/docs/`.
    """
    candidates = lookup.candidates(index, (*path, b"") if path[-1] else path[:-1])
    rows = [each for ends in candidates for each in ends.get(guard.host, [])]
    lookup.values.spend(len(rows))
    return guard in rows and lookup.first(candidates) is row


def _rewrites(route: Route) -> bool:
    return route.strip_path or any([plugin.rewrites for plugin in route.plugins])


def _values(pattern: Segments, names: Sequence[str], path: Segments) -> dict[str, bytes]:
    found: dict[str, bytes] = {}
    for pattern_segment, segment in zip(pattern, path, strict=False):
        before, variable, after = pattern_segment.partition(VARIABLE)
        if variable:
            found[names[len(found)]] = segment[len(before) : len(segment) - len(after)]
    return found


def _has_no_path(match: RouteMatch) -> bool:
    return not (match.path.segments or match.path.exact or match.path.regex)


def _matches_everything(match: RouteMatch) -> bool:
    path = match.path
    is_any_path = not path.segments and not path.exact and path.regex is None
    return is_any_path and match == RouteMatch(path)
