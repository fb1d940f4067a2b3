"""What the rules of an app have decided about one request."""

from collections.abc import Container, Sequence
from dataclasses import dataclass
from typing import Protocol

from smartgw.base.errors import Reason
from smartgw.routing.rules.plugin_entry import PluginEntry
from smartgw.routing.rules.table import FoundRoute
from smartgw_hosts.http.heads import RequestHead, ResponseHead


@dataclass(frozen=True)
class PluginAnswer:
    """A response of a plugin in place of the app's. `lines` has no Content-Length."""

    status: int
    lines: tuple[bytes, ...] = ()
    body: bytes = b""


class Encoder(Protocol):
    """Changes a body while it passes."""

    def feed(self, payload: bytes) -> bytes:
        """Return all that is known of the changed body by now."""

    def end(self) -> bytes:
        """Return the rest."""


class PluginResponse:
    """A response on its way back through the plugins.

    Attributes:
        status: the status, which stays.
        lines: the field lines, with Content-Length if the length is known. A plugin that changes
            them replaces the list.
        length: length of the body, CHUNKED or UNTIL_CLOSE.
        reason: why the gateway made this response, None if it did not.
        body: the whole body of a response of the gateway or a plugin, None for a host's.
        encoder: what changes the body of a host's response.
        head: the head of a host's response, else None.
        close: the connection must be closed behind it.
        left: number of plugins that have not seen it.
        told: the result of the I/O that the next plugin has asked for, or None.
        parts: what has come of the body while a plugin takes time.
        done: the first part is the whole body.
        end: the trailers and the nominated fields, once the whole body has come in parts.
    """

    __slots__ = (
        "body",
        "close",
        "done",
        "encoder",
        "end",
        "head",
        "left",
        "length",
        "lines",
        "parts",
        "reason",
        "status",
        "told",
    )

    def __init__(
        self,
        status: int,
        lines: list[bytes],
        length: int,
        left: int,
        reason: Reason | None = None,
        body: bytes | None = None,
    ) -> None:
        self.status = status
        self.lines = lines
        self.length = length
        self.left = left
        self.reason = reason
        self.body = body
        self.encoder: Encoder | None = None
        self.head: ResponseHead | None = None
        self.close = False
        self.told: object = None
        self.parts: list[bytes] = []
        self.done = False
        self.end: tuple[list[bytes], frozenset[bytes]] | None = None


class DeployedCall:
    """The deployment that serves a call of a catalog (contract 13.17).

    Attributes:
        catalog_id: the app that the client has called.
        model: as the client has named it, empty until the body of a forward is read.
        app_id: the app whose hosts serve it.
        lines: the field lines for the host: the deployment and the salts.
        link_line: the same for the gateway of a peer.
        cache_salt: the salt for the body of the call.
        others: the deployments to try in turn if this one is unreachable or declines the call.
        local, remote: whether the hosts of this cluster, and peer clusters, are tried.
        skipped: the ids of the hosts or peer clusters that another entry of the order covers.
    """

    __slots__ = (
        "app_id",
        "cache_salt",
        "catalog_id",
        "deployment_id",
        "lines",
        "link_line",
        "local",
        "model",
        "others",
        "remote",
        "skipped",
    )

    def __init__(
        self,
        catalog_id: str,
        model: str,
        app_id: str,
        deployment_id: str,
        lines: list[bytes],
        link_line: bytes,
    ) -> None:
        self.catalog_id = catalog_id
        self.model = model
        self.app_id = app_id
        self.deployment_id = deployment_id
        self.lines = lines
        self.link_line = link_line
        self.cache_salt = ""
        self.others: list[DeployedCall] = []
        self.local = True
        self.remote = True
        self.skipped: frozenset[str] = frozenset()


class Routed:
    """The route of a request, and what has changed on its way.

    Attributes:
        found: None if the app has no routes.
        plugins: the plugins that the request passes, in order: the platform's, the app's and the
            route's.
        allow: the methods that would have a route, if this one has none.
        next_plugin: index of the next one.
        upstream: name of the chosen upstream, empty before the choice.
        left: the names of the upstreams that may serve after it, in order.
        caller: the value of the cookie by which the caller stays at its upstream, if it is new.
        target: the target for the host, None if it is the request's own. An address puts its own
            path before it, so this may be empty.
        received: the request head as the client sent it, None if no plugin has changed it.
        seconds: timeout of the response head, None for the app's own.
        most: maximum size of the request body, None without a limit.
        added: field lines that plugins add to the response, whoever makes it.
        answer: the response of a plugin, None if none has made one.
        encoder: what changes the body of the host's response, or None.
        told: the result of the I/O that the next plugin has asked for, or None.
        held: the response that waits for a plugin, or None.
        deployed: the deployment that serves a call of a catalog, else None.
        guarded, guarded_in_response: the header names that each plugin has removed or replaced.
            They do not pass as trailers either.
        withheld: the original lines of the headers from which credentials were removed for a
            tenant's app, or None. Only the platform's login services get these credentials.
        charged_app: for a forward, the app that the client called if its sender names it, else "".
        operation: for a forward, the name of the format or the price that its sender gives.
        user: the user name that `basic_auth` has verified, or empty.
        public_cors: a rule allows every origin to read the response, instead of the app's list.
        login_failed: the response is a 5xx of the login service of `forward_auth`.
    """

    __slots__ = (
        "added",
        "allow",
        "answer",
        "caller",
        "charged_app",
        "deployed",
        "encoder",
        "found",
        "guarded",
        "guarded_in_response",
        "held",
        "left",
        "login_failed",
        "most",
        "next_plugin",
        "operation",
        "plugins",
        "public_cors",
        "received",
        "seconds",
        "target",
        "told",
        "upstream",
        "user",
        "withheld",
    )

    def __init__(self, found: FoundRoute | None, plugins: Sequence[PluginEntry]) -> None:
        self.found = found
        self.plugins = plugins
        self.allow: tuple[bytes, ...] = ()
        self.next_plugin = 0
        self.upstream = ""
        self.left: list[str] = []
        self.caller: bytes | None = None
        self.target: bytes | None = None
        self.received: RequestHead | None = None
        self.seconds: int | None = None
        self.most: int | None = None
        self.added: list[bytes] = []
        self.answer: PluginAnswer | None = None
        self.encoder: Encoder | None = None
        self.told: object = None
        self.held: PluginResponse | None = None
        self.deployed: DeployedCall | None = None
        self.guarded: tuple[Container[bytes], ...] = ()
        self.guarded_in_response: tuple[Container[bytes], ...] = ()
        self.withheld: list[bytes] | None = None
        self.charged_app = ""
        self.operation = b""
        self.user = b""
        self.public_cors = False
        self.login_failed = False
