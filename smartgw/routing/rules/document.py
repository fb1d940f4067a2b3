"""The data model for an app's routes, upstreams and plugins.

`reader.py` builds these objects from JSON.
"""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from smartgw.routing.rules.paths import PathPattern
from smartgw.routing.rules.plugin_entry import PluginEntry
from smartgw.routing.rules.regex import Regex

MAX_EXCLUDED_UPSTREAMS: Final = 16
"""The number of upstreams that `hosts` excludes, unless more have weight 0. Exclusions are limited
because they must fit in a forward token.
"""
HOSTS: Final = "hosts"
"""The built-in upstream of every app, which contains all of its verified hosts."""

Glob = tuple[bytes, ...]
"""A glob pattern split at each `*`, which matches zero or more characters."""


@dataclass(frozen=True)
class RulesViolation:
    """A validation error in a rules document.

    Attributes:
        pointer: JSON pointer to the invalid value (RFC 6901).
        message: the problem and how to fix it.
    """

    pointer: str
    message: str


class RulesRefused(ValueError):
    """The rules are invalid. Carries every validation error that was found."""

    def __init__(self, *faults: RulesViolation) -> None:
        super().__init__("; ".join(f"{fault.pointer}: {fault.message}" for fault in faults))
        self.faults = faults


ReadPlugin = Callable[[object, str, frozenset[str]], PluginEntry]
"""Parses one entry of a plugin list, given the JSON value, its pointer and the path variables of
its route. Raises `RulesRefused`.
"""


@dataclass(frozen=True)
class Criterion:
    """A condition on a header, cookie or query parameter.

    Attributes:
        name: header names are normalized, so that `X_User` equals `X-User`.
        value: the pattern that one of the values must match; None requires it to be absent.
        regex: an expression that one of the values must match. `value` is then `*`.
    """

    name: bytes
    value: Glob | None
    regex: Regex | None = None


@dataclass(frozen=True)
class RouteMatch:
    """A set of conditions that selects a route when all of them hold.

    Attributes:
        path: the path pattern.
        methods: empty for any. Includes HEAD if GET implies it.
        hosts, sni: lowercase names, empty for any. `.name` matches any subdomain.
        clients: networks that contain the client's address, empty for any.
    """

    path: PathPattern
    methods: frozenset[bytes] = frozenset()
    hosts: tuple[bytes, ...] = ()
    sni: tuple[bytes, ...] = ()
    headers: tuple[Criterion, ...] = ()
    cookies: tuple[Criterion, ...] = ()
    query: tuple[Criterion, ...] = ()
    clients: tuple[str, ...] = ()


@dataclass(frozen=True)
class Route:
    """A route, which sends matching requests to one or more upstreams.

    Attributes:
        matches: a non-empty list of alternatives, any of which selects the route.
        to: upstream names and weights, in document order.
        strip_path: whether the matched segments are removed from the path.
        preserve_host: None uses the default for the upstream type.
        splits_requests: whether the weights apply to each request instead of each caller.
        follows: the route whose upstreams this one shares, or empty. See `effective_routes`.
    """

    name: str
    matches: tuple[RouteMatch, ...]
    priority: int = 0
    to: tuple[tuple[str, int], ...] = ((HOSTS, 1),)
    strip_path: bool = False
    preserve_host: bool | None = None
    plugins: tuple[PluginEntry, ...] = ()
    splits_requests: bool = False
    follows: str = ""


@dataclass(frozen=True)
class HostSubset:
    """An upstream that selects a subset of the app's hosts.

    Attributes:
        version, region: patterns for the values that hosts announce, None for any.
        without: hosts to exclude, even if no others are healthy. Exclusions cannot be nested.
        group: the `path_group` of the containers to select, or empty for hosts without a path.
    """

    version: Glob | None = None
    region: Glob | None = None
    without: tuple[HostSubset, ...] = ()
    group: str = ""

    def selects(self, version: bytes, region: bytes) -> bool:
        """Return whether the subset has the hosts that announce this version and region."""
        if self.version is not None and not glob_matches(self.version, version):
            return False
        if self.region is not None and not glob_matches(self.region, region):
            return False
        return not any([excluded.selects(version, region) for excluded in self.without])


def path_group(path: str, policy: str) -> str:
    """Return the `deployment` of the containers with these labels, or "" if they have no path.

    Like a model deployment's containers, they get none of the app's other requests. No model
    deployment can select them, because its ID cannot contain a slash.
    """
    return f"{path} (policy {policy})" if path and policy else path


@dataclass(frozen=True)
class AppUpstream:
    """An upstream that uses the hosts of another app in the same tenant."""

    app_id: str


@dataclass(frozen=True)
class UpstreamUrl:
    """An address outside the cluster.

    Attributes:
        host: name or IP address in lower case, an IPv6 address without brackets.
        path: begins with a slash and does not end with one, or is empty.
    """

    https: bool
    host: str
    port: int
    path: str = ""

    @property
    def authority(self) -> str:
        """The Host header value for this URL, without a default port."""
        host = f"[{self.host}]" if ":" in self.host else self.host
        return host if self.port == (443 if self.https else 80) else f"{host}:{self.port}"

    def __str__(self) -> str:
        return f"{'https' if self.https else 'http'}://{self.authority}{self.path}"


@dataclass(frozen=True)
class UrlUpstream:
    """An upstream of external URLs instead of enrolled hosts.

    Attributes:
        key: the SHA-256 hash of the server's public key (SPKI), which replaces certificate
            verification. None verifies the certificate.
        check: the health check path and query, requested every 10 s, or None.
        host_header: the Host header to send instead of the URL's, or None.
        ca: PEM certificates that replace the default CAs, or None.
    """

    urls: tuple[UpstreamUrl, ...]
    key: bytes | None = None
    check: str | None = None
    host_header: str | None = None
    ca: str | None = None


@dataclass(frozen=True)
class StatusUpstream:
    """An upstream whose requests the gateway answers with an error status, 400 to 599."""

    status: int


Upstream = HostSubset | AppUpstream | UrlUpstream | StatusUpstream


@dataclass(frozen=True)
class Rules:
    """All rules of an app.

    Attributes:
        upstreams: the named upstreams, excluding `HOSTS`.
        plugins: app-wide plugins, which run before route plugins.
        literal_paths: the app's hosts interpret paths exactly as the gateway matches them.
        restricted_urls: URLs whose servers must not be in private networks.
    """

    routes: tuple[Route, ...] = ()
    upstreams: tuple[tuple[str, Upstream], ...] = ()
    plugins: tuple[PluginEntry, ...] = ()
    literal_paths: bool = False
    restricted_urls: tuple[str, ...] = ()

    def all_plugins(self) -> list[PluginEntry]:
        """Return the plugins of the app and of all its routes."""
        return [*self.plugins, *[plugin for route in self.routes for plugin in route.plugins]]


def parse_glob(text: str) -> Glob:
    """Parse a glob pattern by splitting it at each `*`."""
    return tuple(text.encode().split(b"*"))


def glob_matches(glob: Glob, value: bytes) -> bool:
    """Return whether a value matches a glob pattern; O(n)."""
    first, last = glob[0], glob[-1]
    if len(glob) == 1:
        return value == first
    if len(value) < len(first) + len(last):
        return False
    if not value.startswith(first) or not value.endswith(last):
        return False
    offset, end = len(first), len(value) - len(last)
    for number in range(1, len(glob) - 1):
        part = glob[number]
        offset = value.find(part, offset, end)
        if offset < 0:
            return False
        offset += len(part)
    return True
