"""Reads the fields and path patterns in rules, and collects all errors (contract 15.4, 15.8)."""

import json
import re
from collections.abc import Iterator, Mapping
from typing import Final
from urllib.parse import quote_from_bytes, unquote_to_bytes

from smartgw.routing.rules.document import RulesFault
from smartgw.routing.rules.paths import VARIABLE, PathPattern, has_dots

_MOST_SHOWN: Final = 60


class RulesForm:
    """Reads the members of one object.

    A wrong member becomes a fault, and the caller gets a harmless value for it. Call `end` last: it
    refuses the members that were not read.
    """

    def __init__(self, value: object, pointer: str, faults: list[RulesFault]) -> None:
        """`pointer` is the JSON pointer of the object. Faults are added to `faults`."""
        self.pointer = pointer
        self.faults = faults
        self._known: list[str] = []
        self._members: Mapping[str, object] = {}
        if isinstance(value, Mapping):
            self._members = value
        else:
            self.refuse("", f"{shown(value)} is not an object; write {{...}}")

    def __iter__(self) -> Iterator[str]:
        return iter(self._members)

    def refuse(self, name: str, message: str) -> None:
        """Add a fault of a member, or of the object itself if `name` is empty."""
        self.fault(self.pointer_of(name) if name else self.pointer, message)

    def fault(self, pointer: str, message: str) -> None:
        """Add a fault of any place."""
        self.faults.append(RulesFault(pointer, message))

    def pointer_of(self, name: str) -> str:
        """Return the JSON pointer of a member (RFC 6901)."""
        return f"{self.pointer}/{name.replace('~', '~0').replace('/', '~1')}"

    def end(self) -> None:
        """Refuse the members that were not read."""
        known = dict.fromkeys(self._known)
        for name in self._members:
            if name not in known:
                self.refuse(name, f"is unknown; the members are {', '.join(known) or 'none'}")

    def value(self, name: str) -> object:
        """Return a member as it is, or None if it is missing."""
        self._known.append(name)
        return self._members.get(name)

    def number(self, name: str, least: int, most: int, default: int | None = None) -> int:
        """Return a whole number. Without a default it must be there."""
        value = self.value(name)
        if name not in self._members and default is not None:
            return default
        if isinstance(value, int) and not isinstance(value, bool) and least <= value <= most:
            return value
        self._misfit(name, f"a number from {least} to {most}")
        return least

    def flag(self, name: str, default: bool = False) -> bool:
        """Return true or false."""
        value = self.value(name)
        if name not in self._members or isinstance(value, bool):
            return default if value is None else value is True
        self._misfit(name, "true or false")
        return default

    def text(self, name: str, most: int, default: str | None = None) -> str:
        """Return a text of at most so many bytes. Without a default it must be there."""
        value = self.value(name)
        if name not in self._members and default is not None:
            return default
        if isinstance(value, str) and is_text(value, most):
            return value
        self._misfit(name, f"a text of at most {most} bytes")
        return ""

    def entries(self, name: str, most: int, least: int = 1) -> list[tuple[str, object]]:
        """Return the entries of a list, each with its pointer. A missing list is empty."""
        value = self.value(name)
        if name not in self._members:
            return []
        if not isinstance(value, list):
            self.refuse(name, f"is not a list; write [{shown(value)}]")
            return []
        if not least <= len(value) <= most:
            self.refuse(name, f"has {len(value):,} entries; write {least:,} to {most:,}")
            return []
        return [(f"{self.pointer_of(name)}/{number}", entry) for number, entry in enumerate(value)]

    def texts(self, name: str, most: int) -> list[tuple[str, str]]:
        """Return the texts of a list, each with its pointer. A missing list is empty."""
        found = []
        for pointer, text in self.entries(name, most):
            if isinstance(text, str) and is_text(text, 8_192):
                found.append((pointer, text))
            else:
                self.fault(pointer, f"{shown(text)} is not a text")
        return found

    def form(self, name: str) -> "RulesForm":
        """Return the reader of an object in this one. A missing object is empty."""
        value = self.value(name) if name in self._members else {}
        self._known.append(name)
        return RulesForm(value, self.pointer_of(name), self.faults)

    def _misfit(self, name: str, wanted: str) -> None:
        if name in self._members:
            self.refuse(name, f"{shown(self._members[name])} does not fit; write {wanted}")
        else:
            self.refuse(name, f"is missing; write {wanted}")


def shown(value: object) -> str:
    """Return a value as it stands in errors: as JSON, cut if it is long."""
    text = json.dumps(value, ensure_ascii=False, default=str)
    return text if len(text) <= _MOST_SHOWN else f"{text[: _MOST_SHOWN - 3]}..."


def is_text(text: str, most: int) -> bool:
    """Return whether a text has at most so many bytes. Half a surrogate pair is no text."""
    try:
        return len(text.encode()) <= most
    except UnicodeEncodeError:
        return False


TAKEN: Final = frozenset(("path", "rest", "query", "host"))
"""Names that plugins have for parts of each request."""

_PLAIN = "!&'+,;=:@~"
"""Characters of a segment that need no escape in a pattern."""
_VARIABLE = re.compile(r"\{([^{}]*)\}")
_VARIABLE_NAME = re.compile(r"[A-Za-z0-9_-]{1,63}\Z")
_BAD_PERCENT = re.compile(r"%(?![0-9A-Fa-f]{2})")
_NOT_PLAIN = re.compile(r"[?#*(\[^$|\\\x00-\x1f\x7f]")


def read_pattern(form: RulesForm, member: str, text: str) -> PathPattern:
    """Return the pattern of `path` or `prefix`. Faults are left in the form."""
    segments: list[bytes] = []
    names: list[str] = []
    fault = _fault_of(text)
    parts = text[1:].split("/")
    whole = member == "path"
    if not parts[-1] and not whole:
        parts.pop()
    for number, part in enumerate(parts):
        literals = _VARIABLE.split(part)
        variables = literals[1::2]
        del literals[1::2]
        if not part and not (whole and number == len(parts) - 1):
            fault = fault or "has an empty segment; write one slash"
        if len(variables) > 1:
            fault = fault or "has two variables in one segment; write a slash between them"
        if any(brace in literal for literal in literals for brace in "{}"):
            fault = fault or "has a single brace; write {name}, or %7B if a brace is meant"
        for name in variables:
            fault = fault or _fault_of_name(name, names)
        names += variables
        segments.append(VARIABLE.join(map(unquote_to_bytes, literals)))
    if has_dots(tuple(segments)):
        fault = fault or "has a dot segment; write the path as it is without"
    if fault:
        form.refuse(member, fault)
        return PathPattern()
    return PathPattern(tuple(segments), tuple(names), whole)


def _fault_of(text: str) -> str:
    """Return what is wrong with the characters of a pattern, and what to write instead."""
    if not text.startswith("/"):
        return "must begin with a slash; write /api"
    if _BAD_PERCENT.search(text):
        return "has a percent sign without two digits; write %25 if it is meant"
    if "%00" in text:
        return "has %00, which no path needs; leave it out"
    found = _NOT_PLAIN.search(text)
    if found is None:
        return ""
    wrong, meant = found[0], f"%{ord(found[0]):02X} if it is meant"
    if wrong == "?":
        return "has a query; write it in the member query"
    if wrong == "*":
        return f"has a star; write a prefix, or {{name}} for a part of a segment, or {meant}"
    if wrong in "([^$|":
        wanted = "write {name} for any characters of a segment, such as /v{n}/x"
        return f"has {wrong}, and there are no regular expressions; {wanted}, or {meant}"
    return f"has {wrong!r}; write {meant}"


def _fault_of_name(name: str, others: list[str]) -> str:
    if not _VARIABLE_NAME.match(name):
        return f"{{{name}}} is not a variable; write a name, such as {{id}}"
    if name in TAKEN:
        return f"{{{name}}} is a part of each request; write another name"
    return f"has {{{name}}} twice; write another name" if name in others else ""


def pattern_text(pattern: PathPattern) -> str:
    """Return a pattern as it can be written, with a star at the end of a prefix."""
    names = iter(pattern.names)
    parts = []
    for segment in pattern.segments:
        before, variable, after = segment.partition(VARIABLE)
        name = f"{{{next(names)}}}" if variable else ""
        parts.append(quote_from_bytes(before, _PLAIN) + name + quote_from_bytes(after, _PLAIN))
    text = "/" + "/".join(parts)
    return text if pattern.whole else f"{text.removesuffix('/')}/*"
