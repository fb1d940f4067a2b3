"""Translates nginx variables, and the snippets that only change headers or send fixed responses.

Directives that only affect capacity, caching or response details are ignored with a warning.
Everything else raises ValueError, because it might restrict access or reroute requests.
"""

import re
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, Final

from smartgw.base.header_names import is_managed_response_header
from smartgw.kubernetes.model import Match
from smartgw.kubernetes.unserved_annotations import IGNORED, look_up
from smartgw.proxy.plugins.header_syntax import escape_placeholders
from smartgw_hosts.protocol.ids import safe_repr

Entry = dict[str, Any]
"""A plugin and its settings."""

PROXY_HEADERS: Final = {
    "X-Real-IP": "{client}",
    "X-Forwarded-Port": "{default_port}",
    "X-Forwarded-Scheme": "{scheme}",
    "X-Scheme": "{scheme}",
}
"""The headers that ingress-nginx sends to backends, besides those that the gateway always sends."""

_MAX_LENGTH: Final = 16_384
_MAX_LOCATIONS: Final = 32
_VARIABLE: Final = re.compile(r"\$(\{\w+\}|\w+)")
_PLACEHOLDERS: Final = {
    "scheme": "{scheme}",
    "pass_access_scheme": "{scheme}",
    "host": "{host}",
    "server_name": "{host}",
    "http_host": "{authority}",
    "best_http_host": "{authority}",
    "server_port": "{default_port}",
    "pass_port": "{default_port}",
    "request_uri": "{path}{query}",
    # Placeholders in a query string are always escaped.
    "escaped_request_uri": "{path}{query}",
    "uri": "{path}",
    "request_method": "{method}",
    "remote_addr": "{client}",
    "req_id": "{request_id}",
    "request_id": "{request_id}",
}
HOST_VARIABLES: Final = ("$host", "$http_host", "$best_http_host")
_ALWAYS_SENT: Final = {
    "X-Forwarded-Host": HOST_VARIABLES,
    "X-Forwarded-For": ("$remote_addr", "$proxy_add_x_forwarded_for"),
    "X-Forwarded-Proto": ("$scheme", "$pass_access_scheme"),
    "X-Request-Id": ("$req_id", "$request_id"),
    "Upgrade": ("$http_upgrade", "websocket"),
    "Connection": ("upgrade", "$connection_upgrade", "$http_connection", "keep-alive", ""),
}
"""The values that only restate what the gateway does."""
_BUILT_IN_VARIABLE: Final = re.compile(
    r"\$((proxy|pass|http|cookie|arg)_.*|args|best_http_host|req_id|target|authHeader\d+"
    r"|namespace|service_(name|port)|\w*ssl_redirect|auth_(path|response_headers)"
    r"|full_x_forwarded_for|connection_upgrade)",
    re.IGNORECASE,
)
"""The variables that decide whether and where ingress-nginx sends a request, and its headers."""
_PUBLIC_CORS: Final = re.compile(
    r"Access-Control-(Allow-(Origin|Methods|Headers)|Expose-Headers|Max-Age)"
)
_USE_CORS: Final = "for CORS, use enable-cors and cors-allow-origin"
_ADD_HEADER_STATUSES: Final = (200, 201, 204, 206, 301, 302, 303, 304, 307, 308)
_TOKEN: Final = re.compile(
    r"""
      [ \t\r\n]+ | \#[^\n]*  # In nginx, other spaces are part of a word, and so is a # after them.
    | (?P<end>[;{}])
    | "(?P<double>(?:\\.|[^"\\])*)"
    | '(?P<single>(?:\\.|[^'\\])*)'
    | (?P<bare>(?!["'])(?:\\.|\$\{|[^ \t\r\n;{\\])+)
    | (?P<invalid>.)
    """,
    re.VERBOSE | re.DOTALL,
)


@dataclass(frozen=True, slots=True)
class Location:
    """A `location` block with a fixed response. `modifier` is `=`, `^~`, `~`, `~*` or empty."""

    modifier: str
    path: str
    answer: Entry

    @property
    def matches(self) -> list[Match]:
        if self.modifier == "=":
            return [Match(self.path, exact=True)]
        if self.modifier.startswith("~"):
            flags = "(?i)" if self.modifier == "~*" else ""
            return [Match(regex=f"{flags}.*(?:{self.path}).*")]
        if self.path.endswith("/"):
            return [Match(self.path, regex=f"{re.escape(self.path)}.*")]
        return [Match(self.path, longer_segment=True), Match(self.path)]


@dataclass(slots=True)
class Snippet:
    """What a snippet does.

    Attributes:
        request, response: the value of each header, which is empty to remove the header.
        added: the plugins that add a response header.
        copied: the headers to copy from the login service's response to the request.
        answer: the plugin that answers every request.
        warnings: what is ignored, and with which effect.
    """

    request: dict[str, str] = field(default_factory=dict)
    response: dict[str, str] = field(default_factory=dict)
    added: list[Entry] = field(default_factory=list)
    copied: list[str] = field(default_factory=list)
    answer: Entry | None = None
    locations: list[Location] = field(default_factory=list)
    warnings: set[str] = field(default_factory=set)

    def header_plugins(self) -> Iterator[Entry]:
        # Responses pass through plugins in reverse order, so additions follow removals.
        yield from self.added
        for direction, headers in (("request", self.request), ("response", self.response)):
            if headers:
                yield {"headers": {direction: header_changes(headers)}}


def header_changes(headers: dict[str, str]) -> dict[str, Any]:
    """Return the plugin settings that set these headers, and remove those with empty values."""
    changes = {
        "set": {name: value for name, value in headers.items() if value},
        "remove": [name for name, value in headers.items() if not value],
    }
    return {action: names for action, names in changes.items() if names}


def url_template(text: str) -> str:
    """Replace the nginx variables in a URL with placeholders."""
    parts = _VARIABLE.split(text)
    parts[::2] = [part.replace("{", "%7B").replace("}", "%7D") for part in parts[::2]]
    parts[1::2] = map(_placeholder, parts[1::2])
    return "".join(parts)


def header_template(text: str) -> str:
    """Replace the nginx variables in a header value with placeholders."""
    parts = _VARIABLE.split(" ".join(filter(None, map(str.strip, text.split("\n")))))
    parts[::2] = map(escape_placeholders, parts[::2])
    parts[1::2] = map(_placeholder, parts[1::2])
    return "".join(parts)


def read_snippet(kind: str, text: str) -> Snippet:
    """Translate a snippet. Raises ValueError.

    Args:
        kind: `auth` for the request to the login service, `configuration` for the paths of an
            Ingress, or `server` for its whole hostnames.
    """
    snippet = Snippet()
    from_login: dict[str, str] = {}
    statements = _statements(text)
    for statement in statements:
        match kind, statement:
            case (
                ("auth", ["proxy_set_header", "Content-Length", "", ";"])
                | ("auth", ["proxy_pass_request_body", "off", ";"])
                | (_, ["ssl_verify_client" | "proxy_ssl_verify", "off", ";"])
            ):
                pass
            case _, [directive, *arguments] if directive.startswith("more_") and any(
                argument.startswith("-") for argument in arguments
            ):
                _ignore(snippet, statement)  # Options such as -s make it conditional.
            case "auth", ["proxy_set_header", name, value, ";"]:
                _set_request_header(snippet, name, value)
            case "configuration", ["auth_request_set", variable, value, ";"] if _is_own(variable):
                from_login[variable] = value
            case "configuration", ["proxy_set_header" | "grpc_set_header", name, value, ";"]:
                if from_login.get(value) == f"$upstream_http_{name.lower().replace('-', '_')}":
                    snippet.copied.append(name)
                elif name.title() != "Host" or value not in HOST_VARIABLES:
                    _set_request_header(snippet, name, value)
            case "configuration", ["more_set_input_headers", *lines, ";"]:
                for name, value in map(_split_header, lines):
                    _set_request_header(snippet, name, value)
            case "configuration", ["more_clear_input_headers", *names, ";"]:
                snippet.request |= {name: "" for name, _ in map(_split_header, names)}
            case "configuration", ["return" | "deny", *_]:
                snippet.answer = _answer(statement, snippet.answer)
            case "server", ["proxy_set_header", _, _, ";"]:
                snippet.warnings.add("proxy_set_header is ignored here, as it is by ingress-nginx")
            case "server", ["location", *modifiers, path, "{"]:
                snippet.locations.append(_location(modifiers, path, _block(snippet, statements)))
            case _, ["if", *condition, "{"]:
                match "".join(condition), _block(snippet, statements):
                    case "($request_method=OPTIONS)", {"respond": {"status": 200 | 204}}:
                        snippet.warnings.add(f"the response to OPTIONS is ignored; {_USE_CORS}")
                    case _, dict():
                        raise _unsupported(statement)
            case "auth", _:
                _ignore(snippet, statement)
            case _:
                _change_response(snippet, statement)
    if len(snippet.locations) > _MAX_LOCATIONS:
        raise ValueError(f"has too many locations; use at most {_MAX_LOCATIONS}")
    snippet.locations.sort(key=_precedence)
    _ignore_private_cors(snippet)
    return snippet


def _location(modifiers: list[str], path: str, answer: Entry | None) -> Location:
    modifier = " ".join(modifiers)
    is_known = modifier in ("=", "^~", "~", "~*") if modifiers else path.startswith("/")
    if answer is None or not is_known:
        raise ValueError("a location must match paths, and contain `deny all` or `return`")
    return Location(modifier, path, answer)


def _precedence(location: Location) -> tuple[int, int]:
    if location.modifier.startswith("~"):
        return 2, 0
    return {"=": 0, "^~": 1, "": 3}[location.modifier], -len(location.path)


def _statements(text: str) -> Iterator[list[str]]:
    """Yield the words of each statement, followed by the `;`, `{` or `}` that ends it."""
    if len(text) > _MAX_LENGTH:
        raise ValueError(f"is too long; use at most {_MAX_LENGTH} characters")
    words = []
    for token in _TOKEN.finditer(text):
        kind = token.lastgroup
        if kind == "invalid":
            raise ValueError("has an unfinished string; add the closing quote")
        if kind is not None:
            words.append(re.sub(r"""\\(["'\\])""", r"\1", token[kind]))
        if kind == "end":
            yield words
            words = []
    if words:
        raise ValueError("has an unfinished directive; end it with a semicolon")


def _block(snippet: Snippet, statements: Iterator[list[str]]) -> Entry | None:
    """Read the rest of a `location` or `if` block, and return its response, if any."""
    answer = None
    for statement in statements:
        if statement == ["}"]:
            return answer
        if statement[0] in ("return", "deny", "internal"):
            answer = _answer(statement, answer)
        else:
            _ignore(snippet, statement)
    raise ValueError("has an unfinished block; add the closing brace")


def _answer(statement: list[str], earlier: Entry | None) -> Entry:
    """Return the response so far. The first `return` wins, even over an earlier `deny`."""
    denied: Entry = {"respond": {"status": 403, "body": "Forbidden\n"}}
    answer: Entry
    match statement:
        case ["deny", "all", ";"]:
            answer = denied
        case ["internal", ";"]:
            answer = {"respond": {"status": 404}}
        case ["return", "301" | "302" | "303" | "307" | "308" as status, url, ";"]:
            answer = {"redirect": {"to": url_template(url), "status": int(status)}}
        case ["return", status, ";"] if status.isdecimal():
            answer = {"respond": {"status": int(status)}}
        case ["return", status, body, ";"] if status.isdecimal() and "$" not in body:
            answer = {"respond": {"status": int(status), "body": body.replace(r"\n", "\n")}}
        case _:
            raise _unsupported(statement)
    return answer if earlier is None or earlier == denied else earlier


def _set_request_header(snippet: Snippet, name: str, value: str) -> None:
    if value.lower() in _ALWAYS_SENT.get(name.title(), ()):
        return
    if value.lower() == f"$http_{name.lower().replace('-', '_')}" and name.title() != "Host":
        snippet.warnings.add(f"the request header {safe_repr(name)} is sent as usual")
    else:
        snippet.request[name.title()] = header_template(value)


def _change_response(snippet: Snippet, statement: list[str]) -> None:
    match statement:
        case ["more_set_headers", *lines, ";"]:
            for name, value in map(_split_header, lines):
                snippet.response |= _response_header(snippet, name, value)
        case ["more_clear_headers", *names, ";"]:
            for name, _ in map(_split_header, names):
                snippet.response |= _response_header(snippet, name, "")
        case ["proxy_hide_header", name, ";"]:
            snippet.response = _response_header(snippet, name.title(), "") | snippet.response
        case ["add_header", name, value, *flags, ";"] if flags in ([], ["always"]):
            if name.title().startswith("Access-Control-"):
                # The gateway accepts CORS headers only if they are set together.
                snippet.response |= _response_header(snippet, name.title(), value)
            elif value and (header := _response_header(snippet, name, value)):
                condition = {} if flags else {"status": list(_ADD_HEADER_STATUSES)}
                snippet.added.append({"headers": {"response": {"add": header, **condition}}})
        case _:
            _ignore(snippet, statement)


def _response_header(snippet: Snippet, name: str, value: str) -> dict[str, str]:
    """Return a header with its template, or warn and return nothing if no plugin can set it."""
    with suppress(ValueError):
        if _PUBLIC_CORS.fullmatch(name) or not is_managed_response_header(name.encode()):
            return {name: header_template(value)}
    snippet.warnings.add(
        f"the response header {safe_repr(name)} is left unchanged, because the gateway manages it "
        "or its value has an unsupported variable"
    )
    return {}


def _ignore_private_cors(snippet: Snippet) -> None:
    """Drop the CORS headers, unless they are set for every origin."""
    is_public = snippet.response.get("Access-Control-Allow-Origin") == "*"
    for name in list(filter(_PUBLIC_CORS.fullmatch, snippet.response)):
        if not (is_public and snippet.response[name]):
            del snippet.response[name]
            snippet.warnings.add(f"the response header {name!r} is left unchanged; {_USE_CORS}")


def _split_header(line: str) -> tuple[str, str]:
    name, _, value = line.partition(":")
    return name.strip().title(), value.strip()


def _is_own(variable: str) -> bool:
    """Return whether a variable matters only where the snippets use it."""
    return variable[1:] not in _PLACEHOLDERS and not _BUILT_IN_VARIABLE.fullmatch(variable)


def _ignore(snippet: Snippet, statement: list[str]) -> None:
    """Warn about a directive. Raises ValueError unless it is known to be safe to ignore."""
    directive = statement[0]
    effect = look_up(IGNORED, directive)
    if effect is None or statement[-1] != ";" or (directive == "set" and not _is_own(statement[1])):
        raise _unsupported(statement)
    snippet.warnings.add(f"{directive} is ignored, {effect}")


def _unsupported(statement: list[str]) -> ValueError:
    # The arguments are left out because they may contain credentials.
    return ValueError(
        f"this use of {safe_repr(statement[0])} is not supported, and may restrict or reroute "
        "requests; use another annotation or a policy"
    )


def _placeholder(variable: str) -> str:
    placeholder = _PLACEHOLDERS.get(variable.strip("{}"))
    if placeholder is None:
        raise ValueError(f"the variable {safe_repr('$' + variable)} is not supported")
    return placeholder
