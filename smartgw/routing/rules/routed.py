"""The routing decisions and plugin state of one request."""

from collections.abc import Callable, Container, Sequence
from dataclasses import dataclass
from typing import Any, Protocol

from smartgw.base.errors import Reason
from smartgw.routing.rules.document import UrlUpstream
from smartgw.routing.rules.plugin_entry import PluginEntry
from smartgw.routing.rules.table import FoundRoute
from smartgw_hosts.http.heads import RequestHead, ResponseHead


@dataclass(frozen=True)
class PluginAnswer:
    """A response that a plugin sends instead of the app.

    Attributes:
        lines: the header lines, without Content-Length.
        cause: why a guard refused the request or its login service failed, for `smartgw explain`.
        is_sign_in: the response belongs to signing in, so the visitor has not been let in yet.
    """

    status: int
    lines: tuple[bytes, ...] = ()
    body: bytes = b""
    cause: str = ""
    is_sign_in: bool = False


class Encoder(Protocol):
    """Transforms a body as it streams through the gateway."""

    def feed(self, payload: bytes) -> bytes:
        """Process a chunk and return the output that is available so far."""

    def end(self) -> bytes:
        """Finish the body and return the remaining output."""


class PluginResponse:
    """A response that is passing back through the plugins.

    Attributes:
        status: the status code, which plugins cannot change.
        lines: the header lines, with Content-Length if the length is known. A plugin that changes
            them replaces the list.
        length: the body length, CHUNKED or UNTIL_CLOSE.
        reason: why the gateway generated this response, or None if it did not.
        body: the complete body of a gateway or plugin response; None for a host's response.
        encoder: transforms the body of a host's response.
        has_custom_page: whether an `error` plugin has replaced the body.
        head: the head of a host's response, or None.
        close: whether the connection must be closed after the response.
        remaining: the number of plugins that have not processed the response yet.
        io_result: the result of the I/O that the next plugin requested, or None.
        parts: body chunks buffered while a plugin is waiting.
        done: whether the first chunk is the complete body.
        end: the trailers and Connection-nominated headers, once the last chunk has arrived.
    """

    __slots__ = (
        "body",
        "close",
        "done",
        "encoder",
        "end",
        "has_custom_page",
        "head",
        "io_result",
        "length",
        "lines",
        "parts",
        "reason",
        "remaining",
        "status",
    )

    def __init__(
        self,
        status: int,
        lines: list[bytes],
        length: int,
        remaining: int,
        reason: Reason | None = None,
        body: bytes | None = None,
    ) -> None:
        self.status = status
        self.lines = lines
        self.length = length
        self.remaining = remaining
        self.reason = reason
        self.body = body
        self.encoder: Encoder | None = None
        self.head: ResponseHead | None = None
        self.close = False
        self.has_custom_page = False
        self.io_result: object = None
        self.parts: list[bytes] = []
        self.done = False
        self.end: tuple[list[bytes], frozenset[bytes]] | None = None


class DeployedCall:
    """The deployment selected for a request to a model catalog.

    Attributes:
        catalog_id: the app that the client called.
        model: the model that the client requested; empty until a forwarded body has been read.
        app_id: the app whose hosts serve the request, or the catalog if `provider` does.
        provider: the URL of a hosted provider, or None.
        lines: the header lines with the deployment and the salts, or with the provider's key.
        link_line: the same information for a peer gateway.
        cache_salt: the salt for the request body.
        media_salt: the salt for the media IDs in the request body.
        others: the deployments to try next if this one is unreachable or declines the request.
        local, remote: whether to try this cluster's hosts and peer clusters, respectively.
        skipped: ids of the hosts or peer clusters that another candidate already covers.
    """

    __slots__ = (
        "app_id",
        "cache_salt",
        "catalog_id",
        "deployment_id",
        "lines",
        "link_line",
        "local",
        "media_salt",
        "model",
        "others",
        "provider",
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
        self.provider: UrlUpstream | None = None
        self.cache_salt = ""
        self.media_salt = ""
        self.others: list[DeployedCall] = []
        self.local = True
        self.remote = True
        self.skipped: frozenset[str] = frozenset()


class Routed:
    """The route of a request, and the changes that plugins have made to the request.

    Attributes:
        found: the matched route, or None if the app has no routes.
        plugins: the platform, app and route plugins, in execution order.
        allow: the methods that would match a route, if the request's method does not.
        next_plugin: the index of the next plugin to run.
        upstream: the name of the selected upstream, empty before selection.
        fallbacks: the names of the upstreams to try next, in order.
        caller: a new value for the cookie that pins the caller to its upstream, if any.
        target: the rewritten target, or None if it is unchanged. It may be empty, because a URL
            upstream prepends its own path.
        received: the request head as the client sent it, None if no plugin has changed it.
        scheme: the scheme to report to the host instead of the client's, or None.
        timeout: the response header timeout in seconds, None for the app's setting.
        max_body_bytes: the maximum size of the request body, None for no limit.
        added: header lines that plugins add to the response, regardless of its source.
        answer: the response generated by a plugin or a status upstream, or None.
        encoder: transforms the body of the host's response, or None.
        has_backlog: parts of that body are waiting for the encoder, so the upstream is paused.
        is_client_behind: the upstream is paused because the client reads too slowly.
        io_result: the result of the I/O that the next plugin requested, or None.
        cancel_io: cancels that I/O while it is in progress, or None.
        held: the response that is waiting for a plugin, or None.
        deployed: the deployment selected for a catalog request, or None.
        guarded, guarded_in_response: the header names that each plugin has removed or replaced.
            They are also removed from trailers.
        withheld: the original lines of the headers from which credentials were removed for a
            tenant's app, or None. Only the platform's login services get these credentials.
        charged_app: for a forwarded request, the app that the client called if known, else "".
        operation: for a forwarded request, the format or price name that the sender supplied.
        user: the user name that `basic_auth` or `sign_in` has verified, or empty.
        is_restricted: the route or one of the plugins that have run admits only some visitors.
        password_checks: the `CheckPassword` operations that the request has had to pass.
        visit: the `sign_in.Visit` of a request to an app whose visitors sign in, or None.
        is_still_allowed: given the exchange, returns whether the visitor's session is still valid.
        public_cors: a rule allows every origin to read the response, instead of the app's list.
        is_indirect: the request may reach a page or an app with guards other than `plugins`.
        clearance: the request's progress with those guards (see `destination_guards.py`), or None.
        identified_for: the app ID and target that the caller's credential was verified for, if
            only the destination has asked for it.
        scans_body: the body is being searched for a method override.
    """

    __slots__ = (
        "added",
        "allow",
        "answer",
        "caller",
        "cancel_io",
        "charged_app",
        "clearance",
        "deployed",
        "encoder",
        "fallbacks",
        "found",
        "guarded",
        "guarded_in_response",
        "has_backlog",
        "held",
        "identified_for",
        "io_result",
        "is_client_behind",
        "is_indirect",
        "is_restricted",
        "is_still_allowed",
        "max_body_bytes",
        "next_plugin",
        "operation",
        "password_checks",
        "plugins",
        "public_cors",
        "received",
        "scans_body",
        "scheme",
        "target",
        "timeout",
        "upstream",
        "user",
        "visit",
        "withheld",
    )

    def __init__(self, found: FoundRoute | None, plugins: Sequence[PluginEntry]) -> None:
        self.found = found
        self.plugins = plugins
        self.allow: tuple[bytes, ...] = ()
        self.next_plugin = 0
        self.upstream = ""
        self.fallbacks: list[str] = []
        self.caller: bytes | None = None
        self.target: bytes | None = None
        self.received: RequestHead | None = None
        self.scheme: bytes | None = None
        self.timeout: int | None = None
        self.max_body_bytes: int | None = None
        self.added: list[bytes] = []
        self.answer: PluginAnswer | None = None
        self.encoder: Encoder | None = None
        self.io_result: object = None
        self.cancel_io: Callable[[], None] | None = None
        self.has_backlog = False
        self.is_client_behind = False
        self.held: PluginResponse | None = None
        self.deployed: DeployedCall | None = None
        self.guarded: tuple[Container[bytes], ...] = ()
        self.guarded_in_response: tuple[Container[bytes], ...] = ()
        self.withheld: list[bytes] | None = None
        self.charged_app = ""
        self.operation = b""
        self.user = b""
        self.is_restricted = False
        self.password_checks: tuple[object, ...] = ()
        self.visit: object = None
        self.is_still_allowed: Callable[[Any], bool] | None = None
        self.public_cors = False
        self.is_indirect = False
        self.clearance: object = None
        self.identified_for: tuple[str, bytes] | None = None
        self.scans_body = False

    def run_next(self, plugin: PluginEntry) -> None:
        """Insert a plugin for this request, right after the one that is running."""
        position = self.next_plugin + 1
        self.plugins = (*self.plugins[:position], plugin, *self.plugins[position:])
