"""Analyzes routes: finds shadowed ones, and replays logged requests against them (15.8)."""

import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final

from smartgw.base.errors import Reason
from smartgw.routing.rules.document import Criterion, RouteMatch, fits
from smartgw.routing.rules.index import Row, hosts_above
from smartgw.routing.rules.paths import PathPattern, segments_of
from smartgw.routing.rules.table import Missing, RouteTable

_AGENT: Final = b"user-agent"
_ROUTELESS: Final = frozenset(
    (Reason.NO_ROUTE, Reason.ROUTE_METHOD_NOT_ALLOWED, Reason.AMBIGUOUS_PATH)
)


def past_outcome(line: Mapping[str, Any]) -> str | None:
    """Return the route recorded in an access log entry, or the reason that no route matched.

    Returns None for a request that was rejected before routing.
    """
    if line["route"] is not None or line["reason"] is None or line["reason"] in _ROUTELESS:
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
    found = table.find(
        method, hostname, b"", target, [] if agent is None else [b"User-Agent: " + agent]
    )
    if isinstance(found, Missing) and found.reason in (Reason.AMBIGUOUS_PATH, Reason.BAD_REQUEST):
        return [found.reason.value]
    path, mark, _ = target.partition(b"?")
    rows = [
        row
        for ends in table.index.ends(segments_of(path))[0]
        for host in dict.fromkeys(hosts_above(hostname))
        for row in ends.get(host, ())
    ]
    plain = found.reason.value if isinstance(found, Missing) else found.route.name
    unsure = [row for row in rows if _depends(row, has_query=bool(mark))]
    if not unsure:
        return [plain]
    may: dict[str, None] = {}
    for row in sorted(rows, key=lambda row: row.place):
        if row.match.methods and method not in row.match.methods:
            continue
        if row in unsure:
            may[row.route.name] = None
        elif _fits(row, agent):
            may[row.route.name] = None
            break
    else:
        may[Reason.NO_ROUTE.value] = None
    return [*(name for name in may if name != plain), plain]


def _depends(row: Row, *, has_query: bool) -> bool:
    """Return whether a match condition depends on data that the access log omits."""
    match = row.match
    unknown = [one for one in match.headers if one.name != _AGENT]
    return bool(unknown or match.cookies or match.clients or row.sni or (match.query and has_query))


def _fits(row: Row, agent: bytes | None) -> bool:
    """Return whether a request with this User-Agent and no query string matches."""
    if any(one.value is not None for one in row.match.query):
        return False
    for one in row.match.headers:
        if one.value is None or agent is None:
            if one.value is not None or agent is not None:
                return False
        elif not fits(one.value, agent):
            return False
    return True


MAX_LOOKS: Final = 100_000
"""Work limit for finding shadowed routes. Routes beyond the limit are not reported."""
_FOREIGN: Final = re.compile(rb":[A-Za-z_][A-Za-z0-9_]*\Z|<.+>\Z", re.DOTALL)
"""Matches a path segment that uses another router's variable syntax."""
_ALL: Final = RouteMatch(PathPattern())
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


def advice_on(table: RouteTable) -> Iterator[RouteAdvice]:
    """Yield warnings about unreachable routes, suspicious paths and a missing catch-all."""
    for route, other in hidden_routes(table).items():
        message = (
            f"route {route} is unreachable: it is shadowed by the higher-priority route {other}"
        )
        yield RouteAdvice(route, message, other)
    for each in table.rules.routes:
        segments = [segment for match in each.matches for segment in match.path.segments]
        found = next(filter(_FOREIGN.match, segments), None)
        if found is not None:
            text = found.decode(errors="replace")
            yield RouteAdvice(
                each.name,
                (
                    f"{text} in a path of route {each.name} is matched literally; for a variable, "
                    f"use {{name}}"
                ),
            )
    lists = [(each.name, each.plugins) for each in table.rules.routes]
    for name, plugins in ((None, table.rules.plugins), *lists):
        yield from (RouteAdvice(name, plugin.advice) for plugin in plugins if plugin.advice)
    if table.rows and all(row.match != _ALL for row in table.rows):
        message = (
            "requests that match no route get 404; to handle them, add a final route without match"
        )
        yield RouteAdvice(None, message)


def hidden_routes(table: RouteTable) -> dict[str, str]:
    """Map each unreachable route to a route that shadows it."""
    rows: dict[str, list[Row]] = {}
    for row in table.rows:
        rows.setdefault(row.route.name, []).append(row)
    highest = max((row.route.priority for row in table.rows), default=0)
    found: dict[str, str] = {}
    left = MAX_LOOKS
    for name, own in rows.items():
        hiding: dict[str, None] | None = None
        if own[0].route.priority == highest:
            continue
        for row in own:
            before, left = _hiding(table, row, left)
            hiding = {other: None for other in hiding if other in before} if hiding else before
            if not hiding:
                break
        if hiding:
            found[name] = next(iter(hiding))
    return found


def _hiding(table: RouteTable, row: Row, left: int) -> tuple[dict[str, None], int]:
    """Return the higher-priority routes that shadow a row, and the remaining work budget."""
    found: dict[str, None] = {}
    path = row.match.path
    if not left:
        return found, 0
    (fitting, steps), hosts = table.index.ends(path.segments), hosts_above(row.host)
    left = max(0, left - steps - len(fitting) * len(hosts))
    for ends in fitting:
        for host in hosts:
            for other in ends.get(host, ()):
                if other.route.priority <= row.route.priority or not left:
                    break
                left -= 1
                if (path.whole or not other.match.path.whole) and _covers(other, row):
                    found[other.route.name] = None
    return found, left


def _covers(other: Row, row: Row) -> bool:
    """Return whether `other` matches every request that `row` does, ignoring path and host."""
    wide, match = other.match, row.match
    if wide.methods and not (match.methods and match.methods <= wide.methods):
        return False
    if wide.clients and not (match.clients and set(match.clients) <= set(wide.clients)):
        return False
    if other.sni not in hosts_above(row.sni):
        return False
    return (
        _follows(wide.headers, match.headers)
        and _follows(wide.cookies, match.cookies)
        and _follows(wide.query, match.query)
    )


def _follows(criteria: Sequence[Criterion], given: Sequence[Criterion]) -> bool:
    """Return whether a request that satisfies `premises` always satisfies `criteria`."""
    return all(any(_implies(one, wanted) for one in given) for wanted in criteria)


def _implies(one: Criterion, wanted: Criterion) -> bool:
    if one.name != wanted.name or one.value == wanted.value:
        return one.name == wanted.name
    if one.value is None or wanted.value is None:
        return False
    return len(one.value) == 1 and fits(wanted.value, one.value[0])
