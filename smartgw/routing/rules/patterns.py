"""Reads the patterns of paths in rules (contract 15.4, 15.8)."""

import re
from typing import Final
from urllib.parse import quote_from_bytes, unquote_to_bytes

from smartgw.routing.rules.form import RulesForm
from smartgw.routing.rules.paths import VARIABLE, PathPattern, has_dots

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
