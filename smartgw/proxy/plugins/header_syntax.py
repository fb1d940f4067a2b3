"""Header names, patterns (`X-User-*`) and value placeholders (`{client}`) in plugin settings."""

import re
from collections.abc import Callable, Container, Iterable
from functools import lru_cache
from typing import Final

from smartgw.base.secrets import split_secret_reference
from smartgw.proxy.plugins.plugin import PluginSettings
from smartgw.proxy.plugins.rewrite import PLACEHOLDERS, placeholder_value
from smartgw.routing.rules.form import FieldReader, format_value
from smartgw.routing.rules.routed import Routed
from smartgw.transport.exchange import Exchange
from smartgw_hosts.cache import MIB, Memo
from smartgw_hosts.http.syntax import LINE_BYTES, is_token, normalize_header_name

type IsReserved = Callable[[bytes], bool]
"""Returns whether the gateway manages the header with this name."""

_PATTERN: Final = re.compile(r"(?![-~!])[^*^|+]*[^*^|+.]\*")
_FOREIGN: Final = re.compile(r"[*^|+]|\A[-~!]|\$\Z")
"""Characters that are legal in a header name but act as operators in other proxies' rules."""
_ALTERNATIVES: Final = {
    b"host": (
        "to change the Host that the app receives, use `smartgw host --host-header NAME`, "
        "host_header on a urls upstream, or preserve_host on the route"
    ),
    b"x-forwarded-for": (
        'it already contains the client address; for another header, set "X-Real-IP" = "{client}"'
    ),
    b"x-forwarded-host": "it already contains the hostname that the client requested",
    b"x-forwarded-proto": "it already contains the client's scheme, or `set` it to http or https",
    b"connection": "WebSockets work without a rule",
    b"upgrade": "WebSockets work without a rule, and proxy.upgrades allows other protocols",
    b"x-request-id": "to copy it to another header, use the placeholder {request_id}",
}
_CORS_ALTERNATIVE: Final = (
    'to allow every origin without credentials, put "Access-Control-Allow-Origin" = "*" in the '
    "same response.set; to allow specific origins with credentials, run "
    "`smartgw apps set APP --origins URL`"
)


class _NamesWithPatterns:
    """Header names and name prefixes. A prefix never matches a header that the gateway manages."""

    def __init__(
        self, names: frozenset[bytes], prefixes: tuple[bytes, ...], is_reserved: IsReserved
    ) -> None:
        self._names = names
        self._prefixes = prefixes
        self._is_reserved = is_reserved

    def __contains__(self, name: object) -> bool:
        assert isinstance(name, bytes)
        if name in self._names:
            return True
        return name.startswith(self._prefixes) and not self._is_reserved(name)


def read_name(settings: PluginSettings, pointer: str, name: str, is_reserved: IsReserved) -> bytes:
    """Return a header name in normalized form. Errors are recorded in `settings`."""
    encoded = name.encode(errors="replace")
    normalized = normalize_header_name(encoded)
    if not is_token(encoded):
        settings.add_error(pointer, f"{format_value(name)} is not a valid header name")
    elif is_reserved(encoded):
        is_cors = normalized.startswith(b"access-control-")
        fix = _CORS_ALTERNATIVE if is_cors else _ALTERNATIVES.get(normalized, "remove this entry")
        settings.add_error(pointer, f"{format_value(name)} is managed by the gateway; {fix}")
    elif settings.strict and _FOREIGN.search(name):
        settings.add_error(
            pointer,
            (
                f"{format_value(name)} appears to be an unsupported pattern; write a full header "
                "name, "
                'or in `remove` and `copy_headers` a prefix followed by *, such as "X-User-*"'
            ),
        )
    return normalized


def read_names(
    settings: PluginSettings,
    entries: Iterable[tuple[str, str]],
    is_reserved: IsReserved,
    extra: Iterable[bytes] = (),
) -> Container[bytes]:
    """Return the normalized header names that a list of names and patterns matches.

    Args:
        settings: The plugin's settings, where errors are recorded.
        entries: The JSON pointer and the text of each name or pattern.
        is_reserved: Identifies the headers that cannot be named.
        extra: Normalized names to include as well.

    Returns:
        A container that is false if it is empty.
    """
    names = set(extra)
    prefixes = []
    for pointer, text in entries:
        encoded = text.encode(errors="replace")
        if _PATTERN.fullmatch(text) and is_token(encoded) and not is_reserved(encoded):
            prefixes.append(normalize_header_name(encoded[:-1]))
        else:
            names.add(read_name(settings, pointer, text, is_reserved))
    if prefixes:
        return _NamesWithPatterns(frozenset(names), tuple(prefixes), is_reserved)
    return frozenset(names)


# A brace before a quote starts JSON, as in Report-To and NEL, and is literal text.
_SYNTAX: Final = re.compile(
    r"""
    \\?(?:
        \{\{[^{}]*\}\}                          # Go and Jinja templates
      | [$%]?\{\ *[\w$.>][^{}"]*\}?             # ours, Caddy, Apache and shells
      | (?<![A-Za-z0-9])\$[A-Za-z_]\w*          # nginx
      | %\[[^\[\]]*\]                           # HAProxy
      | %[A-Z]+(?:(?:_[A-Z]+)+|\([^()]*\))%     # Envoy
    )
    """,
    re.VERBOSE,
)
_DELIMITER: Final = re.compile(rb"[=;, ]")
_UNSAFE: Final = re.compile(rb'[^!-~]|["<>\\]')
_UNSAFE_IN_LIST: Final = re.compile(rb"""[^!-~]|["<>\\;,']""")
_UNSAFE_IN_DECODED: Final = re.compile(rb"[^A-Za-z0-9._~@+:|-]")
_REGEX: Final = re.compile(r"\A\^|\(\.[*+]\)")
_SLASHES: Final = rb"[/\\](?:\t*[/\\])+"
"""Two or more slashes. In URLs, browsers ignore tabs and read a backslash as a slash."""
_NETWORK_PATH: Final = {
    b"location": re.compile(rb"()" + _SLASHES),
    b"content-location": re.compile(rb"()" + _SLASHES),
    b"refresh": re.compile(rb"""([\d.]*[\s;,]*(?:url\s*=\s*)?['"]?)""" + _SLASHES, re.IGNORECASE),
    b"link": re.compile(rb"(<)" + _SLASHES),
}
"""For each URL-valued header, a pattern that matches a value whose URL starts with `//` and
therefore points to another site. The group captures the text before the URL.
"""
_MAX_REPLACEMENT_BYTES: Final = 1_024
_CACHED_BYTES: Final = 128
"""The length above which a cache lookup is cheaper than scanning a value for unsafe bytes."""


class HeaderTemplate:
    """A header line whose value may contain placeholders.

    Attributes:
        placeholders: The number of placeholders in the value.
    """

    def __init__(
        self, settings: PluginSettings, pointer: str, name: bytes, text: str, secret: str = ""
    ) -> None:
        """Parse a value. Errors are recorded in `settings`.

        Args:
            settings: The plugin's settings.
            pointer: The JSON pointer of the value.
            name: The header name as written.
            text: The value as written, without the reference to a secret at its end.
            secret: The value of that secret, which is never searched for placeholders.
        """
        self._name = name
        self._variables = settings.variables
        self._pieces: list[bytes | str] = []
        end = 0
        for match in _SYNTAX.finditer(text):
            self._pieces.append(text[end : match.start()].encode())
            self._pieces.append(_read_piece(settings, pointer, match[0]))
            end = match.end()
        self._pieces.append((text[end:] + secret).encode())
        self._literal = b"".join(piece for piece in self._pieces if isinstance(piece, bytes))
        self.placeholders = sum(isinstance(piece, str) for piece in self._pieces)
        # In a value such as `last={path}; Secure`, the client must not be able to add attributes.
        self._unsafe = _UNSAFE_IN_LIST if _DELIMITER.search(self._literal) else _UNSAFE
        self._network_path = _NETWORK_PATH.get(name.lower())
        if self._network_path is not None and self._network_path.match(text.encode()):
            self._network_path = None  # The rule itself names another site.

    def constant(self) -> bytes:
        """Return the header line of a value without placeholders."""
        return b"%b: %b" % (self._name, self._literal.strip(b" \t"))

    def expand(self, exchange: Exchange, routed: Routed) -> bytes | None:
        """Return the header line for a request, or None if its placeholders leave it empty."""
        if not self.placeholders:
            return self.constant()
        parts = [
            piece if isinstance(piece, bytes) else self._value(piece, exchange, routed)
            for piece in self._pieces
        ]
        value = b"".join(parts).strip(b" \t")
        if self._network_path is not None:
            value = _on_same_site(value, self._network_path)
        return b"%b: %b" % (self._name, value) if value else None

    def _value(self, name: str, exchange: Exchange, routed: Routed) -> bytes:
        if name in self._variables:
            assert routed.found is not None
            return _escape(routed.found.variables[name], _UNSAFE_IN_DECODED)
        unsafe = _UNSAFE_IN_DECODED if name == "user" else self._unsafe
        return _escape(placeholder_value(name, exchange, routed), unsafe)


class HeaderReplacement:
    """Replaces the first occurrence of literal text in a header's value.

    Later occurrences are kept, so that the sender cannot control how much the value grows.
    """

    def __init__(self, settings: PluginSettings, name: bytes, reader: FieldReader) -> None:
        """Read `from` and `to` for a normalized name. Errors are recorded in `settings`."""
        self._old = _read_literal(settings, reader, "from")
        self._new = _read_literal(settings, reader, "to")
        if reader.value("from") == "":
            reader.refuse("from", "is empty; to replace the whole value, use `set`")
        reader.end()
        self._network_path = _NETWORK_PATH.get(name)
        if self._network_path is not None and self._network_path.match(self._new):
            self._network_path = None  # The rule itself names another site.

    def apply(self, line: bytes) -> bytes:
        """Return the edited header line."""
        name, _, value = line.partition(b":")
        old = value.strip(b" \t")
        new = old.replace(self._old, self._new, 1).strip(b" \t")
        if new == old:
            return line
        if self._network_path is not None and not self._network_path.match(old):
            # Removing `/app` from `/app//evil.example` must not create an open redirect.
            new = _on_same_site(new, self._network_path)
        return b"%b: %b" % (name, new)


def _read_literal(settings: PluginSettings, reader: FieldReader, field: str) -> bytes:
    def unescape(match: re.Match[str]) -> str:
        if settings.strict and not match[0].startswith("\\"):
            fix = f"remove {match[0]}, or put a backslash before it to use it literally"
            reader.refuse(field, f"cannot contain placeholders; {fix}")
        return match[0].removeprefix("\\")

    text = reader.text(field, _MAX_REPLACEMENT_BYTES)
    if text.encode().translate(None, LINE_BYTES):
        reader.refuse(field, "has a control character; remove it")
    if split_secret_reference(text)[1] is not None:
        reader.refuse(field, "cannot refer to a secret; use `request.set` instead")
    if settings.strict and _REGEX.search(text):
        reader.refuse(field, "appears to use a regular expression; write the literal text")
    return _SYNTAX.sub(unescape, text).encode()


def _on_same_site(value: bytes, network_path: re.Pattern[bytes]) -> bytes:
    """Turn a URL that starts with `//` into a path."""
    match = network_path.match(value)
    return value if match is None else match[1] + b"/" + value[match.end() :]


def escape_placeholders(text: str) -> str:
    """Return the header value to write in rules so that `text` is sent literally."""
    return _SYNTAX.sub(r"\\\g<0>", text)


def escape_path(path: bytes) -> bytes:
    """Percent-encode the bytes of a raw path that are unsafe in a header value."""
    return _escape(path, _UNSAFE_IN_LIST)


def _escape(value: bytes, unsafe: re.Pattern[bytes]) -> bytes:
    """Percent-encode the bytes that `unsafe` matches."""
    if len(value) < _CACHED_BYTES and unsafe.search(value) is None:
        return value
    return _PERCENT_ENCODED[value, unsafe]


def _percent_encode(key: tuple[bytes, re.Pattern[bytes]]) -> bytes:
    value, unsafe = key
    return value.decode("latin-1").translate(_encoding_table(unsafe)).encode("ascii")


# Rules can repeat a long path thousands of times, so each value is encoded once, and without a
# Python call per byte.
_PERCENT_ENCODED: Final = Memo(_percent_encode, MIB, lambda key: 64 + 4 * len(key[0]))


@lru_cache
def _encoding_table(unsafe: re.Pattern[bytes]) -> list[str]:
    return [f"%{byte:02X}" if unsafe.match(bytes((byte,))) else chr(byte) for byte in range(256)]


def _read_piece(settings: PluginSettings, pointer: str, text: str) -> bytes | str:
    """Return the name of a placeholder, or literal text as bytes."""
    if text.startswith("\\"):
        return text[1:].encode()
    name = text[1:-1] if text.startswith("{") and text.endswith("}") else ""
    if (name in PLACEHOLDERS) != (name in settings.variables):
        return name
    if settings.strict and name in PLACEHOLDERS:
        message = f"{text} is both a placeholder and a path variable; rename the path variable"
        settings.add_error(pointer, message)
    elif settings.strict:
        known = ", ".join(
            f"{{{placeholder}}}" for placeholder in sorted(PLACEHOLDERS | settings.variables)
        )
        settings.add_error(
            pointer,
            f"{format_value(text)} is not a supported placeholder; use one of {known}, or put a "
            "backslash before it to send it literally",
        )
    return text.encode()
