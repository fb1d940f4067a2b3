"""The plugin `compress` and its streaming encoders (RFC 9110 8.4)."""

import re
import zlib
from collections.abc import Callable, Mapping
from typing import Any, Final
from weakref import finalize
lazy from compression import zstd

lazy import brotli

from smartgw.base.fair_share import FairShare, can_acquire_share
from smartgw.proxy.plugins.plugin import Outcome, Plugin, PluginOperation
from smartgw.routing.rules.routed import Encoder, PluginResponse, Routed
from smartgw.transport.exchange import Exchange
from smartgw.transport.headers import first_value
from smartgw_hosts.cache import KIB, Memo
from smartgw_hosts.http.heads import CHUNKED
from smartgw_hosts.http.syntax import split_header_list

_MAX_CODINGS: Final = 16
# These levels compress a slice (see `encoded_bodies.py`) in about a millisecond at most. Each
# encoder uses less than 1 MiB.
_GZIP_LEVEL, _BROTLI_LEVEL, _ZSTD_LEVEL = 4, 3, 3
_WINDOW_BITS, _TABLE_BITS = 17, 15
MAX_ENCODERS: Final = 256
"""Maximum concurrent encoders per process. Further responses are sent uncompressed."""


class GzipEncoder:
    """gzip (RFC 1952)."""

    def __init__(self) -> None:
        self._gzip = zlib.compressobj(_GZIP_LEVEL, zlib.DEFLATED, 16 + zlib.MAX_WBITS)

    def feed(self, payload: bytes) -> bytes:
        return self._gzip.compress(payload) + self._gzip.flush(zlib.Z_SYNC_FLUSH)

    def end(self) -> bytes:
        return self._gzip.flush()


class BrotliEncoder:
    """Brotli (RFC 7932)."""

    def __init__(self) -> None:
        self._brotli: Any = brotli.Compressor(
            mode=brotli.MODE_TEXT, quality=_BROTLI_LEVEL, lgwin=_WINDOW_BITS
        )

    def feed(self, payload: bytes) -> bytes:
        return bytes(self._brotli.process(payload) + self._brotli.flush())

    def end(self) -> bytes:
        return bytes(self._brotli.finish())


class ZstdEncoder:
    """Zstandard (RFC 8878)."""

    def __init__(self) -> None:
        parameter = zstd.CompressionParameter
        self._zstd = zstd.ZstdCompressor(
            options={
                parameter.compression_level: _ZSTD_LEVEL,
                parameter.window_log: _WINDOW_BITS,
                parameter.hash_log: _TABLE_BITS,
                parameter.chain_log: _TABLE_BITS,
            }
        )

    def feed(self, payload: bytes) -> bytes:
        return self._zstd.compress(payload, mode=self._zstd.FLUSH_BLOCK)

    def end(self) -> bytes:
        return self._zstd.flush()


ENCODERS: Final[Mapping[bytes, Callable[[], Encoder]]] = {
    b"zstd": ZstdEncoder,
    b"br": BrotliEncoder,
    b"gzip": GzipEncoder,
}
"""Supported content codings, in order of preference."""
_in_use: Final = FairShare()


def new_encoder(coding: bytes, tenant: str = "", app_id: str = "") -> Encoder | None:
    """Return an encoder, or None if too many are in use. `tenant`: see `Exchange.tenant`."""
    in_use = _in_use.usage(tenant, app_id) if tenant else 0
    if not can_acquire_share(MAX_ENCODERS, _in_use.total, in_use):
        return None
    encoder = ENCODERS[coding]()
    _in_use.add(tenant, app_id)
    finalize(encoder, _in_use.remove, tenant, app_id)
    return encoder


def coding_for(accepted: bytes) -> bytes | None:
    """Return the preferred coding for an Accept-Encoding value, or None for identity.

    Ties are broken by the gateway's preference (RFC 9110 12.5.3).
    """
    return _CODINGS[accepted]


def _choose_coding(accepted: bytes) -> bytes | None:
    weights: dict[bytes, float] = {}
    for choice in split_header_list(accepted.lower(), _MAX_CODINGS):
        coding, _, parameter = choice.partition(b";")
        weights[coding.strip(b" \t")] = _weight(parameter.strip(b" \t"))
    any_other = weights.get(b"*", 0.0)
    best, best_weight = None, max(weights.get(b"identity", 0.0), 0.0)
    for coding in ENCODERS:
        weight = weights.get(coding, any_other)
        if weight > best_weight or (weight == best_weight > 0 and best is None):
            best, best_weight = coding, weight
    return best


_CODINGS: Final[Memo[bytes, bytes | None]] = Memo(_choose_coding, 64 * KIB, len)


def _weight(parameter: bytes) -> float:
    name, _, value = parameter.partition(b"=")
    if name != b"q":
        return 1.0
    try:
        return min(1.0, max(0.0, float(value)))
    except ValueError:
        return 0.0


_MIN_BODY_BYTES: Final = 1_000
"""Smaller bodies fit in a single packet anyway."""
_COMPRESSIBLE_TYPE: Final = re.compile(
    rb"""text/(?!event-stream).* | .*\+(?:json|xml|yaml)
    | application/(?:x-)?(?:json|ndjson|javascript|xml|yaml|toml|wasm)
    # Fonts, except WOFF, which is compressed already.
    | font/(?:ttf|otf|sfnt|collection)
    | application/(?:(?:x-)?font-(?:ttf|otf|sfnt)|vnd\.ms-fontobject)
    | image/(?:bmp|x-icon|vnd\.microsoft\.icon)
    # Vector tiles, and HLS playlists.
    | application/(?:vnd\.mapbox-vector-tile|x-protobuf)
    | (?:application|audio)/(?:vnd\.apple\.|x-)?mpegurl""",
    re.VERBOSE,
)
# Responses with these headers are not compressed: they are already encoded, partial or signed, or
# they contain a secret that the compressed length could leak (BREACH).
_NO_COMPRESS_HEADERS: Final = frozenset(
    (
        b"content-encoding",
        b"content-range",
        b"set-cookie",
        b"content-md5",
        b"digest",
        b"content-digest",
        b"repr-digest",
    )
)
_VARY: Final = b"Vary: Accept-Encoding"
_LENGTHS: Final = (b"content-length:", b"accept-ranges:")
_CONDITIONS: Final = (b"if-match:", b"if-none-match:", b"if:")
"""Request headers that compare ETags, including WebDAV's `If`. If-Range is deliberately omitted,
because a range of the uncompressed body cannot complete a compressed copy.
"""
_SUFFIX: Final = b"-smartgw-"
_GATEWAY_ETAG: Final = re.compile(rb'(?:W/)?("[^"]*)' + _SUFFIX + rb'(gzip|br|zstd)"')


class CompressPlugin(Plugin):
    """Compresses with zstd, Brotli or gzip, as the client prefers."""

    def request(self, exchange: Exchange, routed: Routed) -> Outcome:
        """Restore the app's original ETags in the request's conditional headers."""
        old = exchange.request
        if not any(_SUFFIX in line for line in old.lines):
            return None
        # A cached copy in another coding is of no use to this client.
        coding = _coding(old.lines) or b"" if old.method in (b"GET", b"HEAD") else None
        lines = [_with_app_etags(line, coding) for line in old.lines]
        if routed.received is None:
            routed.received = old
        exchange.request = old.copy(old.method, old.target, old.authority, lines)
        return None

    def response(
        self, exchange: Exchange, routed: Routed, response: PluginResponse
    ) -> PluginOperation | None:
        if response.status == 304:
            _echo_etag((routed.received or exchange.request).lines, response)
            # A cache replaces its copy's Vary with this one (RFC 9111 3.2), and a 304 does not
            # show whether that copy is compressed.
            response.lines = _with_vary(response.lines)
        if response.body is not None or response.status in (204, 206, 304) or response.status < 200:
            return None
        if response.encoder is not None or not _is_compressible(response):
            return None
        coding = _coding(exchange.request.lines)
        response.lines = _with_vary(response.lines)
        if coding is None:
            return None
        if exchange.request.method != b"HEAD":
            response.encoder = new_encoder(coding, exchange.tenant, exchange.app_id)
            if response.encoder is None:
                return None
            response.length = CHUNKED
        remaining = [line for line in response.lines if not line.lower().startswith(_LENGTHS)]
        lines = [_with_gateway_etag(line, coding) for line in remaining]
        response.lines = [*lines, b"Content-Encoding: " + coding]
        return None


def _is_compressible(response: PluginResponse) -> bool:
    """Return whether a response has a suitable type, and is large enough and safe to compress."""
    headers: dict[bytes, bytes] = {}
    for line in response.lines:
        name, _, value = line.partition(b":")
        name = name.lower()
        headers[name] = headers[name] + b"," + value if name in headers else value
    if int(headers.get(b"content-length", _MIN_BODY_BYTES)) < _MIN_BODY_BYTES:
        return False
    if (
        not _NO_COMPRESS_HEADERS.isdisjoint(headers)
        or b"no-transform" in headers.get(b"cache-control", b"").lower()
    ):
        return False
    media_type = headers.get(b"content-type", b"").partition(b";")[0].strip(b" \t").lower()
    return _COMPRESSIBLE_TYPE.fullmatch(media_type) is not None


def _with_vary(lines: list[bytes]) -> list[bytes]:
    """Add Accept-Encoding to Vary, so that caches store each encoding separately."""
    for line in lines:
        if line[:5].lower() == b"vary:" and (b"*" in line or b"accept-encoding" in line.lower()):
            return lines
    return [*lines, _VARY]


def _coding(request_lines: list[bytes]) -> bytes | None:
    """Return the coding that the client prefers, or None if it accepts none of ours."""
    accepted = first_value(request_lines, b"accept-encoding")
    return None if accepted is None else coding_for(accepted)


def _with_gateway_etag(line: bytes, coding: bytes) -> bytes:
    """Convert a strong ETag to a weak one, because compression changes the bytes (RFC 9110 8.8.1).

    A suffix distinguishes the result from the app's own weak ETags, which must be passed back to
    the app unchanged.
    """
    if line[:5].lower() != b"etag:":
        return line
    etag = line[5:].strip(b" \t")
    if len(etag) < 2 or etag[:1] != b'"' or etag[-1:] != b'"':
        return line
    return b'ETag: W/%b%b%b"' % (etag[:-1], _SUFFIX, coding)


def _with_app_etags(line: bytes, cached_coding: bytes | None) -> bytes:
    """Undo `_with_gateway_etag` in a conditional header.

    If-None-Match is changed only for `cached_coding`, unless that is None.
    """
    lower = line.lower()
    if not lower.startswith(_CONDITIONS):
        return line
    required_coding = cached_coding if lower.startswith(b"if-none-match:") else None
    return _GATEWAY_ETAG.sub(
        lambda tag: tag[1] + b'"' if required_coding in (None, tag[2]) else tag[0], line
    )


def _echo_etag(request_lines: list[bytes], response: PluginResponse) -> None:
    """Echo the client's ETag in a 304 response, so that the client can find its cached copy."""
    if_none_match = first_value(request_lines, b"if-none-match")
    coding = _coding(request_lines)
    if if_none_match is None or coding is None:
        return
    lines = [_with_gateway_etag(line, coding) for line in response.lines]
    etag = first_value(lines, b"etag")
    if etag is not None and etag.removeprefix(b"W/") in if_none_match:
        response.lines = lines
