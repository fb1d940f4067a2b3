"""Translates nginx variables, and the snippets that only change headers or send fixed responses.

Everything else raises ValueError, because an unknown directive might restrict access.
"""

import re
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Any, Final

from smartgw.kubernetes.model import Match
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
_TUNING: Final = re.compile(
    r"proxy_(buffer\w+|busy_buffers_size|request_buffering|max_temp_file_size|http_version)"
    r"|\w+_timeout|gzip\w*|brotli\w*|client_\w+_buffer_size|large_client_header_buffers"
    r"|access_log|log_not_found|server_tokens|chunked_transfer_encoding|proxy_cache_bypass"
)
_ADD_HEADER_STATUSES: Final = (200, 201, 204, 206, 301, 302, 303, 304, 307, 308)
_TOKEN: Final = re.compile(
    r"""
      \s+ | \#[^\n]*
    | (?P<end>[;{}])
    | "(?P<double>(?:\\.|[^"\\])*)"
    | '(?P<single>(?:\\.|[^'\\])*)'
    | (?P<bare>(?!["'])(?:\\.|\$\{|[^\s;{\\])+)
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
        ignored: the names of the directives that only tune nginx.
    """

    request: dict[str, str] = field(default_factory=dict)
    response: dict[str, str] = field(default_factory=dict)
    added: list[Entry] = field(default_factory=list)
    copied: list[str] = field(default_factory=list)
    answer: Entry | None = None
    locations: list[Location] = field(default_factory=list)
    ignored: set[str] = field(default_factory=set)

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


def read_auth_snippet(text: str) -> Snippet:
    """Translate `auth-snippet`, which configures the request to the login service."""
    snippet = Snippet()
    for statement in _statements(text):
        match statement:
            case ["proxy_set_header", "Content-Length", "", ";"]:
                pass
            case ["proxy_pass_request_body", "off", ";"]:
                pass
            case ["proxy_set_header", name, value, ";"]:
                _set_request_header(snippet, name, value)
            case _:
                _ignore_tuning(snippet, statement)
    return snippet


def read_configuration_snippet(text: str) -> Snippet:
    """Translate `configuration-snippet`, which applies to the paths of its Ingress."""
    snippet = Snippet()
    from_login: dict[str, str] = {}
    for statement in _statements(text):
        match statement:
            case ["auth_request_set", variable, value, ";"] if variable[1:] not in _PLACEHOLDERS:
                from_login[variable] = value
            case ["proxy_set_header" | "grpc_set_header", name, value, ";"]:
                if from_login.get(value) == f"$upstream_http_{name.lower().replace('-', '_')}":
                    snippet.copied.append(name)
                elif name.title() != "Host" or value not in HOST_VARIABLES:
                    _set_request_header(snippet, name, value)
            case ["more_set_input_headers", *lines, ";"]:
                for name, value in _header_lines(lines):
                    _set_request_header(snippet, name, value)
            case ["more_clear_input_headers", *names, ";"]:
                snippet.request |= {name: "" for name, _ in _header_lines(names)}
            case ["return" | "deny", *_]:
                snippet.answer = _answer(statement, snippet.answer)
            case _:
                _change_response(snippet, statement)
    return snippet


def read_server_snippet(text: str) -> Snippet:
    """Translate `server-snippet`, which applies to whole hostnames."""
    snippet = Snippet()
    statements = _statements(text)
    for statement in statements:
        match statement:
            case ["ssl_verify_client", "off", ";"]:
                pass
            case ["location", "=" | "^~" | "~" | "~*" as modifier, path, "{"]:
                snippet.locations.append(Location(modifier, path, _block(snippet, statements)))
            case ["location", path, "{"] if path.startswith("/"):
                snippet.locations.append(Location("", path, _block(snippet, statements)))
            case _:
                _change_response(snippet, statement)
    if len(snippet.locations) > _MAX_LOCATIONS:
        raise ValueError(f"has too many locations; use at most {_MAX_LOCATIONS}")
    snippet.locations.sort(key=_precedence)
    return snippet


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


def _block(snippet: Snippet, statements: Iterator[list[str]]) -> Entry:
    """Read the rest of a `location` block, and return its response."""
    answer = None
    for statement in statements:
        if statement == ["}"]:
            if answer is None:
                break
            return answer
        if statement[0] in ("return", "deny", "internal"):
            answer = _answer(statement, answer)
        else:
            _ignore_tuning(snippet, statement)
    raise ValueError("a location must contain `deny all` or `return`, and end with a brace")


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
    if value.lower() not in _ALWAYS_SENT.get(name.title(), ()):
        snippet.request[name.title()] = header_template(value)


def _change_response(snippet: Snippet, statement: list[str]) -> None:
    match statement:
        case ["more_set_headers", *lines, ";"]:
            for name, value in _header_lines(lines):
                snippet.response[name] = header_template(value)
        case ["more_clear_headers", *names, ";"]:
            snippet.response |= {name: "" for name, _ in _header_lines(names)}
        case ["proxy_hide_header", name, ";"]:
            snippet.response.setdefault(name.title(), "")
        case ["add_header", name, value, *flags, ";"] if flags in ([], ["always"]):
            if name.title().startswith("Access-Control-"):
                # The gateway accepts CORS headers only if they are set together.
                snippet.response[name.title()] = header_template(value)
            elif value:
                condition = {} if flags else {"status": list(_ADD_HEADER_STATUSES)}
                changes = {"add": {name: header_template(value)}, **condition}
                snippet.added.append({"headers": {"response": changes}})
        case _:
            _ignore_tuning(snippet, statement)


def _header_lines(arguments: list[str]) -> Iterator[tuple[str, str]]:
    for argument in arguments:
        if argument.startswith("-"):
            raise ValueError(f"the option {safe_repr(argument[:2])} is not supported; remove it")
        name, _, value = argument.partition(":")
        yield name.strip().title(), value.strip()


def _ignore_tuning(snippet: Snippet, statement: list[str]) -> None:
    if statement[-1] != ";" or not _TUNING.fullmatch(statement[0]):
        raise _unsupported(statement)
    snippet.ignored.add(statement[0])


def _unsupported(statement: list[str]) -> ValueError:
    # The arguments are left out because they may contain credentials.
    return ValueError(
        f"this use of {safe_repr(statement[0])} is not supported; snippets can only change headers "
        "and send fixed responses, so use another annotation or a policy"
    )


def _placeholder(variable: str) -> str:
    placeholder = _PLACEHOLDERS.get(variable.strip("{}"))
    if placeholder is None:
        raise ValueError(f"the variable {safe_repr('$' + variable)} is not supported")
    return placeholder
