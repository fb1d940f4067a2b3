"""Tests inspecting HTTP/2 frames before the library parses them."""

import struct
from collections.abc import Container

import pytest

from smartgw.transport.http2_frames import INITIAL_REQUESTS, MAX_FRAMES, ReceivedFrames

PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"


def frame(kind: int, flags: int, payload: bytes = b"", stream: int = 1) -> bytes:
    return struct.pack(">IBI", len(payload) << 8 | kind, flags, stream) + payload


@pytest.mark.parametrize(
    ("sent", "partial_offsets"),
    [
        (frame(4, 0, bytes(6)), range(9, 15)),
        (frame(1, 4, b"abc"), range(9, 12)),
        # A header block continues until a frame has END_HEADERS.
        (frame(1, 0, b"abc") + frame(9, 0, b"") + frame(9, 4, b"de"), range(9, 32)),
        # An incomplete body does not count as an incomplete head.
        (frame(0, 0, b"abc"), ()),
    ],
)
def test_partial_header_block_is_detected(sent: bytes, partial_offsets: Container[int]) -> None:
    """The header timeout applies until the last byte of the last frame."""
    before = PREFACE + frame(4, 0, b"")
    for size in (1, 2, 7, len(sent)):
        frames = ReceivedFrames()
        assert frames.feed(PREFACE) == len(PREFACE)
        assert frames.incomplete
        frames.feed(before[len(PREFACE) :])
        assert not frames.incomplete
        for offset in range(0, len(sent), size):
            end = min(offset + size, len(sent))
            assert frames.feed(sent[offset:end]) == end - offset
            assert frames.incomplete is (end in partial_offsets)


@pytest.mark.parametrize("size", [1, 5, 1_000, 60_000])
def test_many_frames_are_processed_in_batches(size: int) -> None:
    """Tiny frames are spread over loop iterations without loss."""
    sent = PREFACE + frame(6, 0, bytes(8)) * 500
    frames, seen, largest_batch = ReceivedFrames(), b"", 0
    for offset in range(0, len(sent), size):
        chunk = sent[offset : offset + size]
        while chunk:
            accepted = frames.feed(chunk)
            largest_batch = max(largest_batch, accepted)
            seen += chunk[:accepted]
            chunk = chunk[accepted:]
    assert seen == sent
    assert largest_batch <= len(PREFACE) + MAX_FRAMES * 17


def test_a_new_client_begins_few_requests_at_once() -> None:
    """The remaining requests are deferred, and each reset stays with its request."""
    pairs = [frame(1, 5, stream=n) + frame(3, 0, bytes(4), n) for n in range(1, 21, 2)]
    first, rest = b"".join(pairs[:INITIAL_REQUESTS]), b"".join(pairs[INITIAL_REQUESTS:])
    frames = ReceivedFrames()
    assert frames.feed(PREFACE + first + rest) == len(PREFACE + first)
    # Each response allows only one more request.
    frames.credit()
    accepted = frames.feed(rest)
    assert accepted == len(first + pairs[0])
    assert frames.feed(rest[accepted:]) == len(first)


GET, POST, END, RESET = frame(1, 5), frame(1, 4), frame(0, 1), frame(3, 0, bytes(4))


@pytest.mark.parametrize(
    ("sent", "error"),
    [
        # Invalid input from h2spec that the library accepts.
        (frame(2, 0, bytes(5), 0), 1),
        (POST + RESET + GET, 5),
        (GET + GET, 5),
        (frame(1, 5, stream=5) + frame(1, 5, stream=3), 5),
        # Valid input: trailers, priorities and streams that only the gateway has closed.
        (POST + frame(0, 0) + GET, 0),
        (POST + END + frame(2, 0, bytes(5)) + frame(1, 5, stream=3), 0),
        (b"".join(frame(1, 4, stream=n) for n in range(1, 5_001, 2)) + frame(1, 5, stream=7), 0),
    ],
)
def test_frames_on_closed_streams(sent: bytes, error: int) -> None:
    """Reusing a stream or prioritizing stream 0 is an error (RFC 9113 5.1, 5.1.1, 6.3)."""
    frames, chunk = ReceivedFrames(), PREFACE + frame(4, 0) + sent
    while chunk:
        chunk = chunk[frames.feed(chunk) :]
    assert frames.error == error
