"""The plugins `rewrite`, `redirect` and `https_redirect`, and the templates for their targets."""

import re
from http import HTTPStatus
from typing import Final
from urllib.parse import quote, quote_from_bytes

from smartgw.base.errors import Reason
from smartgw.base.hostnames import ACME_PATH
from smartgw.proxy.plugins.plugin import Outcome, Plugin, PluginRefusal, PluginSettings
from smartgw.routing.rules.form import RESERVED_VARIABLES
from smartgw.routing.rules.paths import decoded, has_dots, may_have_dots, path_after, segments_of
from smartgw.routing.rules.routed import PluginAnswer, Routed
from smartgw.routing.rules.table import FoundRoute
from smartgw.transport.exchange import Exchange

PLACEHOLDERS: Final = RESERVED_VARIABLES | {
    "authority",
    "client",
    "default_port",
    "method",
    "prefix",
    "request_id",
    "scheme",
    "user",
}
"""The request values that rules can use, in addition to a route's path variables."""
_IN_URLS: Final = PLACEHOLDERS - {"user"}
_IN_BODY: Final = re.compile(rf"(?<![${{])\{{(?:{'|'.join(sorted(PLACEHOLDERS))})\}}".encode())
_FOREIGN: Final = re.compile(r"\$(?:[0-9{]|(?:request_uri|uri|args|is_args|host|scheme)\b)")
"""Capture groups and variables in the syntax of other proxies."""
_MAX_BYTES: Final = 2_048
_MAX_PIECES: Final = 16
"""Maximum placeholders per template, because each may expand to a full URI."""
_PIECE: Final = re.compile(r"\{([^{}]*)\}")
_AUTHORITY: Final = (
    r"(?:\{authority\}|(?:\{host\}|[A-Za-z0-9.-]+|\[[0-9A-Fa-f:.]+\])(?::[0-9]{1,5})?)"
)
# The text after the authority must not be able to extend the hostname or port.
_URL: Final = re.compile(
    rf"((?:https?|\{{scheme\}})://{_AUTHORITY})((?:[/?#]|\{{(?:path|prefix|rest|query|[0-9]+)\}}).*)?",
    re.DOTALL,
)
_PATH: Final = re.compile(r"(?:/|\{(?:path|prefix|rest|[0-9]+)\}).*", re.DOTALL)
_SEGMENT: Final = "!$&'()*+,;=:@"
"""Characters allowed in a path segment besides letters, digits and `-._~` (RFC 3986 3.3)."""
_ANY: Final = _SEGMENT + "/?#[]%"


class Template:
    """The parsed `to` template of a `rewrite` or `redirect` plugin.

    `{path}` is the path as sent, `{rest}` the remainder after the matched segments, `{query}` the
    query including `?`, and `{host}` the hostname. See `PLACEHOLDERS` for the others. A path
    variable takes precedence over a placeholder with the same name.

    Attributes:
        text: the template as written.
        has_query: whether the template specifies the query string.
        copies_path: whether it contains `{path}` or `{rest}`.
    """

    def __init__(self, settings: PluginSettings, *, url: bool, field: str = "to") -> None:
        """If `url` is true, the template may be an absolute URL instead of a path."""
        text = self.text = settings.text(field, _MAX_BYTES)
        match_result = _URL.fullmatch(text) if url else None
        origin, path = (
            (match_result[1], match_result[2] or "") if match_result is not None else ("", text)
        )
        if text and match_result is None and not _PATH.fullmatch(path):
            expected = 'a path, such as "/new{rest}"' + (", or an http or https URL" if url else "")
            settings.refuse(field, f"must be {expected}")
        elif re.search(r"[\0-\x20\x7f\\{}]", _PIECE.sub("", text)):
            invalid_characters = "a space, a backslash, a single brace or a control character"
            settings.refuse(field, f"contains {invalid_characters}; percent-encode it as %XX")
        elif text.count("{") > _MAX_PIECES:
            settings.refuse(field, f"has too many placeholders; use at most {_MAX_PIECES}")
        elif settings.strict and (foreign := _FOREIGN.search(text)):
            fix = (
                "use {path}, {rest}, {query}, a path variable or a group such as {1}, or %24 for $"
            )
            settings.refuse(field, f"{foreign[0]} is not supported; {fix}")
        self._variables = settings.variables
        self.copies_path = "{path}" in path or "{rest}" in path
        self._origin = _pieces(origin)
        self._path = _pieces(path)
        self.has_query = "?" in path or "{query}" in path
        allowed_names = {*_IN_URLS, *settings.variables}
        for name in _PIECE.findall(text):
            if name not in allowed_names:
                names = ", ".join(f"{{{placeholder}}}" for placeholder in sorted(allowed_names))
                settings.refuse(
                    field, f"unknown placeholder {{{name}}}; the available placeholders are {names}"
                )
        if has_dots(segments_of(path.partition("?")[0].encode(errors="replace"))):
            settings.refuse(field, "contains a dot segment (. or ..); use a normalized path")

    def target(self, exchange: Exchange, routed: Routed) -> bytes | None:
        """Return the upstream path and query, or None if expansion creates a dot segment."""
        expanded = _expand(self._path, self._variables, exchange, routed)
        path, separator, query = expanded.partition(b"?")
        if path[:1] != b"/":
            path = b"/" + path
        table = None if exchange.vhost is None else exchange.vhost.config.rules
        literal = table is not None and table.rules.literal_paths
        if has_dots(segments_of(path)) if literal else may_have_dots(path):
            return None
        return path + (separator + query if self.has_query else query_of(exchange.request.target))

    def location(self, exchange: Exchange, routed: Routed) -> bytes:
        r"""Return the value of the Location header.

        Leading slashes are collapsed, because browsers treat `//x` and `/\\x` as another site.
        """
        expanded = _expand(self._path, self._variables, exchange, routed)
        if not self._origin:
            return b"/" + expanded.lstrip(b"/\\")
        if expanded and expanded[:1] not in b"/?#":
            expanded = b"/" + expanded
        return _expand(self._origin, frozenset(), exchange, routed) + expanded


def query_of(target: bytes) -> bytes:
    """Return a target's query string including `?`, or empty bytes."""
    index = target.find(b"?")
    return b"" if index < 0 else target[index:]


def _pieces(text: str) -> tuple[bytes | str, ...]:
    """Split a template into literals (bytes) and placeholder names (str)."""
    return tuple(
        part if index % 2 else quote(part, safe=_ANY, errors="replace").encode()
        for index, part in enumerate(_PIECE.split(text))
        if part
    )


def _expand(
    pieces: tuple[bytes | str, ...], variables: frozenset[str], exchange: Exchange, routed: Routed
) -> bytes:
    """Expand the placeholders. After a literal `?`, values are encoded as query parameters."""
    expanded, in_query = [], False
    for piece in pieces:
        if isinstance(piece, bytes):
            expanded.append(piece)
            in_query = in_query or b"?" in piece
            continue
        if piece in variables:
            assert routed.found is not None
            part = routed.found.variables[piece] if in_query else _in_path(routed.found, piece)
        else:
            part = placeholder_value(piece, exchange, routed)
        expanded.append(quote_from_bytes(part, safe="/").encode() if in_query else part)
    return b"".join(expanded)


def _in_path(found: FoundRoute, name: str) -> bytes:
    """Encode a variable for a path. Only a capture group can span several segments."""
    if found.captures is None:
        return quote_from_bytes(found.variables[name], safe=_SEGMENT).encode()
    segments = found.captures[name].split(b"/")
    return "/".join([quote_from_bytes(decoded(part), safe=_SEGMENT) for part in segments]).encode()


def placeholder_value(name: str, exchange: Exchange, routed: Routed) -> bytes:
    """Return the unescaped value of one of the `PLACEHOLDERS` for a request."""
    request = exchange.request
    match name:
        case "client":
            return exchange.client.encode()
        case "host":
            return exchange.hostname
        case "authority":
            _, colon, port = request.authority.rpartition(b":")
            has_port = colon and port.isdigit() and len(port) <= 5
            return exchange.hostname + colon + port if has_port else exchange.hostname
        case "scheme":
            return exchange.downstream.client_address.caller_scheme(request)
        case "default_port":
            return b"443" if placeholder_value("scheme", exchange, routed) == b"https" else b"80"
        case "method":
            return request.method
        case "request_id":
            return exchange.request_id
        case "user":
            consumer = exchange.consumer
            if routed.user or consumer is None:
                return routed.user
            return consumer.name.encode(errors="surrogatepass")
        case "query":
            return query_of(request.target)
    path = b"/" if request.target == b"*" else request.target.partition(b"?")[0]
    if name == "path":
        return path
    rest = path if routed.found is None else path_after(path, routed.found.matched_segments)
    return rest if name == "rest" else path[: len(path) - len(rest)]


def reject_placeholders(settings: PluginSettings, field: str, body: bytes) -> None:
    """Record an error if a fixed response body contains a placeholder, which would not expand."""
    if settings.strict and (match_result := _IN_BODY.search(body)):
        name = match_result[0].decode()[1:-1]
        fix = f"remove it, or write {{ {name} }} with spaces if it is part of a script"
        settings.refuse(field, f"placeholders such as {{{name}}} do not work in a body; {fix}")


_REDIRECTS: Final = (301, 302, 303, 307, 308)


class RewritePlugin(Plugin):
    """Rewrites the upstream path. The query is preserved unless `to` specifies one."""

    rewrites = True

    def __init__(self, settings: PluginSettings) -> None:
        super().__init__(settings)
        self._to = Template(settings, url=False)
        self.new_path = self._to.text
        self._append_query = settings.flag("append_query") and self._to.has_query

    def request(self, exchange: Exchange, routed: Routed) -> Outcome:
        if exchange.request.target == b"*":
            return None
        routed.target = self._to.target(exchange, routed)
        if routed.target is None:
            return PluginRefusal(Reason.AMBIGUOUS_PATH)
        if self._append_query and (query := query_of(exchange.request.target)[1:]):
            routed.target += b"&" + query
        return None


class RedirectPlugin(Plugin):
    """Redirects the client to another path or URL."""

    def __init__(self, settings: PluginSettings) -> None:
        super().__init__(settings)
        self._to = Template(settings, url=True)
        if self._to.copies_path and not self._to.has_query:
            self.advice = "a redirect drops the query string; add {query} to `to` to keep it"
        self.fixed_status = settings.number("status", 300, 399, 302)
        if self.fixed_status not in _REDIRECTS:
            settings.refuse("status", f"must be one of {', '.join(map(str, _REDIRECTS))}")

    def request(self, exchange: Exchange, routed: Routed) -> Outcome:
        location = b"Location: " + self._to.location(exchange, routed)
        phrase = HTTPStatus(self.fixed_status).phrase.encode()
        return PluginAnswer(
            self.fixed_status, (b"Content-Type: text/plain", location), phrase + b"\n"
        )


class HttpsRedirectPlugin(Plugin):
    """Redirects plain HTTP to port 443, for some of the routes of an app with `plain_http`."""

    def request(self, exchange: Exchange, routed: Routed) -> Outcome:
        target = exchange.request.target
        is_exempt = target == b"*" or target.startswith(ACME_PATH)
        if is_exempt or placeholder_value("scheme", exchange, routed) == b"https":
            return None
        location = b"https://" + exchange.hostname + target
        return PluginRefusal(Reason.HTTPS_REQUIRED, location.decode("latin-1"))
