"""Replaces response ids in a JSON body or an event stream while it passes (contract 13.24)."""

import json
import re
from collections.abc import Callable
from typing import Final

from smartgw.features.metering.data.response_ids import MAX_UPSTREAM_ID

_IN_RESPONSE: Final = frozenset((b"id", b"previous_response_id"))
_IN_EVENT: Final = frozenset((b"response_id",))
_MAX_NAME: Final = 32
_STRUCTURE: Final = re.compile(rb'["{}\[\],]')
_STRING: Final = re.compile(rb'[^"\\]*+(?:\\.[^"\\]*+)*+', re.DOTALL)
_BYTE_ORDER_MARK: Final = b"\xef\xbb\xbf"
_DATA: Final = b"data:"
_LINE_START: Final = len(_BYTE_ORDER_MARK + _DATA)


class _Document:
    """Rewrites one JSON document. It buffers nothing but the id that it is reading."""

    def __init__(self, replace: Callable[[str], str], *, is_event: bool) -> None:
        self._replace = replace
        self._is_event = is_event
        self._depth = 0
        self._in_response = False  # within the `response` field of an event
        self._expects_name = False
        self._name = b""
        self._in_string = False
        self._escaped = False
        self._id: bytes | None = None

    def feed(self, data: bytes) -> bytes:
        output: list[bytes] = []
        at = 0
        while at < len(data):
            if self._in_string:
                at = self._read_string(data, at, output)
                continue
            found = _STRUCTURE.search(data, at)
            end = len(data) if found is None else found.end()
            output.append(data[at:end])
            at = end
            if found is not None:
                self._take(found[0])
        return b"".join(output)

    def flush(self) -> bytes:
        """Return the start of an id that never ended."""
        held = self._id or b""
        self._id = None
        return held

    def _take(self, token: bytes) -> None:
        if token == b'"':
            self._in_string = True
            if self._expects_name:
                self._name = b""
            elif self._is_id():
                self._id = b""
        elif token == b",":
            self._expects_name = True
        elif token in b"{[":
            self._depth += 1
            self._expects_name = True
            if self._depth == 2:
                self._in_response = self._is_event and token == b"{" and self._name == b"response"
        else:
            self._depth -= 1

    def _is_id(self) -> bool:
        if self._depth == 1:
            return self._name in (_IN_EVENT if self._is_event else _IN_RESPONSE)
        return self._depth == 2 and self._in_response and self._name in _IN_RESPONSE

    def _read_string(self, data: bytes, at: int, output: list[bytes]) -> int:
        """Read a string up to its end or the end of `data`. Return the position after that."""
        found = _STRING.match(data, at + self._escaped)
        assert found is not None
        end = found.end()
        closed = data[end : end + 1] == b'"'
        self._escaped = not closed and end < len(data)
        text = data[at:end] if closed else data[at:]
        if self._id is None:
            output.append(text)
            if self._expects_name:
                self._name = (self._name + text[:_MAX_NAME])[:_MAX_NAME]
        else:
            self._id += text
            if len(self._id) > MAX_UPSTREAM_ID:
                output.append(self.flush())
            elif closed:
                output.append(self._replaced(self.flush()))
        if not closed:
            return len(data)
        output.append(b'"')
        self._in_string = False
        self._expects_name = False
        return end + 1

    def _replaced(self, text: bytes) -> bytes:
        try:
            return self._replace(json.loads(b'"%b"' % text)).encode() if text else text
        except ValueError:
            return text


class IdRewriter:
    """Rewrites the ids of responses, but not those of their items. Other bytes stay unchanged."""

    def __init__(self, replace: Callable[[str], str], *, streamed: bool) -> None:
        """`replace` maps a host's id to the client's, which must need no escaping in JSON."""
        self._replace = replace
        self._streamed = streamed
        self._document = _Document(replace, is_event=streamed)
        self._line = b""  # the start of the current line
        self._after_return = False
        self._between_events = True

    def feed(self, payload: bytes) -> bytes:
        """Read the next part of the body. Return what the client gets now."""
        if not self._streamed:
            return self._document.feed(payload)
        # Nearly all events are deltas, which arrive complete and contain no response id.
        if self._between_events and payload.endswith(b"\n\n") and not _may_have_id(payload):
            self._after_return = False
            return payload
        return b"".join([self._read_line(line) for line in payload.splitlines(keepends=True)])

    def finish(self) -> bytes:
        """Handle the end of the body. Return what the client still gets."""
        return self._document.flush()

    def _read_line(self, line: bytes) -> bytes:
        """Read a line of an event stream, or a part of one."""
        ends_split_crlf = self._after_return and line == b"\n"
        self._after_return = line.endswith(b"\r")
        if ends_split_crlf:
            return line
        text = line.rstrip(b"\r\n")
        ending = line[len(text) :]
        self._line = (self._line + text[:_LINE_START])[:_LINE_START]
        self._between_events = not self._line
        if self._between_events:
            self._document = _Document(self._replace, is_event=True)
        elif self._line.removeprefix(_BYTE_ORDER_MARK).startswith(_DATA):
            text = self._document.feed(text)
        if ending:
            self._line = b""
            text += self._document.flush()
        return text + ending


def _may_have_id(events: bytes) -> bool:
    return b'"id"' in events or b'response_id"' in events
