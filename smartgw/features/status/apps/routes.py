"""Reduces an app's rules or model catalog to where its requests go."""

import hashlib
from collections.abc import Iterator
from typing import Final, NamedTuple

from smartgw.features.apps.parsed import parse_rules
from smartgw.features.apps.records import App
from smartgw.routing.model_catalog import Deployment
from smartgw.routing.rules.document import (
    HOSTS,
    AppUpstream,
    HostSubset,
    Route,
    RouteMatch,
    Rules,
    StatusUpstream,
    UrlUpstream,
)
from smartgw.routing.rules.paths import PathPattern
from smartgw.routing.rules.plugin_entry import PluginEntry
from smartgw.routing.rules.weights import effective_routes, narrowed_upstreams

_ANY_REQUEST: Final = RouteMatch(PathPattern())
_IMPLICIT_ROUTE: Final = Route("", (_ANY_REQUEST,))


class Hosts(NamedTuple):
    """The hosts of an app, optionally narrowed to a subset or to a model's deployment."""

    app_id: str
    subset: HostSubset = HostSubset()
    deployment: str = ""


class Url(NamedTuple):
    """An upstream URL. `key` is from `url_key`."""

    key: str


Target = Hosts | Url | StatusUpstream


class RouteOrModel(NamedTuple):
    """A route or a model, which works if any of its targets does.

    Attributes:
        label: How messages name it, or empty for an app that has neither routes nor models.
        is_default: It gets every request that matches nothing else.
        is_maintenance: It answers with a maintenance page.
    """

    label: str
    targets: tuple[Target, ...]
    is_default: bool = False
    is_maintenance: bool = False


def url_key(tenant: str, url: str) -> str:
    """Return a short name for a tenant's upstream URL, which no app ID can equal."""
    return "\n" + hashlib.blake2b(f"{tenant} {url}".encode(), digest_size=8).hexdigest()


def destinations(app: App, document: bytes | None) -> tuple[RouteOrModel, ...] | None:
    """Return the destinations of an app with these rules, or None if they are unreadable."""
    if (rules := parse_rules(document)) is None:
        return None
    if answer := _fixed_answer(rules.plugins):
        return (RouteOrModel("", (answer,), is_maintenance=_is_maintenance(rules.plugins)),)
    if app.access is not None and app.access.catalog is not None:
        return tuple(
            RouteOrModel(
                f'model "{model}"',
                tuple(
                    deployment_target(app, deployment)
                    for deployment in deployments
                    if deployment.weight
                ),
            )
            for model, deployments in app.access.catalog.models.items()
        )
    # Thousands of routes usually share a few upstreams, so the first stands for the others.
    distinct: dict[object, RouteOrModel] = {}
    for route in effective_routes(rules) or (_IMPLICIT_ROUTE,):
        targets = tuple(_targets(app, rules, route))
        is_default = _ANY_REQUEST in route.matches
        label = route.name and f'route "{route.name}"'
        destination = RouteOrModel(label, targets, is_default, _is_maintenance(route.plugins))
        distinct.setdefault((targets, is_default), destination)
    return tuple(distinct.values())


def deployment_target(app: App, deployment: Deployment) -> Target:
    """Return where a deployment of the catalog `app` sends its calls."""
    if deployment.provider is not None:
        return Url(url_key(app.tenant or "", deployment.provider.url))
    return Hosts(deployment.app_id, deployment=deployment.deployment_id)


def _targets(app: App, rules: Rules, route: Route) -> Iterator[Target]:
    if answer := _fixed_answer(route.plugins):
        yield answer
        return
    upstreams = dict(rules.upstreams)
    upstreams |= {HOSTS: HostSubset(), **narrowed_upstreams(route.to, upstreams)}
    for upstream in (upstreams.get(name) for name, weight in route.to if weight):
        if isinstance(upstream, HostSubset):
            yield Hosts(app.app_id, upstream)
        elif isinstance(upstream, AppUpstream):
            yield Hosts(upstream.app_id)
        elif isinstance(upstream, UrlUpstream):
            yield from (Url(url_key(app.tenant or "", str(url))) for url in upstream.urls)
        elif upstream is not None:
            yield upstream


def _fixed_answer(plugins: tuple[PluginEntry, ...]) -> StatusUpstream | None:
    statuses = (plugin.fixed_status for plugin in plugins if plugin.fixed_status)
    return next(map(StatusUpstream, statuses), None)


def _is_maintenance(plugins: tuple[PluginEntry, ...]) -> bool:
    return next((plugin.is_maintenance for plugin in plugins if plugin.fixed_status), False)
