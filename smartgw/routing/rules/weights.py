"""Splits callers or requests among a route's upstreams, and decides which hosts each one has."""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from hashlib import sha256
from typing import Final

from smartgw.routing.rules.document import (
    HOSTS,
    MAX_EXCLUDED_UPSTREAMS,
    HostSubset,
    Route,
    RouteMatch,
    Rules,
    glob_matches,
)
from smartgw.routing.rules.paths import PathPattern

POINT_BITS: Final = 32
"""The size of the number that selects an upstream."""

_ALL_HOSTS: Final = HostSubset()
_ANY_PATH: Final = PathPattern()


def effective_routes(rules: Rules) -> tuple[Route, ...]:
    """Return the routes, after the catch-all route's split of the hosts is applied to the others.

    A split says which version callers get, so a route that only adds a plugin to some paths must
    not undo it. A split of only some paths says nothing about the rest.
    """
    if all([len(route.to) == 1 for route in rules.routes]):
        return rules.routes
    upstreams: dict[str, object] = dict(rules.upstreams)
    catch_alls = _catch_alls(rules.routes)
    splits = {
        hostname: route
        for hostname, route in catch_alls.items()
        if len(route.to) > 1 and _has_weighted_hosts(route.to, upstreams)
    }
    routes: list[Route] = []
    for route in rules.routes:
        hostnames = {name for match in route.matches for name in match.hosts or (b"",)}
        found = [_split_around(route, name, catch_alls, splits) for name in hostnames]
        split = found[0]
        if split is None or split is route or not all([each is split for each in found]):
            routes.append(route)
        else:
            routes.append(_within_split(route, split, upstreams))
    return tuple(routes)


def _catch_alls(routes: Sequence[Route]) -> dict[bytes, Route]:
    """Return the route that gets all other requests, by hostname. The empty name is for any."""
    found: dict[bytes, Route] = {}
    for route in sorted(routes, key=lambda each: -each.priority):
        for match in route.matches:
            if match == RouteMatch(_ANY_PATH, hosts=match.hosts):
                for hostname in match.hosts or (b"",):
                    found.setdefault(hostname, route)
    return found


def _split_around(
    route: Route, hostname: bytes, catch_alls: dict[bytes, Route], splits: dict[bytes, Route]
) -> Route | None:
    """Return the split that would get a route's requests for a hostname without that route."""
    if hostname in splits:
        return splits[hostname]
    own = catch_alls.get(hostname, route)
    is_elsewhere = hostname != b"" and own is not route and not _is_plain(own)
    return None if is_elsewhere else splits.get(b"")


def _is_plain(route: Route) -> bool:
    return len(route.to) == 1 and route.to[0][0] == HOSTS


def can_lead(route: Route, upstreams: Mapping[str, object]) -> bool:
    """Return whether a route only chooses among the hosts, so that others may follow it."""
    return all([_subset(name, upstreams) is not None for name, _ in route.to])


def following(route: Route, leader: Route) -> Route:
    """Return a route with its own plugins, and the upstreams of another."""
    split = leader.follows or leader.name
    return replace(route, to=leader.to, splits_requests=leader.splits_requests, follows=split)


def _within_split(route: Route, split: Route, upstreams: Mapping[str, object]) -> Route:
    """Have a route to `hosts` follow a split, and any other at least respect its weights of 0."""
    if (
        can_lead(split, upstreams)
        and _is_plain(route)
        and not any([each.upstream for each in route.plugins])
    ):
        return following(route, split)
    if not _has_weighted_hosts(route.to, upstreams):
        return route
    named = dict(route.to)
    disabled = [
        (name, weight)
        for name, weight in split.to
        if not weight and name != HOSTS and name not in named and _narrows(name, upstreams)
    ]
    to = (*route.to, *disabled[: max(0, MAX_EXCLUDED_UPSTREAMS - len(route.to))])
    is_unchanged = len(to) == len(route.to) or (
        HOSTS not in named and named.keys().isdisjoint(narrowed_upstreams(to, upstreams))
    )
    return route if is_unchanged else replace(route, to=to)


def hosts_for_other_apps(rules: Rules) -> HostSubset | None:
    """Return the hosts that the catch-all route has not given weight 0, or None for all."""
    if all([len(route.to) == 1 for route in rules.routes]):
        return None
    upstreams: dict[str, object] = dict(rules.upstreams)
    split = _catch_alls(rules.routes).get(b"")
    if split is None or len(split.to) == 1 or not _has_weighted_hosts(split.to, upstreams):
        return None
    serving = [name for name, weight in split.to if weight and _subset(name, upstreams)]
    disabled = [(name, 0) for name, weight in split.to if not weight]
    if len(serving) == 1 and any([_subset(name, upstreams) for name, _ in disabled]):
        name = serving[0]
        return narrowed_upstreams(split.to, upstreams).get(name) or _subset(name, upstreams)
    remaining = remaining_hosts(disabled, upstreams)
    return remaining if remaining.without else None


def narrowed_upstreams(
    to: Sequence[tuple[str, int]], upstreams: Mapping[str, object]
) -> dict[str, HostSubset]:
    """Return those of a route's upstreams that lose some of their hosts to the others."""
    narrowed: dict[str, HostSubset] = {}
    disabled = remaining_hosts([(name, 0) for name, weight in to if not weight], upstreams).without
    for name, weight in to:
        subset = _subset(name, upstreams)
        if subset is None:
            continue
        if name == HOSTS:
            without = remaining_hosts(to, upstreams).without
        else:
            candidates = disabled[:MAX_EXCLUDED_UPSTREAMS] if weight else ()
            without = tuple([each for each in candidates if _is_exception(each, subset)])
        if without:
            narrowed[name] = HostSubset(subset.version, subset.region, without)
    return narrowed


def remaining_hosts(to: Sequence[tuple[str, int]], upstreams: Mapping[str, object]) -> HostSubset:
    """Return what `hosts` means in a route: the hosts that its other upstreams do not select."""
    weighted: list[HostSubset] = []
    disabled: list[HostSubset] = []
    for name, weight in to:
        upstream = _subset(name, upstreams)
        if upstream is not None and _narrows(name, upstreams):
            (weighted if weight else disabled).append(upstream)
    # The upstreams with weight 0 are always excluded, because their hosts must get nothing.
    room = max(0, MAX_EXCLUDED_UPSTREAMS - len(disabled))
    return HostSubset(without=(*disabled, *weighted[:room]))


def _subset(name: str, upstreams: Mapping[str, object]) -> HostSubset | None:
    """Return an upstream if it selects among the app's ordinary hosts."""
    upstream = _ALL_HOSTS if name == HOSTS else upstreams.get(name)
    return upstream if isinstance(upstream, HostSubset) and not upstream.group else None


def _narrows(name: str, upstreams: Mapping[str, object]) -> bool:
    """An upstream without a version or a region is only another name for all the hosts."""
    subset = _subset(name, upstreams)
    return subset is not None and (subset.version is not None or subset.region is not None)


def _has_weighted_hosts(to: Sequence[tuple[str, int]], upstreams: Mapping[str, object]) -> bool:
    return any([weight and _subset(name, upstreams) is not None for name, weight in to])


def _is_exception(disabled: HostSubset, weighted: HostSubset) -> bool:
    """Return whether the hosts that two upstreams share belong to the one with weight 0.

    The more specific one has them, and a version is more specific than a region. Otherwise,
    `{ eu = 0, v2 = 100 }` would have no hosts if the new version runs only in that region.
    """
    version = b"*".join(weighted.version or (b"", b""))
    region = b"*".join(weighted.region or (b"", b""))
    if disabled.version is None and weighted.version is not None:
        return False
    if disabled.version is not None and not glob_matches(disabled.version, version):
        return True
    return disabled.region is not None and not glob_matches(disabled.region, region)


def upstreams_of(
    to: Sequence[tuple[str, int]], app_id: str, route: str, caller: str
) -> tuple[str, ...]:
    """Return the caller's assigned upstream, followed by the fallback upstreams.

    The result is deterministic, so all gateways agree.
    """
    text = f"{app_id}\0{route}\0{caller}".encode(errors="surrogateescape")
    return upstreams_at(to, int.from_bytes(sha256(text).digest()[: POINT_BITS // 8], "big"))


def upstreams_at(to: Sequence[tuple[str, int]], point: int) -> tuple[str, ...]:
    """Return the upstream whose share contains a point, followed by the fallback upstreams.

    `point` is a number of `POINT_BITS` bits. Upstreams with weight 0 get no traffic.
    """
    serving = [(name, weight) for name, weight in to if weight]
    if len(serving) > 1:
        total = sum(weight for _, weight in serving)
        offset = point * total >> POINT_BITS
        index = 0
        while offset >= serving[index][1]:
            offset -= serving[index][1]
            index += 1
        serving = serving[index:] + serving[:index]
    return tuple([name for name, _ in serving])
