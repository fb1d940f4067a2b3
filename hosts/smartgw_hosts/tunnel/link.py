"""Measures how well one end of a tunnel sends, and encodes the result for a PING.

Only the sender knows its retransmissions and its congestion control. The host sends the downloads,
so it reports its own numbers to the gateway.
"""

import re
import struct
from typing import Any, Final, NamedTuple

from smartgw_hosts import system

_MIN_SEGMENTS: Final = 100
"""Segments between two measurements, so that an idle tunnel has next to nothing to report."""
_RECENT_SEGMENTS: Final = 10_000
"""Older segments fade out, so that a long good past does not hide a bad link."""
_COUNTER_RANGE: Final = 1 << 32
_REPORT: Final = struct.Struct("!cH5s")
_MARKER: Final = b"L"
_SCALE: Final = 10_000
_UNKNOWN: Final = 0xFFFF
_NAME: Final = re.compile(rb"[a-z][a-z0-9_]*")


class Sending(NamedTuple):
    """How one end of a tunnel sends.

    Attributes:
        congestion_control: the name of the algorithm.
        retransmitted: the fraction of recent segments that were sent again, or None if too few
            have been sent.
    """

    congestion_control: str
    retransmitted: float | None

    def encode(self) -> bytes:
        """Return the payload of a PING. It has room for five characters of the name."""
        share = _UNKNOWN if self.retransmitted is None else round(self.retransmitted * _SCALE)
        return _REPORT.pack(_MARKER, share, self.congestion_control.encode())


def read_report(payload: bytes) -> Sending | None:
    """Return the report in the eight bytes of a PING, or None if they are not a valid report."""
    marker, share, name = _REPORT.unpack(payload)
    name = name.rstrip(b"\0")
    if marker != _MARKER or not _NAME.fullmatch(name) or _SCALE < share < _UNKNOWN:
        return None
    return Sending(name.decode(), None if share == _UNKNOWN else share / _SCALE)


class SendMeter:
    """Follows the counters of one socket.

    Attributes:
        latest: the last measurement, or None if the system provides none.
    """

    __slots__ = ("_recent_resent", "_recent_sent", "_resent", "_sent", "latest")

    def __init__(self) -> None:
        self.latest: Sending | None = None
        self._sent = self._resent = 0
        self._recent_sent = self._recent_resent = 0.0

    def measure(self, sock: Any) -> Sending | None:
        """Return a new measurement, or None if nothing has changed."""
        counters = system.send_counters(sock)
        return None if counters is None else self.update(*counters)

    def update(self, congestion_control: str, sent: int, resent: int) -> Sending | None:
        """Like `measure`, for the result of `system.send_counters`."""
        new_segments = (sent - self._sent) % _COUNTER_RANGE
        if new_segments >= _MIN_SEGMENTS:
            self._recent_sent += new_segments
            self._recent_resent += (resent - self._resent) % _COUNTER_RANGE
            self._sent = sent
            self._resent = resent
            fade = min(1.0, _RECENT_SEGMENTS / self._recent_sent)
            self._recent_sent *= fade
            self._recent_resent *= fade
        share = None
        if self._recent_sent:
            share = round(min(1.0, self._recent_resent / self._recent_sent), 4)
        previous, self.latest = self.latest, Sending(congestion_control, share)
        return None if self.latest == previous else self.latest
