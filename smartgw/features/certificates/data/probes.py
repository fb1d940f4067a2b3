"""Answers probes with the gateway's identity and how the request arrived."""

import json
import time
from functools import partial
from typing import Final

from smartgw.features.certificates.data.probe_nonce import PATH, ProbedGateway, sign_answer
from smartgw.proxy.worker.data_plane import LocalDataPlane
from smartgw.proxy.worker.topics import Stage, Topic
from smartgw.transport import headers
from smartgw.transport.exchange import Exchange

PROBED_GATEWAY: Final = Topic[ProbedGateway]("probed gateway", Stage.AFTER_APPS)
"""The data for answering probes. It includes a generation, so it is published after the apps."""
_PROXY_HEADERS: Final = {
    b"via": headers.VIA,
    b"forwarded": headers.FORWARDED,
    b"x-forwarded-for": headers.FORWARDED_FOR,
}
"""Proxy headers that the parser removes from the raw header lines."""
_PROBE_HEADERS: Final = frozenset((b"host", b"user-agent", b"connection"))
"""The headers that a probe sends."""
_FORGERY_PAUSE_SECONDS: Final = 0.02
"""After a forged nonce, signatures are verified only within the rate limit for this long."""


def install(plane: LocalDataPlane) -> None:
    """Subscribe to `PROBED_GATEWAY`."""
    paused_until = 0.0

    def answer(gateway: ProbedGateway, exchange: Exchange, admitted: bool) -> bytes | None:
        nonlocal paused_until
        prefix, _, nonce = exchange.request.target.decode("latin-1").partition(PATH)
        if prefix:
            return None
        needs_signature_check = nonce not in gateway.nonces
        if needs_signature_check and not admitted and time.monotonic() < paused_until:
            return None
        if gateway.accepts(nonce, time.time()):
            return _response_body(plane, gateway, exchange, nonce)
        paused_until = time.monotonic() + _FORGERY_PAUSE_SECONDS
        return None

    def update(gateway: ProbedGateway) -> None:
        plane.proxy.answer_probes(partial(answer, gateway))

    plane.handlers.subscribe(PROBED_GATEWAY, update)


def _response_body(
    plane: LocalDataPlane, gateway: ProbedGateway, exchange: Exchange, nonce: str
) -> bytes:
    """Return the answer to a probe whose nonce is valid."""
    request = exchange.request
    names = {line.partition(b":")[0].lower() for line in request.lines} - _PROBE_HEADERS
    names |= {name for name, kind in _PROXY_HEADERS.items() if kind in request.captured}
    body = {
        "nonce": nonce,
        "gateway": gateway.name,
        "generation": gateway.generation,
        "added": b", ".join(sorted(names)).decode("latin-1"),
        "hostname": exchange.hostname.decode("latin-1"),
        "served": exchange.vhost is not None,
        "needs_sni": exchange.vhost is None and exchange.downstream.client_address.peer_port,
        "trusted": exchange.downstream.client_address.trusted,
        "needs_https": _needs_https(plane, exchange),
    }
    if (identity := plane.listeners.identity) is not None and exchange.vhost is not None:
        body["signature"] = sign_answer(nonce, exchange.hostname.decode(), identity)
    return json.dumps(body).encode()


def _needs_https(plane: LocalDataPlane, exchange: Exchange) -> bool:
    """Return whether a visitor who arrived in the same way would be redirected to HTTPS."""
    rules = plane.proxy.filters.https
    if rules is None or exchange.downstream.client_address.listener:
        return False
    return rules.check_redirect(exchange, plane.proxy.filters.platform) is not None
