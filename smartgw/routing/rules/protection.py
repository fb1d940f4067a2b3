"""Finds the guards that an app's rules put in front of a page, however a request gets there.

A route's guards are written for the request that a client sends, but they protect what the server
does with it. A request takes a detour if it reaches the same page through another route: by a
rewritten path, a method override, a file extension, a model call's other spelling, the app's
name under a base domain, or a route of another app.
"""

import re
from collections.abc import Collection, Iterable, Iterator, Sequence
from typing import Final, NamedTuple
from urllib.parse import quote_from_bytes

from smartgw.base.errors import Reason
from smartgw.routing.rules.document import (
    HOSTS,
    AppUpstream,
    HostSubset,
    Route,
    RouteMatch,
    Upstream,
    UpstreamUrl,
    UrlUpstream,
)
from smartgw.routing.rules.index import MATCH_BUDGET, MatchRow, RouteIndex
from smartgw.routing.rules.paths import (
    VARIABLE,
    PathPattern,
    Segments,
    folded,
    interpretations,
    regex_input,
    segments_of,
)
from smartgw.routing.rules.plugin_entry import NOBODY, PluginEntry
from smartgw.routing.rules.relocation import Relocation, relocation_of
from smartgw.routing.rules.table import FoundRoute, RouteMiss, RouteTable
from smartgw_hosts.protocol import model_calls

type Servers = frozenset[tuple[str, str] | UpstreamUrl]
"""What an upstream leads to: URLs, or an app's ID with the `group` of its hosts."""

_UNROUTED: Final = (Reason.NO_ROUTE, Reason.ROUTE_METHOD_NOT_ALLOWED)
WRITE_METHODS: Final = frozenset((b"PUT", b"PATCH", b"DELETE"))
_MAX_LOOKUPS: Final = 64
"""The number of other spellings and methods of one request that are matched against the routes."""
_VERSION_SEGMENT: Final = model_calls.VERSION[1:]
_CALL_STARTS: Final = {_VERSION_SEGMENT, *(segments_of(path)[0] for path in model_calls.PATHS)}
_CALL_WORD: Final = re.compile(
    b"|".join(segments_of(path)[-1] for path in model_calls.PATHS), re.IGNORECASE
)
"""Occurs in every ASCII spelling of a model call that has no escapes."""


class Page(NamedTuple):
    """What a request asks for, and who asks. The fields are arguments of `RouteTable.find`."""

    method: bytes
    hostname: bytes
    target: bytes
    lines: Sequence[bytes]
    client: str


class PageGuard(NamedTuple):
    """A guard, and the route that has it. `found` is None if the app has no routes."""

    plugin: PluginEntry
    found: FoundRoute | None


class PageClosed(Exception):
    """The rules let nobody, or not this client, reach the page."""

    def __init__(self, reason: Reason) -> None:
        self.reason = reason


def servers_of(app_id: str, upstream: Upstream | None) -> Servers:
    """Return what an upstream of an app leads to. None stands for the app's hosts."""
    if upstream is None or isinstance(upstream, HostSubset):
        # All versions and regions of an app have the same pages.
        return frozenset([(app_id, "" if upstream is None else upstream.group)])
    if isinstance(upstream, AppUpstream):
        return frozenset([(upstream.app_id, "")])
    return frozenset(upstream.urls if isinstance(upstream, UrlUpstream) else ())


class Protection:
    """The guards of one app's rules, arranged by what they protect.

    Attributes:
        is_empty: the rules turn nobody away.
        methods: every method that the routes may treat differently from POST.
        named_rows: the guarded rows that name a hostname and a path.
        guards_named_pages: there is such a row.
    """

    def __init__(self, table: RouteTable) -> None:
        self._table = table
        routes = table.rules.routes
        self._hosts = servers_of(table.app_id, None)
        self._shared = _guards(table.rules.plugins)
        self._own = {route.name: _guards(route.plugins) for route in routes}
        self._closed = {route.name: why for route in routes if (why := self._refusal(route))}
        by_targets = {route.to: route for route in routes}
        servers = {to: self._servers_of(route) for to, route in by_targets.items()}
        self._servers = {route.name: servers[route.to] for route in routes}
        # A route that only refuses stands in front of the servers that get all other requests.
        catch_alls = [route for route in routes if any(map(_is_catch_all, route.matches))]
        others = self._hosts.union(*(self._servers[route.name] for route in catch_alls))
        self._servers |= dict.fromkeys(self._closed, others)
        # Without a route for everybody else, a match on the address or a secret is a guard too.
        has_open_default = any(route.name not in self._closed for route in catch_alls)
        selective = [row for row in table.rows if not has_open_default and _is_selective(row.match)]
        self._selective = RouteIndex(selective, fold=True) if selective else None
        guarded = {name for name, guards in self._own.items() if guards}
        guarded |= {*self._closed, *(row.route.name for row in selective)}
        self.is_empty = table.readable and not (
            guarded or self._shared or table.restricts_methods or table.statuses
        )
        methods = WRITE_METHODS.union(*(row.match.methods for row in table.rows))
        self.methods = WRITE_METHODS if methods == WRITE_METHODS else methods
        self._guarded_servers: Servers = frozenset().union(*map(self._servers.__getitem__, guarded))
        self._has_exemptions = any(plugin.signs_in for plugin in self._shared)
        may_all_rewrite = any(_may_pick_path(plugin) for plugin in table.rules.plugins)
        self._rewrites_without_routes = may_all_rewrite and self._has_exemptions
        self._rewriting = {
            route.name
            for route in routes
            if (may_all_rewrite or route.strip_path or any(each.rewrites for each in route.plugins))
            and self._has_guards_for(self._servers[route.name])
        }
        paths = [match.path for route in routes if route.name in guarded for match in route.matches]
        ends = {folded(path.segments[-1:])[0] for path in paths if path.segments}
        if table.rules.literal_paths:
            paths, ends = [], set()
        self._stems = ends - {b"", VARIABLE}
        self._has_any_stem = any(path.regex for path in paths) or any(
            VARIABLE in stem for stem in self._stems
        )
        self._relocations: dict[bytes, list[Relocation]] = {}
        self._unlocated: set[str] = set()
        for route in routes:
            if self._own[route.name] or route.name in self._closed:
                self._locate(route)
        sites = [row for row in table.rows if _hostname_of(row) and _is_catch_all(row.match)]
        self._sites = {_hostname_of(row) for row in sites}
        # A hostname that is private as a whole, such as an admin area or a staging copy, says
        # nothing about the pages of the others.
        private = {_hostname_of(row) for row in sites if self._is_private(row.route)}
        named = [
            row
            for row in table.rows
            if row.route.name in guarded
            and _has_path(row.match)
            and _hostname_of(row)
            and _hostname_of(row) not in private
        ]
        self._named = RouteIndex(named, fold=True) if named else None
        self.named_rows = named
        self._named_marks = {_landmark(row.match.path) for row in named}
        self.guards_named_pages = bool(named)
        self._guards_calls = not table.rules.literal_paths and (
            bool(self._relocations) or any(map(_may_name_calls, paths))
        )

    def describes(self, table: RouteTable) -> bool:
        """Return whether these are the guards of that very table."""
        return self._table is table

    def partly_guarded(self) -> list[str]:
        """Return the routes whose guard a catch-all route lacks at the app's other hostnames."""
        unnamed = [row for row in self._table.rows if not _hostname_of(row)]
        defaults = [row.route for row in unnamed if _is_catch_all(row.match)]
        opened: Servers = frozenset().union(
            *(self._servers[route.name] for route in defaults if not self._is_private(route))
        )
        decided = {_paths_of(row.match.path) for row in unnamed}
        names = [
            row.route.name
            for row in self.named_rows
            if _paths_of(row.match.path) not in decided and self._servers[row.route.name] & opened
        ]
        return list(dict.fromkeys(names))

    def _is_private(self, route: Route) -> bool:
        return route.name in self._closed or any(each.is_selective for each in route.plugins)

    def _locate(self, route: Route) -> None:
        """Record the paths that a guarded route rewrites its own to, or that they are unknown."""
        for match in route.matches:
            moved = relocation_of(route, match, self._table.rules.plugins)
            if not moved.template or moved.segments == folded(match.path.segments) != ():
                continue
            if route.name in self._closed and not _is_only_a_path(match):
                continue  # it refuses some requests for a page, and other routes serve the rest
            if moved.landmark:
                self._relocations.setdefault(moved.landmark, []).append(moved)
            else:
                self._unlocated.add(route.name)

    def _refusal(self, route: Route) -> Reason | None:
        """Return how a route refuses all of its requests. A 5xx status is only an outage."""
        statuses = self._table.error_statuses(route)
        if not statuses:
            statuses = [each.fixed_status for each in route.plugins if each.admits() == NOBODY]
        elif max(statuses) >= 500:
            return None
        if not statuses:
            return None
        return Reason.NO_ROUTE if statuses[0] in (404, 410) else Reason.NOT_ALLOWED

    def _servers_of(self, route: Route) -> Servers:
        table = self._table
        upstreams = [None if name == HOSTS else table.upstreams[name] for name, _ in route.to]
        servers: Servers = frozenset().union(
            *(servers_of(table.app_id, each) for each in upstreams)
        )
        return self._hosts if servers == self._hosts else servers

    def _has_guards_for(self, servers: Servers) -> bool:
        return self._has_exemptions or not self._guarded_servers.isdisjoint(servers)

    def _is_rewritten(self, found: FoundRoute | None) -> bool:
        return (
            self._rewrites_without_routes if found is None else found.route.name in self._rewriting
        )

    def may_detour(
        self, found: FoundRoute | None, method: bytes, target: bytes, is_automatic: bool
    ) -> bool:
        """Return False, quickly, for most of the requests that only meet their route's guards.

        For `is_automatic`, see `guards_on_detours`.
        """
        if self._is_rewritten(found):
            return True
        path, _, query = target.partition(b"?")
        if self._table.restricts_methods and (query or method == b"POST"):
            return True
        marks = self._named_marks if is_automatic else ()
        has_aliases = self._stems or self._has_any_stem or self._relocations or self._guards_calls
        if not (has_aliases or marks):
            return False
        if b"%" in path or not path.isascii():
            return True
        if marks and any(map(path.lower().__contains__, marks)):
            return True
        if self._guards_calls and _CALL_WORD.search(path):
            return True
        if self._relocations and any(map(path.lower().__contains__, self._relocations)):
            return True
        if b"." not in path:
            return False
        path = path.lower()
        return self._has_any_stem or any(stem + b"." in path for stem in self._stems)

    def guards_on_detours(
        self,
        received: Page,
        found: FoundRoute | None,
        sent_target: bytes,
        overrides: Collection[bytes],
        servers: Servers,
        *,
        one_spelling: bool,
        is_automatic: bool,
    ) -> Iterator[PageGuard]:
        """Yield the guards of the pages that a request to this app reaches. Raises PageClosed.

        Args:
            found: the request's own route.
            sent_target: the target that `servers` receive.
            overrides: the methods that the servers may use instead of the request's.
            one_spelling: the servers tell a model call with `/v1` from one without it.
            is_automatic: the request came by a name that the gateway adds. A name that the app
                was given may be another site, such as production beside staging, so the guards of
                other hostnames leave it alone.
        """
        is_rewritten = self._is_rewritten(found) and sent_target != received.target
        if found is None:
            if is_rewritten and not self._table.rows and servers == self._hosts:
                yield from (PageGuard(plugin, None) for plugin in self._shared)
            return
        for method in overrides:
            yield from self._guards_at(self._find(received._replace(method=method)))
        if not self._has_guards_for(servers):
            return
        methods = (received.method, *overrides)
        own_match = None if is_rewritten else found.match
        calls = [] if one_spelling else self._same_calls(sent_target, methods, servers, own_match)
        for target in (sent_target, *calls):
            for moved in self._relocations_at(target, methods, servers):
                own = relocation_of(found.route, found.match, self._table.rules.plugins)
                if not moved.is_opened_by(own, has_guards=bool(self._own[found.route.name])):
                    yield from self._guards_of(moved.route, found)
        aliases = calls + self._without_extensions(received.target, found.match)
        path = found.match.path
        is_one_page = path.exact and path.regex is None and not path.names
        if is_rewritten:
            aliases += [sent_target, *self._without_extensions(sent_target, None)]
        if len(aliases) * len(methods) > _MAX_LOOKUPS:
            raise PageClosed(Reason.AMBIGUOUS_PATH)
        if is_automatic:
            for target in aliases if is_rewritten else (received.target, *aliases):
                for method in methods:
                    page = received._replace(method=method, target=target)
                    for named in self.routes_on_other_hostnames(page, servers):
                        yield from self._guards_of(named.route, named)
        for target in aliases:
            for method in methods:
                other = self._find_for(received._replace(method=method, target=target), servers)
                if other is None:
                    continue
                # "Everything else" names no page: it is not what an extension was added to, and
                # a route for one exact path is an exception to it.
                if not _is_catch_all(other.match) or (target == sent_target and not is_one_page):
                    yield from self._guards_at(other)

    def routes_on_other_hostnames(self, page: Page, servers: Servers) -> Iterator[FoundRoute]:
        """Yield the routes of named hostnames whose guards cover a page at an automatic name.

        A route of the page's own for the guarded path is an exception, and so is a private site.
        Raises PageClosed.
        """
        if self._named is None:
            return
        rows = self._rows_at(self._named, page.target, servers)
        hostnames = dict.fromkeys(map(_hostname_of, rows))
        if not hostnames:
            return
        own = self._find_for(page, servers)
        is_private = own is not None and self._is_private(own.route)
        if own is not None and is_private and _names_hostname(own.match):
            return
        if len(hostnames) > _MAX_LOOKUPS:
            raise PageClosed(Reason.NOT_ALLOWED)
        for name in hostnames:
            if is_private and name in self._sites:
                continue  # the public site hides a page that the private one serves
            hostname = b"*" + name if name.startswith(b".") else name
            other = self._find_for(page._replace(hostname=hostname), servers)
            if other is None or not (_names_hostname(other.match) and _has_path(other.match)):
                continue
            if own is None or not _is_exception(own.match, other.match):
                yield other

    def servers_behind(self, route: Route) -> Servers:
        """Return what a route leads to."""
        return self._servers[route.name]

    def guards_for_other_apps(
        self, page: Page, overrides: Collection[bytes], *, one_spelling: bool
    ) -> Iterator[PageGuard]:
        """Yield the guards of a request that goes straight to the hosts. Raises PageClosed."""
        if not self._table.rows:
            yield from (PageGuard(plugin, None) for plugin in self._shared)
            return
        found = self._find(page)
        yield from self._guards_at(found)
        if self._table.error_statuses(found.route):
            raise PageClosed(Reason.NO_UPSTREAM)  # such as a 503 during maintenance
        yield from self.guards_on_detours(
            page,
            found,
            page.target,
            overrides,
            self._hosts,
            one_spelling=one_spelling,
            is_automatic=True,
        )
        is_served_by_hosts = self._hosts <= self._servers[found.route.name]
        if not is_served_by_hosts and self._is_for_some_clients(page, self._hosts):
            raise PageClosed(Reason.NO_ROUTE)
        for moved in self._relocations_at(page.target, (page.method, *overrides), self._hosts):
            yield from self._guards_of(moved.route, found)
        for route in self._table.rules.routes:
            if route.name in self._closed or not self._hosts <= self._servers[route.name]:
                continue
            # Nothing says which of the hosts' paths such a route stands in front of.
            if route.name in self._unlocated or not is_served_by_hosts:
                yield from self._guards_of(route, found)

    def _relocations_at(
        self, target: bytes, methods: Collection[bytes], servers: Servers
    ) -> Iterator[Relocation]:
        """Yield the rewrites of guarded routes that lead to a target. Raises PageClosed."""
        if not self._relocations:
            return
        is_literal = self._table.rules.literal_paths
        used = {method.upper() for method in methods}
        for path in self._readings(target):
            text = b"/".join(path)
            candidates = (
                each for mark, moved in self._relocations.items() if mark in text for each in moved
            )
            for moved in candidates:
                if (
                    moved.includes(path, with_extensions=not is_literal)
                    and not (moved.match.methods and used.isdisjoint(moved.match.methods))
                    and not self._servers[moved.route.name].isdisjoint(servers)
                ):
                    yield moved

    def is_restricted(self, page: Page) -> bool:
        """Return whether only some visitors reach a page's route. Raises PageClosed."""
        method, hostname, target, _, _ = page
        table = self._table
        if not table.rows:
            return False
        return table.is_restricted(self._find(page), method, hostname, hostname, target)

    def _guards_at(self, found: FoundRoute) -> Iterator[PageGuard]:
        yield from (PageGuard(plugin, found) for plugin in self._shared)
        yield from self._guards_of(found.route, found)

    def _guards_of(self, route: Route, found: FoundRoute) -> Iterator[PageGuard]:
        if route.name in self._closed:
            raise PageClosed(self._closed[route.name])
        return (PageGuard(plugin, found) for plugin in self._own[route.name])

    def _find(self, page: Page) -> FoundRoute:
        method, hostname, target, lines, client = page
        found = self._table.find(method, hostname, hostname, target, lines, client)
        if isinstance(found, RouteMiss):
            # A 405 would have to list methods that are not those of the client's URL.
            is_method = found.reason is Reason.ROUTE_METHOD_NOT_ALLOWED
            raise PageClosed(Reason.NOT_ALLOWED if is_method else found.reason)
        return found

    def _find_for(self, page: Page, servers: Servers) -> FoundRoute | None:
        """Return the route of a page, if that route stands in front of these servers."""
        method, hostname, target, lines, client = page
        found = self._table.find(method, hostname, hostname, target, lines, client)
        if isinstance(found, RouteMiss):
            if found.reason not in _UNROUTED:
                raise PageClosed(found.reason)
        elif not (found.route.name in self._closed and _is_catch_all(found.match)):
            return None if self._servers[found.route.name].isdisjoint(servers) else found
        # The rules don't mention this path, unless they reserve it for other clients.
        if self._is_for_some_clients(page, servers):
            raise PageClosed(Reason.NOT_ALLOWED)
        return None

    def _is_for_some_clients(self, page: Page, servers: Servers) -> bool:
        """Return whether a route to these servers has the path, but only for certain clients."""
        if self._selective is None:
            return False
        rows = self._rows_at(self._selective, page.target, servers)
        return any(_has_path(row.match) for row in rows)

    def _rows_at(self, index: RouteIndex, target: bytes, servers: Servers) -> Iterator[MatchRow]:
        """Yield the rows of a folded index that lead to these servers, and have a target's path."""
        for path in self._readings(target):
            candidates, _ = index.find_rows(path, MATCH_BUDGET)
            text = regex_input(path)
            candidates += [rows for regex, rows in index.by_regex.items() if regex.matches(text)]
            rows = (row for by_host in candidates for rows in by_host.values() for row in rows)
            yield from (row for row in rows if self._servers[row.route.name] & servers)

    def _readings(self, target: bytes) -> Iterable[Segments]:
        """Return the folded paths that a server may read a target as. Raises PageClosed."""
        if self._table.rules.literal_paths:
            return [folded(segments_of(target.partition(b"?")[0]))]
        return dict.fromkeys(map(folded, _interpretations(target)))

    def _same_calls(
        self, target: bytes, methods: Collection[bytes], servers: Servers, own: RouteMatch | None
    ) -> list[bytes]:
        """Return a model call's target without `/v1` if it has that prefix, and otherwise with it.

        A call that the request's `own` match tells from the other spelling is another page.
        """
        if not self._guards_calls or all(isinstance(each, UpstreamUrl) for each in servers):
            return []
        if any(model_calls.is_versioned_model_call(method, target) for method in methods):
            # A host removes the version only from this exact spelling.
            others = [target.removeprefix(model_calls.VERSION)]
        else:
            _, separator, query = target.partition(b"?")
            others = [
                _escaped((_VERSION_SEGMENT, *path)) + separator + query
                for path in _interpretations(target)
                if any(model_calls.is_model_call(each, _escaped(folded(path))) for each in methods)
            ]
        return [other for other in others if own is None or _ignores_version(own.path, other)]

    def _without_extensions(self, target: bytes, own: RouteMatch | None) -> list[bytes]:
        """Return the guarded targets that a server may read this one as: `/a.json` as `/a`.

        An extension that the request's `own` match spells out makes it another page.
        """
        if not (self._stems or self._has_any_stem):
            return []
        _, separator, query = target.partition(b"?")
        aliases: dict[bytes, None] = {}
        for segments in _interpretations(target):
            for index, stem in _stems_of(segments):
                if not self._has_any_stem and folded((stem,))[0] not in self._stems:
                    continue
                alias = (*segments[:index], stem, *segments[index + 1 :])
                if own is not None and _names_extension(own, alias, index):
                    continue
                for path in (alias, alias[: index + 1]):  # `/a.php/x` runs `/a.php`
                    aliases[_escaped(path) + separator + query] = None
                if len(aliases) > _MAX_LOOKUPS:
                    raise PageClosed(Reason.AMBIGUOUS_PATH)
        return list(aliases)


def protection_of(table: RouteTable, known: Protection | None = None) -> Protection | None:
    """Return what the guards in some rules protect, or None if they turn nobody away.

    `known` is an earlier result, which is reused if it belongs to this table. The table cannot keep
    it, because the cycle would outlive its app in a heap that is excluded from garbage collection.
    """
    if known is not None and known.describes(table):
        return known
    if table.is_unprotected:
        return None
    protection = Protection(table)
    table.is_unprotected = protection.is_empty
    return None if protection.is_empty else protection


def _guards(plugins: Iterable[PluginEntry]) -> tuple[PluginEntry, ...]:
    """Return the plugins that restrict who may call, which leaves out mere limits."""
    return tuple(plugin for plugin in plugins if plugin.admits() is not None)


def _may_pick_path(plugin: PluginEntry) -> bool:
    """Return whether an app-wide plugin may move some paths. A `rewrite` moves all of them."""
    return plugin.rewrites and plugin.name != "rewrite"


def _is_selective(match: RouteMatch) -> bool:
    return bool(match.clients or match.headers or match.cookies or match.query)


def _has_path(match: RouteMatch) -> bool:
    return bool(match.path.segments or match.path.regex)


def _paths_of(path: PathPattern) -> tuple[Segments, object]:
    """Return a value that is equal for patterns of the same paths."""
    return path.segments, None if path.regex is None else path.regex.text


def _is_exception(own: RouteMatch, guarded: RouteMatch) -> bool:
    """Return whether a page's own match names the guarded path, or its hostname and a part."""
    if _paths_of(own.path) == _paths_of(guarded.path):
        return True
    start, segments = guarded.path.segments, own.path.segments
    if not _names_hostname(own) or len(segments) < len(start):
        return False
    if not start:
        return own.path.exact  # only one page is known to be a part of a regular expression
    return all(a == b or VARIABLE in a for a, b in zip(start, segments, strict=False))


def _names_hostname(match: RouteMatch) -> bool:
    return bool(match.hosts or match.sni)


def _hostname_of(row: MatchRow) -> bytes:
    return row.host or row.sni


def _landmark(path: PathPattern) -> bytes:
    """Return a text that every ASCII spelling of a pattern's paths contains in lowercase."""
    fixed = (segment for segment in folded(path.segments) if VARIABLE not in segment)
    return max(fixed, key=len, default=b"")


def _is_only_a_path(match: RouteMatch) -> bool:
    return bool(match.path.segments) and match == RouteMatch(match.path, match.methods)


def _is_catch_all(match: RouteMatch) -> bool:
    path = match.path
    is_any_path = not (path.segments or path.exact or path.regex)
    return is_any_path and not match.methods and not _is_selective(match)


def _interpretations(target: bytes) -> list[Segments]:
    variants, _ = interpretations(target.partition(b"?")[0], slashed=False)
    if variants is None:
        raise PageClosed(Reason.AMBIGUOUS_PATH)
    return variants


def _escaped(path: Segments) -> bytes:
    return b"/" + "/".join(quote_from_bytes(part, safe="") for part in path).encode()


def _may_name_calls(path: PathPattern) -> bool:
    """Return whether a pattern may match only one of the two spellings of a model call."""
    if path.regex is not None:
        return True
    return any(VARIABLE in start or start in _CALL_STARTS for start in folded(path.segments[:1]))


def _ignores_version(path: PathPattern, other_target: bytes) -> bool:
    """Return whether a pattern that matches a call says nothing about its `/v1`."""
    if path.regex is not None:
        return path.regex.matches(regex_input(segments_of(other_target.partition(b"?")[0])))
    return not path.segments or VARIABLE in path.segments[0]


def _stems_of(segments: Segments) -> Iterator[tuple[int, bytes]]:
    """Yield the index of each segment with an extension, and the segment without it."""
    for index, segment in enumerate(segments):
        is_last = index == len(segments) - 1
        parts = segment.split(b".", 4)
        for count in range(1, len(parts)):
            is_version = not is_last and parts[count][:1].isdigit()  # as in /v1.2/users
            if parts[0] and not is_version:
                yield index, b".".join(parts[:count])


def _names_extension(match: RouteMatch, alias: Segments, index: int) -> bool:
    """Return whether a match depends on the extension that `alias` lacks in one segment."""
    path = match.path
    if path.regex is not None:
        return not path.regex.matches(regex_input(alias))
    return index < len(path.segments) and b"." in path.segments[index]
