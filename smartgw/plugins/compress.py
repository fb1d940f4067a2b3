"""The plugin `compress`: compresses texts that the app sends uncompressed (RFC 9110 8.4)."""

import re
from typing import TYPE_CHECKING, Final

from smartgw.plugins.encoders import coding_for, new_encoder
from smartgw.plugins.plugin import Ask, Plugin
from smartgw.rules.routed import PluginResponse, Routed
from smartgw.transport.headers import first_value
from smartgw_hosts.http.heads import CHUNKED

if TYPE_CHECKING:
    from smartgw.transport.exchange import Exchange

_LEAST_BYTES: Final = 1_000
"""Less fits into one packet anyhow."""
_TEXT: Final = re.compile(
    rb"text/(?!event-stream)|.*\+(?:json|xml)\Z|"
    rb"application/(?:json|javascript|x-javascript|xml|yaml|x-ndjson)\Z"
)
# A response with one of these must not change: it is encoded or a part already, its bytes are
# signed, or it has a secret that its compressed length could tell (BREACH).
_EXCLUDING: Final = frozenset(
    (
        *(b"content-encoding", b"content-range", b"set-cookie"),
        *(b"content-md5", b"digest", b"content-digest", b"repr-digest"),
    )
)
_VARY: Final = b"Vary: Accept-Encoding"
_LENGTHS: Final = (b"content-length:", b"accept-ranges:")


class CompressPlugin(Plugin):
    """Compresses with zstd, Brotli or gzip, as the client prefers."""

    responds = True

    def response(
        self, exchange: "Exchange", routed: Routed, response: PluginResponse
    ) -> Ask | None:
        if response.status == 304:
            _revalidate(exchange, response)
        if response.body is not None or response.status in (204, 206, 304) or response.status < 200:
            return None
        if response.encoder is not None or not _may_change(response):
            return None
        accepted = first_value(exchange.request.lines, b"accept-encoding")
        coding = None if accepted is None else coding_for(accepted)
        response.lines = _with_vary(response.lines)
        if coding is None:
            return None
        if exchange.request.method != b"HEAD":
            response.encoder = new_encoder(coding, exchange.tenant, exchange.app_id)
            if response.encoder is None:
                return None
            response.length = CHUNKED
        lines = [_weak(line) for line in response.lines if not line.lower().startswith(_LENGTHS)]
        response.lines = [*lines, b"Content-Encoding: " + coding]
        return None


def _may_change(response: PluginResponse) -> bool:
    """Return whether a response is a long text that may be compressed."""
    fields: dict[bytes, bytes] = {}
    for line in response.lines:
        name, _, value = line.partition(b":")
        name = name.lower()
        fields[name] = fields[name] + b"," + value if name in fields else value
    if int(fields.get(b"content-length", _LEAST_BYTES)) < _LEAST_BYTES:
        return False
    if (
        not _EXCLUDING.isdisjoint(fields)
        or b"no-transform" in fields.get(b"cache-control", b"").lower()
    ):
        return False
    media_type = fields.get(b"content-type", b"").partition(b";")[0].strip(b" \t").lower()
    return _TEXT.match(media_type) is not None


def _with_vary(lines: list[bytes]) -> list[bytes]:
    """Return the lines with Accept-Encoding in Vary, so that caches keep the forms apart."""
    for line in lines:
        if line[:5].lower() == b"vary:" and (b"*" in line or b"accept-encoding" in line.lower()):
            return lines
    return [*lines, _VARY]


def _weak(line: bytes) -> bytes:
    """Return a strong ETag as a weak one, because the bytes differ now (RFC 9110 8.8.1)."""
    if line[:5].lower() != b"etag:" or line[5:].lstrip(b" \t")[:1] != b'"':
        return line
    return b"ETag: W/" + line[5:].strip(b" \t")


def _revalidate(exchange: "Exchange", response: PluginResponse) -> None:
    """Confirm the weak ETag that the client has, so that its cache finds its copy."""
    known = first_value(exchange.request.lines, b"if-none-match")
    if known is not None and b"W/" in known:
        response.lines = [_weak(line) for line in response.lines]
