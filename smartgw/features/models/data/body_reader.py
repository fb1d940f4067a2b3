"""Parses a call's JSON body incrementally and estimates its prompt size.

Only field names and mentions are retained, so CPU and memory use do not depend on how the body is
split into chunks. A parser for whole documents gives no offsets, cannot pause, and builds a tree
that can take 30 times the body's size. This one creates almost no objects for a message: it
measures strings in place, reuses its containers, and looks up what each field name means.
"""

import codecs
import re
from typing import Final, NamedTuple

from smartgw.features.models.data.field_reader import (
    BACKSLASH,
    CLOSE_LIST,
    CLOSE_OBJECT,
    COLON,
    COMMA,
    OPEN_LIST,
    OPEN_OBJECT,
    QUOTE,
    WHITESPACE,
)
from smartgw.features.models.data.json_strings import LONGEST_ESCAPE, measure, unescape
from smartgw.features.models.data.layouts import (
    BARE_FILE,
    COMPARED_ID,
    FILE_TYPES,
    ITEM,
    ITEM_ID,
    MEDIA_ID,
    MODEL_NAME,
    PLAIN,
    ROUTING,
    STORED_ID,
    STORED_ITEM_ID,
    BodyField,
    BodyLayout,
)
from smartgw.features.models.data.provider_fields import CLIENT_TOOLS, tool_name
from smartgw.features.models.data.response_ids import SIGNED_ITEM_MARK
from smartgw.routing.access_config import LlmConfig

MAX_DEPTH: Final = 512
MAX_NAMES: Final = 100_000
"""Maximum total number of fields in all currently open objects."""
_NAME_BYTES: Final = 256
"""Upper bound on the memory overhead of one stored field name."""
MAX_TEXT: Final = 4_096
"""Maximum length of a field name or a mention in bytes."""
MAX_MEDIA_IDS: Final = 1_000
"""Maximum number of media IDs that the gateway replaces in one call."""
MAX_MENTIONS: Final = 10_000
"""Maximum number of other mentions in one call. A long conversation has one for each item."""
_MENTION_BYTES: Final = 512
"""Upper bound on the memory overhead of one stored mention and its replacement."""
_MAX_TOOL_TYPES: Final = 256
"""Maximum number of different provider tools in one call."""
MAX_SCALAR: Final = 1_000
"""Maximum number of digits in a number."""
TEMPLATE_TOKENS: Final = 64
FILE_TOKENS: Final = 1_600
"""Estimated tokens for one image, audio clip, video or document."""
_MIN_BASE64_LENGTH: Final = 256
"""Minimum length at which a bare base64 string is treated as file data."""
_LONGEST_NUMBER: Final = 24
"""Maximum length of a 64-bit number. Longer numbers are counted as text."""

_SPACE: Final = 0x20
_LAST_DIGIT: Final = 0x39
_WORD: Final = re.compile(rb"[-+.0-9A-Za-z]++")
_NUMBER = rb"-?+(?:0|[1-9][0-9]*+)(?>\.[0-9]++)?+(?>[eE][-+]?+[0-9]++)?+"
_SCALAR: Final = re.compile(_NUMBER + rb"|true|false|null")
_NUMBERS: Final = re.compile(rb"(?>(?:0|[1-9][0-9]{0,18}+)[ \t\n\r]*+,[ \t\n\r]*+)++")
_SURROGATE: Final = re.compile(rb"\\u[dD][89a-fA-F][0-9a-fA-F]{2}")
_UNPAIRED_SURROGATE: Final = "the body has an unpaired UTF-16 surrogate"
_MAX_WORD: Final = 64
"""Longer than any `type` that the gateway looks for."""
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
_REST_OF_NAME: Final = 7
_REST_OF_STRING: Final = 8


class BadCall(ValueError):
    """The request body is invalid. `pointer` is the JSON pointer of the offending field."""

    def __init__(self, detail: str, pointer: str = "") -> None:
        super().__init__(detail)
        self.pointer = pointer


class Mention(NamedTuple):
    """A value that names something outside of the call.

    Attributes:
        kind: what it names, such as `layouts.MODEL_NAME`.
        field: the top-level field that contains the value.
        start, end: the offsets of the string in the body, including its quotes.
        text: the unescaped string.
    """

    kind: int
    field: str
    start: int
    end: int
    text: bytes


_NO_FIELD: Final = BodyField("", PLAIN)


class _Container:
    """An object or array that is still being parsed. The next one at the same depth reuses it.

    Attributes:
        names: the object's field names so far.
        layout: the expected layout at this position.
        field: the current field, or `_NO_FIELD` in an array.
        child: the layout of the current value.
        kind: the value of the object's `type` field.
        is_file: whether the object is or refers to a file.
        has_id, has_content: whether an input item has a non-null value for these fields.
        has_reasoning, has_image: whether it has a non-empty value in a field that carries these.
        signed_id: an input item's `id`, if a gateway has issued it.
        data: bytes of file data by field, or None if there is no file data.
        name_memory: the bytes that the characters of `names` take, beyond their size in the body.
        lists_parts: whether this is an array of content parts.
        is_part: whether this is an item of such an array.
        at_media_id: whether the current field is the `uuid` of a content part.
    """

    __slots__ = (
        "at_media_id",
        "child",
        "data",
        "field",
        "has_content",
        "has_id",
        "has_image",
        "has_reasoning",
        "is_file",
        "is_object",
        "is_part",
        "kind",
        "layout",
        "lists_parts",
        "name_memory",
        "names",
        "signed_id",
    )

    def __init__(self) -> None:
        self.names: set[str] = set()
        self.reset(PLAIN, is_object=False, is_part=False)

    def reset(self, layout: BodyLayout, *, is_object: bool, is_part: bool) -> None:
        self.layout = layout
        self.is_object = is_object
        self.is_part = is_part
        self.field = _NO_FIELD
        self.name_memory = 0
        self.child = layout.item or PLAIN
        self.kind = ""
        self.is_file = False
        self.has_id = False
        self.has_content = False
        self.has_reasoning = False
        self.has_image = False
        self.signed_id: Mention | None = None
        self.data: dict[str, int] | None = None
        self.lists_parts = False
        self.at_media_id = False

    def is_reference(self) -> bool:
        """Return whether a host would have to look up this input item by its id."""
        if self.kind == "item_reference":
            return True
        if not self.has_id:
            return False
        if self.kind in ("reasoning", "compaction"):
            return not self.has_reasoning
        if self.kind == "image_generation_call":
            return not self.has_image
        return self.kind in ("", "message") and not self.has_content

    def fill_field(self) -> None:
        """Record that an input item's current field is not empty."""
        if self.field.name in ("content", "encrypted_content"):
            self.has_reasoning = True
        elif self.field.name == "result":
            self.has_image = True

    def add_data(self, size: int) -> None:
        """Record file data in the value that is being read."""
        if self.data is None:
            self.data = {}
        self.data[self.field.name] = self.data.get(self.field.name, 0) + size

    def file_bytes(self) -> int:
        """Return the size of the data that a host treats as files. `type` must be final."""
        if self.data is None:
            return 0
        carriers = self.layout.carriers
        if carriers is None or not self.is_object:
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
        has_unsigned_reference: whether an input item refers to a stored item by the host's own ID.
        mentions: the models and the IDs of stored state, except the top-level `model`.
        tools: the tools that the provider runs, each with the top-level field that defines it.
        entries: the number of strings, arrays and objects in each top-level array.
        media_ids: the media IDs, in order.
        media_id_error: why `media_ids` is incomplete, or empty.
    """

    __slots__ = (
        "_chunk_start",
        "_containers",
        "_counts_letters",
        "_depth",
        "_entries",
        "_expects",
        "_field",
        "_inner",
        "_is_base64",
        "_is_data_url",
        "_length",
        "_letters",
        "_mention_memory",
        "_name_memory",
        "_names",
        "_objects",
        "_prefix",
        "_rest",
        "_start",
        "_string_digits",
        "_string_start",
        "digits",
        "end",
        "entries",
        "files",
        "has_unsigned_reference",
        "media_id_error",
        "media_ids",
        "mentions",
        "numbers",
        "prose",
        "spans",
        "text",
        "tools",
        "values",
    )

    def __init__(self, layout: BodyLayout = PLAIN, *, counts_letters: bool = True) -> None:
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
        self.has_unsigned_reference = False
        self.media_ids: list[Mention] = []
        self.media_id_error = ""
        self.mentions: list[Mention] = []
        self.tools: dict[str, str] = {}
        self._mention_memory = 0
        self._rest = b""  # the start of a character, an escape or a scalar that the next chunk ends
        self._chunk_start = 0  # the offset of the current chunk in the body
        self._expects = _VALUE
        self._inner = _Container()  # the innermost open container
        self._inner.child = layout
        self._containers = [self._inner]  # by depth. The first one stands for the body itself.
        self._depth = 0
        self._objects = 0  # the number of open objects
        self._names = 0
        self._name_memory = 0
        self._field = ""  # the current top-level field name
        self._start = 0  # offset of that field's value
        self._entries = 0  # the entries of that value
        # The remaining attributes describe the current string.
        self._string_start = 0
        self._prefix = b""
        self._letters = 0
        self._string_digits = 0
        self._length = 0
        self._is_base64 = True
        self._is_data_url = True

    @property
    def memory(self) -> int:
        """The current memory overhead of stored field names and mentions, in bytes."""
        names = _NAME_BYTES * max(self._names, len(self.spans)) + self._name_memory
        return names + self._mention_memory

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
        size = len(data) if data.isascii() else _size_of_complete_characters(data)
        chunk = data[:size]
        offset = 0
        while offset < size:
            end = self._parse_token(chunk, offset)
            if end == offset:
                break  # an escape or a scalar continues in the next chunk
            offset = end
        self._rest = data[offset:]
        self._chunk_start += offset

    def finish(self) -> None:
        """Check that the body is complete. Raises BadCall."""
        if _SURROGATE.match(self._rest):
            raise BadCall(_UNPAIRED_SURROGATE)
        if self._expects != _DONE or self._rest:
            raise BadCall("the body is not a complete JSON object")

    # ---- tokens ----
    # Offsets are relative to the chunk. Each `_parse` method returns the offset that it reached.

    def _parse_token(self, chunk: bytes, offset: int) -> int:
        expects = self._expects
        if expects in (_REST_OF_NAME, _REST_OF_STRING):
            return self._parse_string(chunk, offset)
        octet = chunk[offset]
        if octet == QUOTE:
            self._begin_string(offset)
            return self._parse_string(chunk, offset + 1)
        if octet == COLON and expects == _AFTER_NAME:
            self._expects = _VALUE
        elif octet == COMMA and expects == _AFTER_VALUE:
            self._expects = _NAME if self._inner.is_object else _VALUE
        elif octet in (OPEN_OBJECT, OPEN_LIST):
            self._begin_entry(offset)
            self._begin_container(octet == OPEN_OBJECT)
        elif octet in (CLOSE_OBJECT, CLOSE_LIST):
            self._close(offset, octet == CLOSE_OBJECT)
            self._end_value(offset + 1)
        elif octet <= _SPACE:
            return self._parse_whitespace(chunk, offset)
        else:
            return self._parse_scalar(chunk, offset)
        # Most encoders write one space after a comma or a colon.
        has_space = offset + 1 < len(chunk) and chunk[offset + 1] == _SPACE
        return offset + 2 if has_space else offset + 1

    def _parse_whitespace(self, chunk: bytes, offset: int) -> int:
        whitespace = WHITESPACE.match(chunk, offset)
        if whitespace is None:
            raise self._syntax_error(offset)
        return whitespace.end()

    def _begin_entry(self, offset: int) -> None:
        """Begin a string, a list or an object. In a list of prompts, each is a separate prompt."""
        self._begin_value(offset)
        inner = self._inner
        if self._depth == 2 and not inner.is_object:
            self._entries += 1
        elif self._depth == 3 and inner.layout.is_item:
            if inner.field.name == "id":
                inner.has_id = True
            elif inner.field.name == "content":
                inner.has_content = True

    def _begin_value(self, offset: int) -> None:
        self.values += 1
        if self._expects != _VALUE and self._expects != _ITEM_OR_END:
            raise self._syntax_error(offset)
        if self._depth == 1:
            self._start = self._chunk_start + offset
            self._entries = 0

    def _end_value(self, end: int) -> None:
        self._expects = _AFTER_VALUE if self._depth else _DONE
        if self._depth == 1:
            self.spans[self._field] = self._start, self._chunk_start + end
            if self._entries:
                self.entries[self._field] = self._entries

    def _begin_container(self, is_object: bool) -> None:
        """Begin an object or a list."""
        outer = self._inner
        if self._depth == MAX_DEPTH:
            raise BadCall(f"the body is nested more than {MAX_DEPTH} levels deep")
        if not is_object and not self._depth:
            raise BadCall("the body must be a JSON object")
        if outer.at_media_id:
            self._add_media_id(None)
        if outer.child.mention:
            self._require_string()
        self._depth += 1
        if self._depth == len(self._containers):
            self._containers.append(_Container())
        inner = self._inner = self._containers[self._depth]
        inner.reset(outer.child, is_object=is_object, is_part=outer.lists_parts)
        if is_object:
            self._objects += 1
        elif self._objects == 2:
            # Messages and documents are in a top-level field, alone, in a list or in a batch of
            # lists. The layout is ignored, because a catalog's rules and `llm.paths` can send any
            # body to any operation. Deeper objects, such as a tool's arguments, are not messages.
            inner.lists_parts = outer.field.may_list_parts
        self._expects = _NAME_OR_END if is_object else _ITEM_OR_END

    def _close(self, offset: int, is_object: bool) -> None:
        """End the innermost object or list."""
        closed = self._inner
        empty = _NAME_OR_END if is_object else _ITEM_OR_END
        may_end = self._expects == _AFTER_VALUE or self._expects == empty
        if not may_end or closed.is_object != is_object:
            raise self._syntax_error(offset)
        self._depth -= 1
        self._inner = self._containers[self._depth]
        if self._inner.layout.is_item and self._expects != empty:
            self._inner.fill_field()
        if is_object:
            if closed.layout.is_tool:
                self._end_tool(closed)
            elif closed.layout.is_item:
                self._end_item(closed)
            self._objects -= 1
            self._names -= len(closed.names)
            closed.names.clear()
            if self._depth:  # Top-level names remain in `spans`.
                self._name_memory -= closed.name_memory
        if closed.is_file:
            self.files += 1
        size = closed.file_bytes()
        closed.field = _NO_FIELD  # its name no longer counts as memory
        if not self._depth:
            self.text -= size
            self.end = self._chunk_start + offset
        elif size:
            self._inner.add_data(size)

    def _end_tool(self, tool: _Container) -> None:
        if tool.kind:
            self._add_tool(tool.kind)
        elif "name" not in tool.names and "function" not in tool.names:
            for name in sorted(tool.names):  # as in Gemini's {"google_search": {}}
                self._add_tool(name[:_MAX_WORD])

    def _add_tool(self, kind: str) -> None:
        if kind in CLIENT_TOOLS:
            return
        name = tool_name(kind)
        if name not in CLIENT_TOOLS:
            self.tools[name] = self._field
            if len(self.tools) > _MAX_TOOL_TYPES:
                raise BadCall(f"the body has more than {_MAX_TOOL_TYPES} types of tools")

    def _end_item(self, item: _Container) -> None:
        found = item.signed_id
        if found is not None:
            kind = STORED_ITEM_ID if item.is_reference() else ITEM_ID
            self._add_mention(Mention(kind, found.field, found.start, found.end, found.text))
        elif item.is_reference():
            self.has_unsigned_reference = True

    def _parse_scalar(self, chunk: bytes, offset: int) -> int:
        in_list = self._depth > 0 and not self._inner.is_object
        may_skip = in_list and not self._inner.child.mention
        if may_skip and (number_run := _NUMBERS.match(chunk, offset)) is not None:
            # Fast path, because a prompt may contain thousands of token IDs.
            if self._expects == _AFTER_VALUE:
                raise self._syntax_error(offset)
            self.numbers += chunk.count(b",", offset, number_run.end())
            self._expects = _VALUE
            return number_run.end()
        word = _WORD.match(chunk, offset)
        if word is None:
            raise self._syntax_error(offset)
        end = word.end()
        if end - offset > MAX_SCALAR:
            raise BadCall(f"the body has a number with more than {MAX_SCALAR:,} digits")
        if end == len(chunk):
            return offset
        if not self._depth or _SCALAR.fullmatch(chunk, offset, end) is None:
            raise self._syntax_error(offset)
        self._begin_value(offset)
        if in_list and chunk[offset] <= _LAST_DIGIT:
            self.numbers += 1
        if end - offset > _LONGEST_NUMBER:
            self.text += end - offset
        if self._inner.at_media_id and chunk[offset:end] != b"null":
            self._add_media_id(None)
        if self._inner.child.mention and chunk[offset:end] != b"null":
            self._mention_scalar(chunk[offset:end], self._chunk_start + offset)
        self._end_value(end)
        return end

    def _mention_scalar(self, text: bytes, start: int) -> None:
        """Record a number that selects an adapter, as in llama.cpp, and not one such as a count."""
        self._require_string()
        inner = self._inner
        is_id = inner.layout.mention == MODEL_NAME or inner.field.name.lower().endswith("id")
        if inner.child.mention == MODEL_NAME and is_id and text[0] <= _LAST_DIGIT:
            self._add_mention(Mention(MODEL_NAME, self._field, start, start + len(text), text))

    def _require_string(self) -> None:
        """Raise BadCall if the current value, which is no string, has to be a response's ID."""
        inner = self._inner
        if inner.child.mention in (STORED_ID, COMPARED_ID):
            raise BadCall(f"`{inner.field.name[:64]}` must be a string", pointer_to(self._field))

    # ---- strings ----

    def _begin_string(self, offset: int) -> None:
        self._length = 0
        if self._expects == _NAME or self._expects == _NAME_OR_END:
            self._expects = _REST_OF_NAME
            return
        self._begin_entry(offset)
        if not self._depth:
            raise BadCall("the body must be a JSON object")
        self._expects = _REST_OF_STRING
        self._string_start = self._chunk_start + offset
        self._letters = 0
        self._string_digits = 0
        self._is_base64 = self._is_data_url = True

    def _parse_string(self, chunk: bytes, offset: int) -> int:
        """Read up to the end of the string, or of the chunk."""
        end, size = measure(chunk, offset)
        is_name = self._expects == _REST_OF_NAME
        inner = self._inner
        is_classified = not is_name and (self._counts_letters or inner.child.is_data)
        is_retained = is_name or inner.field.is_type or inner.at_media_id
        if is_retained or is_classified or inner.child.mention:
            text = chunk[offset:end] if size == end - offset else unescape(chunk[offset:end])
            if not self._length:
                self._prefix = text
            elif self._length <= MAX_TEXT:
                self._prefix += text
            if is_classified:
                self._classify(text)
        self._length += size
        if end == len(chunk) or chunk[end] != QUOTE:
            self._check_unfinished_string(chunk, end)
            return end
        self.text += self._length
        if is_name:
            self._end_name()
        else:
            self._end_string(end + 1)
        return end + 1

    def _check_unfinished_string(self, chunk: bytes, end: int) -> None:
        """Raise BadCall unless the next chunk may complete what follows the valid content."""
        self._prefix = self._prefix[: MAX_TEXT + 1]
        if end == len(chunk):
            return
        is_short_escape = chunk[end] == BACKSLASH and len(chunk) - end < LONGEST_ESCAPE
        if is_short_escape and b'"' not in chunk[end:]:
            return
        if _SURROGATE.match(chunk, end):
            raise BadCall(_UNPAIRED_SURROGATE)
        raise self._syntax_error(end)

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

    def _end_string(self, end: int) -> None:
        inner = self._inner
        if not self._is_data_url:
            self.prose += self._letters
        if inner.child.is_data and self._is_file_data():
            inner.add_data(self._length)
        else:
            self.digits += self._string_digits
        if inner.child is BARE_FILE:
            self.files += 1
        elif inner.layout.is_item and self._length:
            inner.fill_field()
        if inner.at_media_id:
            self._add_media_id(self._prefix, end)
        elif inner.child.mention and self._length:
            self._mention_string(end)
        if inner.field.is_type:
            inner.kind = self._prefix[:_MAX_WORD].decode("latin-1")
            inner.is_file = inner.is_file or inner.kind in FILE_TYPES
        self._end_value(end)

    def _mention_string(self, end: int) -> None:
        inner = self._inner
        kind = inner.child.mention
        if kind == ITEM_ID and SIGNED_ITEM_MARK not in self._prefix:
            return
        text = self._prefix[: MAX_TEXT + 1]
        found = Mention(kind, self._field, self._string_start, self._chunk_start + end, text)
        if inner.child is ITEM:
            inner.signed_id = found  # the item's other fields decide whether it is a reference
        else:
            self._add_mention(found)

    def _add_mention(self, found: Mention) -> None:
        if len(self.mentions) == MAX_MENTIONS:
            raise BadCall(f"the body names more than {MAX_MENTIONS:,} stored items and models")
        self.mentions.append(found)
        self._mention_memory += _MENTION_BYTES + len(found.text)

    def _add_media_id(self, text: bytes | None, end: int = 0) -> None:
        """Record the string that ends at `end`. `text` is None for a value of another type."""
        if text is None or len(text) > MAX_TEXT:
            self.media_id_error = (
                f"the `uuid` of a content part must be a string of at most {MAX_TEXT:,} bytes"
            )
        elif len(self.media_ids) == MAX_MEDIA_IDS:
            self.media_id_error = f"at most {MAX_MEDIA_IDS:,} content parts may have a `uuid`"
        else:
            media_id = Mention(
                MEDIA_ID, self._field, self._string_start, self._chunk_start + end, text
            )
            self.media_ids.append(media_id)
            self._mention_memory += _MENTION_BYTES + len(text)

    def _end_name(self) -> None:
        """Begin a field. Raises BadCall if it is repeated or not allowed."""
        if self._length > MAX_TEXT:
            raise BadCall(f"the body has a field name longer than {MAX_TEXT:,} bytes")
        inner = self._inner
        field = inner.layout.field(self._prefix)
        earlier_names = len(inner.names)
        inner.names.add(field.name)
        if len(inner.names) == earlier_names:
            detail = f"the field `{field.name[:64]}` appears twice in one object"
            raise BadCall(detail, pointer_to(field.name, self._depth))
        self._names += 1
        if self._names > MAX_NAMES:
            raise BadCall(f"the body has more than {MAX_NAMES:,} fields")
        if field.is_refused:
            raise self._field_error(field)
        inner.name_memory += field.memory
        self._name_memory += field.memory
        inner.field = field
        inner.child = field.layout
        inner.at_media_id = inner.is_part and field.is_uuid
        inner.is_file = inner.is_file or field.is_file
        if self._depth == 1:
            self._field = field.name
        self._expects = _AFTER_NAME

    def _is_file_data(self) -> bool:
        """Return whether the string that has just ended encodes a file other than plain text."""
        scheme = self._prefix[:10].lower()
        if scheme.startswith(b"data:"):
            return self._is_data_url and scheme != b"data:text/"
        return self._is_base64 and self._length >= _MIN_BASE64_LENGTH

    def _field_error(self, field: BodyField) -> BadCall:
        if field.layout is ROUTING:
            return routing_error(field.name, self._depth)
        if field.name != field.known_name:
            detail = f'the field "{field.known_name}" must be spelled exactly like this'
            return BadCall(detail, pointer_to(field.known_name, self._depth))
        detail = f"`{field.name}` must be a top-level field, not in `{self._field}`"
        return BadCall(detail, pointer_to(self._field))

    def _syntax_error(self, offset: int) -> BadCall:
        return BadCall(f"the body is not valid JSON at byte {self._chunk_start + offset}")


def routing_error(name: str, depth: int = 1) -> BadCall:
    """Return the error for a field that would override the gateway's routing."""
    detail = f"remove `{name[:64]}`, which could select another model, server or account"
    return BadCall(detail, pointer_to(name, depth))


def pointer_to(name: str, depth: int = 1) -> str:
    """Return the JSON pointer of a top-level field, or an empty string for a nested field."""
    if depth > 1:
        return ""
    return "/" + name.replace("~", "~0").replace("/", "~1")


def _size_of_complete_characters(data: bytes) -> int:
    """Return a chunk's size without a character that the next one completes. Raises BadCall."""
    try:
        return codecs.utf_8_decode(data, "strict", False)[1]
    except UnicodeDecodeError:
        raise BadCall("the body is not valid UTF-8") from None
