"""Finds the requests that lose a guard when rules change.

A request can lose a guard only if it matches a guarded row of the old route table and a row of the
new one that lacks the guard. For each such pair there are three possibilities:

- An earlier row of either table takes all the requests that the two share, so the pair is harmless.
- The real tables route an example request to the two rows, which proves the loss.
- Neither can be shown, as with regular expressions. This counts as a loss.
"""

from bisect import bisect_left
from collections.abc import Iterator, Sequence
from dataclasses import replace
from enum import Enum, auto
from itertools import islice
from typing import Final, NamedTuple

from smartgw.base.errors import Reason
from smartgw.features.apps.exposure import DEFAULT_ROUTE
from smartgw.features.apps.guards import Guard, plugin_guards, route_guards
from smartgw.features.apps.overlap import Example, Overlap, is_single_path, overlap_of
from smartgw.features.apps.parsed import DocumentCache, parse_rules
from smartgw.features.apps.queries import app_names
from smartgw.features.apps.records import App
from smartgw.features.apps.route_analysis import covers
from smartgw.routing.rules.document import Route, Rules
from smartgw.routing.rules.index import MatchRow, hostname_keys
from smartgw.routing.rules.paths import folded, regex_input
from smartgw.routing.rules.plugin_entry import NOBODY
from smartgw.routing.rules.protection import Page, PageClosed, Protection
from smartgw.routing.rules.table import FoundRoute, RouteMiss, RouteTable
from smartgw.state.config_state import ConfigState
from smartgw.state.effects import name_some
from smartgw.state.review import MAX_WARNINGS
from smartgw.state.settings import stored_base_domains

MAX_WORK: Final = 400_000
"""The work limit for one comparison. A unit takes one or two microseconds."""
_OVERLAP_COST: Final = 10
_LOOKUP_COST: Final = 100
_MAX_EXAMPLES: Final = 48
"""The number of example requests that are tried for one pair of rows and one method."""
_MAX_NAMED_EXAMPLES: Final = 6
_MAX_LOSSES: Final = MAX_WARNINGS + 1
"""One more than the API shows, so that it says that there are more."""


class GuardChange(NamedTuple):
    """A guard that covers less. If it only admits more callers, it does not need `force`."""

    message: str
    needs_force: bool


class AutomaticNames(NamedTuple):
    """Recognizes an app's names under the base domains.

    Attributes:
        bases: The base domains, or none if only the gateways' own files have them.
    """

    label: bytes = b""
    bases: tuple[bytes, ...] = ()

    @classmethod
    def of(cls, state: ConfigState, app: App | None) -> AutomaticNames:
        """Return the names of an app. None stands for the platform."""
        label = None if app is None else app_names(state, app)[0]
        bases = tuple(str(base).encode() for base in stored_base_domains(state))
        return cls((label or "").encode(), bases)

    def may_match(self, row: MatchRow) -> bool:
        """Return whether a row may get requests for one of these names."""
        name = row.host or row.sni
        label, _, parent = name.partition(b".")
        if not label:  # any hostname, or a wildcard
            return not self.bases or any((b"." + base).endswith(name) for base in self.bases)
        return parent in self.bases if self.bases else label == self.label


_UNKNOWN_NAMES: Final = AutomaticNames()
_RESULTS: Final = DocumentCache[tuple[GuardChange, ...]](1 << 18)


def guard_changes(
    subject: str, old: bytes | None, new: bytes | None, names: AutomaticNames = _UNKNOWN_NAMES
) -> tuple[GuardChange, ...]:
    """Compare two rules documents whose policies are expanded, or two policies.

    Args:
        subject: How messages name the owner of the rules, such as "app shop".
    """
    if old is None or old == new:
        return ()

    def compare() -> tuple[GuardChange, ...]:
        old_rules, new_rules = parse_rules(old), parse_rules(new)
        if old_rules is None:
            message = f"{subject} had unreadable rules, which may have had guards"
            return (GuardChange(message, needs_force=True),)
        # Unreadable rules reject all requests.
        if new_rules is None:
            return ()
        return tuple(compare_rules(subject, old_rules, new_rules, names))

    key = [subject.encode(), old, new or b"{}", names.label, *names.bases]
    return _RESULTS.get(key, compare, _size_of)


def _size_of(changes: tuple[GuardChange, ...]) -> int:
    return sum(128 + len(change.message) for change in changes)


def compare_rules(
    subject: str, old: Rules, new: Rules, names: AutomaticNames = _UNKNOWN_NAMES
) -> list[GuardChange]:
    """Return the guards that some request loses, followed by those that admit more callers."""
    return _Comparison(subject, old, new).run(names)


def reopens_automatic_name(old: Rules, new: Rules, names: AutomaticNames) -> bool:
    """Return whether the guard of a hostname stops covering a page at the app's automatic names."""
    if not any(match.hosts or match.sni for route in old.routes for match in route.matches):
        return False
    comparison = _Comparison("", old, new)
    try:
        comparison.check_automatic_names(names)
    except _Finished:
        return True
    return bool(comparison.proven)


class _Fate(Enum):
    """What becomes of a guard for some requests."""

    KEPT = auto()
    WIDENED = auto()
    """It admits more callers, all of whom need a credential or were added to its own settings."""
    OPENED = auto()
    """Its settings now admit anyone."""
    REPLACED = auto()
    """Another guard of its kind applies, which may admit other callers without a credential."""
    LOST = auto()


def _fate(guard: Guard, old: Sequence[Guard], new: Sequence[Guard]) -> _Fate:
    """Return what becomes of one of the `old` guards of a request that now meets the `new` ones."""
    successors = [other for other in new if other.name == guard.name]
    if any(other.admits == NOBODY for other in new):
        return _Fate.KEPT
    if any(other.is_as_strict_as(guard) for other in successors):
        return _Fate.KEPT
    # An app's `sign_in` for all staff does not replace a route's `sign_in` for administrators.
    old_of_its_kind = {other.text for other in old if other.name == guard.name}
    if len({other.text for other in successors}) < len(old_of_its_kind):
        return _Fate.LOST
    if any(not other.admits.anonymous_callers for other in successors):
        return _Fate.WIDENED
    edited = [
        each
        for each in successors
        if each.route == guard.route and each.text not in old_of_its_kind
    ]
    if not edited:
        return _Fate.REPLACED
    opens = not guard.admits.anyone and all(other.admits.anyone for other in edited)
    return _Fate.OPENED if opens else _Fate.WIDENED


class _Version:
    """The old or the new rules.

    Attributes:
        shared: The guards of the whole app.
        own: The guards of each route, by its name.
        rows: The reachable rows in order of precedence, by a key that both versions share.
    """

    def __init__(self, rules: Rules, match_ids: dict[object, int]) -> None:
        self.table = RouteTable("", replace(rules, routes=rules.routes or (DEFAULT_ROUTE,)))
        self.shared = plugin_guards(rules.plugins)
        self.own = {
            route.name: route_guards(self.table, route) for route in self.table.rules.routes
        }
        self.rows: dict[tuple[int, bytes, bytes], MatchRow] = {}
        ids: dict[int, int] = {}
        for row in self.table.rows:
            match = row.match
            if id(match) not in ids:
                condition = replace(match, path=replace(match.path, names=()), hosts=(), sni=())
                ids[id(match)] = match_ids.setdefault(condition, len(match_ids))
            self.rows.setdefault((ids[id(match)], row.host, row.sni), row)

    def guards(self, route: Route) -> list[Guard]:
        return self.shared + self.own[route.name]


class _Finished(Exception):
    """The comparison has reached its work limit, or has found enough to report."""


class _Comparison:
    """Compares two versions of an app's rules."""

    def __init__(self, subject: str, old: Rules, new: Rules) -> None:
        self._subject = subject
        match_ids: dict[object, int] = {}
        self._old = _Version(old, match_ids)
        self._new = _Version(new, match_ids)
        self._work = 0
        regexes = len(self._old.table.index.by_regex) + len(self._new.table.index.by_regex)
        self._lookup_cost = _LOOKUP_COST + 2 * regexes
        self._fates: dict[tuple[str, str], dict[Guard, _Fate]] = {}
        self.proven: dict[tuple[str, str], str] = {}
        self._uncertain: dict[tuple[str, str], str] = {}
        self._widened: dict[str, set[str]] = {}
        self._unsettled = self._unsettled_shared_guards()

    def run(self, names: AutomaticNames) -> list[GuardChange]:
        try:
            for old_row, new_row in self._pairs():
                self._compare_rows(old_row, new_row)
            self._check_other_spellings()
            self._check_other_cases()
            self.check_automatic_names(names)
        except _Finished:
            pass
        losses = list((self._uncertain | self.proven).values())
        if self._work > MAX_WORK and not self.proven:
            losses = [
                f"{self._subject} may lose a guard; too many of its routes change to check them "
                "all, so change fewer at once if you are unsure"
            ]
        changes = [GuardChange(message, needs_force=True) for message in losses[:_MAX_LOSSES]]
        for name, routes in sorted(self._widened.items()):
            where = "" if "" in routes else f" to route {name_some(routes)}"
            message = (
                f"the changed {_guard_noun(name)} of {self._subject} may admit more callers{where}"
            )
            changes.append(GuardChange(message, needs_force=False))
        return changes

    def _spend(self, work: int) -> None:
        self._work += work
        if self._work > MAX_WORK:
            raise _Finished

    # ---- which guards and rows to compare ----

    def _unsettled_shared_guards(self) -> list[Guard]:
        """Return the old guards of the whole app that no longer apply to the whole app."""
        unsettled = []
        for guard in self._old.shared:
            fate = _fate(guard, self._old.shared, self._new.shared)
            if fate is _Fate.WIDENED:
                self._widened.setdefault(guard.name, set()).add("")
            elif fate is not _Fate.KEPT:
                unsettled.append(guard)
        return unsettled

    def _at_risk(self, route: Route) -> list[Guard]:
        return self._unsettled + self._old.own[route.name]

    def _pairs(self) -> Iterator[tuple[MatchRow, MatchRow]]:
        """Yield each guarded old row with the new rows that may get some of its requests."""
        old, new = self._old.rows, self._new.rows
        # Rows that both tables have in the same order cannot take requests from each other.
        unmoved = _longest_increasing([new[key].position for key in old if key in new])
        moved = [(key, row) for key, row in new.items() if row.position not in unmoved]
        for key, old_row in old.items():
            if not self._at_risk(old_row.route):
                continue
            twin = new.get(key)
            is_unmoved = twin is not None and twin.position in unmoved
            if twin is not None:
                yield old_row, twin
            for new_key, new_row in moved if is_unmoved else new.items():
                self._spend(1)
                if twin is not None and new_row.position >= twin.position:
                    break  # the twin takes the remaining requests
                was_earlier = new_key in old and old[new_key].position < old_row.position
                if not was_earlier:
                    yield old_row, new_row

    def _changed_guards(self, old: Route, new: Route) -> dict[Guard, _Fate]:
        """Return the guards that a request does not keep if it moves between two routes."""
        key = old.name, new.name
        if key not in self._fates:
            before, after = self._old.guards(old), self._new.guards(new)
            self._spend(len(self._at_risk(old)) * (1 + len(after)))
            fates = {guard: _fate(guard, before, after) for guard in self._at_risk(old)}
            self._fates[key] = {
                guard: fate for guard, fate in fates.items() if fate is not _Fate.KEPT
            }
        return self._fates[key]

    def _unreported_losses(self, old: Route, new: Route) -> dict[Guard, _Fate]:
        return {
            guard: fate
            for guard, fate in self._changed_guards(old, new).items()
            if fate is not _Fate.WIDENED and (guard.route, guard.name) not in self.proven
        }

    # ---- comparing two rows ----

    def _compare_rows(self, old: MatchRow, new: MatchRow) -> None:
        changed = self._changed_guards(old.route, new.route)
        losses = self._unreported_losses(old.route, new.route)
        widened = [guard for guard, fate in changed.items() if fate is _Fate.WIDENED]
        if not (losses or widened) or (overlap := self._overlap(old, new)) is None:
            return
        for part in overlap.by_method():
            if self._is_taken(self._old, part, old) or self._is_taken(self._new, part, new):
                continue
            for guard in widened:
                self._widened.setdefault(guard.name, set()).add(guard.route)
            if not losses:
                return
            if example := self._example(part, old.route, new.route):
                self._report_loss(losses, new.route, example)
                return
            self._report_doubt(losses, old.route, new.route, part)

    def _overlap(self, old: MatchRow, new: MatchRow) -> Overlap | None:
        self._spend(_OVERLAP_COST + _size(old) + _size(new))
        self._spend(len(old.match.clients) * len(new.match.clients))
        return overlap_of(old, new)

    def _is_taken(self, version: _Version, overlap: Overlap, row: MatchRow) -> bool:
        """Return whether one row that precedes `row` matches every request of an overlap."""
        index, path = version.table.index, overlap.row.match.path
        candidates, steps = index.find_rows(path.segments, MAX_WORK)
        self._spend(_OVERLAP_COST + steps + len(candidates) + 2 * len(index.by_regex))
        text = regex_input(path.segments) if is_single_path(path) else None
        for regex, rows_by_host in index.by_regex.items():
            if regex in overlap.regexes or (text is not None and regex.matches(text)):
                candidates.append(rows_by_host)
        hosts = hostname_keys(overlap.row.host)
        size = _size(overlap.row)
        for rows in (by_host.get(host, ()) for by_host in candidates for host in hosts):
            for other in rows:
                if other.position >= row.position:
                    break
                self._spend((1 + size) * (1 + _size(other)))
                if (path.exact or not other.match.path.exact) and covers(other, overlap.row):
                    return True
        return False

    def _example(self, overlap: Overlap, old: Route, new: Route) -> Example | None:
        """Return a request that the real tables give to these two routes, if one can be found."""
        for example in islice(overlap.examples(), _MAX_EXAMPLES):
            self._spend(self._lookup_cost)
            before, after = example.route_in(self._old.table), example.route_in(self._new.table)
            if (_route_of(before), _route_of(after)) == (old.name, new.name):
                return example
        return None

    def _check_other_spellings(self) -> None:
        """Find paths such as `/admin;` that were rejected because apps read them as a guarded one.

        The new table rejects them only if it still has guard plugins for the path itself.
        """
        old, new = self._old.table, self._new.table
        becomes_literal = new.rules.literal_paths and not old.rules.literal_paths
        routes_differ = len({row.guards for row in new.rows}) > 1
        for key, row in self._old.rows.items():
            twin = self._new.rows.get(key)
            is_protected = twin is not None and bool(twin.guards) and not becomes_literal
            if is_protected or not row.guards or not self._old.own[row.route.name]:
                continue
            if plain := self._plainest_example(row):
                self._try_spellings(row.route, plain)
            if becomes_literal and routes_differ:
                for guard in self._old.own[row.route.name]:
                    self._uncertain.setdefault(
                        (guard.route, guard.name),
                        f"with literal_paths, other spellings of the paths of route {guard.route} "
                        f"of {self._subject} may avoid the guard {guard.name}",
                    )

    def _check_other_cases(self) -> None:
        """Find new routes such as `/Admin`, whose paths apps may read as a guarded `/admin`."""
        if not any(row.guards for row in self._old.rows.values()):
            return
        for key, row in self._new.rows.items():
            segments = row.match.path.segments
            if key in self._old.rows or folded(segments) == segments:
                continue
            if example := self._plainest_example(row):
                self._spend(self._lookup_cost)
                lowercase = replace(example, path=example.path.lower())
                if isinstance(guarded := lowercase.route_in(self._old.table), FoundRoute):
                    self._try_spelling(guarded.route, example)

    def check_automatic_names(self, names: AutomaticNames) -> None:
        """Find pages at the app's automatic names that the guard of a hostname stops covering."""
        if not any(row.host or row.sni for row in self._old.rows.values()):
            return
        before, after = Protection(self._old.table), Protection(self._new.table)
        rows = {key: row for key, row in self._new.rows.items() if names.may_match(row)}
        changed = [row for key, row in rows.items() if self._is_changed(key)]
        still_named = {_without_hostname(row).match for row in after.named_rows}
        for named in {row.match: row for row in map(_without_hostname, before.named_rows)}.values():
            for row in changed if named.match in still_named else rows.values():
                overlap = self._overlap(named, row)
                for part in () if overlap is None else overlap.by_method():
                    for example in islice(part.examples(), _MAX_NAMED_EXAMPLES):
                        self._spend(self._lookup_cost)
                        found = example.route_in(self._new.table)
                        if isinstance(found, FoundRoute) and found.route is row.route:
                            self._try_automatic_name(example, found, before, after)
                            break

    def _is_changed(self, key: tuple[int, bytes, bytes]) -> bool:
        """Return whether a row of the new rules is new, or has other guards than before."""
        old, new = self._old.rows.get(key), self._new.rows[key]
        return old is None or self._old.own[old.route.name] != self._new.own[new.route.name]

    def _try_automatic_name(
        self, example: Example, found: FoundRoute, before: Protection, after: Protection
    ) -> None:
        self._spend(2 * self._lookup_cost)
        target = example.path + example.query
        page = Page(example.method, example.hostname, target, example.lines, example.client)
        servers = after.servers_behind(found.route)
        try:
            covered = list(before.routes_on_other_hostnames(page, servers))
            covering = list(after.routes_on_other_hostnames(page, servers))
        except PageClosed:
            return
        guards = self._new.guards(found.route)
        guards += [guard for each in covering for guard in self._new.own[each.route.name]]
        example = replace(example, details=(*example.details, "under the base domain"))
        for route in (each.route for each in covered):
            losses: dict[Guard, _Fate] = {}
            for guard in self._old.own[route.name]:
                fate = _fate(guard, self._old.guards(route), guards)
                if fate is _Fate.WIDENED:
                    self._widened.setdefault(guard.name, set()).add(guard.route)
                elif fate is not _Fate.KEPT and (guard.route, guard.name) not in self.proven:
                    losses[guard] = fate
            self._report_loss(losses, found.route, example)

    def _plainest_example(self, row: MatchRow) -> Example | None:
        overlap = self._overlap(row, row)
        return None if overlap is None else next(overlap.examples(), None)

    def _try_spellings(self, guarded: Route, plain: Example) -> None:
        """Try a route's request with a `;` after the last or the first segment of its path."""
        after_first = b"/" + plain.path[1:].replace(b"/", b";/", 1)
        for path in (plain.path + b";", after_first):
            if path != plain.path:
                self._try_spelling(guarded, replace(plain, path=path))

    def _try_spelling(self, guarded: Route, example: Example) -> None:
        """Report a request that was rejected as ambiguous and now avoids a route's guards."""
        self._spend(self._lookup_cost)
        was_rejected = example.route_in(self._old.table) == RouteMiss(Reason.AMBIGUOUS_PATH)
        if was_rejected and isinstance(found := example.route_in(self._new.table), FoundRoute):
            self._report_loss(self._unreported_losses(guarded, found.route), found.route, example)

    # ---- messages ----

    def _report_loss(self, losses: dict[Guard, _Fate], new: Route, example: Example) -> None:
        is_public = all(guard.admits.anyone for guard in self._new.guards(new))
        is_public &= not self._new.table.error_statuses(new)
        has_name = new is not DEFAULT_ROUTE
        was_public = all(guard.admits.anyone for guard in losses)
        if is_public and not was_public:
            through = f" through route {new.name}" if has_name else ""
            result = f"{example} would become public{through}"
        elif has_name:
            result = f"{example} would go to route {new.name}"
        else:
            result = f"this affects {example}"
        for guard, fate in losses.items():
            message = f"{self._describe(guard, fate)}; for example, {result}"
            self.proven[guard.route, guard.name] = message
        if len(self.proven) >= _MAX_LOSSES:
            raise _Finished

    def _describe(self, guard: Guard, fate: _Fate) -> str:
        subject = self._subject
        requests = f"requests for route {guard.route} of {subject}"
        if fate is _Fate.OPENED:
            where = f" to route {guard.route}" if guard.route else ""
            return f"the changed {_guard_noun(guard.name)} of {subject} admits anyone{where}"
        loses = f"{requests} lose" if guard.route else f"{subject} loses"
        if fate is _Fate.REPLACED:
            return f"{loses} the guard {guard.name} for another one that may admit other callers"
        return f"{loses} the guard {guard.name}"

    def _report_doubt(
        self, losses: dict[Guard, _Fate], old: Route, new: Route, overlap: Overlap
    ) -> None:
        reason = "because several routes share these requests"
        if overlap.has_regex or self._old.table.index.by_regex or self._new.table.index.by_regex:
            reason = "because of a regular expression"
        for guard in losses:
            self._uncertain.setdefault(
                (guard.route, guard.name),
                f"requests for route {old.name} of {self._subject} may go to route {new.name} and "
                f"lose the guard {guard.name}, which cannot be ruled out {reason}",
            )


def _without_hostname(row: MatchRow) -> MatchRow:
    return MatchRow(row.route, replace(row.match, hosts=(), sni=()), b"", b"", row.guards, [], None)


def _route_of(found: FoundRoute | RouteMiss) -> str | None:
    return found.route.name if isinstance(found, FoundRoute) else None


def _size(row: MatchRow) -> int:
    """Return the number of conditions that comparing a row has to read."""
    match = row.match
    criteria = len(match.headers) + len(match.cookies) + len(match.query)
    return criteria + (len(match.clients) + len(match.path.segments)) // 8


def _longest_increasing(numbers: Sequence[int]) -> set[int]:
    """Return a longest increasing subsequence of distinct numbers, by patience sorting."""
    tails: list[int] = []
    previous: dict[int, int | None] = {}
    for number in numbers:
        length = bisect_left(tails, number)
        previous[number] = tails[length - 1] if length else None
        tails[length : length + 1] = [number]
    found = set()
    last = tails[-1] if tails else None
    while last is not None:
        found.add(last)
        last = previous[last]
    return found


def _guard_noun(plugin: str) -> str:
    """Name a guard for people who have set it up in a form, and have never seen its plugin."""
    nouns = {"sign_in": "sign-in", "basic_auth": "password check", "ip_filter": "IP filter"}
    return nouns.get(plugin, f"{plugin} plugin")
