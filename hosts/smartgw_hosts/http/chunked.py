"""A strict parser of the chunked transfer coding (RFC 9112 7.1)."""

import sys
from typing import NoReturn

from smartgw_hosts.http.heads import is_valid_prefix, only_extends_line
from smartgw_hosts.http.slicing import slice_of
from smartgw_hosts.http.syntax import LINE_BYTES, HeadLimits, MessageRefused, is_token

_HEX_BYTES = b"0123456789abcdefABCDEF"
_MAX_CHUNK_LINE = 1024
_MAX_DIGITS = 15
_MAX_SMALL_LINE = 32  # includes the CRLF; limit for the small-chunk fast path
_MAX_EXTENSION_BYTES = 16_384
_CHUNKS_PER_BATCH = 512
# Parser states.
_SIZE, _DATA, _DATA_END, _TRAILER = range(4)
# A body may arrive as millions of tiny chunks, so small sizes are looked up instead of parsed.
_SMALL_SIZES = {
    form % size: size
    for form in (b"%x", b"%X", b"%02x", b"%02X", b"%04x", b"%04X")
    for size in range(1, 256)
}


class ChunkedBody:
    """Decodes a chunked body, and drops its chunk extensions.

    Attributes:
        chunks: number of chunk headers so far.
        done: the whole body and its trailers are parsed.
        trailers: the field lines of the trailer section, without CRLF.
    """

    __slots__ = (
        "_buffer",
        "_extension_bytes",
        "_max_fields",
        "_max_trailer",
        "_remaining",
        "_state",
        "chunks",
        "done",
        "trailers",
    )

    def __init__(self, bounds: HeadLimits) -> None:
        self._state = _SIZE
        self._remaining = 0
        self._buffer = b""
        self._extension_bytes = 0
        self._max_trailer = bounds.field_line
        self._max_fields = bounds.fields
        self.chunks = 0
        self.done = False
        self.trailers: list[bytes] = []

    def feed(self, data: bytes, start: int = 0, max_chunks: int = sys.maxsize) -> tuple[bytes, int]:
        """Decode `data` from `start`. Return the payload and the index after the decoded part.

        Data after the end of the body belongs to the next message. Decoding stops after
        `max_chunks` chunks.

        Raises:
            MessageRefused: if the body is malformed. The connection must then be closed.
        """
        if self._buffer:
            new_data = data[start:]
            if self._state == _TRAILER and only_extends_line(self._buffer, new_data):
                self._buffer += new_data
                if len(self._buffer) > self._max_trailer + 3:
                    self._refuse_long_trailers()
                return b"", len(data)
            data = self._buffer + new_data
            base = start - len(self._buffer)
            start = 0
            self._buffer = b""
        else:
            base = 0
        payload: list[bytes] = []
        max_chunks += self.chunks
        small = False
        i = start
        size = len(data)
        while i < size and not self.done:
            state = self._state
            if state == _DATA:
                end = i + self._remaining
                if end > size:
                    payload.append(slice_of(data, i, size))
                    self._remaining = end - size
                    i = size
                    break
                payload.append(data[i:end])
                i = end
                self._state = _DATA_END
            elif state == _DATA_END:
                if data[i : i + 2] != b"\r\n":
                    if size - i == 1 and data[i] == 13:
                        break
                    raise MessageRefused(400, "chunk data does not end with CRLF")
                i += 2
                self._state = _SIZE
            elif state == _SIZE:
                if small:
                    i = self._decode_small_chunks(data, i, payload, max_chunks)
                if self.chunks >= max_chunks:
                    return b"".join(payload), base + i
                end = data.find(b"\n", i, i + _MAX_CHUNK_LINE)
                if end < 0:
                    self._check_partial_size_line(data[i : i + _MAX_CHUNK_LINE], size - i)
                    break
                self._parse_size_line(data[i:end])
                small = self._remaining < 256
                i = end + 1
            else:
                i = self._parse_trailers(data, i)
                if i < 0:
                    i = size
                    break
        if i < size and not self.done:
            self._buffer = data[i:]
            i = size
        if len(payload) == 1:
            return payload[0], base + i
        return b"".join(payload), base + i

    def feed_batch(self, data: bytes, start: int = 0) -> tuple[bytes, int]:
        """Like `feed`, but stop after about half a millisecond's worth of chunks."""
        return self.feed(data, start, _CHUNKS_PER_BATCH)

    def _decode_small_chunks(
        self, data: bytes, i: int, payload: list[bytes], max_chunks: int
    ) -> int:
        """Decode complete small chunks from index `i`, and return the index where they end."""
        before = len(payload)
        last = before + max_chunks - self.chunks
        find, size_of, append = data.find, _SMALL_SIZES.get, payload.append
        while len(payload) < last:
            end = find(b"\r\n", i, i + _MAX_SMALL_LINE)
            if end < 0:
                break
            line = data[i:end]
            size, extension = size_of(line), 0
            if size is None:
                size, extension = _parse_unusual_size(line)
            if not size or self._extension_bytes + extension > _MAX_EXTENSION_BYTES:
                break
            begin = end + 2
            end = begin + size
            if data[end : end + 2] != b"\r\n":
                break
            append(data[begin:end])
            self._extension_bytes += extension
            i = end + 2
        self.chunks += len(payload) - before
        return i

    def _check_partial_size_line(self, line: bytes, available: int) -> None:
        if available >= _MAX_CHUNK_LINE:
            raise MessageRefused(400, f"a chunk line is longer than {_MAX_CHUNK_LINE} bytes")
        digits = line.partition(b";")[0]
        if digits.rstrip(b"\r").translate(None, _HEX_BYTES) or b"\r" in line[:-1]:
            raise MessageRefused(400, "a chunk size is not a hexadecimal number")

    def _parse_size_line(self, line: bytes) -> None:
        if line[-1:] != b"\r" or line.translate(None, LINE_BYTES) != b"\r":
            raise MessageRefused(400, "a chunk line does not end with CRLF")
        digits, semicolon, extension = line[:-1].partition(b";")
        if not digits or len(digits) > _MAX_DIGITS or digits.translate(None, _HEX_BYTES):
            raise MessageRefused(400, "a chunk size is not a hexadecimal number")
        if semicolon:
            self._extension_bytes += len(extension) + 1
            if self._extension_bytes > _MAX_EXTENSION_BYTES:
                raise MessageRefused(400, "too many bytes of chunk extensions")
        self.chunks += 1
        self._remaining = int(digits, 16)
        self._state = _DATA if self._remaining else _TRAILER

    def _refuse_long_trailers(self) -> NoReturn:
        raise MessageRefused(431, f"the trailers are longer than {self._max_trailer} bytes")

    def _parse_trailers(self, data: bytes, start: int) -> int:
        """Return the index after the trailer section, or buffer it and return -1 if incomplete."""
        end = start if data[start : start + 2] == b"\r\n" else data.find(b"\r\n\r\n", start)
        if end < 0:
            part = data[start:]
            # Allow for a terminator that is missing only its last byte.
            if len(part) > self._max_trailer + 3:
                self._refuse_long_trailers()
            if not is_valid_prefix(part):
                raise MessageRefused(400, "a trailer line does not end with CRLF")
            if part.count(b"\r\n") > self._max_fields:
                raise MessageRefused(431, f"more than {self._max_fields} trailer fields")
            if part[:1] == b"\r" and len(part) > 1:
                raise MessageRefused(400, "the body does not end with CRLF")
            self._buffer = part
            return -1
        if end > start:
            section = data[start:end]
            if len(section) > self._max_trailer:
                self._refuse_long_trailers()
            lines = section.split(b"\r\n")
            if len(lines) > self._max_fields:
                raise MessageRefused(431, f"more than {self._max_fields} trailer fields")
            if section.translate(None, LINE_BYTES) != b"\r\n" * (len(lines) - 1):
                raise MessageRefused(400, "a trailer line does not end with CRLF")
            for line in lines:
                name, colon, _ = line.partition(b":")
                if not colon or not is_token(name):
                    raise MessageRefused(400, "a trailer is not a field line")
            self.trailers = lines
            end += 2
        self.done = True
        return end + 2


def _parse_unusual_size(line: bytes) -> tuple[int, int]:
    """Return the size and extension length of a chunk header with padding or an extension.

    The size is 0 if the header is invalid or the chunk is not small.
    """
    digits, semicolon, extension = line.partition(b";")
    if len(digits) > _MAX_DIGITS or extension.translate(None, LINE_BYTES):
        return 0, 0
    size = _SMALL_SIZES.get(digits.lstrip(b"0"), 0)
    return size, len(semicolon) + len(extension)


def chunk(payload: bytes) -> bytes:
    """Encode a non-empty payload as one chunk."""
    return b"%x\r\n%b\r\n" % (len(payload), payload)


def last_chunk(trailers: list[bytes]) -> bytes:
    """Return the end of a chunked body, with these trailer lines."""
    if not trailers:
        return b"0\r\n\r\n"
    return b"0\r\n" + b"\r\n".join(trailers) + b"\r\n\r\n"
