"""Analyzes routes: finds shadowed ones, and replays logged requests against them."""

import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final

from smartgw.base.errors import Reason
from smartgw.routing.rules.document import Criterion, RouteMatch, glob_matches
from smartgw.routing.rules.index import (
    MatchBudgetExceededError,
    MatchRow,
    ReferencedNames,
    RequestValues,
    hostname_keys,
)
from smartgw.routing.rules.paths import PathPattern, segments_of
from smartgw.routing.rules.protection import Protection
from smartgw.routing.rules.table import RouteMiss, RouteTable

_AGENT: Final = b"user-agent"
_NO_ROUTE_REASONS: Final = frozenset(
    (Reason.NO_ROUTE, Reason.ROUTE_METHOD_NOT_ALLOWED, Reason.AMBIGUOUS_PATH)
)


def past_outcome(line: Mapping[str, Any]) -> str | None:
    """Return the route recorded in an access log entry, or the reason that no route matched.

    Returns None for a request that was rejected before routing.
    """
    if line["route"] is not None or line["reason"] is None or line["reason"] in _NO_ROUTE_REASONS:
        return str(line["route"] or line["reason"] or "")
    return None


def outcomes(table: RouteTable, line: Mapping[str, Any]) -> list[str]:
    """Return every possible route or routing error for a logged request.

    The access log omits cookies, query strings, SNI and all headers except User-Agent, so
    conditions on those may or may not match. The last item is the outcome for a request that has
    none of them.
    """
    agent = None if line["user_agent"] is None else line["user_agent"].encode("latin-1", "replace")
    method, hostname = line["method"].encode("latin-1"), line["hostname"].encode("latin-1")
    target = line["uri"].encode("latin-1")
    result = table.find(
        method, hostname, b"", target, [] if agent is None else [b"User-Agent: " + agent]
    )
    if isinstance(result, RouteMiss) and result.reason in (
        Reason.AMBIGUOUS_PATH,
        Reason.BAD_REQUEST,
    ):
        return [result.reason.value]
    path, separator, _ = target.partition(b"?")
    segments = segments_of(path)
    try:
        by_regex = table.index.find_regex_rows(
            segments, RequestValues(b"", [], ReferencedNames([]))
        )
    except MatchBudgetExceededError:
        return [Reason.HEADERS_TOO_LARGE.value]
    rows = [
        row
        for ends in table.index.find_rows(segments)[0] + by_regex
        for host in dict.fromkeys(hostname_keys(hostname))
        for row in ends.get(host, ())
    ]
    default_outcome = result.reason.value if isinstance(result, RouteMiss) else result.route.name
    uncertain = [row for row in rows if _needs_unlogged_data(row, has_query=bool(separator))]
    if not uncertain:
        return [default_outcome]
    candidates: dict[str, None] = {}
    for row in sorted(rows, key=lambda row: row.position):
        if row.match.methods and method not in row.match.methods:
            continue
        if row in uncertain:
            candidates[row.route.name] = None
        elif _matches_agent(row, agent):
            candidates[row.route.name] = None
            break
    else:
        candidates[Reason.NO_ROUTE.value] = None
    return [*(name for name in candidates if name != default_outcome), default_outcome]


def _needs_unlogged_data(row: MatchRow, *, has_query: bool) -> bool:
    """Return whether a match condition depends on data that the access log omits."""
    match = row.match
    unknown = [header for header in match.headers if header.name != _AGENT or header.regex]
    return bool(unknown or match.cookies or match.clients or row.sni or (match.query and has_query))


def _matches_agent(row: MatchRow, agent: bytes | None) -> bool:
    """Return whether a request with this User-Agent and no query string matches."""
    if any(criterion.value is not None for criterion in row.match.query):
        return False
    for criterion in row.match.headers:
        if criterion.value is None or agent is None:
            if criterion.value is not None or agent is not None:
                return False
        elif not glob_matches(criterion.value, agent):
            return False
    return True


MAX_COMPARISONS: Final = 100_000
"""Work limit for finding shadowed routes. Routes beyond the limit are not reported."""
_FOREIGN_VARIABLE: Final = re.compile(rb":[A-Za-z_][A-Za-z0-9_]*\Z|<.+>\Z", re.DOTALL)
"""Matches a path segment that uses another router's variable syntax."""
_MATCH_ALL: Final = RouteMatch(PathPattern())
"""The catch-all match: a route without `match`, or with the prefix `/`."""


@dataclass(frozen=True)
class RouteAdvice:
    """A warning about rules that are valid but probably not what was intended.

    Attributes:
        route: The affected route, or None if the warning applies to all requests.
        hidden_by: The route that shadows this route, if any.
    """

    route: str | None
    message: str
    hidden_by: str | None = None


def route_warnings(table: RouteTable) -> Iterator[RouteAdvice]:
    """Yield warnings about unreachable routes, partial guards, odd paths and no catch-all."""
    for route, other in shadowed_routes(table).items():
        message = (
            f"route {route} is unreachable: it is shadowed by the higher-priority route {other}"
        )
        yield RouteAdvice(route, message, other)
    for route in Protection(table).partly_guarded():
        message = (
            f"route {route} leaves its paths open at any other hostname or custom domain that you "
            "give the app; to guard them there too, remove hostnames from its match"
        )
        yield RouteAdvice(route, message)
    for rule in table.rules.routes:
        segments = [segment for match in rule.matches for segment in match.path.segments]
        variable = next(filter(_FOREIGN_VARIABLE.match, segments), None)
        if variable is not None:
            text = variable.decode(errors="replace")
            yield RouteAdvice(
                rule.name,
                (
                    f"{text} in a path of route {rule.name} is matched literally; for a variable, "
                    f"use {{name}}"
                ),
            )
    plugin_lists = [(rule.name, rule.plugins) for rule in table.rules.routes]
    for name, plugins in ((None, table.rules.plugins), *plugin_lists):
        yield from (RouteAdvice(name, plugin.advice) for plugin in plugins if plugin.advice)
    if table.rows and all(row.match != _MATCH_ALL for row in table.rows):
        message = (
            "requests that match no route get 404; to handle them, add a final route without match"
        )
        yield RouteAdvice(None, message)


def shadowed_routes(table: RouteTable) -> dict[str, str]:
    """Map each unreachable route to a route that shadows it."""
    rows: dict[str, list[MatchRow]] = {}
    for row in table.rows:
        rows.setdefault(row.route.name, []).append(row)
    highest = max((row.route.priority for row in table.rows), default=0)
    shadowed: dict[str, str] = {}
    budget = MAX_COMPARISONS
    for name, route_rows in rows.items():
        shadowing: dict[str, None] | None = None
        if route_rows[0].route.priority == highest:
            continue
        for row in route_rows:
            before, budget = _shadowing_routes(table, row, budget)
            shadowing = (
                {other: None for other in shadowing if other in before} if shadowing else before
            )
            if not shadowing:
                break
        if shadowing:
            shadowed[name] = next(iter(shadowing))
    return shadowed


def _shadowing_routes(table: RouteTable, row: MatchRow, budget: int) -> tuple[dict[str, None], int]:
    """Return the higher-priority routes that shadow a row, and the remaining work budget."""
    routes: dict[str, None] = {}
    path = row.match.path
    if not budget:
        return routes, 0
    (matching, steps), hosts = table.index.find_rows(path.segments), hostname_keys(row.host)
    budget = max(0, budget - steps - len(matching) * len(hosts))
    for ends in matching:
        for host in hosts:
            for other in ends.get(host, ()):
                if other.route.priority <= row.route.priority or not budget:
                    break
                budget -= 1
                if (path.exact or not other.match.path.exact) and covers(other, row):
                    routes[other.route.name] = None
    return routes, budget


def covers(other: MatchRow, row: MatchRow) -> bool:
    """Return whether `other` matches every request that `row` does, ignoring path and host."""
    broader, match = other.match, row.match
    if broader.methods and not (match.methods and match.methods <= broader.methods):
        return False
    if broader.clients and not (match.clients and set(match.clients) <= set(broader.clients)):
        return False
    if other.sni not in hostname_keys(row.sni):
        return False
    return (
        _implies_all(broader.headers, match.headers)
        and _implies_all(broader.cookies, match.cookies)
        and _implies_all(broader.query, match.query)
    )


def _implies_all(criteria: Sequence[Criterion], premises: Sequence[Criterion]) -> bool:
    """Return whether a request that satisfies `premises` always satisfies `criteria`."""
    return all(
        any(_implies(criterion, required) for criterion in premises) for required in criteria
    )


def _implies(criterion: Criterion, required: Criterion) -> bool:
    if required.regex is not None:
        return criterion == required
    if criterion.name != required.name or criterion.value == required.value:
        return criterion.name == required.name
    if criterion.value is None or required.value is None:
        return False
    return len(criterion.value) == 1 and glob_matches(required.value, criterion.value[0])
