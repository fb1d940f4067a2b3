"""The `headers` plugin, which modifies request and response headers."""

from collections.abc import Container
from typing import Final

from smartgw.base.header_names import (
    LINE_NAMES,
    is_managed_request_header,
    is_managed_response_header,
    without_names,
)
from smartgw.base.secrets import split_secret_reference
from smartgw.proxy.plugins.header_syntax import (
    HeaderReplacement,
    HeaderTemplate,
    IsReserved,
    read_name,
    read_names,
)
from smartgw.proxy.plugins.plugin import Outcome, Plugin, PluginOperation, PluginSettings
from smartgw.routing.rules.form import FieldReader, format_value
from smartgw.routing.rules.routed import PluginResponse, Routed
from smartgw.routing.rules.weights import upstreams_of
from smartgw.transport.exchange import Exchange
from smartgw_hosts.http.syntax import LINE_BYTES, normalize_header_name

_MAX_HEADERS = 100
_MAX_VALUE = 8_192
_MAX_PLACEHOLDERS: Final = 32
"""Maximum per request or response section, because each may expand to a full URI."""
_ALLOW_ORIGIN: Final = b"access-control-allow-origin"
_ALLOW_CREDENTIALS: Final = b"access-control-allow-credentials"
_PUBLIC_CORS: Final = frozenset(
    (
        _ALLOW_ORIGIN,
        b"access-control-allow-methods",
        b"access-control-allow-headers",
        b"access-control-expose-headers",
        b"access-control-max-age",
    )
)
"""The CORS headers that a rule may set when it allows every origin."""
_STATUS_CLASSES: Final = ("1xx", "2xx", "3xx", "4xx", "5xx")


class HeaderChanges:
    """Header edits, applied in this order: remove, replace, set, default, add.

    Names are normalized the way apps read them, so `X_User` cannot bypass a removal of `X-User`.
    """

    def __init__(
        self,
        dropped: Container[bytes],
        defaults: list[tuple[bytes, bytes]],
        added: list[bytes],
        replacements: dict[bytes, HeaderReplacement] | None = None,
    ) -> None:
        """The names in `dropped`, `defaults` and `replacements` must be normalized."""
        self.dropped = dropped
        self._defaults = defaults
        self._added = added
        self._replacements = replacements or None

    def __bool__(self) -> bool:
        return bool(self.dropped or self._defaults or self._added or self._replacements)

    def apply(self, lines: list[bytes]) -> list[bytes]:
        """Return the edited header lines."""
        names, dropped = LINE_NAMES, self.dropped
        if dropped:
            lines = [line for line in lines if names[line] not in dropped]
        replacements = self._replacements
        if replacements is not None:
            lines = [
                replacements[names[line]].apply(line) if names[line] in replacements else line
                for line in lines
            ]
        if self._defaults:
            present = {names[line] for line in lines}
            lines = lines + [line for name, line in self._defaults if name not in present]
        return lines + self._added


class HeaderRules:
    """The `request` or `response` section of a `headers` entry.

    Attributes:
        public_cors: The section sets `Access-Control-Allow-Origin: *`.
        scheme: The value that the section sets for `X-Forwarded-Proto`, or None.
        is_empty: The section changes nothing else.
    """

    def __init__(self, settings: PluginSettings, reader: FieldReader, is_request: bool) -> None:
        self._is_request = is_request
        is_reserved: IsReserved = (
            is_managed_request_header if is_request else is_managed_response_header
        )
        removed = reader.texts("remove", _MAX_HEADERS)
        to_set = reader.form("set")
        self.scheme: bytes | None = None
        self.public_cors: bool = not is_request and _allows_every_origin(to_set)
        setting = self._read(
            settings,
            to_set,
            _reserved_with_public_cors if self.public_cors else is_reserved,
            sets_scheme=is_request and settings.name == "headers",
        )
        self._added = setting + self._read(settings, reader.form("add"), is_reserved)
        self._defaults = self._read(settings, reader.form("default"), is_reserved)
        replaced = [name for name, _ in setting]
        if self.public_cors:
            replaced.append(_ALLOW_CREDENTIALS)
        self._dropped = read_names(settings, removed, is_reserved, replaced)
        self._replacements = self._read_replacements(settings, reader.form("replace"), is_reserved)
        reader.end()
        placeholders = sum([value.placeholders for _, value in self._added + self._defaults])
        if placeholders > _MAX_PLACEHOLDERS and settings.strict:
            reader.refuse("", f"has {placeholders} placeholders; use at most {_MAX_PLACEHOLDERS}")
        constant = HeaderChanges(
            self._dropped,
            [(name, value.constant()) for name, value in self._defaults],
            [value.constant() for _, value in self._added],
            self._replacements,
        )
        self.is_empty: bool = not constant
        self._constant: HeaderChanges | None = None if placeholders else constant

    def changes(self, exchange: Exchange, routed: Routed, lines: list[bytes]) -> HeaderChanges:
        """Return the changes to these header lines, with the placeholders expanded."""
        if self._constant is not None:
            return self._constant
        needed = self._defaults
        if needed:
            # Unused defaults are not expanded, because no header size limit would bound that work.
            present = {LINE_NAMES[line] for line in without_names(lines, (self._dropped,))}
            needed = [(name, template) for name, template in needed if name not in present]
        defaults = _expanded(needed, exchange, routed)
        added = [line for _, line in _expanded(self._added, exchange, routed)]
        return HeaderChanges(self._dropped, defaults, added, self._replacements)

    def _read_replacements(
        self, settings: PluginSettings, reader: FieldReader, is_reserved: IsReserved
    ) -> dict[bytes, HeaderReplacement]:
        """Return the replacements by normalized header name."""
        replacements: dict[bytes, HeaderReplacement] = {}
        for name in reader:
            normalized = read_name(settings, reader.pointer_of(name), name, is_reserved)
            if normalized in replacements or normalized in self._dropped:
                reader.refuse(
                    name, "is already set, removed or replaced here; use a separate `headers` entry"
                )
            replacements[normalized] = HeaderReplacement(settings, normalized, reader.form(name))
        return replacements

    def _read(
        self,
        settings: PluginSettings,
        reader: FieldReader,
        is_reserved: IsReserved,
        sets_scheme: bool = False,
    ) -> list[tuple[bytes, HeaderTemplate]]:
        """Return the normalized name and the template of each header in a table."""
        headers: list[tuple[bytes, HeaderTemplate]] = []
        for name in reader:
            pointer = reader.pointer_of(name)
            text = reader.text(name, _MAX_VALUE)
            if sets_scheme and name.lower() == "x-forwarded-proto" and text in ("http", "https"):
                self.scheme = text.encode()
                continue
            secret = ""
            if self._is_request:
                revealed = settings.resolve_secret(text)
                text = split_secret_reference(text)[0]
                secret = revealed[len(text) :]
            if (text + secret).encode().translate(None, LINE_BYTES):
                reader.refuse(name, "has a control character in its value; remove it")
            normalized = read_name(settings, pointer, name, is_reserved)
            value = HeaderTemplate(settings, pointer, name.encode(errors="replace"), text, secret)
            headers.append((normalized, value))
        return headers


def _expanded(
    templates: list[tuple[bytes, HeaderTemplate]], exchange: Exchange, routed: Routed
) -> list[tuple[bytes, bytes]]:
    headers: list[tuple[bytes, bytes]] = []
    for name, template in templates:
        line = template.expand(exchange, routed)
        if line is not None:
            headers.append((name, line))
    return headers


def _allows_every_origin(reader: FieldReader) -> bool:
    names = [
        name
        for name in reader
        if normalize_header_name(name.encode(errors="replace")) == _ALLOW_ORIGIN
    ]
    return len(names) == 1 and reader.value(names[0]) == "*"


def _reserved_with_public_cors(name: bytes) -> bool:
    return name.lower() not in _PUBLIC_CORS and is_managed_response_header(name)


def _read_statuses(reader: FieldReader) -> frozenset[int]:
    """Return the status codes that `status` lists, or an empty set if there is no condition."""
    statuses: set[int] = set()
    for pointer, entry in reader.entries("status", _MAX_HEADERS):
        if isinstance(entry, int) and 100 <= entry <= 599:
            statuses.add(entry)
        elif isinstance(entry, str) and entry in _STATUS_CLASSES:
            first = int(entry[0]) * 100
            statuses.update(range(first, first + 100))
        else:
            reader.add_error(
                pointer, f'{format_value(entry)} is not a status; write a code (200) or "2xx"'
            )
    return frozenset(statuses)


class HeadersPlugin(Plugin):
    """Modifies the headers sent to the app and to the client."""

    def __init__(self, settings: PluginSettings) -> None:
        super().__init__(settings)
        self._request = HeaderRules(settings, settings.form("request"), is_request=True)
        self.upstream = settings.text("upstream", _MAX_VALUE, "")
        response = settings.form("response")
        self._statuses = _read_statuses(response)
        self._response = HeaderRules(settings, response, is_request=False)
        self.handles_responses = not self._response.is_empty
        if self._statuses and not self.handles_responses:
            response.refuse("status", "has no effect; it only limits the changes in `response`")

    def request(self, exchange: Exchange, routed: Routed) -> Outcome:
        if self.upstream and self.upstream != _select_upstream(routed, exchange.request_id):
            return None
        if self._request.scheme is not None:
            routed.scheme = self._request.scheme
        if not self._request.is_empty:
            changes = self._request.changes(exchange, routed, exchange.request.lines)
            change_request(exchange, routed, changes)
        return None

    def response(
        self, exchange: Exchange, routed: Routed, response: PluginResponse
    ) -> PluginOperation | None:
        if self.upstream and self.upstream != routed.upstream:
            return None
        applies = not self._statuses or response.status in self._statuses
        if applies:
            changes = self._response.changes(exchange, routed, response.lines)
            change_response(routed, response, changes)
        if applies and self._response.public_cors:
            routed.public_cors = True
        return None


def _select_upstream(routed: Routed, request_id: bytes) -> str:
    """Select the upstream early, and without fallbacks, which would get another one's headers."""
    assert routed.found is not None
    if not routed.upstream:
        route = routed.found.route
        routed.upstream = upstreams_of(route.to, "", route.name, request_id.hex())[0]
    return routed.upstream


def change_response(routed: Routed, response: PluginResponse, changes: HeaderChanges) -> None:
    """Apply header changes to a response. Removed headers are also removed from its trailers."""
    response.lines = changes.apply(response.lines)
    if changes.dropped:
        routed.guarded_in_response = (*routed.guarded_in_response, changes.dropped)


def change_request(exchange: Exchange, routed: Routed, changes: HeaderChanges) -> None:
    """Apply header changes to a request. Removed headers are also removed from its trailers.

    The access log still uses the headers that the client sent.
    """
    if changes.dropped:
        routed.guarded = (*routed.guarded, changes.dropped)
        if exchange.trailers:  # the body ended while the request waited
            exchange.trailers = without_names(exchange.trailers, (changes.dropped,))
    old = exchange.request
    if routed.received is None:
        routed.received = old
    exchange.request = old.copy(old.method, old.target, old.authority, changes.apply(old.lines))
