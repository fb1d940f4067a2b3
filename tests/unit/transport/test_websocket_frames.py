"""Tests tracking WebSocket frame boundaries across arbitrary reads (RFC 6455 5.2)."""

from hypothesis import given
from hypothesis import strategies as st

from smartgw.transport.websocket import GOING_AWAY, FrameTracker


def frame(opcode: int, size: int, mask: bool = False) -> bytes:
    """Build a complete server frame, or a client frame if `mask` is set."""
    bit = 0x80 if mask else 0
    if size < 126:
        head = bytes((0x80 | opcode, bit | size))
    elif size < 65_536:
        head = bytes((opcode, bit | 126)) + size.to_bytes(2, "big")
    else:
        head = bytes((opcode, bit | 127)) + size.to_bytes(8, "big")
    return head + (b"mask" if mask else b"") + b"\x88" * size


FRAMES = st.lists(
    st.builds(
        frame,
        st.sampled_from([0, 1, 2, 9, 10]),
        st.one_of(st.integers(0, 300), st.sampled_from([125, 126, 65_535, 65_536])),
        st.booleans(),
    ),
    max_size=6,
)


@given(FRAMES, st.data())
def test_boundaries_are_found(frames: list[bytes], data: st.DataObject) -> None:
    """The gateway's close frame is inserted only between frames."""
    stream = b"".join(frames)
    ends = {0}
    for encoded in frames:
        ends.add(max(ends) + len(encoded))
    tracker, offset = FrameTracker(), 0
    while offset < len(stream):
        size = data.draw(st.integers(1, len(stream) - offset))
        tracker.feed(stream[offset : offset + size])
        offset += size
        assert tracker.at_boundary == (offset in ends)
    assert not tracker.closing


@given(FRAMES, st.integers(0, 70_000), st.data())
def test_current_frame_is_completed(frames: list[bytes], size: int, data: st.DataObject) -> None:
    """The app's data is cut off at the end of the current frame."""
    last = frame(2, size)
    stream = b"".join([*frames, last])
    start = data.draw(st.integers(len(stream) - len(last) + 1, len(stream)))
    tracker = FrameTracker()
    tracker.feed(stream[:start])
    assert tracker.feed_frame(stream[start:] + frame(1, 5)) == len(stream) - start
    assert tracker.at_boundary


def test_app_close_frame_is_detected() -> None:
    """The gateway adds no close frame if the app has already sent one."""
    tracker = FrameTracker()
    tracker.feed(frame(1, 10) + GOING_AWAY[:1])
    assert not tracker.closing
    tracker.feed(GOING_AWAY[1:])
    assert tracker.closing
    assert tracker.at_boundary


def test_gateway_sends_a_going_away_close_frame() -> None:
    """The status is 1001, going away (RFC 6455 7.4.1)."""
    assert GOING_AWAY[0] & 0x0F == 8
    assert int.from_bytes(GOING_AWAY[2:], "big") == 1001
