"""The content codings of compressed responses. Each part of a body leaves at once, so streams stay
streams.
"""

import sys
import zlib
from collections.abc import Callable, Mapping
from functools import lru_cache
from typing import Any, Final
from weakref import finalize

from smartgw.base.fair_share import FairShare, may_have_more
from smartgw.routing.rules.routed import Encoder
from smartgw_hosts.http.syntax import members

_MAX_CODINGS: Final = 16
# Levels that take 2 ms for 100 KB or less, because other requests wait meanwhile. An encoder takes
# less than 1 MiB.
_GZIP_LEVEL, _BROTLI_LEVEL, _ZSTD_LEVEL = 4, 3, 3
_WINDOW_BITS, _TABLE_BITS = 17, 15
MAX_ENCODERS: Final = 256
"""Of one process. While so many responses are on their way, others are not compressed."""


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
        import brotli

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
        if sys.version_info >= (3, 14):
            from compression import zstd
        else:
            from backports import zstd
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
"""The codings, the best one first."""
_in_use: Final = FairShare()


def new_encoder(coding: bytes, tenant: str = "", app_id: str = "") -> Encoder | None:
    """Return an encoder, or None if too many are in use. `tenant`: see `Exchange.tenant`."""
    held = _in_use.usage(tenant, app_id) if tenant else 0
    if not may_have_more(MAX_ENCODERS, _in_use.total, held):
        return None
    encoder = ENCODERS[coding]()
    _in_use.add(tenant, app_id)
    finalize(encoder, _in_use.remove, tenant, app_id)
    return encoder


@lru_cache(maxsize=256)
def coding_for(accepted: bytes) -> bytes | None:
    """Return the coding that a client prefers by its Accept-Encoding field, or None for none.

    Of several that it likes as much, the best one is taken (RFC 9110 12.5.3).
    """
    weights: dict[bytes, float] = {}
    for choice in members(accepted.lower(), _MAX_CODINGS):
        coding, _, parameter = choice.partition(b";")
        weights[coding.strip(b" \t")] = _weight(parameter.strip(b" \t"))
    any_other = weights.get(b"*", 0.0)
    best, most = None, max(weights.get(b"identity", 0.0), 0.0)
    for coding in ENCODERS:
        weight = weights.get(coding, any_other)
        if weight > most or (weight == most > 0 and best is None):
            best, most = coding, weight
    return best


def _weight(parameter: bytes) -> float:
    name, _, value = parameter.partition(b"=")
    if name != b"q":
        return 1.0
    try:
        return min(1.0, max(0.0, float(value)))
    except ValueError:
        return 0.0
