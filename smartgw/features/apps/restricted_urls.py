"""Keeps the URLs that a token for given apps adds to rules away from private networks.

Only the address that is dialed shows whether a URL is private, so a write cannot simply be checked.
Instead, the rules list such URLs in `restricted_urls`, which also survives rollbacks and exports.
"""

from collections.abc import Iterator
from typing import Final, NamedTuple

from smartgw.features.apps.references import hosts_of
from smartgw.proxy.plugins.forward_auth import ForwardAuthPlugin
from smartgw.routing.rules.document import Rules, UpstreamUrl, UrlUpstream

FIELD: Final = "restricted_urls"


class UrlUse(NamedTuple):
    """A URL in rules. An upstream exposes more of its server than a login service does."""

    url: UpstreamUrl
    host_header: str | None
    is_upstream: bool


def url_uses(rules: Rules) -> Iterator[UrlUse]:
    """Yield the URL of each upstream server and login service."""
    for _, upstream in rules.upstreams:
        if isinstance(upstream, UrlUpstream):
            yield from (UrlUse(url, upstream.host_header, True) for url in upstream.urls)
    for plugin in rules.all_plugins():
        if isinstance(plugin, ForwardAuthPlugin):
            yield UrlUse(plugin.url, plugin.host_header or None, False)


def added_urls(old: Rules, new: Rules) -> set[str]:
    """Return the unrestricted URLs that rules add."""
    return {url for url, _ in _unrestricted(new) - _unrestricted(old)}


def _unrestricted(rules: Rules) -> set[tuple[str, bool]]:
    restricted = hosts_of(rules.restricted_urls)
    uses = {(str(use.url), use.is_upstream) for use in url_uses(rules)}
    return {(url, is_upstream) for url, is_upstream in uses if not hosts_of([url]) & restricted}
