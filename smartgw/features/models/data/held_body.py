"""Buffers the body of a call and edits its fields."""

import json
import math
from collections import deque
from collections.abc import Callable, Iterator, Mapping, MutableSequence
from operator import itemgetter
from typing import Final

from smartgw.features.models.data.body_reader import BadCall, BodyReader, Mention
from smartgw.features.models.data.decompression import Coding, max_content_bytes
from smartgw.features.models.data.layouts import PLAIN, BodyLayout
from smartgw.features.models.data.provider_fields import STORED_PROMPT, TOOL_FIELDS
from smartgw.routing.access_config import LlmConfig

MISSING: Final = object()
"""Sentinel for a field that is absent from the body."""
AS_LIST: Final = object()
"""A new value for a field that puts its string into a list, and leaves any other value alone."""
PARSE_STEP_BYTES: Final = 16_384
"""Bytes parsed at a time."""
_STEP_SLICES: Final = 16
_STEP_VALUES: Final = 1_000
"""A step ends after this many slices or values, which takes as long as handling a few requests."""
_SPARSE_VALUE_BYTES: Final = 64
_MIN_CHUNK_BYTES: Final = 4_096
"""Minimum chunk size. Smaller chunks are merged to save memory and time."""
_MAX_VALUE: Final = 65_536
"""Maximum size of a field value that the gateway decodes."""
_SPACE: Final = 0x20
_OFF: Final[tuple[object, ...]] = (
    MISSING,
    None,
    False,
    "none",
    [],
    {"type": "disabled"},
    {"effort": "none"},
    {"enabled": False},
)


class HeldBody:
    """The buffered body of a call. Pass all chunks to `feed`, then call `finish`.

    Fields are available only for JSON bodies. `parse_step` does the work of `finish` incrementally.

    Attributes:
        parts: the chunks of the body.
        size: the body's length in bytes.
        content_type: the header as the client sent it, before any plugin changed it.
        coding: the compression of `parts`, or None once decompression has started.
    """

    __slots__ = (
        "_allowance",
        "_decoder",
        "_decoder_bytes",
        "_is_json",
        "_max_size",
        "_offset",
        "_reader",
        "_replacements",
        "_unread",
        "coding",
        "content_type",
        "parts",
        "size",
    )

    def __init__(
        self,
        *,
        is_json: bool = True,
        layout: BodyLayout = PLAIN,
        content_type: bytes = b"",
        coding: Coding | None = None,
        counts_letters: bool = True,
    ) -> None:
        self.coding = coding
        self._decoder: Iterator[bytes] | None = None
        self._decoder_bytes = 0
        self._max_size = 0
        self.content_type = content_type
        self.parts: list[bytes] = []
        self.size = 0
        self._is_json = is_json
        self._reader = BodyReader(layout, counts_letters=counts_letters)
        self._replacements: dict[Mention, bytes] = {}
        self._unread: deque[bytes] = deque()
        self._allowance = _STEP_VALUES * _SPARSE_VALUE_BYTES  # in bytes; see `is_sparse`
        self._offset = 0  # offset in the first unread chunk

    def feed(self, data: bytes) -> None:
        """Append the next chunk."""
        _append(self.parts, data)
        self.size += len(data)
        # A long text must not save up for a burst of values, which would stall other requests.
        most = (self._reader.values + _STEP_VALUES) * _SPARSE_VALUE_BYTES
        self._allowance = min(self._allowance, most) + len(data)
        if self._is_json and self.coding is None:
            _append(self._unread, data)

    def start_decompressing(self) -> None:
        """Make `parse_step` replace the complete compressed body with its content.

        Waiting for the last chunk means that a slow client cannot tie up a decoder's memory.
        """
        assert self.coding is not None
        if self.size:
            self._decoder = self.coding.decode(self.parts)
            self._decoder_bytes = self.size + self.coding.window_bytes
            self._max_size = max_content_bytes(self.size)
        self.coding = None
        self.parts = []
        self.size = 0

    @property
    def is_overinflated(self) -> bool:
        """Whether decompression has produced too much content for the size of its input."""
        return self._decoder is not None and self.size > self._max_size

    @property
    def effective_content_type(self) -> bytes:
        """The Content-Type that makes a host parse the body the same way as the gateway."""
        return b"application/json" if self._is_json else self.content_type.strip(b" \t")

    @property
    def is_parsed(self) -> bool:
        """Whether all received chunks have been parsed."""
        return self._decoder is None and not self._unread

    @property
    def is_sparse(self) -> bool:
        """Whether the body has lately had few values for its size, so that parsing is quick."""
        return self._reader.values * _SPARSE_VALUE_BYTES <= self._allowance

    def parse_step(self) -> None:
        """Parse the next step of the body. Raises BadCall as soon as it is not strict JSON."""
        if self._decoder is not None:
            # Parsing is much slower, so it starts only when the size is known to be acceptable.
            data = next(self._decoder, None)
            if data is None:
                self._decoder = None
                self._decoder_bytes = 0
            elif data:
                self.feed(data)
            return
        last_value = self._reader.values + _STEP_VALUES
        for _ in range(_STEP_SLICES):
            if not self._unread or self._reader.values > last_value:
                break
            part, start = self._unread[0], self._offset
            self._offset += PARSE_STEP_BYTES
            if self._offset >= len(part):
                self._unread.popleft()
                self._offset = 0
            self._reader.feed(part[start : start + PARSE_STEP_BYTES])

    def finish(self) -> None:
        """Parse the rest of the body. Raises BadCall unless it is complete, strict JSON."""
        while self._unread:
            self.parse_step()
        if self._is_json:
            self._reader.finish()

    @property
    def memory(self) -> int:
        """Memory use in bytes. A body with many short field names takes many times its size."""
        return self.size + self._decoder_bytes + self._reader.memory

    def prompt(self, terms: LlmConfig) -> int:
        """Return an upper bound on the prompt's tokens, based on its size."""
        return self._reader.prompt(terms)

    @property
    def names(self) -> list[str]:
        """The top-level field names, in order."""
        return list(self._reader.spans)

    @property
    def has_unsigned_reference(self) -> bool:
        """Whether an input item refers to a stored item by the host's own ID."""
        return self._reader.has_unsigned_reference

    @property
    def mentions(self) -> list[Mention]:
        """The models and the IDs of stored state, except the top-level `model`."""
        return self._reader.mentions

    def provider_tools(self) -> dict[str, str]:
        """Return the tools that the provider runs, each with the top-level field that has it."""
        tools = {name: name for name in self.present(TOOL_FIELDS) if self.is_on(name)}
        if self._first_byte(STORED_PROMPT) == b"{":
            tools[STORED_PROMPT] = STORED_PROMPT
        return tools | self._reader.tools

    def is_on(self, name: str) -> bool:
        """Return whether a top-level field is present, and not known to turn its feature off."""
        try:
            return self.value(name) not in _OFF
        except BadCall:
            return True

    def _first_byte(self, name: str) -> bytes:
        span = self._reader.spans.get(name)
        return b"" if span is None else b"".join(self._slice(span[0], span[0] + 1))

    def present(self, names: frozenset[str]) -> list[str]:
        """Return the given top-level fields that are present in the body, sorted."""
        fields = self._reader.spans
        return sorted([name for name in names if name in fields])

    def entries(self, name: str) -> int:
        """Return how many inputs a top-level field has. A list of token ids is a single input."""
        return self._reader.entries.get(name, 1) if name in self._reader.spans else 0

    def size_of(self, name: str) -> int:
        """Return the bytes of a top-level field's value, 0 if it is missing."""
        start, end = self._reader.spans.get(name, (0, 0))
        return end - start

    def likely_prompt(self, terms: LlmConfig) -> int:
        """Return a realistic estimate of the prompt's tokens."""
        return self._reader.likely_prompt(terms)

    def value(self, name: str) -> object:
        """Return the value of a top-level field, or MISSING. Raises BadCall if it is too large."""
        span = self._reader.spans.get(name)
        if span is None:
            return MISSING
        if span[1] - span[0] > _MAX_VALUE:
            raise BadCall(f"{name} is longer than {_MAX_VALUE} bytes", f"/{name}")
        try:
            return _DECODER.decode(b"".join(self._slice(*span)).decode())
        except ValueError, RecursionError:
            raise BadCall(
                f"{name} contains a number that is out of range, or is nested too deeply",
                f"/{name}",
            ) from None

    def replace_media_ids(self, derive: Callable[[bytes], str]) -> None:
        """Make `with_fields` replace each media ID with the one that `derive` returns for it.

        Raises:
            BadCall: the body has a media ID that cannot be replaced.
        """
        if self._reader.media_id_error:
            raise BadCall(self._reader.media_id_error)
        for found in self._reader.media_ids:
            self.replace(found, derive(found.text))

    def replace(self, mention: Mention, value: str | None) -> None:
        """Make `with_fields` send another value for a mention.

        `parts` keeps the client's value, because a peer that receives the call replaces it itself.
        """
        if value is not None and value.encode() == mention.text:
            self._replacements.pop(mention, None)
        else:
            self._replacements[mention] = json.dumps(value).encode()

    def with_fields(self, fields: Mapping[str, object], *, without: str = "") -> list[bytes]:
        """Return the body with new values for some fields, and with any replaced mentions.

        Fields that are not in the body are appended at the end. The field named by `without`, which
        must be in the body, is left out. All other bytes are unchanged.
        """
        known = self._reader.spans
        edits = [(*self._extent(without), b"")] if without else []
        kept_fields = len(known) - len(edits)
        added: list[str] = []
        for name, value in fields.items():
            span = known.get(name)
            if value is AS_LIST:
                if span is not None and self._first_byte(name) == b'"':
                    edits += [(span[0], span[0], b"["), (span[1], span[1], b"]")]
            elif span is None:
                added.append(f"{json.dumps(name)}: {_to_json(value)}")
            else:
                edits.append((span[0], span[1], _to_json(value).encode()))
        if added:
            text = (", " if kept_fields else "") + ", ".join(added)
            edits.append((self._reader.end, self._reader.end, text.encode()))
        for found, new_id in self._replacements.items():
            is_field_kept = found.field in known and found.field not in fields
            if is_field_kept:
                edits.append((found.start, found.end, new_id))
        return self.spliced(sorted(edits, key=itemgetter(0, 1))) if edits else self.parts

    def _extent(self, name: str) -> tuple[int, int]:
        """Return the byte range of a top-level field with its name and one adjacent comma."""
        spans = self._reader.spans
        start, end = spans[name]
        earlier_ends = [other for _, other in spans.values() if other <= start]
        if earlier_ends:
            return max(earlier_ends), end
        later_starts = [other for other, _ in spans.values() if other >= end]
        if later_starts:
            end += b"".join(self._slice(end, min(later_starts))).index(b",") + 1
        return b"".join(self._slice(0, start)).index(b"{") + 1, end

    def spliced(self, edits: list[tuple[int, int, bytes]]) -> list[bytes]:
        """Return the body with some byte ranges replaced, in a single pass over its chunks.

        Args:
            edits: the start, the end and the new content of each range, in order and disjoint.
        """
        result: list[bytes] = []
        position = 0  # the next byte to copy
        index = 0  # the current chunk
        offset = 0  # the position of that chunk's first byte
        for start, end, data in [*edits, (self.size, self.size, b"")]:
            while position < start:
                part = self.parts[index]
                if position < offset + len(part):
                    _append(result, part[position - offset : start - offset])
                    position = min(start, offset + len(part))
                else:
                    offset += len(part)
                    index += 1
            if data:
                _append(result, data)
            position = end
        return result

    def remove(self, names: list[str]) -> None:
        """Overwrite top-level fields with spaces, so that the other fields keep their positions."""
        if not names:
            return
        removed = set(names)
        fields = self._reader.spans
        data = bytearray(b"".join(self.parts))
        start = data.index(b"{") + 1
        kept_any = False
        for index, (name, (_, end)) in enumerate(list(fields.items())):
            if name in removed:
                data[start:end] = b" " * (end - start)  # with the comma before the field
                del fields[name]
            elif not kept_any:
                kept_any = True
                if index > 0:
                    data[data.index(b",", start)] = _SPACE
            start = end
        # Update in place, because the exchange refers to the same list.
        self.parts[:] = [bytes(data[n : n + _MAX_VALUE]) for n in range(0, len(data), _MAX_VALUE)]

    def _slice(self, start: int, end: int) -> list[bytes]:
        """Return the chunks that cover a byte range, copying only those at its edges."""
        found: list[bytes] = []
        offset = 0
        for part in self.parts:
            if offset >= end:
                break
            first, last = max(0, start - offset), min(len(part), end - offset)
            if first < last:
                found.append(part[first:last])
            offset += len(part)
        return found


def _append(parts: MutableSequence[bytes], data: bytes) -> None:
    if parts and len(parts[-1]) < _MIN_CHUNK_BYTES:
        parts[-1] += data
    else:
        parts.append(data)


def _parse_finite_float(text: str) -> float:
    """Parse a float, rejecting infinity because JSON cannot represent it. Raises ValueError."""
    number = float(text)
    if math.isinf(number):
        raise ValueError("out of range")
    return number


_DECODER: Final = json.JSONDecoder(parse_float=_parse_finite_float)


def _to_json(value: object) -> str:
    return json.dumps(value, ensure_ascii=False)
