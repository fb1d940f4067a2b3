"""Parses a call's JSON body incrementally and estimates its prompt size.

Only field names and media IDs are retained, so CPU and memory use do not depend on how the body is
split into chunks. Strings, which are nearly all of a long call, go through the C scanner of `json`.
A parser for whole documents would be no help with the rest: it gives no offsets, cannot pause, and
builds a tree that can take 30 times the body's size.
"""

import codecs
import re
from json.decoder import JSONDecodeError, scanstring  # type: ignore[attr-defined]
from typing import Final, NamedTuple

from smartgw.features.models.data.field_reader import (
    CLOSE_LIST,
    CLOSE_OBJECT,
    COLON,
    COMMA,
    OPEN_LIST,
    OPEN_OBJECT,
    QUOTE,
)
from smartgw.features.models.data.layouts import (
    BARE_FILE,
    PLAIN,
    ROUTING,
    TOP_LEVEL_ONLY,
    BodyLayout,
    fold,
)
from smartgw.routing.access_config import LlmConfig

MAX_DEPTH: Final = 512
MAX_NAMES: Final = 100_000
"""Maximum total number of fields in all currently open objects."""
_NAME_BYTES: Final = 256
"""Upper bound on the memory overhead of one stored field name."""
_WIDEST_CHARACTER: Final = 4
"""The bytes that each character takes in a `str` that has even one emoji."""
MAX_TEXT: Final = 4_096
"""Maximum length of a field name or a media ID in bytes."""
MAX_MEDIA_IDS: Final = 1_000
"""Maximum number of media IDs that the gateway replaces in one call."""
_MEDIA_ID_BYTES: Final = 512
"""Upper bound on the memory overhead of one stored media ID and its replacement."""
_PART_LISTS: Final = ("content", "output")
"""Fields that list the content parts of a message, a document or a tool's result."""
MAX_SCALAR: Final = 1_000
"""Maximum number of digits in a number."""
TEMPLATE_TOKENS: Final = 64
FILE_TOKENS: Final = 1_600
"""Estimated tokens for one image, audio clip, video or document."""
_MIN_BASE64_LENGTH: Final = 256
"""Minimum length at which a bare base64 string is treated as file data."""
_FILES: Final = frozenset(
    (
        "image",
        "image_url",
        "input_image",
        "input_audio",
        "audio_url",
        "input_video",
        "video_url",
        "file",
        "input_file",
        "document",
        "computer_screenshot",
        "image_generation_call",
    )
)
"""Values of `type` for objects that contain a file."""
_ITEMS_WITH_CONTENT: Final = frozenset(("", "message", "reasoning", "compaction"))
"""Values of `type` for input items that refer to a stored item when they have no content."""
_LONGEST_NUMBER: Final = 24
"""Maximum length of a 64-bit number. Longer numbers are counted as text."""

_SPACE: Final = 0x20
_WHITESPACE: Final = re.compile(r"[ \t\n\r]++")
_WORD: Final = re.compile(r"[-+.0-9A-Za-z]++")
_NUMBER = r"-?+(?:0|[1-9][0-9]*+)(?>\.[0-9]++)?+(?>[eE][-+]?+[0-9]++)?+"
_SCALAR: Final = re.compile(_NUMBER + r"|true|false|null")
_NUMBERS: Final = re.compile(r"(?>(?:0|[1-9][0-9]{0,18}+)[ \t\n\r]*+,[ \t\n\r]*+)++")
_OPEN_ESCAPE: Final = re.compile(r"(?:\\u[dD][89abAB]\w\w)?(?:\\(?:u\w{0,3})?)?\Z")
"""An escape that the next chunk completes, which includes the first half of a surrogate pair."""
_LONGEST_OPEN_ESCAPE: Final = 11
_MAX_FOLDED: Final = 64
"""The number of field names whose `fold` is remembered. A conversation repeats a few."""
_MAX_WORD: Final = 64
"""Longer than any name or `type` that the gateway looks for."""
_BASE64: Final = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789+/="
_PROSE: Final = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz "
_DATA_URL_CHARS: Final = b"!#$%&'()*,-.:;?@_~\r\n"
"""Characters allowed in a `data:` URL in addition to base64."""

# Parser states, named after the expected token.
_VALUE: Final = 0
_ITEM_OR_END: Final = 1
_NAME_OR_END: Final = 2
_NAME: Final = 3
_AFTER_NAME: Final = 4
_AFTER_VALUE: Final = 5
_DONE: Final = 6


class BadCall(ValueError):
    """The request body is invalid. `pointer` is the JSON pointer of the offending field."""

    def __init__(self, detail: str, pointer: str = "") -> None:
        super().__init__(detail)
        self.pointer = pointer


class MediaId(NamedTuple):
    """The `uuid` of a content part, which vLLM uses as the key of a cache that all callers share.

    Attributes:
        field: the top-level field that contains the part.
        start, end: the offsets of the string in the body, including its quotes.
        text: the unescaped string.
    """

    field: str
    start: int
    end: int
    text: bytes


class _Container:
    """An object or array that is still being parsed.

    Attributes:
        names: the object's field names so far, or None for an array.
        layout: the expected layout at this position.
        name: the name of the current field, or empty in an array.
        child: the layout of the current value.
        kind: the value of the object's `type` field.
        is_file: whether the object is or refers to a file.
        has_id, has_content: whether an input item has a non-null value for these fields.
        data: bytes of file data by field, or None if there is no file data.
        name_memory: the bytes that the characters of `names` take, beyond their size in the body.
        lists_parts: whether this is an array of content parts.
        at_media_id: whether the current field is the `uuid` of a content part.
    """

    __slots__ = (
        "at_media_id",
        "child",
        "data",
        "has_content",
        "has_id",
        "is_file",
        "kind",
        "layout",
        "lists_parts",
        "name",
        "name_memory",
        "names",
    )

    def __init__(self, names: set[str] | None, layout: BodyLayout) -> None:
        self.names = names
        self.layout = layout
        self.name = ""
        self.name_memory = 0
        self.child = layout.item or PLAIN
        self.kind = ""
        self.is_file = False
        self.has_id = False
        self.has_content = False
        self.data: dict[str, int] | None = None
        self.lists_parts = False
        self.at_media_id = False

    def is_reference(self) -> bool:
        """Return whether a host would have to look up this input item by its id."""
        if self.kind == "item_reference":
            return True
        return self.has_id and not self.has_content and self.kind in _ITEMS_WITH_CONTENT

    def add_data(self, size: int) -> None:
        """Record file data in the value that is being read."""
        if self.data is None:
            self.data = {}
        self.data[self.name] = self.data.get(self.name, 0) + size

    def file_bytes(self) -> int:
        """Return the size of the data that a host treats as files. `type` must be final."""
        if self.data is None:
            return 0
        carriers = self.layout.carriers
        if carriers is None or self.names is None:
            return sum(self.data.values())
        carrier = carriers.get(self.kind)
        return 0 if carrier is None else self.data.get(carrier, 0)


class BodyReader:
    """A strict JSON parser (RFC 8259) that requires a UTF-8 object without duplicate fields.

    Args:
        counts_letters: whether to count `prose` and `digits`, which only `likely_prompt` needs.

    Attributes:
        values: the number of values so far.
        spans: the start and end offsets of each top-level field's value.
        end: the offset of the object's closing brace.
        text: total bytes of names and strings. File data is subtracted when the body ends.
        prose: the ASCII letters and spaces in `text`, except in names and encoded data.
        digits: the digits in `text`, except in names.
        numbers: the count of numbers in arrays, which are token IDs.
        files: the number of objects that contain a file.
        has_item_reference: whether an input item refers to an item stored on the host.
        entries: the number of strings, arrays and objects in each top-level array.
        media_ids: the media IDs, in order.
        media_id_error: why `media_ids` is incomplete, or empty.
    """

    __slots__ = (
        "_base_offset",
        "_chunk",
        "_counted",
        "_counts_letters",
        "_expects",
        "_field",
        "_folded",
        "_in_string",
        "_is_ascii",
        "_is_base64",
        "_is_data_url",
        "_is_name",
        "_layout",
        "_length",
        "_letters",
        "_media_id_memory",
        "_name_memory",
        "_names",
        "_objects",
        "_offset",
        "_open",
        "_prefix",
        "_rest",
        "_size",
        "_start",
        "_string_digits",
        "_string_start",
        "digits",
        "end",
        "entries",
        "files",
        "has_item_reference",
        "media_id_error",
        "media_ids",
        "numbers",
        "prose",
        "spans",
        "text",
        "values",
    )

    def __init__(self, layout: BodyLayout = PLAIN, *, counts_letters: bool = True) -> None:
        self._layout = layout
        self._counts_letters = counts_letters
        self.values = 0
        self.entries: dict[str, int] = {}
        self.spans: dict[str, tuple[int, int]] = {}
        self.end = 0
        self.text = 0
        self.prose = 0
        self.digits = 0
        self.numbers = 0
        self.files = 0
        self.has_item_reference = False
        self.media_ids: list[MediaId] = []
        self.media_id_error = ""
        self._media_id_memory = 0
        self._folded: dict[str, str] = {}
        self._rest = b""
        self._chunk = ""  # the current chunk, followed by a quote at which every scan stops
        self._size = 0  # its characters, without that quote
        self._is_ascii = True
        self._offset = 0  # read position within the current chunk
        self._counted = 0  # a position in the chunk, at or before `_offset`
        self._base_offset = 0  # the body offset of that position, in bytes
        self._expects = _VALUE
        self._open: list[_Container] = []
        self._objects = 0  # the number of objects in `_open`
        self._names = 0
        self._name_memory = 0
        self._field = ""  # the current top-level field name
        self._start = 0  # offset of that field's value
        self._in_string = False  # True inside a string. The attributes below describe that string.
        self._is_name = False
        self._string_start = 0
        self._prefix = ""
        self._letters = 0
        self._string_digits = 0
        self._length = 0
        self._is_base64 = True
        self._is_data_url = True

    @property
    def memory(self) -> int:
        """The current memory overhead of stored field names and media IDs, in bytes."""
        names = _NAME_BYTES * max(self._names, len(self.spans)) + self._name_memory
        return names + self._media_id_memory

    def prompt(self, terms: LlmConfig) -> int:
        """Return an upper bound on the prompt's tokens, based on its size."""
        tokens = -(-self.text * 1_000 // terms.bytes_per_token)
        # Tool schemas reach the model as JSON, where even an empty value takes a token.
        return max(TEMPLATE_TOKENS + tokens + self.numbers + FILE_TOKENS * self.files, self.values)

    def likely_prompt(self, terms: LlmConfig) -> int:
        """Return a realistic estimate of the prompt's tokens.

        Prose needs half of what it reserves, whereas many models use a token for each digit.
        """
        correction = self.digits - (self.prose * 500 + self.digits * 1_000) // terms.bytes_per_token
        return max(self.prompt(terms) + correction, self.values)

    def feed(self, data: bytes) -> None:
        """Parse the next chunk of the body. Raises BadCall."""
        if self._rest:
            data = self._rest + data
        try:
            text, decoded = codecs.utf_8_decode(data, "strict", False)
        except UnicodeDecodeError:
            raise BadCall("the body is not valid UTF-8") from None
        size = self._size = _without_open_escape(text)
        chunk = self._chunk = text[:size] + '"'
        self._is_ascii = decoded == len(text)
        while self._offset < size:
            before = self._offset
            if self._in_string:
                self._parse_string()
            else:
                self._parse_token(ord(chunk[before]))
            if self._offset == before:
                break  # a number or a word continues in the next chunk
        self._rest = text[self._offset :].encode() + data[decoded:]
        self._position()
        self._chunk = ""
        self._offset = self._counted = 0

    def _position(self) -> int:
        """Return the body offset of the read position, in bytes."""
        start, end = self._counted, self._offset
        self._base_offset += end - start if self._is_ascii else len(self._chunk[start:end].encode())
        self._counted = end
        return self._base_offset

    def finish(self) -> None:
        """Check that the body is complete. Raises BadCall."""
        if self._expects != _DONE or self._rest:
            raise BadCall("the body is not a complete JSON object")

    # ---- tokens ----

    def _parse_token(self, octet: int) -> None:
        offset = self._offset
        expects = self._expects
        if octet <= _SPACE:
            self._skip_whitespace(octet)
            return
        if octet == QUOTE:
            self._begin_string()
        elif octet == COMMA and expects == _AFTER_VALUE:
            self._expects = _VALUE if self._open[-1].names is None else _NAME
        elif octet == COLON and expects == _AFTER_NAME:
            self._expects = _VALUE
        elif octet in (OPEN_OBJECT, OPEN_LIST):
            self._begin_entry()
            self._begin_container(octet == OPEN_OBJECT)
        elif octet in (CLOSE_OBJECT, CLOSE_LIST):
            self._close(octet == CLOSE_OBJECT)
        else:
            self._parse_scalar()
            return
        self._offset = offset + 1
        if octet in (CLOSE_OBJECT, CLOSE_LIST):
            self._end_value()

    def _skip_whitespace(self, first: int) -> None:
        offset = self._offset
        if first == _SPACE and ord(self._chunk[offset + 1]) > _SPACE:
            self._offset = offset + 1  # Most encoders write one space after a comma or colon.
        elif (whitespace := _WHITESPACE.match(self._chunk, offset)) is not None:
            self._offset = whitespace.end()
        else:
            raise self._syntax_error()

    def _begin_entry(self) -> None:
        """Begin a string, a list or an object. In a list of prompts, each is a separate prompt."""
        self._begin_value()
        if len(self._open) == 2 and self._open[1].names is None:
            self.entries[self._field] = self.entries.get(self._field, 0) + 1
        elif len(self._open) == 3 and self._open[2].layout.is_item:
            item = self._open[2]
            if item.name == "id":
                item.has_id = True
            elif item.name in ("content", "encrypted_content"):
                item.has_content = True

    def _begin_value(self) -> None:
        self.values += 1
        if self._expects != _VALUE and self._expects != _ITEM_OR_END:
            raise self._syntax_error()
        if len(self._open) == 1:
            self._start = self._position()

    def _end_value(self) -> None:
        """Handle the end of a value, just before the current position."""
        depth = len(self._open)
        self._expects = _AFTER_VALUE if depth else _DONE
        if depth == 1:
            self.spans[self._field] = self._start, self._position()

    def _begin_container(self, is_object: bool) -> None:
        """Begin an object or a list."""
        if len(self._open) == MAX_DEPTH:
            raise BadCall(f"the body is nested more than {MAX_DEPTH} levels deep")
        if not is_object and not self._open:
            raise BadCall("the body must be a JSON object")
        if self._open and self._open[-1].at_media_id:
            self._add_media_id(None)
        layout = self._open[-1].child if self._open else self._layout
        container = _Container(set() if is_object else None, layout)
        if is_object:
            self._objects += 1
        elif self._objects == 2:
            # Messages and documents are in a top-level field, alone, in a list or in a batch of
            # lists. The layout is ignored, because a catalog's rules and `llm.paths` can send any
            # body to any operation. Deeper objects, such as a tool's arguments, are not messages.
            container.lists_parts = self._fold(self._open[-1].name) in _PART_LISTS
        self._open.append(container)
        self._expects = _NAME_OR_END if is_object else _ITEM_OR_END

    def _close(self, is_object: bool) -> None:
        """End the innermost object or list."""
        empty = _NAME_OR_END if is_object else _ITEM_OR_END
        if not self._open or self._expects not in (_AFTER_VALUE, empty):
            raise self._syntax_error()
        closed = self._open.pop()
        if (closed.names is not None) != is_object:
            raise self._syntax_error()
        if closed.names is not None:
            self._objects -= 1
            self._names -= len(closed.names)
            if self._open:  # Top-level names remain in `spans`.
                self._name_memory -= closed.name_memory
        if closed.is_file:
            self.files += 1
        if closed.layout.is_item and closed.is_reference():
            self.has_item_reference = True
        size = closed.file_bytes()
        if not self._open:
            self.text -= size
            self.end = self._position()
        elif size:
            self._open[-1].add_data(size)

    def _parse_scalar(self) -> None:
        data, offset = self._chunk, self._offset
        in_list = len(self._open) > 0 and self._open[-1].names is None
        if in_list and (number_run := _NUMBERS.match(data, offset)) is not None:
            # Fast path, because a prompt may contain thousands of token IDs.
            if self._expects == _AFTER_VALUE:
                raise self._syntax_error()
            self._offset = number_run.end()
            self.numbers += data.count(",", offset, self._offset)
            self._expects = _VALUE
            return
        word = _WORD.match(data, offset)
        if word is None:
            raise self._syntax_error()
        end = word.end()
        if end - offset > MAX_SCALAR:
            raise BadCall(f"the body has a number with more than {MAX_SCALAR:,} digits")
        if end == self._size:
            return
        if not self._open or _SCALAR.fullmatch(data, offset, end) is None:
            raise self._syntax_error()
        self._begin_value()
        if in_list and data[offset] < "A":
            self.numbers += 1
        if end - offset > _LONGEST_NUMBER:
            self.text += end - offset
        if self._open[-1].at_media_id and data[offset:end] != "null":
            self._add_media_id(None)
        self._offset = end
        self._end_value()

    # ---- strings ----

    def _begin_string(self) -> None:
        self._is_name = self._expects in (_NAME, _NAME_OR_END)
        if not self._is_name:
            self._begin_entry()
            if not self._open:
                raise BadCall("the body must be a JSON object")
            if self._open[-1].at_media_id:
                self._string_start = self._position()
        self._in_string = True
        self._length = 0
        self._letters = 0
        self._string_digits = 0
        self._is_base64 = self._is_data_url = True

    def _parse_string(self) -> None:
        """Read up to the end of the string, or of the chunk."""
        try:
            scanned: tuple[str, int] = scanstring(self._chunk, self._offset)
        except JSONDecodeError as error:
            self._offset = max(self._offset, error.pos)
            raise self._syntax_error() from None
        text, end = scanned
        if not self._length:
            self._prefix = text[: MAX_TEXT + 1]
        elif len(self._prefix) <= MAX_TEXT:
            self._prefix += text[: MAX_TEXT + 1]
        try:
            self._length += len(text) if text.isascii() else len(text.encode())
        except UnicodeEncodeError:
            raise BadCall("the body has an unpaired UTF-16 surrogate") from None
        if not self._is_name and (self._counts_letters or self._open[-1].child.is_data):
            self._classify(text.encode())
        if end > self._size:
            self._offset = self._size
        else:
            self._offset = end
            self._end_string()

    def _classify(self, text: bytes) -> None:
        if self._counts_letters:
            others = text.translate(None, _PROSE)
            self._letters += len(text) - len(others)
            if others:
                self._string_digits += len(others) - len(others.translate(None, b"0123456789"))
        if self._is_data_url:
            non_base64 = text.translate(None, _BASE64)
            if non_base64:
                self._is_base64 = False
                self._is_data_url = not non_base64.translate(None, _DATA_URL_CHARS)

    def _end_string(self) -> None:
        """Handle the end of a string, whose closing quote is just before the current position."""
        self._in_string = False
        text, inner = self._prefix, self._open[-1]
        self._prefix = ""
        self.text += self._length
        if self._is_name:
            names = inner.names
            assert names is not None
            if self._length > MAX_TEXT:
                raise BadCall(f"the body has a field name longer than {MAX_TEXT:,} bytes")
            if text in names:
                detail = f"the field `{text[:64]}` appears twice in one object"
                raise BadCall(detail, _pointer(text, len(self._open)))
            names.add(text)
            self._names += 1
            if not text.isascii():
                inner.name_memory += _WIDEST_CHARACTER * len(text)
                self._name_memory += _WIDEST_CHARACTER * len(text)
            if self._names > MAX_NAMES:
                raise BadCall(f"the body has more than {MAX_NAMES:,} fields")
            self._enter_field(inner, text)
            if len(self._open) == 1:
                self._field = text
            self._expects = _AFTER_NAME
            return
        if not self._is_data_url:
            self.prose += self._letters
        if inner.child.is_data and self._is_file_data(text):
            inner.add_data(self._length)
        else:
            self.digits += self._string_digits
        if inner.child is BARE_FILE:
            self.files += 1
        if inner.at_media_id:
            self._add_media_id(text.encode())
        if inner.name == "type":
            inner.kind = text[:_MAX_WORD]
            inner.is_file = inner.is_file or inner.kind in _FILES
        self._end_value()

    def _add_media_id(self, text: bytes | None) -> None:
        """Record the string that has just ended. `text` is None for a value of another type."""
        if text is None or len(text) > MAX_TEXT:
            self.media_id_error = (
                f"the `uuid` of a content part must be a string of at most {MAX_TEXT:,} bytes"
            )
        elif len(self.media_ids) == MAX_MEDIA_IDS:
            self.media_id_error = f"at most {MAX_MEDIA_IDS:,} content parts may have a `uuid`"
        else:
            end = self._position()
            self.media_ids.append(MediaId(self._field, self._string_start, end, text))
            self._media_id_memory += _MEDIA_ID_BYTES + len(text)

    def _enter_field(self, inner: _Container, name: str) -> None:
        """Begin a field.

        Raises:
            BadCall: A host might mistake the name for one of the fields that the gateway reads.
        """
        layout = inner.layout
        child = layout.fields.get(name)
        if child is None and layout.spellings:
            known = layout.spellings.get(self._fold(name))
            if known is not None and layout.fields[known] is ROUTING:
                child = ROUTING
            elif known is not None:
                detail = f'the field "{known}" must be spelled exactly like this'
                raise BadCall(detail, _pointer(known, len(self._open)))
        if child is ROUTING:
            raise routing_error(name, len(self._open))
        if child is TOP_LEVEL_ONLY:
            detail = f"`{name}` must be a top-level field, not in `{self._field}`"
            raise BadCall(detail, _pointer(self._field, 1))
        inner.name = name
        inner.child = child or PLAIN
        is_part = len(self._open) > 1 and self._open[-2].lists_parts
        inner.at_media_id = is_part and self._fold(name) == "uuid"
        if child is not None and name in _FILES and layout.carriers is not None:
            inner.is_file = True  # vLLM accepts such a part without a type

    def _fold(self, name: str) -> str:
        folded = self._folded.get(name)
        if folded is None:
            folded = fold(name)
            if len(self._folded) < _MAX_FOLDED and len(name) <= _MAX_WORD and name.isascii():
                self._folded[name] = folded
        return folded

    def _is_file_data(self, start: str) -> bool:
        """Return whether the string that has just ended encodes a file other than plain text."""
        scheme = start[:10].lower()
        if scheme.startswith("data:"):
            return self._is_data_url and scheme != "data:text/"
        return self._is_base64 and self._length >= _MIN_BASE64_LENGTH

    def _syntax_error(self) -> BadCall:
        return BadCall(f"the body is not valid JSON at byte {self._position()}")


def routing_error(name: str, depth: int = 1) -> BadCall:
    """Return the error for a field that would override the gateway's routing."""
    detail = f"remove `{name[:64]}`, which could select another model, server or account"
    return BadCall(detail, _pointer(name, depth))


def _pointer(name: str, depth: int) -> str:
    """Return the JSON pointer of a top-level field, or an empty string for a nested field."""
    if depth > 1:
        return ""
    return "/" + name.replace("~", "~0").replace("/", "~1")


def _without_open_escape(text: str) -> int:
    """Return the length of a chunk without an escape sequence that continues in the next."""
    start = text.find("\\", max(0, len(text) - _LONGEST_OPEN_ESCAPE))
    while start >= 0:
        before = text[:start]
        is_escaped = (start - len(before.rstrip("\\"))) % 2
        if not is_escaped and _OPEN_ESCAPE.match(text, start) is not None:
            return start
        start = text.find("\\", start + 1)
    return len(text)
