"""The answer of a gateway to a probe: who it is, and how the request has come to it."""

import json
import time
from typing import Final

from smartgw.features.probes.data.nonce import PATH, ProbedGateway
from smartgw.transport import headers
from smartgw.transport.exchange import Exchange

_OF_PROXIES: Final = {
    b"via": headers.VIA,
    b"forwarded": headers.FORWARDED,
    b"x-forwarded-for": headers.FORWARDED_FOR,
}
"""Fields that the parser takes out of the lines."""
_SENT: Final = frozenset((b"host", b"user-agent", b"connection"))
"""The fields that a probe sends."""


def answer_probe(gateway: ProbedGateway, exchange: Exchange) -> bytes | None:
    """Return the body of the answer, or None unless the request has a nonce that we wait for."""
    request = exchange.request
    before, _, nonce = request.target.decode("latin-1").partition(PATH)
    if before or not gateway.awaits(nonce, time.time()):
        return None
    names = {line.partition(b":")[0].lower() for line in request.lines} - _SENT
    names |= {name for name, kind in _OF_PROXIES.items() if kind in request.noted}
    told = {
        "nonce": nonce,
        "gateway": gateway.name,
        "generation": gateway.generation,
        "added": b", ".join(sorted(names)).decode("latin-1"),
        "served": exchange.vhost is not None,
        "trusted": exchange.downstream.client_address.trusted,
    }
    return json.dumps(told).encode()
