"""Parses server-sent events and JSON lines as they are proxied, and can drop selected events."""

import re
from collections.abc import Callable, Mapping
from typing import Final

from smartgw.features.models.data.field_reader import JsonFieldReader, Path

MAX_BUFFERED_EVENT_BYTES: Final = 32_768
"""Maximum bytes of an event that are buffered until the event ends."""
_MAX_PREFIX_BYTES: Final = 16
"""Bytes kept from the start of an event's data, to recognize non-JSON data such as `[DONE]`."""
_DATA: Final = b"data:"
_LINE_END: Final = re.compile(rb"[\r\n]")
_EVENT_END: Final = re.compile(rb"\n\r?\n|\n\r|\r\r")
_USAGE: Final = re.compile(rb'usage"(?!: ?null)')
_BYTE_ORDER_MARK: Final = b"\xef\xbb\xbf"
_EVENT_TERMINATORS: Final = (b"\n\n", b"\r\n\r\n")
_CR: Final = 0x0D
_LF: Final = 0x0A

type EventCallback = Callable[[bytes, Mapping[Path, bytes]], bool]
"""Receives the start of an event's data and its JSON fields. Returns whether to hide the event."""


class EventStream:
    """Parses the event stream of one response.

    Most events carry no usage, and are forwarded after a quick substring search.
    """

    __slots__ = (
        "_after_cr",
        "_data_prefix",
        "_end_markers",
        "_fields",
        "_held",
        "_held_size",
        "_hidden",
        "_hides",
        "_in_data",
        "_line",
        "_on_event",
        "_pending_bom",
        "_wanted",
    )

    def __init__(
        self,
        wanted: frozenset[Path],
        end_markers: tuple[bytes, ...],
        on_event: EventCallback,
        *,
        hides: bool,
    ) -> None:
        """Create a parser.

        Args:
            end_markers: byte strings that identify the final event of a stream.
            hides: whether the callback may hide events from the client.
        """
        self._wanted = wanted
        self._end_markers = end_markers
        self._on_event = on_event
        self._hides = hides
        self._pending_bom = _BYTE_ORDER_MARK  # the part of the BOM that may still arrive
        self._line = b""  # the start of the current line
        self._in_data = False
        self._fields: JsonFieldReader | None = None  # None until an event has data
        self._data_prefix = b""
        self._after_cr = False  # the last byte was a carriage return
        self._hidden = False  # the last event was hidden
        self._held: list[bytes] = []
        self._held_size = 0

    def feed(self, payload: bytes) -> bytes:
        """Parse the next chunk, and return the bytes to forward to the client."""
        if self._pending_bom:
            return self._feed_first(payload)
        at_boundary = self._fields is None and not (self._line or self._held_size or self._after_cr)
        if (
            at_boundary
            and payload.endswith(_EVENT_TERMINATORS)
            and not self._needs_parsing(payload)
        ):
            return payload
        output: list[bytes] = []
        begin = offset = 0
        while offset < len(payload):
            if self._after_cr and payload[offset] == _LF:
                self._after_cr = False
                if self._hides and offset == begin and not self._held_size:
                    # This line feed belongs to the previous event, whatever happens to the next
                    # one.
                    output.append(b"" if self._hidden else b"\n")
                    begin += 1
                offset += 1
                continue
            self._after_cr = False
            if offset == begin and (at_boundary or offset):
                offset = self._skip_plain_events(payload, offset)
                output.append(payload[begin:offset])
                begin = offset
            match = _LINE_END.search(payload, offset)
            end = len(payload) if match is None else match.start()
            self._consume(payload[offset:end])
            offset = end
            if match is not None:
                offset += 1
                self._after_cr = payload[end] == _CR
                if self._end_line():
                    if self._after_cr and payload[offset : offset + 1] == b"\n":
                        offset += 1
                        self._after_cr = False
                    self._end_event(output, payload[begin:offset])
                    begin = offset
        if not self._hides:
            return payload
        self._hold(output, payload[begin:])
        return b"".join(output)

    def finish(self) -> bytes:
        """End the stream and its last event, and return the remaining bytes to forward."""
        output: list[bytes] = []
        self._end_event(output, b"")
        return b"".join(output) if self._hides else b""

    def _feed_first(self, payload: bytes) -> bytes:
        """Parse a chunk that may start with all or the rest of the byte order mark."""
        first = payload[: len(self._pending_bom)]
        if not self._pending_bom.startswith(first):
            self._pending_bom = b""
            return self.feed(payload)
        self._pending_bom = self._pending_bom[len(first) :]
        return first if self._pending_bom else first + self.feed(payload[len(first) :])

    def _skip_plain_events(self, payload: bytes, offset: int) -> int:
        """Skip complete events that need no parsing, and return the offset after them."""
        while (match := _EVENT_END.search(payload, offset)) is not None:
            if (
                self._needs_parsing(payload[offset : match.end()])
                or payload[match.end() - 1] == _CR
            ):
                break
            offset = match.end()
        return offset

    def _needs_parsing(self, payload: bytes) -> bool:
        """Return whether the payload may contain usage, an error or the final event."""
        if b'error"' in payload or _USAGE.search(payload) is not None:
            return True
        for marker in self._end_markers:  # noqa: SIM110 - `any` is slower
            if marker in payload:
                return True
        return False

    def _consume(self, part: bytes) -> None:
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
            if self._fields is None:
                self._fields = JsonFieldReader(self._wanted)
        assert self._fields is not None
        if len(self._data_prefix) < _MAX_PREFIX_BYTES:
            self._data_prefix += part[:_MAX_PREFIX_BYTES]
        self._fields.feed(part)

    def _end_line(self) -> bool:
        """Handle the end of a line. Return whether it ends an event."""
        empty = not self._line
        if self._in_data and self._fields is not None:
            self._fields.feed(b"\n")
        self._line = b""
        self._in_data = False
        return empty

    def _end_event(self, output: list[bytes], last: bytes) -> None:
        """Process a complete event. `last` is its final part, which is not yet buffered or sent."""
        fields, self._fields = self._fields, None
        hides = fields is not None and self._on_event(self._data_prefix.strip(), fields.found)
        self._data_prefix = b""
        self._hidden = hides and self._hides and self._held_size <= MAX_BUFFERED_EVENT_BYTES
        if not self._hidden:
            output += [*self._held, last]
        self._held = []
        self._held_size = 0

    def _hold(self, output: list[bytes], part: bytes) -> None:
        """Buffer part of an event, unless it is too large to be a usage-only event."""
        self._held_size += len(part)
        if self._held_size <= MAX_BUFFERED_EVENT_BYTES:
            self._held.append(part)
        else:
            output += [*self._held, part]
            self._held = []


class JsonLines:
    """Parses Ollama's newline-delimited JSON, in which each line is an event."""

    __slots__ = ("_fields", "_on_event", "_wanted")

    def __init__(self, wanted: frozenset[Path], on_event: EventCallback) -> None:
        self._wanted = wanted
        self._on_event = on_event
        self._fields: JsonFieldReader | None = None  # None between lines

    def feed(self, payload: bytes) -> bytes:
        """Parse the next chunk, and return it unchanged."""
        *lines, rest = payload.split(b"\n")
        for line in lines:
            # Only errors and the line with `"done": true` need to be parsed.
            if self._fields is not None or b"true" in line or b'"error"' in line:
                self._consume(line)
                self.finish()
        if rest:
            self._consume(rest)
        return payload

    def finish(self) -> bytes:
        """End the current line. Nothing is withheld, so there are no bytes left to forward."""
        fields, self._fields = self._fields, None
        if fields is not None and fields.is_complete:
            self._on_event(b"", fields.found)
        return b""

    def _consume(self, part: bytes) -> None:
        if self._fields is None:
            self._fields = JsonFieldReader(self._wanted)
        self._fields.feed(part)
