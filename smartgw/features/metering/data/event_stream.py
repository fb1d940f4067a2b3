"""Parses server-sent events as they are proxied, and can drop selected events (contract 14.17)."""

import re
from collections.abc import Callable, Mapping
from typing import Final

from smartgw.features.metering.data.member_reader import MemberReader, Path

MAX_HELD: Final = 32_768
"""Maximum bytes of an event that are buffered until the event ends."""
_MAX_WORD: Final = 16
"""Bytes kept from the start of an event's data, to recognize non-JSON data such as `[DONE]`."""
_DATA: Final = b"data:"
_LINE_END: Final = re.compile(rb"[\r\n]")
_EVENT_END: Final = re.compile(rb"\n\r?\n|\n\r|\r\r")
_USAGE: Final = re.compile(rb'usage"(?!: ?null)')
_BYTE_ORDER_MARK: Final = b"\xef\xbb\xbf"
_ENDS: Final = (b"\n\n", b"\r\n\r\n")
_RETURN: Final = 0x0D
_FEED: Final = 0x0A

Read = Callable[[bytes, Mapping[Path, bytes]], bool]
"""Receives the start of an event's data and its JSON fields. Returns whether to hide the event."""


class EventStream:
    """Parses the event stream of one response.

    Most events carry no usage, and are forwarded after a quick substring search.
    """

    __slots__ = (
        "_begun",
        "_held",
        "_held_size",
        "_hidden",
        "_hides",
        "_in_data",
        "_line",
        "_mark",
        "_members",
        "_read",
        "_returned",
        "_wanted",
        "_words",
    )

    def __init__(
        self, wanted: frozenset[Path], words: tuple[bytes, ...], read: Read, *, hides: bool
    ) -> None:
        """Create a parser.

        Args:
            end_markers: byte strings that identify the final event of a stream.
            hides: whether the callback may hide events from the client.
        """
        self._wanted = wanted
        self._words = words
        self._read = read
        self._hides = hides
        self._mark = _BYTE_ORDER_MARK  # the part of the BOM that may still arrive
        self._line = b""  # the start of the current line
        self._in_data = False
        self._members: MemberReader | None = None  # None until an event has data
        self._begun = b""
        self._returned = False  # the last byte was a carriage return
        self._hidden = False  # the last event was hidden
        self._held: list[bytes] = []
        self._held_size = 0

    def feed(self, payload: bytes) -> bytes:
        """Parse the next chunk, and return the bytes to forward to the client."""
        if self._mark:
            return self._feed_first(payload)
        new = self._members is None and not (self._line or self._held_size or self._returned)
        if new and payload.endswith(_ENDS) and not self._tells(payload):
            return payload
        passing: list[bytes] = []
        begin = at = 0
        while at < len(payload):
            if self._returned and payload[at] == _FEED:
                self._returned = False
                if self._hides and at == begin and not self._held_size:
                    # This line feed belongs to the previous event, whatever happens to the next
                    # one.
                    passing.append(b"" if self._hidden else b"\n")
                    begin += 1
                at += 1
                continue
            self._returned = False
            if at == begin and (new or at):
                at = self._behind_plain(payload, at)
                passing.append(payload[begin:at])
                begin = at
            match = _LINE_END.search(payload, at)
            end = len(payload) if match is None else match.start()
            self._take(payload[at:end])
            at = end
            if match is not None:
                at += 1
                self._returned = payload[end] == _RETURN
                if self._end_line():
                    if self._returned and payload[at : at + 1] == b"\n":
                        at += 1
                        self._returned = False
                    self._end_event(passing, payload[begin:at])
                    begin = at
        if not self._hides:
            return payload
        self._hold(passing, payload[begin:])
        return b"".join(passing)

    def finish(self) -> bytes:
        """End the stream and its last event, and return the remaining bytes to forward."""
        passing: list[bytes] = []
        self._end_event(passing, b"")
        return b"".join(passing) if self._hides else b""

    def _feed_first(self, payload: bytes) -> bytes:
        """Parse a chunk that may start with all or the rest of the byte order mark."""
        first = payload[: len(self._mark)]
        if not self._mark.startswith(first):
            self._mark = b""
            return self.feed(payload)
        self._mark = self._mark[len(first) :]
        return first if self._mark else first + self.feed(payload[len(first) :])

    def _behind_plain(self, payload: bytes, at: int) -> int:
        """Skip complete events that need no parsing, and return the offset after them."""
        while (match := _EVENT_END.search(payload, at)) is not None:
            if self._tells(payload[at : match.end()]) or payload[match.end() - 1] == _RETURN:
                break
            at = match.end()
        return at

    def _tells(self, payload: bytes) -> bool:
        """Return whether the payload may contain usage or the final event."""
        if _USAGE.search(payload) is not None:
            return True
        for word in self._words:  # noqa: SIM110 - `any` is slower
            if word in payload:
                return True
        return False

    def _take(self, part: bytes) -> None:
        """Consume part of a line."""
        if not self._in_data:
            if len(self._line) >= len(_DATA):
                return  # not a data line
            before = len(self._line)
            self._line += part[: len(_DATA)]
            if self._line[: len(_DATA)] != _DATA:
                return
            self._in_data = True
            part = part[len(_DATA) - before :]
            if self._members is None:
                self._members = MemberReader(self._wanted)
        assert self._members is not None
        if len(self._begun) < _MAX_WORD:
            self._begun += part[:_MAX_WORD]
        self._members.feed(part)

    def _end_line(self) -> bool:
        """Handle the end of a line. Return whether it ends an event."""
        empty = not self._line
        if self._in_data and self._members is not None:
            self._members.feed(b"\n")
        self._line = b""
        self._in_data = False
        return empty

    def _end_event(self, passing: list[bytes], last: bytes) -> None:
        """Process a complete event. `last` is its final part, which is not yet buffered or sent."""
        members, self._members = self._members, None
        hides = members is not None and self._read(self._begun.strip(), members.found)
        self._begun = b""
        self._hidden = hides and self._hides and self._held_size <= MAX_HELD
        if not self._hidden:
            passing += [*self._held, last]
        self._held = []
        self._held_size = 0

    def _hold(self, passing: list[bytes], part: bytes) -> None:
        """Buffer part of an event, unless the event is too large to contain only usage."""
        self._held_size += len(part)
        if self._held_size <= MAX_HELD:
            self._held.append(part)
        else:
            passing += [*self._held, part]
            self._held = []
