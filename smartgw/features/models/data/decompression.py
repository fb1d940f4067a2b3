"""Decompresses request bodies in steps that take a bounded amount of time and memory."""

import zlib
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Final, NamedTuple
lazy from compression import zstd

lazy import brotli

from smartgw.features.models.data.body_reader import BadCall

MAX_RATIO: Final = 100
"""Without this limit, a kilobyte of input could cost seconds of parsing. Text reaches about 10."""
_ANY_RATIO_BYTES: Final = 65_536
_MAX_FRAMES: Final = 1_024
"""Each frame needs a new decoder and a step of its own, even if it is empty."""
_INPUT_STEP_BYTES: Final = 16_384
_OUTPUT_STEP_BYTES: Final = 65_536
_ZSTD_WINDOW_BITS: Final = 23
"""The largest window that HTTP allows (RFC 9659)."""
_BROTLI_WINDOW_BITS: Final = 22
"""The default of Brotli libraries. The decoder may fill its whole window in a single step."""
_INVALID: Final = "the body is truncated or does not match its Content-Encoding"


class Coding(NamedTuple):
    """A content coding (RFC 9110 8.4.1).

    Attributes:
        decode: yields the output of each step, which may be empty. Raises BadCall.
        window_bytes: the memory that a body can make the decoder allocate.
    """

    decode: Callable[[Sequence[bytes]], Iterator[bytes]]
    window_bytes: int


def max_content_bytes(compressed_bytes: int) -> int:
    """Return the size to which a compressed body may expand."""
    return max(_ANY_RATIO_BYTES, MAX_RATIO * compressed_bytes)


def _frames[Decoder](new_decoder: Callable[[], Decoder]) -> Iterator[Decoder]:
    """Yield a decoder for each frame of a body. Raises BadCall."""
    for _ in range(_MAX_FRAMES):
        yield new_decoder()
    raise BadCall(f"the body has more than {_MAX_FRAMES:,} compressed frames")


def _slices(parts: Sequence[bytes]) -> Iterator[bytes]:
    for part in parts:
        for start in range(0, len(part), _INPUT_STEP_BYTES):
            yield part[start : start + _INPUT_STEP_BYTES]


def _decode_zlib(parts: Sequence[bytes], *, window_bits: int) -> Iterator[bytes]:
    frames = _frames(partial(zlib.decompressobj, window_bits))
    decoder = next(frames)
    try:
        for data in _slices(parts):
            rest = data
            while rest:
                if decoder.eof:  # gzip allows several members
                    decoder = next(frames)
                yield decoder.decompress(rest, _OUTPUT_STEP_BYTES)
                rest = decoder.unused_data if decoder.eof else decoder.unconsumed_tail
    except zlib.error:
        raise BadCall(_INVALID) from None
    if not decoder.eof:
        raise BadCall(_INVALID)


def _decode_brotli(parts: Sequence[bytes]) -> Iterator[bytes]:
    header = parts[0][0]
    if header & 1 and 17 + (header >> 1 & 7) > _BROTLI_WINDOW_BITS:  # RFC 7932 9.1
        raise BadCall("the body is not valid Brotli with a window of at most 4 MiB")
    decoder = brotli.Decompressor()
    try:
        for data in _slices(parts):
            output = decoder.process(data, output_buffer_limit=_OUTPUT_STEP_BYTES)
            yield output
            while output and not decoder.is_finished():
                output = decoder.process(b"", output_buffer_limit=_OUTPUT_STEP_BYTES)
                yield output
    except brotli.error:
        raise BadCall(_INVALID) from None
    if not decoder.is_finished():
        raise BadCall(_INVALID)


def _decode_zstd(parts: Sequence[bytes]) -> Iterator[bytes]:
    options: dict[int, int] = {zstd.DecompressionParameter.window_log_max: _ZSTD_WINDOW_BITS}
    frames = _frames(partial(zstd.ZstdDecompressor, options=options))
    decoder = next(frames)
    try:
        for data in _slices(parts):
            rest = data
            while rest or not (decoder.eof or decoder.needs_input):
                if decoder.eof:  # another frame follows
                    decoder = next(frames)
                yield decoder.decompress(rest, _OUTPUT_STEP_BYTES)
                rest = decoder.unused_data
    except zstd.ZstdError:
        raise BadCall("the body is not valid zstd with a window of at most 8 MiB") from None
    if not decoder.eof:
        raise BadCall(_INVALID)


CODINGS: Final = {
    b"gzip": Coding(partial(_decode_zlib, window_bits=16 + zlib.MAX_WBITS), 1 << zlib.MAX_WBITS),
    b"deflate": Coding(partial(_decode_zlib, window_bits=zlib.MAX_WBITS), 1 << zlib.MAX_WBITS),
    b"br": Coding(_decode_brotli, 1 << _BROTLI_WINDOW_BITS),
    b"zstd": Coding(_decode_zstd, 1 << _ZSTD_WINDOW_BITS),
}
