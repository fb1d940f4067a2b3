"""Checks the frames from a client or a tunnel before the library receives them (RFC 9113 4.1).

This limits how many frames are processed at once. For clients, it also detects incomplete header
blocks that the library would buffer forever, and finds forbidden frames that the library ignores.
"""

from struct import Struct
from typing import Final

MAX_FRAMES: Final = 32
"""Maximum number of frames per connection in one event loop iteration."""
INITIAL_REQUESTS: Final = 2
"""Maximum number of requests among those frames. Each finished response earns one more.

Without this limit, clients that sent 100 requests and read no response raised the p99 latency of
other clients tenfold.
"""
_MAX_CREDIT: Final = 256
_PREFACE: Final = 24
_FRAME_HEAD: Final = 9
_DATA: Final = 0
_HEADERS: Final = 1
_PRIORITY: Final = 2
_RST_STREAM: Final = 3
_CONTINUATION: Final = 9
_END_STREAM: Final = 1
_END_HEADERS: Final = 4
_PROTOCOL_ERROR: Final = 1
_STREAM_CLOSED: Final = 5
_MAX_OPEN: Final = 1_000
_BULK_DATA_BYTES: Final = 1_024
"""A DATA frame of this size costs little more than reading and decrypting it."""
_BYTES_PER_COST: Final = 256
_unpack_header: Final = Struct(">IBI").unpack_from
"""Unpacks a frame header into length and type, flags, and stream id."""


class ReceivedFrames:
    """Tracks the frames in the bytes from one client, starting with its preface.

    Attributes:
        incomplete: a head or a frame other than DATA has begun. These have their own deadlines.
        error: the code of the connection error that a frame has caused, or 0.
        requests: maximum number of requests in the next event loop iteration.
        resets: the streams that the client has reset, until the caller clears this list.
    """

    __slots__ = (
        "_flags",
        "_kind",
        "_last",
        "_last_evicted",
        "_left",
        "_open",
        "_partial_header",
        "error",
        "incomplete",
        "requests",
        "resets",
    )

    def __init__(self) -> None:
        self.error = 0
        self.incomplete = True
        self.requests = INITIAL_REQUESTS
        self.resets: list[int] = []
        self._partial_header = b""
        self._left = _PREFACE
        # The preface also counts as incomplete until a frame follows it.
        self._kind = _HEADERS
        self._flags = 0
        self._last = self._last_evicted = 0
        self._open: dict[int, None] = {}

    def credit(self) -> None:
        """Allow one more request without delay, because a response has finished."""
        if self.requests < _MAX_CREDIT:
            self.requests += 1

    def feed(self, data: bytes) -> int:
        """Scan received bytes, and return how many of them to process now.

        The caller passes the rest again in a later event loop iteration.
        """
        carried_over = len(self._partial_header)
        if carried_over:
            data = self._partial_header + data
        offset, size = self._left, len(data)
        kind, flags = self._kind, self._flags
        frames_left, requests = MAX_FRAMES, self.requests
        word: int
        stream: int
        while offset + _FRAME_HEAD <= size and frames_left:
            if data[offset + 3] == _HEADERS:
                if not requests:
                    break
                requests -= 1
            frames_left -= 1
            word, flags, stream = _unpack_header(data, offset)
            kind = word & 255
            if kind <= _RST_STREAM:
                self._check(kind, flags, stream)
            offset += _FRAME_HEAD + (word >> 8)
        self._kind = kind
        self._flags = flags
        self.requests = requests if requests > INITIAL_REQUESTS else INITIAL_REQUESTS
        self.incomplete = (kind in (_HEADERS, _CONTINUATION) and not flags & _END_HEADERS) or (
            offset > size and kind != _DATA
        )
        if offset + _FRAME_HEAD <= size:
            self._partial_header = b""
            self._left = 0
            return offset - carried_over
        self._partial_header = data[offset:]
        self._left = offset - size if offset > size else 0
        return size - carried_over

    def _check(self, kind: int, flags: int, stream: int) -> None:
        """Check a frame against the streams that the client has opened and closed.

        Streams that the gateway has closed are ignored, because the client may not know about that
        yet.
        """
        still_open = self._open
        if kind == _RST_STREAM:
            self.resets.append(stream)
        if kind == _PRIORITY:
            if not stream:
                self.error = _PROTOCOL_ERROR  # RFC 9113 6.3
        elif kind == _HEADERS and stream > self._last:
            self._last = stream
            if not flags & _END_STREAM:
                still_open[stream] = None
                if len(still_open) > _MAX_OPEN:
                    self._last_evicted = next(iter(still_open))
                    del still_open[self._last_evicted]
        elif stream in still_open:
            if kind == _RST_STREAM or flags & _END_STREAM:
                del still_open[stream]
        elif kind == _HEADERS and stream > self._last_evicted:
            self.error = _STREAM_CLOSED  # RFC 9113 5.1, 5.1.1


class TunnelFrames:
    """Divides the bytes from a tunnel's host into batches of a limited cost.

    Bulk data is free. Any other frame costs 1, and more if it is large.
    """

    __slots__ = ("_ends_head", "_head_stream", "_left", "_partial_header")

    def __init__(self) -> None:
        self._left = 0
        self._partial_header = b""
        self._head_stream = 0  # 0 unless the last frame belongs to a header block
        self._ends_head = False

    def unfinished_head(self) -> int:
        """Return the id of the stream whose header block has begun and not ended, or 0."""
        return 0 if self._ends_head and not self._left else self._head_stream

    def feed(self, data: bytes, allowance: int) -> int:
        """Scan received bytes, and return how many of them a positive `allowance` covers.

        The caller passes the rest again in a later event loop iteration.
        """
        carried_over = len(self._partial_header)
        if carried_over:
            data = self._partial_header + data
            self._partial_header = b""
        offset, size = self._left, len(data)
        while offset + _FRAME_HEAD <= size:
            if allowance <= 0:
                self._left = 0
                return offset - carried_over
            length = data[offset] * 65_536 + data[offset + 1] * 256 + data[offset + 2]
            kind = data[offset + 3]
            if length < _BULK_DATA_BYTES or kind != _DATA:
                allowance -= 1 + length // _BYTES_PER_COST
            if kind == _HEADERS:
                self._head_stream = int.from_bytes(data[offset + 5 : offset + _FRAME_HEAD], "big")
            elif kind != _CONTINUATION:
                self._head_stream = 0
            self._ends_head = data[offset + 4] & _END_HEADERS != 0
            offset += _FRAME_HEAD + length
        self._partial_header = data[offset:]
        self._left = max(offset - size, 0)
        return size - carried_over
