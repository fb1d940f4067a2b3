"""Buffers the body of a call and edits its fields (contract 14.12, 14.14)."""

import json
import math
from collections import deque
from collections.abc import Mapping, MutableSequence
from typing import Final

from smartgw.features.metering.data.body_reader import BadCall, BodyReader
from smartgw.features.metering.data.layouts import PLAIN, Layout
from smartgw.routing.access_policy import LlmTerms

MISSING: Final = object()
"""Sentinel for a field that is absent from the body."""
STEP: Final = 16_384
"""Bytes parsed per step, which takes about as long as handling a few requests."""
_PART: Final = 4_096
"""Minimum chunk size. Smaller chunks are merged to save memory and time."""
_MAX_VALUE: Final = 65_536
"""Maximum size of a field value that the gateway decodes."""
_SPACE: Final = 0x20


class HeldBody:
    """The buffered body of a call. Pass all chunks to `feed`, then call `finish`.

    Fields are available only for JSON bodies. `parse_step` does the work of `finish` incrementally.

    Attributes:
        parts: the chunks of the body.
        size: the body's length in bytes.
        content_type: the header as the client sent it, before any plugin changed it.
    """

    __slots__ = ("_at", "_is_json", "_reader", "_unread", "content_type", "parts", "size")

    def __init__(
        self, *, is_json: bool = True, layout: Layout = PLAIN, content_type: bytes = b""
    ) -> None:
        self.content_type = content_type
        self.parts: list[bytes] = []
        self.size = 0
        self._is_json = is_json
        self._reader = BodyReader(layout)
        self._unread: deque[bytes] = deque()
        self._at = 0  # offset in the first unread chunk

    def feed(self, data: bytes) -> None:
        """Append the next chunk."""
        _append(self.parts, data)
        self.size += len(data)
        if self._is_json:
            _append(self._unread, data)

    @property
    def type_as_read(self) -> bytes:
        """The Content-Type that makes a host parse the body the same way as the gateway."""
        return b"application/json" if self._is_json else self.content_type.strip(b" \t")

    @property
    def is_read(self) -> bool:
        """Whether all received chunks have been parsed."""
        return not self._unread

    def read_on(self) -> None:
        """Parse the next step of the body. Raises BadCall as soon as it is not strict JSON."""
        if self._unread:
            part, start = self._unread[0], self._at
            self._at += STEP
            if self._at >= len(part):
                self._unread.popleft()
                self._at = 0
            self._reader.feed(part[start : start + STEP])

    def finish(self) -> None:
        """Parse the rest of the body. Raises BadCall unless it is complete, strict JSON."""
        while self._unread:
            self.read_on()
        if self._is_json:
            self._reader.finish()

    @property
    def memory(self) -> int:
        """Memory use in bytes. A body with many short field names takes many times its size."""
        return self.size + self._reader.memory

    def prompt(self, terms: LlmTerms) -> int:
        """Return an upper bound on the prompt's tokens, based on its size (contract 14.13)."""
        return self._reader.prompt(terms)

    @property
    def names(self) -> list[str]:
        """The top-level field names, in order."""
        return [name.decode() for name in self._reader.members]

    @property
    def has_item_reference(self) -> bool:
        """Whether an input item refers to an item that the host has stored."""
        return self._reader.has_item_reference

    def present(self, names: frozenset[bytes]) -> list[str]:
        """Return the given top-level fields that are present in the body, sorted."""
        members = self._reader.members
        return sorted([name.decode() for name in names if name in members])

    def entries(self, name: str) -> int:
        """Return how many inputs a top-level field has. A list of token ids is a single input."""
        key = name.encode()
        return self._reader.entries.get(key, 1) if key in self._reader.members else 0

    def size_of(self, name: str) -> int:
        """Return the bytes of a top-level field's value, 0 if it is missing."""
        start, end = self._reader.members.get(name.encode(), (0, 0))
        return end - start

    def value(self, name: str) -> object:
        """Return the value of a top-level field, or MISSING. Raises BadCall if it is too large."""
        place = self._reader.members.get(name.encode())
        if place is None:
            return MISSING
        if place[1] - place[0] > _MAX_VALUE:
            raise BadCall(f"{name} is longer than {_MAX_VALUE} bytes", f"/{name}")
        try:
            value: object = json.loads(b"".join(self._cut(*place)), parse_float=_finite)
        except (ValueError, RecursionError):
            raise BadCall(
                f"{name} contains a number that is out of range, or is nested too deeply",
                f"/{name}",
            ) from None
        return value

    def changed(self, members: Mapping[str, object]) -> list[bytes]:
        """Return the body with new values for some fields, leaving all other bytes unchanged.

        Fields that are not in the body are appended at the end.
        """
        known = self._reader.members
        done = 0
        parts: list[bytes] = []
        there = [(known[name.encode()], name) for name in members if name.encode() in known]
        for (start, end), name in sorted(there):
            parts += [*self._cut(done, start), _written(members[name])]
            done = end
        new = [name for name in members if name.encode() not in known]
        if new:
            last = self._reader.end
            added = ", ".join(f"{json.dumps(name)}: {_text(members[name])}" for name in new)
            parts += [*self._cut(done, last), (", " if known else "").encode() + added.encode()]
            done = last
        return [*parts, *self._cut(done, self.size)]

    def spliced(self, start: int, end: int, data: bytes) -> list[bytes]:
        """Return the body with `data` in place of a range of bytes."""
        return [*self._cut(0, start), data, *self._cut(end, self.size)]

    def remove(self, names: list[str]) -> None:
        """Overwrite top-level fields with spaces, so that the other fields keep their positions."""
        if not names:
            return
        removed = {name.encode() for name in names}
        members = self._reader.members
        data = bytearray(b"".join(self.parts))
        start = data.index(b"{") + 1
        is_first = True
        kept_any = False
        for name, (_, end) in list(members.items()):
            if name in removed:
                data[start:end] = b" " * (end - start)  # with the comma before the field
                del members[name]
            elif not kept_any:
                kept_any = True
                if not is_first:
                    data[data.index(b",", start)] = _SPACE
            is_first = False
            start = end
        # In place, because the exchange refers to the same list.
        self.parts.clear()
        for at in range(0, len(data), _MAX_VALUE):
            self.parts.append(bytes(data[at : at + _MAX_VALUE]))

    def _cut(self, start: int, end: int) -> list[bytes]:
        """Return the chunks that cover a byte range, copying only those at its edges."""
        found: list[bytes] = []
        at = 0
        for part in self.parts:
            if at >= end:
                break
            first, last = max(0, start - at), min(len(part), end - at)
            if first < last:
                found.append(part[first:last])
            at += len(part)
        return found


def _append(parts: MutableSequence[bytes], data: bytes) -> None:
    if parts and len(parts[-1]) < _PART:
        parts[-1] += data
    else:
        parts.append(data)


def _finite(text: str) -> float:
    """Parse a float, rejecting infinity because JSON cannot represent it. Raises ValueError."""
    number = float(text)
    if math.isinf(number):
        raise ValueError("out of range")
    return number


def _text(value: object) -> str:
    return json.dumps(value, ensure_ascii=False)


def _written(value: object) -> bytes:
    return _text(value).encode()
