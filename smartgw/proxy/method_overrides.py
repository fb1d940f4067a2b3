"""Finds the methods that a request asks an app to use instead of its own.

Rails, Laravel, Symfony, Spring and Express read a `_method` field from the query or the body. The
patterns here accept every spelling that one of them decodes, and never change the request.
"""

import re
from typing import Final

from smartgw.base.header_names import LINE_NAMES
from smartgw.routing.rules.paths import decoded
from smartgw.transport.headers import METHOD_OVERRIDES
from smartgw_hosts.http.heads import RequestHead

ANY_METHOD: Final = b"*"
"""Stands for an override whose value cannot be read."""
_MAX_FIELD_BYTES: Final = 1_024
"""How far the value may be from the start of the field's name."""
_MAX_METHODS: Final = 4
_METHOD: Final = re.compile(rb"[A-Z]{1,32}")
_FORM_TYPES: Final = (b"urlencoded", b"multipart/", b"json")


def _name(escape: str) -> str:
    """Return a pattern for `_method`. PHP replaces a dot or a bracket with an underscore."""

    def letter(choices: str) -> str:
        codes = "|".join(f"{ord(each):x}" for each in sorted({*choices, *choices.upper()}))
        return rf"(?:\\?[{re.escape(choices)}]|{escape}(?:{codes}))"

    return "".join(map(letter, ("_.[", *"method")))


class _Syntax:
    """How one media type writes the field.

    Attributes:
        value: follows `name`, and has the method as group.
        clues: in lowercase. Every match of `name` has one, and they are much faster to find.
    """

    def __init__(self, name: str, value: str, clues: tuple[bytes, ...]) -> None:
        self.clues = clues
        self.name = re.compile(name.encode(), re.IGNORECASE)
        self.value = re.compile(value.encode(), re.DOTALL)


_URL_ESCAPE: Final = "%"
_JSON_ESCAPE: Final = r"\\u00"
_URL_ENCODED: Final = _Syntax(
    rf"(?:[&;+ ]|%20){_name(_URL_ESCAPE)}(?=[=\[\]]|%5[bd]|%00)",
    r"=([^&;]{0,128})[&;]",
    (b"method", b"%", b"\\"),
)
_MULTIPART: Final = _Syntax(
    rf"""(?:[;:]\s{{0,256}}name\*?\s{{0,256}}=|content-id:)[\s"']{{0,256}}(?:[\w-]{{1,16}}'\w{{0,8}}')?"""
    rf"{_name(_URL_ESCAPE)}(?![\w-])",
    r".{0,512}?\r\n\r\n([^\r]{0,128})\r\n--",
    (b"name", b"content-id:"),
)
_JSON: Final = _Syntax(
    rf'"{_name(_JSON_ESCAPE)}"',
    r'\s{0,256}(?::\s{0,256}"([^"]{0,128})"|[,}\]])',
    (b"method", b"\\"),
)


class FormScanner:
    """Collects the overrides in a body as it arrives.

    Attributes:
        methods: the overrides so far.
        is_holding: the request is waiting for the start of its body.
    """

    def __init__(self, syntaxes: list[_Syntax]) -> None:
        self.methods: set[bytes] = set()
        self.is_holding = False
        self._syntaxes = syntaxes
        self._tail = b"&"

    def feed(self, payload: bytes, *, is_last: bool) -> bool:
        """Read the next part of the body, and return whether it has a new override."""
        count = len(self.methods)
        text = self._tail + payload + (b"&" if is_last else b"")
        self._tail = text[-2 * _MAX_FIELD_BYTES :]
        lowered = text.lower()
        for syntax in self._syntaxes:
            if not any(clue in lowered for clue in syntax.clues):
                continue
            for name in syntax.name.finditer(text):
                if ANY_METHOD in self.methods:
                    break
                if value := syntax.value.match(text, name.end()):
                    _add(self.methods, decoded(value[1] or b""))
                elif is_last or len(text) - name.start() > _MAX_FIELD_BYTES:
                    self.methods.add(ANY_METHOD)
        return len(self.methods) != count


def _add(methods: set[bytes], value: bytes) -> None:
    if value := value.strip().upper():
        is_clear = _METHOD.fullmatch(value) and len(methods) < _MAX_METHODS
        methods.add(value if is_clear or value in methods else ANY_METHOD)


def _values(request: RequestHead, name: bytes) -> bytes:
    lines = (line for line in request.lines if LINE_NAMES[line] == name)
    return b",".join(line.partition(b":")[2].strip() for line in lines).lower()


def overrides_in_head(request: RequestHead, target: bytes) -> set[bytes]:
    """Return the overrides in a request's headers, and in the query of the target it is sent to."""
    methods: set[bytes] = set()
    if query := target.partition(b"?")[2]:
        scanner = FormScanner([_URL_ENCODED])
        scanner.feed(query, is_last=True)
        methods = scanner.methods
    for line in request.lines:
        if LINE_NAMES[line] in METHOD_OVERRIDES:
            _add(methods, line.partition(b":")[2])
    return methods


def form_scanner(request: RequestHead) -> FormScanner | None:
    """Return a scanner for a request's body, or None if apps don't look for an override in it."""
    if request.method.upper() != b"POST" or request.length == 0:
        return None
    media_type = _values(request, b"content-type")
    syntaxes = dict(zip(_FORM_TYPES, (_URL_ENCODED, _MULTIPART, _JSON), strict=True))
    used = [syntax for name, syntax in syntaxes.items() if name in media_type]
    # Rack reads a body without a type, or a multipart one without a boundary, as URL-encoded.
    if not media_type or (_MULTIPART in used and b"boundary=" not in media_type):
        used.append(_URL_ENCODED)
    if not used:
        return None
    scanner = FormScanner(used)
    is_compressed = _values(request, b"content-encoding") not in (b"", b"identity")
    if is_compressed and b"urlencoded" in media_type:  # Express inflates such a form
        scanner.methods.add(ANY_METHOD)
    return scanner


def is_json(request: RequestHead) -> bool:
    """Return whether a request's body is JSON, or a stream of JSON values."""
    return b"json" in _values(request, b"content-type")
