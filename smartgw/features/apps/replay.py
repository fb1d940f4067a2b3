"""Tells which route a request of the past would get, as far as the access log knows it (15.8)."""

from collections.abc import Mapping
from typing import Any, Final

from smartgw.base.errors import Reason
from smartgw.routing.rules.document import fits
from smartgw.routing.rules.index import Row, hosts_above
from smartgw.routing.rules.paths import segments_of
from smartgw.routing.rules.table import Missing, RouteTable

_AGENT: Final = b"user-agent"
_ROUTELESS: Final = frozenset((Reason.NO_ROUTE, Reason.NO_METHOD, Reason.AMBIGUOUS_PATH))


def past_outcome(line: Mapping[str, Any]) -> str | None:
    """Return the route of a line of the access log, or the reason why it had none.

    Return None for a request that was refused before it was routed.
    """
    if line["route"] is not None or line["reason"] is None or line["reason"] in _ROUTELESS:
        return str(line["route"] or line["reason"] or "")
    return None


def outcomes(table: RouteTable, line: Mapping[str, Any]) -> list[str]:
    """Return all routes that a logged request may get, or reasons why it gets none.

    A log has no headers but User-Agent, no cookies, no text of queries and no SNI. So matches that
    ask for these may fit or not. The last one is what a request without them gets.
    """
    agent = None if line["user_agent"] is None else line["user_agent"].encode("latin-1", "replace")
    method, hostname = line["method"].encode("latin-1"), line["hostname"].encode("latin-1")
    target = line["target"].encode("latin-1")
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
    """Return whether a match asks for something that a replay does not know."""
    match = row.match
    unknown = [one for one in match.headers if one.name != _AGENT]
    return bool(unknown or match.cookies or match.clients or row.sni or (match.query and has_query))


def _fits(row: Row, agent: bytes | None) -> bool:
    """Return whether a request without a query fits, by its User-Agent."""
    if any(one.value is not None for one in row.match.query):
        return False
    for one in row.match.headers:
        if one.value is None or agent is None:
            if one.value is not None or agent is not None:
                return False
        elif not fits(one.value, agent):
            return False
    return True
