"""The HTTPS rules for a request: redirects, misdirected requests and ACME challenges (9.4)."""

from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, Final

from smartgw.base.errors import Reason
from smartgw.transport.exchange import Exchange, FilterAction

if TYPE_CHECKING:
    from smartgw_certs.pending import PendingOrder

_ACME: Final = b"/.well-known/acme-challenge/"
"""CAs request this path over plain HTTP, possibly before any certificate exists."""


class HttpsRules:
    """Applies the HTTPS rules on a gateway with `listen.https`.

    `has_certificate` returns whether a hostname currently has a valid certificate.
    """

    def __init__(self, has_certificate: Callable[[str], bool]) -> None:
        self._has_certificate = has_certificate
        self._answers: dict[bytes, str] = {}
        self._ordering: frozenset[bytes] = frozenset()
        self._port = b""
        self._redirect = False

    def configure(self, *, redirect: bool, port: int) -> None:
        """Set whether new plain HTTP requests are redirected to HTTPS, and to which port."""
        self._port = b"" if port == 443 else b":%d" % port
        self._redirect = redirect

    def expect(self, orders: "Iterable[PendingOrder]") -> None:
        """Set the pending ACME orders, whose challenges are answered here."""
        answers: dict[bytes, str] = {}
        names: set[bytes] = set()
        for order in orders:
            names.update(map(str.encode, order.names))
            answers |= {_ACME + token.encode(): said for token, said in order.answers.items()}
        self._answers = answers
        self._ordering = frozenset(names)

    def prove(self, exchange: Exchange) -> Reason | FilterAction | None:
        """Answer an ACME challenge for a pending order, putting the body in `detail`.

        Challenges for the app's own ACME orders are passed to the app (3.1).
        """
        target = exchange.request.target
        if not self._ordering or exchange.mark is not None or not target.startswith(_ACME):
            return None
        answer = self._answers.get(target)
        if answer is None:
            return Reason.RESERVED_PATH if exchange.hostname in self._ordering else None
        exchange.detail = answer
        return FilterAction.PROVE

    def misdirects(self, exchange: Exchange) -> bool:
        """Return whether the connection's certificate does not cover the requested hostname.

        Browsers reuse a connection for every name on its certificate. After a 421 they open a new
        one.
        """
        client = exchange.downstream.client_address
        certificate = client.certificate
        hostname = exchange.hostname
        if certificate is None or client.trusted or hostname == client.covered:
            return False
        if not certificate.covers(hostname.decode()):
            return True
        client.covered = hostname
        return False

    def redirects(self, exchange: Exchange) -> Reason | None:
        """Return the reason to redirect to HTTPS, or None. The new location is in `detail`."""
        request, vhost = exchange.request, exchange.vhost
        if (
            not self._redirect
            or exchange.mark is not None
            or (vhost is not None and vhost.policy.plain_http)
            or exchange.downstream.client_address.caller_scheme(request) == b"https"
            or exchange.preflight is not None
            or request.target.startswith(_ACME)
            or request.target == b"*"
            or not self._has_certificate(exchange.hostname.decode())
        ):
            return None
        place = b"https://%b%b%b" % (exchange.hostname, self._port, request.target)
        exchange.detail = place.decode("latin-1")
        return Reason.HTTPS_REQUIRED
