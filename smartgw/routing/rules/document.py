"""The rules of an app as values: routes, upstreams and plugins (contract 15.1, 15.3, 15.9).

`reader.py` makes them from JSON.
"""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from smartgw.routing.rules.paths import PathPattern
from smartgw.routing.rules.plugin_entry import PluginEntry

MAX_WITHOUT: Final = 4
"""Upstreams that can be left out of another one, because forward tokens name them."""
HOSTS: Final = "hosts"
"""The upstream that each app has: all of its verified hosts."""

Glob = tuple[bytes, ...]
"""A text split at each `*`, which stands for any characters or none."""


@dataclass(frozen=True)
class RulesFault:
    """What is wrong in a document.

    Attributes:
        pointer: JSON pointer of the place (RFC 6901).
        message: what is wrong there, and what to write instead.
    """

    pointer: str
    message: str


class RulesRefused(ValueError):
    """Rules that cannot be read. `faults` has all that is wrong, at least one."""

    def __init__(self, *faults: RulesFault) -> None:
        super().__init__("; ".join(f"{fault.pointer}: {fault.message}" for fault in faults))
        self.faults = faults


ReadPlugin = Callable[[object, str, frozenset[str]], PluginEntry]
"""Reads an entry of a list of plugins. It gets the JSON value, its pointer, and the variables that
the paths of its route have. It raises RulesRefused."""


@dataclass(frozen=True)
class Criterion:
    """A header, cookie or query parameter that a match asks for.

    Attributes:
        name: for a header, as apps read it, so that `X_User` is `X-User`.
        value: what one of its values must be. None: there must be none of this name.
    """

    name: bytes
    value: Glob | None


@dataclass(frozen=True)
class RouteMatch:
    """One way to fit a route. All members must fit (15.3).

    Attributes:
        path: the pattern of the path.
        methods: empty for any. GET brings HEAD.
        hosts, sni: names in lower case, empty for any. `.name` is any name below it.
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
    """Where some requests of an app go.

    Attributes:
        matches: one of them must fit; there is at least one.
        to: names of upstreams with their weights, as written (15.12).
        strip_path: the matched segments are taken away (15.11).
        preserve_host: None: as is usual for the upstream (15.11).
    """

    name: str
    matches: tuple[RouteMatch, ...]
    priority: int = 0
    to: tuple[tuple[str, int], ...] = ((HOSTS, 1),)
    strip_path: bool = False
    preserve_host: bool | None = None
    plugins: tuple[PluginEntry, ...] = ()


@dataclass(frozen=True)
class SomeHosts:
    """An upstream of some of the app's hosts.

    Attributes:
        version, region: as the hosts announce them, None for any.
        without: hosts that are left out, unless no others are healthy. They have no `without`.
    """

    version: Glob | None = None
    region: Glob | None = None
    without: "tuple[SomeHosts, ...]" = ()


@dataclass(frozen=True)
class OtherApp:
    """An upstream of the hosts of another app of the same tenant."""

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
        """The value of its Host field, without a default port."""
        host = f"[{self.host}]" if ":" in self.host else self.host
        return host if self.port == (443 if self.https else 80) else f"{host}:{self.port}"

    def __str__(self) -> str:
        return f"{'https' if self.https else 'http'}://{self.authority}{self.path}"


@dataclass(frozen=True)
class OtherUrls:
    """An upstream of addresses that belong to no host.

    Attributes:
        key: the SHA-256 hash of the server's public key (SPKI), which replaces the check of its
            certificate. None: the certificate is checked.
        check: path and query that is requested every 10 s (15.10), or None.
        host_header: the Host header to send instead of the URL's, or None.
        ca: PEM certificates that replace the default CAs, or None.
    """

    urls: tuple[UpstreamUrl, ...]
    key: bytes | None = None
    check: str | None = None
    host_header: str | None = None
    ca: str | None = None


Upstream = SomeHosts | OtherApp | OtherUrls


@dataclass(frozen=True)
class Rules:
    """All rules of an app.

    Attributes:
        upstreams: by name, without `HOSTS`.
        plugins: those for all requests of the app, before those of the route.
        literal_paths: the app's hosts read paths as 15.4 does.
    """

    routes: tuple[Route, ...] = ()
    upstreams: tuple[tuple[str, Upstream], ...] = ()
    plugins: tuple[PluginEntry, ...] = ()
    literal_paths: bool = False


def glob_of(text: str) -> Glob:
    """Return a text split at each `*`."""
    return tuple(text.encode().split(b"*"))


def fits(glob: Glob, value: bytes) -> bool:
    """Return whether a value fits a text with `*`; O(n)."""
    first, last = glob[0], glob[-1]
    if len(glob) == 1:
        return value == first
    if len(value) < len(first) + len(last):
        return False
    if not value.startswith(first) or not value.endswith(last):
        return False
    place, end = len(first), len(value) - len(last)
    for number in range(1, len(glob) - 1):
        part = glob[number]
        place = value.find(part, place, end)
        if place < 0:
            return False
        place += len(part)
    return True
