"""Reads the fields and path patterns in rules, and collects all errors."""

import json
import re
from collections.abc import Container, Iterator, Mapping
from typing import Final
from urllib.parse import quote_from_bytes, unquote_to_bytes

from smartgw.routing.rules.document import RulesRefused, RulesViolation
from smartgw.routing.rules.paths import VARIABLE, PathPattern, has_dots

_MAX_DISPLAY_LENGTH: Final = 60
_MAX_ERRORS: Final = 200
_MAX_ERROR_LENGTH: Final = 1_000
"""Limits a message, and each name in a pointer, because many errors can repeat one long text."""


class FieldReader:
    """Reads and validates the fields of one JSON object.

    An invalid field is recorded as an error, and the caller gets a harmless placeholder value. Call
    `end` last to reject any fields that were not read.
    """

    def __init__(self, value: object, pointer: str, errors: list[RulesViolation]) -> None:
        """`pointer` is the object's JSON pointer. Errors are appended to `errors`."""
        self.pointer = pointer
        self.errors = errors
        self._known: list[str] = []
        self._fields: Mapping[str, object] = {}
        if isinstance(value, Mapping):
            self._fields = value
        else:
            self.refuse("", f"{format_value(value)} is not an object; use {{...}}")

    def __iter__(self) -> Iterator[str]:
        return iter(self._fields)

    def refuse(self, name: str, message: str) -> None:
        """Record an error for a field, or for the object itself if `name` is empty."""
        self.add_error(self.pointer_of(name) if name else self.pointer, message)

    def add_error(self, pointer: str, message: str) -> None:
        """Record an error at any JSON pointer. Raises RulesRefused once there are too many."""
        if len(self.errors) >= _MAX_ERRORS:
            raise RulesRefused(*self.errors)
        self.errors.append(RulesViolation(pointer, message[:_MAX_ERROR_LENGTH]))

    def pointer_of(self, name: str) -> str:
        """Return the JSON pointer of a field (RFC 6901)."""
        name = name[:_MAX_ERROR_LENGTH]
        return f"{self.pointer}/{name.replace('~', '~0').replace('/', '~1')}"

    def end(self) -> None:
        """Reject the fields that were not read."""
        known = dict.fromkeys(self._known)
        for name in self._fields:
            if name not in known:
                self.refuse(name, f"is unknown; the valid fields are {', '.join(known) or 'none'}")

    def value(self, name: str) -> object:
        """Return a field's raw value, or None if it is missing."""
        self._known.append(name)
        return self._fields.get(name)

    def number(self, name: str, minimum: int, maximum: int, default: int | None = None) -> int:
        """Return an integer field, which is required unless a default is given."""
        value = self.value(name)
        if name not in self._fields and default is not None:
            return default
        if isinstance(value, int) and not isinstance(value, bool) and minimum <= value <= maximum:
            return value
        self._reject_value(name, f"a number from {minimum} to {maximum}")
        return minimum

    def flag(self, name: str, default: bool = False) -> bool:
        """Return a boolean field."""
        value = self.value(name)
        if name not in self._fields or isinstance(value, bool):
            return default if value is None else value is True
        self._reject_value(name, "true or false")
        return default

    def text(self, name: str, maximum: int, default: str | None = None) -> str:
        """Return a size-limited string field, which is required unless a default is given."""
        value = self.value(name)
        if name not in self._fields and default is not None:
            return default
        if isinstance(value, str) and is_text(value, maximum):
            return value
        self._reject_value(name, f"a string of at most {maximum} bytes")
        return ""

    def entries(self, name: str, maximum: int, minimum: int = 1) -> list[tuple[str, object]]:
        """Return the entries of a list, each with its pointer. A missing list is empty."""
        value = self.value(name)
        if name not in self._fields:
            return []
        if not isinstance(value, list):
            self.refuse(name, f"is not a list; use [{format_value(value)}]")
            return []
        if not minimum <= len(value) <= maximum:
            self.refuse(name, f"has {len(value):,} entries; expected {minimum:,} to {maximum:,}")
            return []
        return [(f"{self.pointer_of(name)}/{number}", entry) for number, entry in enumerate(value)]

    def texts(self, name: str, maximum: int) -> list[tuple[str, str]]:
        """Return the strings of a list, each with its pointer. A missing list is empty."""
        found = []
        for pointer, text in self.entries(name, maximum):
            if isinstance(text, str) and is_text(text, 8_192):
                found.append((pointer, text))
            else:
                self.add_error(pointer, f"{format_value(text)} is not a string")
        return found

    def form(self, name: str) -> FieldReader:
        """Return a reader for a nested object. A missing object is empty."""
        self._known.append(name)
        return FieldReader(self._fields.get(name, {}), self.pointer_of(name), self.errors)

    def _reject_value(self, name: str, expected: str) -> None:
        if name in self._fields:
            self.refuse(name, f"{format_value(self._fields[name])} is invalid; expected {expected}")
        else:
            self.refuse(name, f"is missing; expected {expected}")


def format_value(value: object) -> str:
    """Format a value as JSON for an error message, truncating it if it is long."""
    text = json.dumps(value, ensure_ascii=False, default=str)
    return text if len(text) <= _MAX_DISPLAY_LENGTH else f"{text[: _MAX_DISPLAY_LENGTH - 3]}..."


def is_text(text: str, maximum: int) -> bool:
    """Return whether a string is valid Unicode and within the byte limit."""
    try:
        return len(text.encode()) <= maximum
    except UnicodeEncodeError:
        return False


RESERVED_VARIABLES: Final = frozenset(("path", "rest", "query", "host"))
"""Variable names that plugins reserve for parts of the request."""

_PLAIN = "!&'+,;=:@~"
"""Characters of a segment that need no escape in a pattern."""
_VARIABLE = re.compile(r"\{([^{}]*)\}")
_VARIABLE_NAME = re.compile(r"[A-Za-z0-9_-]{1,63}\Z")
_BAD_PERCENT = re.compile(r"%(?![0-9A-Fa-f]{2})")
_NOT_PLAIN = re.compile(r"[?#*(\[^$|\\\x00-\x1f\x7f]")


def read_pattern(form: FieldReader, field_name: str, text: str) -> PathPattern:
    """Parse a `path` or `prefix` pattern, recording errors in `form`."""
    segments: list[bytes] = []
    names: dict[str, None] = {}
    error = _pattern_error(text)
    parts = text[1:].split("/")
    exact = field_name == "path"
    if not parts[-1] and not exact:
        parts.pop()
    for number, part in enumerate(parts):
        literals = _VARIABLE.split(part)
        variables = literals[1::2]
        del literals[1::2]
        if not part and not (exact and number == len(parts) - 1):
            error = error or "has an empty segment; use a single slash"
        if len(variables) > 1:
            error = error or "has two variables in one segment; separate them with a slash"
        if any(brace in literal for literal in literals for brace in "{}"):
            error = (
                error
                or "has an unmatched brace; use {name} for a variable or %7B for a literal brace"
            )
        for name in variables:
            error = error or _variable_error(name, names)
        names |= dict.fromkeys(variables)
        segments.append(VARIABLE.join(map(unquote_to_bytes, literals)))
    if has_dots(tuple(segments)):
        error = error or "has a dot segment; use the normalized path"
    if error:
        form.refuse(field_name, error)
        return PathPattern()
    return PathPattern(tuple(segments), tuple(names), exact)


def _pattern_error(text: str) -> str:
    """Return an error message if a pattern has invalid characters, or an empty string."""
    if not text.startswith("/"):
        return "must begin with a slash, as in /api"
    if _BAD_PERCENT.search(text):
        return "has a percent sign without two hex digits; use %25 for a literal percent sign"
    if "%00" in text:
        return "contains %00, which is not allowed in a path; remove it"
    found = _NOT_PLAIN.search(text)
    if found is None:
        return ""
    character, escape_hint = found[0], f"%{ord(found[0]):02X} for the literal character"
    if character == "?":
        return "has a query string; use the query field instead"
    if character == "*":
        return f"has a wildcard (*); use a prefix, {{name}} for part of a segment, or {escape_hint}"
    if character in "([^$|":
        return f"has {character}; use the field regex for a regular expression, or {escape_hint}"
    return f"has {character!r}; use {escape_hint}"


def _variable_error(name: str, others: Container[str]) -> str:
    if not _VARIABLE_NAME.match(name):
        return f"{{{name}}} is not a valid variable; use a name such as {{id}}"
    if name in RESERVED_VARIABLES:
        return f"{{{name}}} is a reserved variable; choose another name"
    return f"has {{{name}}} twice; choose another name" if name in others else ""


def pattern_text(pattern: PathPattern) -> str:
    """Format a pattern for display, ending a prefix with `*`."""
    if pattern.regex is not None:
        return f"regex({pattern.regex.text})"
    names = iter(pattern.names)
    parts = []
    for segment in pattern.segments:
        before, variable, after = segment.partition(VARIABLE)
        name = f"{{{next(names)}}}" if variable else ""
        parts.append(quote_from_bytes(before, _PLAIN) + name + quote_from_bytes(after, _PLAIN))
    text = "/" + "/".join(parts)
    return text if pattern.exact else f"{text.removesuffix('/')}/*"
