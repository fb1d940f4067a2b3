"""Decides what follows when a tunnel fails a request (contract 13.9)."""

from enum import Enum, IntEnum, auto
from typing import Final

MOST_ATTEMPTS: Final = 4
"""How often a request is sent in all."""


class TunnelEvent(Enum):
    """How a tunnel failed a request."""

    NO_STREAM = auto()
    """All streams are in use."""
    UNSENT = auto()
    """The tunnel ended before anything had left our buffers."""
    GOAWAY_LOWER = auto()
    """The host does not process this stream: GOAWAY names a lower one as the last."""
    GOAWAY_HIGHER = auto()
    """The host sent GOAWAY, and still processes this stream."""
    REFUSED_STREAM = auto()
    """The host reset the stream before any processing (RFC 9113 8.7)."""
    RESET = auto()
    """The host reset the stream with another error."""
    LOST = auto()
    """The tunnel broke."""


class Begun(IntEnum):
    """What the client has received of a response."""

    NOTHING = 0
    INTERIM = 1
    """A 1xx response."""
    FINAL = 2


class Elsewhere(Enum):
    """Who else can take the request."""

    TUNNEL = auto()
    """Another tunnel of the same host."""
    HOST = auto()
    """Another host of the app."""
    NOBODY = auto()


class TunnelRetry(Enum):
    """What the gateway does next."""

    WAIT = auto()
    """Wait for the response, which still comes."""
    TUNNEL = auto()
    """Send the request on another tunnel of the same host."""
    HOST = auto()
    """Send it to another host."""
    BREAK = auto()
    """Abort the response that has begun."""
    SATURATED = auto()
    """Answer 503 `saturated`, because all hosts are full."""
    NOT_BEGUN = auto()
    """Answer 502. No host has begun with the request."""
    FAILED = auto()
    """Answer 502. A host may have processed what was sent."""


NOT_BEGUN: Final = frozenset(
    (
        TunnelEvent.NO_STREAM,
        TunnelEvent.UNSENT,
        TunnelEvent.GOAWAY_LOWER,
        TunnelEvent.REFUSED_STREAM,
    )
)
"""After these the host has not begun, so writes are sent again too, outside the budget."""

_SENT_AGAIN: Final = {
    Elsewhere.TUNNEL: TunnelRetry.TUNNEL,
    Elsewhere.HOST: TunnelRetry.HOST,
}


def after_failure(
    event: TunnelEvent,
    *,
    read: bool,
    replayable: bool,
    begun: Begun,
    attempts: int,
    elsewhere: Elsewhere,
    budget: bool,
) -> TunnelRetry:
    """Return what follows.

    Args:
        read: the request changes nothing: GET, HEAD, OPTIONS, or a call of a model.
        replayable: the whole body is still in memory, or there is none.
        attempts: how often the request was sent, this time included.
        budget: the retry budget of the app allows one more (contract 5.2).
    """
    if event is TunnelEvent.GOAWAY_HIGHER:
        return TunnelRetry.WAIT
    if begun is Begun.FINAL:
        return TunnelRetry.BREAK
    if begun is Begun.INTERIM:
        return TunnelRetry.FAILED
    if event is TunnelEvent.NO_STREAM and elsewhere is Elsewhere.NOBODY:
        return TunnelRetry.SATURATED
    untouched = event in NOT_BEGUN
    if replayable and attempts < MOST_ATTEMPTS and (untouched or (read and budget)):
        again = _SENT_AGAIN.get(elsewhere)
        if again is not None:
            return again
    return TunnelRetry.NOT_BEGUN if untouched else TunnelRetry.FAILED
