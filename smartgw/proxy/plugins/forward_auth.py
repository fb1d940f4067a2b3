"""The `forward_auth` plugin, which has an external login service authorize each request.

It follows the same convention as other proxies, so it works with Authelia, Authentik and
oauth2-proxy.
"""

from dataclasses import dataclass
from typing import Final

from smartgw.base.errors import Reason
from smartgw.base.header_names import (
    LINE_NAMES,
    is_managed_request_header,
    is_managed_response_header,
    without_names,
)
from smartgw.base.hostnames import hostname_of, kubernetes_service
from smartgw.base.permissions import DEFAULT_TENANT
from smartgw.proxy.plugins.header_syntax import read_names
from smartgw.proxy.plugins.headers import HeaderChanges, HeaderRules, change_request
from smartgw.proxy.plugins.plugin import (
    Outcome,
    Plugin,
    PluginOperation,
    PluginRefusal,
    PluginSettings,
)
from smartgw.proxy.plugins.rewrite import Template, placeholder_value
from smartgw.routing.rules.document import UpstreamUrl
from smartgw.routing.rules.egress import Networks
from smartgw.routing.rules.paths import may_have_dots
from smartgw.routing.rules.plugin_entry import Admits
from smartgw.routing.rules.routed import PluginAnswer, Routed
from smartgw.transport.exchange import Exchange
from smartgw.transport.headers import PROXY_CREDENTIAL, VIA, first_value
from smartgw_hosts.http.syntax import normalize_header_name
from smartgw_hosts.protocol.addresses import HttpUrl, split_url

_MAX_HEADERS: Final = 50
_METHODS: Final = ("GET", "HEAD", "POST")
_MAX_URL: Final = 2_048
_VIA_NAME: Final = b"smartgw-login"
"""The name in the Via header of auth requests, used to detect loops."""
# Body headers (the body is not sent) and headers that the gateway sets itself. Authelia prefers
# X-Original-*, which a trusted proxy might pass through from a client.
_NOT_SENT: Final = frozenset(
    (
        b"host",
        b"content-length",
        b"content-type",
        b"content-encoding",
        b"x-forwarded-method",
        b"x-forwarded-uri",
        b"via",
        b"x-original-method",
        b"x-original-url",
    )
)
_ORIGINAL_URI: Final = frozenset((b"x-original-uri",))
_PROXY_CHALLENGES: Final = (b"proxy-authenticate", b"proxy-authentication-info")
_RENEWALS: Final = (b"set-cookie", b"proxy-authentication-info")


class AuthRequest(PluginOperation):
    """Sends a request without a body to a login service.

    The result is a `PluginAnswer` with all header lines, or a `ServiceFailure`. `networks` limits
    what the URL may reach; see `AppConfig`. Each `tenant` has its own connections and DNS lookups.
    """

    def __init__(
        self,
        url: UpstreamUrl,
        lines: tuple[bytes, ...],
        networks: Networks | None,
        tenant: str,
        method: bytes,
    ) -> None:
        self.url = url
        self.lines = lines
        self.networks = networks
        self.tenant = tenant
        self.method = method


@dataclass(frozen=True)
class ServiceFailure:
    """A login service failure. `cause` is shown to clients, so it must not contain addresses."""

    cause: str


class ForwardAuthPlugin(Plugin):
    """Allows a request if the service returns 2xx. Other responses go to the client.

    `copy_headers` lists response headers to pass to the app. Any that the client sent are removed.
    `sign_in` and `original_headers` are for services that are written for nginx's `auth_request`,
    which leave the redirect to the proxy and read the request from `X-Original-*`.
    """

    guard = True
    prompts = True
    depends_on = "the login service's decision"

    def __init__(self, settings: PluginSettings) -> None:
        super().__init__(settings)
        url = split_url(settings.text("url", _MAX_URL))
        if url is None or not url.has_valid_port or "#" in url.path:
            settings.refuse(
                "url", "must be an http or https URL, such as http://login:9091/api/verify"
            )
            url = HttpUrl("http", "", 80, "")
        self.url = UpstreamUrl(url.scheme == "https", url.host, url.port, url.path or "/")
        self._is_service = kubernetes_service(self.url.host) is not None
        self.host_header = settings.text("host_header", _MAX_URL, "")
        if self.host_header and hostname_of(self.host_header.encode()) is None:
            settings.refuse("host_header", "must be a hostname with an optional port")
        self._host_line = b"Host: " + (self.host_header or self.url.authority).encode()
        entries = settings.texts("copy_headers", _MAX_HEADERS)
        self._copy_headers = read_names(settings, entries, is_managed_request_header)
        self._original_headers = settings.flag("original_headers")
        self._headers = HeaderRules(settings, settings.form("headers"), is_request=True)
        if settings.secrets:
            settings.refuse("headers", "cannot refer to a secret; remove the reference")
        method = settings.text("method", _MAX_URL, "GET")
        self._method = method.encode()
        if method not in _METHODS:
            settings.refuse("method", f"must be one of {', '.join(_METHODS)}")
        self._sign_in = (
            Template(settings, url=True, field="sign_in") if "sign_in" in settings else None
        )

    def admits(self) -> Admits:
        return Admits(anonymous_callers="the forward_auth service decides who gets in")

    def request(self, exchange: Exchange, routed: Routed) -> Outcome:
        request = exchange.request
        if _VIA_NAME in request.captured.get(VIA, b""):
            return PluginRefusal(Reason.LOOP_DETECTED)
        # The service might authorize `/public/../admin` by its prefix. Routes already reject such
        # paths.
        if routed.found is None and may_have_dots(request.target.partition(b"?")[0]):
            return PluginRefusal(Reason.AMBIGUOUS_PATH)
        lines = request.lines
        if self.is_platform and routed.withheld is not None:
            names = frozenset(LINE_NAMES[line] for line in routed.withheld)
            lines = without_names(lines, (names,)) + routed.withheld
        lines = without_names(lines, (_NOT_SENT,))
        lines += [line for line in exchange.forwarding if not line.startswith(b"Via:")]
        if PROXY_CREDENTIAL in request.captured:
            lines.append(b"Proxy-Authorization: " + request.captured[PROXY_CREDENTIAL])
        lines += [
            b"Via: 1.1 " + _VIA_NAME,
            b"X-Forwarded-Method: " + request.method,
            b"X-Forwarded-Uri: " + request.target,
        ]
        if self._original_headers:
            lines = without_names(lines, (_ORIGINAL_URI,)) + _original_lines(exchange, routed)
        if not self._headers.is_empty:
            lines = self._headers.changes(exchange, routed, lines).apply(lines)
        assert exchange.vhost is not None
        config = exchange.vhost.config
        networks = None if self.is_platform else config.networks_for((self.url,))
        tenant = "" if self.is_platform else exchange.vhost.tenant
        is_restricted = self.url.host.rstrip(".") in (config.restricted or ())
        if self._is_service and tenant in ("", DEFAULT_TENANT) and not is_restricted:
            networks = None  # the controller has checked that the Service is the tenant's own
        return AuthRequest(self.url, (self._host_line, *lines), networks, tenant, self._method)

    def resume_request(self, exchange: Exchange, routed: Routed, result: object) -> Outcome:
        if isinstance(result, ServiceFailure):
            return PluginRefusal(Reason.AUTH_UNAVAILABLE, f"the login service {result.cause}")
        assert isinstance(result, PluginAnswer)
        named_lines = [
            (normalize_header_name(line[: line.index(b":")]), line) for line in result.lines
        ]
        if result.status == 401 and self._sign_in is not None and _may_show_page(exchange):
            cookies = [line for name, line in named_lines if name == b"set-cookie"]
            location = b"Location: " + self._sign_in.location(exchange, routed)
            return PluginAnswer(302, (location, *cookies), is_sign_in=True)
        if not 200 <= result.status < 300:
            lines = [
                line
                for name, line in named_lines
                if name in _PROXY_CHALLENGES
                or (name != b"date" and not is_managed_response_header(name))
            ]
            cause = f"the login service responded with {result.status}"
            is_sign_in = result.status < 500
            return PluginAnswer(result.status, tuple(lines), result.body, cause, is_sign_in)
        if self._copy_headers:
            copied = [line for name, line in named_lines if name in self._copy_headers]
            change_request(exchange, routed, HeaderChanges(self._copy_headers, [], copied))
        # Pass on the headers that a service uses to renew its session.
        routed.added += [line for name, line in named_lines if name in _RENEWALS]
        request = exchange.request
        if self.is_platform and PROXY_CREDENTIAL in request.captured:
            # The credential was for the platform, so a tenant's login service must not see it.
            request.captured = request.captured.copy()
            del request.captured[PROXY_CREDENTIAL]
        return None


def _may_show_page(exchange: Exchange) -> bool:
    """Return False if a browser says that nobody would see a login page in response.

    Each redirect starts a sign-in and may add a cookie, so a page that polls would soon have too
    many. Service workers pass navigations on as "same-origin".
    """
    lines = exchange.request.lines
    mode = first_value(lines, b"sec-fetch-mode")
    if mode == b"same-origin":
        return b"text/html" in (first_value(lines, b"accept") or b"")
    return exchange.upgrade != b"websocket" and mode in (None, b"navigate")


def _original_lines(exchange: Exchange, routed: Routed) -> list[bytes]:
    request = exchange.request
    scheme = placeholder_value("scheme", exchange, routed)
    authority = placeholder_value("authority", exchange, routed)
    path = placeholder_value("path", exchange, routed)
    query = placeholder_value("query", exchange, routed)
    return [
        b"X-Original-URL: %b://%b%b%b" % (scheme, authority, path, query),
        b"X-Original-URI: " + request.target,
        b"X-Original-Method: " + request.method,
    ]
