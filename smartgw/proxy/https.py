"""The HTTPS rules for a request: redirects, misdirected requests and ACME challenges."""

from collections.abc import Callable, Collection
from typing import TYPE_CHECKING

from smartgw.base.errors import Reason
from smartgw.base.hostnames import ACME_PATH
from smartgw.routing.rules.plugin_entry import PluginEntry
from smartgw.routing.rules.table import RouteMiss
from smartgw.transport.exchange import Exchange
from smartgw.transport.exchange_handler import FilterAction

if TYPE_CHECKING:
    from smartgw_certs.pending import PendingOrder


class HttpsRules:
    """Applies the HTTPS rules on a gateway with `listen.https`.

    `has_certificate` returns whether a hostname currently has a valid certificate, and
    `is_planned` whether the gateways order one for it.
    """

    def __init__(
        self,
        has_certificate: Callable[[str], bool],
        is_planned: Callable[[bytes], bool] = lambda _: False,
    ) -> None:
        self._has_certificate = has_certificate
        self._is_planned = is_planned
        self._answers: dict[bytes, str] = {}
        self._pending_names: frozenset[bytes] = frozenset()
        self._port = b""
        self._redirect = False

    def configure(self, *, redirect: bool, port: int) -> None:
        """Set whether new plain HTTP requests are redirected to HTTPS, and to which port."""
        self._port = b"" if port == 443 else b":%d" % port
        self._redirect = redirect

    def set_pending_orders(self, orders: Collection[PendingOrder]) -> None:
        """Set the pending ACME orders, whose challenges are answered here."""
        self._answers = {
            ACME_PATH + token.encode(): key_authorization
            for order in orders
            for token, key_authorization in order.answers.items()
        }
        self._pending_names = frozenset([name.encode() for order in orders for name in order.names])

    def answer_challenge(self, exchange: Exchange) -> Reason | FilterAction | None:
        """Answer an ACME challenge for a pending order, putting the body in `detail`.

        Challenges for the app's own ACME orders are passed to the app.
        """
        target = exchange.request.target
        if (
            not self._pending_names
            or exchange.forward_token is not None
            or not target.startswith(ACME_PATH)
        ):
            return None
        answer = self._answers.get(target)
        if answer is None:
            return Reason.RESERVED_PATH if exchange.hostname in self._pending_names else None
        exchange.detail = answer
        return FilterAction.ACME_CHALLENGE

    def is_misdirected(self, exchange: Exchange) -> bool:
        """Return whether the connection's certificate does not cover the requested hostname.

        Browsers reuse a connection for every name on its certificate. After a 421 they open a new
        one.
        """
        client = exchange.downstream.client_address
        certificate = client.certificate
        hostname = exchange.hostname
        if certificate is None or hostname == client.covered:
            return False
        if not certificate.names:
            # A temporary certificate is only for challenges. However, a CDN keeps the connection
            # in its pool, and uses it for visitors once the real certificate has been issued.
            issued = hostname == client.server_name and self._has_certificate(hostname.decode())
            return not issued and exchange.request.target not in self._answers
        if client.trusted:
            return False
        if not certificate.covers(hostname.decode()):
            return True
        client.covered = hostname
        return False

    def check_redirect(
        self, exchange: Exchange, platform: tuple[PluginEntry, ...] | None
    ) -> Reason | None:
        """Return the reason to redirect to HTTPS, or None. The new location is in `detail`.

        Args:
            platform: The platform-wide plugins, or None if they are unreadable.
        """
        request, vhost = exchange.request, exchange.vhost
        client = exchange.downstream.client_address
        https_only = vhost is not None and vhost.config.https_only
        redirects = self._redirect
        port = self._port
        if client.listener:
            # Only an Ingress class has such apps on a plain port, and its Service has port 443.
            redirects = https_only and client.certificate is None
            port = b""
        if (
            not redirects
            or exchange.forward_token is not None
            or (vhost is not None and vhost.config.plain_http)
            or client.caller_scheme(request) == b"https"
            or exchange.preflight is not None
            or request.target == b"*"
        ):
            return None
        rules = None if vhost is None else vhost.config.rules
        # Without a certificate, the redirect leads to an error. That is better than a login page
        # that sends a password unencrypted. A name that will never get a certificate keeps plain
        # HTTP, unless the gateway itself would ask for the password.
        platform_prompts = any([plugin.prompts for plugin in platform or ()])
        prompts = platform_prompts or (rules is not None and rules.prompts)
        is_challenge = request.target.startswith(ACME_PATH)
        if is_challenge and not (platform_prompts or _route_prompts(exchange)):
            return None
        hostname = exchange.hostname
        needs_https = https_only or prompts or self._is_planned(hostname)
        if not (needs_https or self._has_certificate(hostname.decode())):
            return None
        location = b"https://%b%b%b" % (hostname, port, request.target)
        exchange.detail = location.decode("latin-1")
        return Reason.HTTPS_REQUIRED


def _route_prompts(exchange: Exchange) -> bool:
    """Return whether this request would be asked for a password, and not only others to its app.

    An ACME client such as cert-manager adds an open route for its challenge to a private app.
    """
    rules = None if exchange.vhost is None else exchange.vhost.config.rules
    if rules is None or not rules.prompts:
        return False
    request, sni = exchange.request, exchange.downstream.client_address.server_name
    plugins = rules.rules.plugins
    if rules.rows:
        found = rules.find(
            request.method, exchange.hostname, sni, request.target, request.lines, exchange.client
        )
        if not isinstance(found, RouteMiss):
            plugins += found.route.plugins
    return any(plugin.prompts for plugin in plugins)
