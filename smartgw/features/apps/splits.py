"""Works out where each route of an app sends its requests now. Does no I/O."""

from collections.abc import Collection, Iterator

from pydantic import Field

from smartgw.control.api.models import Model
from smartgw.features.apps.route_analysis import RouteAdvice
from smartgw.routing.rules.describe import upstream_text
from smartgw.routing.rules.document import HOSTS, HostSubset, Route, Rules
from smartgw.routing.rules.weights import narrowed_upstreams

type HealthyHosts = Collection[tuple[str, str]] | None
"""The version and region of an app's healthy hosts in all clusters, or None if they are unknown."""
WHOLE = 10_000
"""Shares are rounded to hundredths of a percent."""


class UpstreamShare(Model):
    """An upstream's share of a route's traffic."""

    upstream: str = Field(examples=["v2"])
    version: str | None = Field(examples=["2.*"], description="The version that it selects.")
    percent: float = Field(examples=[5], description="Its configured share.")
    has_hosts: bool | None = Field(
        examples=[True],
        description="Whether a healthy host matches. Null if that is not known, or if the upstream "
        "does not select the app's own hosts.",
    )
    effective_percent: float = Field(
        examples=[5], description="Its share once upstreams without hosts have passed theirs on."
    )


class RouteShares(Model):
    """Where a route sends its requests."""

    route: str | None = Field(examples=["beta"], description="Null if the app has no routes.")
    fixed_status: int | None = Field(
        examples=[None], description="The status with which a plugin answers instead of the app."
    )
    shares: list[UpstreamShare] = Field(
        description="They apply only to clients that `fixed_status` does not."
    )
    reaches_upstreams: bool = Field(
        examples=[True], description="False if a plugin answers every request."
    )


def route_splits(rules: Rules, hosts: HealthyHosts) -> list[RouteShares]:
    """Return the split of each route, in document order."""
    return [_split(rules, route, hosts) for route in rules.routes or (Route("", ()),)]


def split_warnings(rules: Rules, hosts: HealthyHosts) -> Iterator[RouteAdvice]:
    """Yield a warning for each share that none of an app's running hosts would serve."""
    upstreams = dict(rules.upstreams)
    for split in route_splits(rules, hosts) if hosts else ():
        is_served = any(share.effective_percent for share in split.shares)
        for share in split.shares:
            if split.reaches_upstreams and share.percent and share.has_hosts is False:
                upstream = upstreams.get(share.upstream)
                selected = "its other hosts" if upstream is None else upstream_text(upstream)
                result = "they go to the next upstream" if is_served else "they get 503"
                message = (
                    f"route {split.route} sends {share.percent:g}% of its requests to {selected}, "
                    f"but no such host is healthy, so {result}"
                )
                yield RouteAdvice(split.route, message)


def _split(rules: Rules, route: Route, hosts: HealthyHosts) -> RouteShares:
    upstreams = dict(rules.upstreams)
    upstreams |= {HOSTS: HostSubset(), **narrowed_upstreams(route.to, upstreams)}
    targets = [upstreams.get(name) for name, _ in route.to]
    has_hosts = [_has_hosts(target, hosts) for target in targets]
    weights = [weight for _, weight in route.to]
    configured = _parts(weights)
    effective = [0] * len(weights)
    for index, part in enumerate(configured):
        # As in `upstreams_at`, a share falls to the next upstream that has a weight.
        order = (*range(index, len(weights)), *range(index))
        usable = (other for other in order if weights[other] and has_hosts[other] is not False)
        if (receiver := next(usable, None)) is not None:
            effective[receiver] += part
    answers = [plugin for plugin in (*rules.plugins, *route.plugins) if plugin.fixed_status]
    return RouteShares(
        route=route.name or None,
        fixed_status=answers[0].fixed_status if answers else None,
        reaches_upstreams=all(plugin.admits_only_some() for plugin in answers),
        shares=[
            UpstreamShare(
                upstream=name,
                version=_version(targets[index]),
                percent=100 * configured[index] / WHOLE,
                has_hosts=has_hosts[index],
                effective_percent=100 * effective[index] / WHOLE,
            )
            for index, (name, _) in enumerate(route.to)
        ],
    )


def _parts(weights: list[int]) -> list[int]:
    """Scale weights so that they add up to `WHOLE`. The largest absorbs the rounding error."""
    total = sum(weights) or 1
    parts = [round(WHOLE * weight / total) for weight in weights]
    parts[parts.index(max(parts))] += WHOLE - sum(parts)
    return parts


def _version(target: object) -> str | None:
    if isinstance(target, HostSubset) and target.version is not None:
        return b"*".join(target.version).decode(errors="replace")
    return None


def _has_hosts(target: object, hosts: HealthyHosts) -> bool | None:
    if hosts is None or not isinstance(target, HostSubset) or target.group:
        return None
    return any(target.selects(version.encode(), region.encode()) for version, region in hosts)
