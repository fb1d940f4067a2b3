"""Parses an app's routes and upstreams, and reports every error."""

import re
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from ipaddress import ip_network
from typing import Final

lazy from cryptography import x509

from smartgw.base.client_ip import parse_client_ip
from smartgw.routing.rules.document import (
    HOSTS,
    AppUpstream,
    Criterion,
    HostSubset,
    ReadPlugin,
    Route,
    RouteMatch,
    Rules,
    RulesRefused,
    RulesViolation,
    StatusUpstream,
    Upstream,
    UpstreamUrl,
    UrlUpstream,
    parse_glob,
    path_group,
)
from smartgw.routing.rules.form import (
    RESERVED_VARIABLES,
    FieldReader,
    format_value,
    is_text,
    read_pattern,
)
from smartgw.routing.rules.networks import MAX_NETWORKS
from smartgw.routing.rules.paths import PathPattern, has_dots, segments_of
from smartgw.routing.rules.plugin_entry import PluginEntry, check_policy_name
from smartgw.routing.rules.regex import MAX_LENGTH, MAX_REGEXES, Regex
from smartgw_hosts.http.syntax import is_token, normalize_header_name
from smartgw_hosts.protocol.addresses import split_url
from smartgw_hosts.protocol.ids import MAX_APP_ID_BYTES, MAX_PATH_LENGTH, check_app_id, check_path
from smartgw_hosts.sidecar.options import read_check_path, read_host_header, read_pinned_key

MAX_URLS: Final = 100
"""Maximum number of URLs per upstream."""
_MAX_TEXT = 2_048
_MAX_CA = 8_192
_MAX_PATTERN = 64
"""Maximum length of a version or region pattern, which forward tokens have to carry."""

_KINDS = ("hosts", "app", "urls", "status")
_SPLITS = ("callers", "requests")
_BASE_PATH = re.compile(r"((?:/[^/?#\\]+)*)/?")
_CERTIFICATES = re.compile(
    r"\s*(?:-----BEGIN CERTIFICATE-----[A-Za-z0-9+/=\s]+-----END CERTIFICATE-----\s*)+", re.ASCII
)


def read_upstream(form: FieldReader, label: Callable[[str], str]) -> Upstream | None:
    """Parse an upstream, or return None if it is invalid. Errors are recorded in `form`.

    `label` normalizes one hostname label to the form used in requests.
    """
    found: Upstream | None = None
    if len([kind for kind in _KINDS if kind in form]) != 1:
        form.refuse("", f"must have one of {', '.join(_KINDS)}")
        return None
    if "hosts" in form:
        selector = form.form("hosts")
        texts = [selector.text(name, _MAX_PATTERN, "*") for name in ("version", "region")]
        group = _path_group(selector)
        selector.end()
        version, region = [None if text == "*" else parse_glob(text) for text in texts]
        found = HostSubset(version, region, group=group)
    elif "app" in form:
        try:
            found = AppUpstream(check_app_id(form.text("app", MAX_APP_ID_BYTES)))
        except ValueError as error:
            form.refuse("app", f"{error}; expected an app id")
    elif "status" in form:
        found = StatusUpstream(form.number("status", 400, 599))
    else:
        found = _urls(form, label)
    form.end()
    return found


def _path_group(selector: FieldReader) -> str:
    path = selector.text("path", MAX_PATH_LENGTH, "")
    policy = selector.text("policy", _MAX_PATTERN, "")
    if not path and not policy:
        return ""
    try:
        return path_group(check_path(path), policy and check_policy_name(policy))
    except ValueError as error:
        selector.refuse("", f"has an invalid path or policy, which {error}")
        return ""


def _urls(form: FieldReader, label: Callable[[str], str]) -> UrlUpstream:
    urls: list[UpstreamUrl] = []
    for pointer, text in form.texts("urls", MAX_URLS):
        try:
            urls.append(read_url(text, label))
        except ValueError as error:
            form.add_error(pointer, str(error))
    if "key" in form and "ca" in form:
        form.refuse("ca", "cannot be used with key, which replaces certificate verification")
    if "ca" in form and urls and not any(url.https for url in urls):
        form.refuse("ca", "needs an https URL")
    return UrlUpstream(
        tuple(urls),
        key=_option(form, "key", read_pinned_key),
        check=_option(form, "check", read_check_path),
        host_header=_option(form, "host_header", read_host_header),
        ca=_option(form, "ca", _read_ca, max_length=_MAX_CA),
    )


def _option[T](
    form: FieldReader, name: str, parse: Callable[[str], T], max_length: int = _MAX_TEXT
) -> T | None:
    """Parse an optional field, recording errors in `form`."""
    text = form.text(name, max_length, "")
    if name not in form:
        return None
    try:
        return parse(text)
    except ValueError as error:
        form.refuse(name, str(error))
        return None


def _read_ca(text: str) -> str:
    """Validate PEM certificates, rejecting other content such as keys: rules are not secret."""
    with suppress(ValueError, x509.InvalidVersion):
        if _CERTIFICATES.fullmatch(text):
            x509.load_pem_x509_certificates(text.encode())
            return text
    raise ValueError("must contain only PEM certificates; paste the CA's file, not its name")


def read_url(text: str, label: Callable[[str], str]) -> UpstreamUrl:
    """Parse a URL. Raises ValueError describing the problem and how to fix it."""
    if "@" in text.partition("://")[2].partition("/")[0]:
        raise ValueError("must not contain a user name or password; store them as a secret")
    url = split_url(text)
    found = _BASE_PATH.fullmatch(url.path) if url else None
    if url is None or found is None or has_dots(segments_of(found[1].encode())):
        raise ValueError("must be a URL such as https://legacy.example.com:8443/v1")
    if not url.has_valid_port:
        raise ValueError(f"{url.port} is not a valid port; expected 1 to 65535")
    host = url.host
    if ":" not in host:
        host = ".".join(map(label, host.removesuffix(".").split(".")))
    return UpstreamUrl(url.scheme == "https", host, url.port, found[1])


MAX_BYTES: Final = 262_144
"""Maximum size of a stored rules document."""
MAX_ROUTES: Final = 1_000
MAX_MATCHES: Final = 16
"""Maximum number of matches per route."""
MAX_ROWS: Final = MAX_ROUTES * MAX_MATCHES
"""Maximum total number of matches, counting each hostname and SNI name separately."""
MAX_METHODS: Final = 32
MAX_NAMES: Final = 1_000
"""Maximum number of hostnames or SNI names per match."""
MAX_PLUGINS: Final = 50
"""Maximum number of plugins per list."""
MAX_PRIORITY: Final = 1_000
MAX_WEIGHT: Final = 1_000_000

_NAME = re.compile(r"[a-z0-9][a-z0-9_-]{0,62}\Z")
_METHOD = re.compile(r"[A-Z][A-Z0-9_-]{0,31}\Z")
_MATCH_ALL = RouteMatch(PathPattern())
_DEFAULT_TARGET = ((HOSTS, 1),)
_MATCH_FIELDS = (
    "path",
    "prefix",
    "regex",
    "methods",
    "implicit_head",
    "hostnames",
    "sni",
    "headers",
    "cookies",
    "query",
    "clients",
)
_NEVER_IN_HEADER = re.compile(r"[\x00-\x08\x0a-\x1f\x7f]|\A[ \t]|[ \t]\Z")
_NEVER_IN_COOKIE = re.compile(r"[\x00-\x08\x0a-\x1f\x7f;]|[ \t]\Z")
_UNSUPPORTED_SYNTAX = re.compile(r"\^|\(\?|\.[*+]|~[ *^]|\{[A-Za-z_][\w.-]*\}\Z")
"""The start of a regular expression, or a placeholder."""


@dataclass(frozen=True)
class Readers:
    """Callbacks and options that other parts of the gateway supply to the rules parser.

    Attributes:
        plugin: parses one entry of a plugin list.
        passes: returns whether the named request header reaches apps unchanged.
        label: normalizes a hostname label to the form used in requests. Raises ValueError.
        strict: whether to reject matches that can never apply or that use unsupported syntax.
    """

    plugin: ReadPlugin
    passes: Callable[[bytes], bool]
    label: Callable[[str], str]
    strict: bool = True


def read_rules(value: object, readers: Readers) -> Rules:
    """Parse rules from a JSON value. Raises `RulesRefused` with the errors found."""
    faults: list[RulesViolation] = []
    form = FieldReader(value, "", faults)
    upstream_fields = form.form("upstreams")
    upstreams: list[tuple[str, Upstream]] = []
    for name in upstream_fields:
        _check_name(upstream_fields, upstream_fields.pointer_of(name), name)
        upstream = read_upstream(upstream_fields.form(name), readers.label)
        if upstream is not None:
            upstreams.append((name, upstream))
    if HOSTS in upstream_fields:
        upstream_fields.refuse(
            HOSTS, "is the built-in upstream for all of the app's hosts; choose another name"
        )
    reader = _RouteReader(readers, {HOSTS, *upstream_fields})
    entries = form.entries("routes", MAX_ROUTES, 0)
    routes = [reader.route(FieldReader(entry, pointer, faults)) for pointer, entry in entries]
    plugins = read_plugins(form, readers.plugin)
    literal = form.flag("literal_paths")
    restricted_urls = form.texts("restricted_urls", MAX_ROWS)
    for pointer, text in restricted_urls:
        if not text.startswith(("http://", "https://")):
            form.add_error(pointer, "must be the URL of an upstream or of forward_auth")
    form.end()
    if not faults:
        # Skipped after errors, because an invalid pattern could look like a duplicate.
        _reject_duplicates(form, routes)
    if faults:
        raise RulesRefused(*faults)
    return Rules(
        routes=tuple(routes),
        upstreams=tuple(upstreams),
        plugins=plugins,
        literal_paths=literal,
        restricted_urls=tuple(text for _, text in restricted_urls),
    )


def read_plugins(
    form: FieldReader,
    read: ReadPlugin,
    variables: frozenset[str] = frozenset(),
    upstreams: Collection[str] = (),
) -> tuple[PluginEntry, ...]:
    """Parse the `plugins` field. A plugin may be limited to one of `upstreams`."""
    found: list[PluginEntry] = []
    for pointer, entry in form.entries("plugins", MAX_PLUGINS, 0):
        try:
            found.append(read(entry, pointer, variables))
        except RulesRefused as error:
            for fault in error.faults:
                form.add_error(fault.pointer, fault.message)
            continue
        if found[-1].upstream and found[-1].upstream not in upstreams:
            form.add_error(pointer, 'upstream must be in `to` of a route with split = "requests"')
    return tuple(found)


class _RouteReader:
    """Parses the routes of a document. `upstreams` contains the names allowed in `to`."""

    def __init__(self, readers: Readers, upstreams: Collection[str]) -> None:
        self._readers = readers
        self._upstreams = upstreams
        self._regexes: dict[str, Regex | None] = {}

    def route(self, form: FieldReader) -> Route:
        name = form.value("name")
        if "name" in form:
            _check_name(form, form.pointer_of("name"), name)
        else:
            form.refuse("", "has no name; add a name, such as api")
        entries = form.entries("match", MAX_MATCHES)
        matches = [
            self._match(FieldReader(entry, pointer, form.errors)) for pointer, entry in entries
        ]
        variables = [frozenset(match.path.names) for match in matches] or [frozenset()]
        preserve = form.flag("preserve_host")
        for field_name in _MATCH_FIELDS:
            if field_name in form:
                form.value(field_name)
                form.refuse(field_name, f'belongs in match; use match: [{{"{field_name}": ...}}]')
        to = self._to(form)
        splits_requests = _split(form) == "requests"
        upstreams = dict(to) if splits_requests or len(to) == 1 else {}
        route = Route(
            name=name if isinstance(name, str) else "",
            matches=tuple(matches) or (_MATCH_ALL,),
            priority=form.number("priority", -MAX_PRIORITY, MAX_PRIORITY, 0),
            to=to,
            strip_path=form.flag("strip_path"),
            preserve_host=preserve if "preserve_host" in form else None,
            plugins=read_plugins(
                form, self._readers.plugin, frozenset.intersection(*variables), upstreams
            ),
            splits_requests=splits_requests,
        )
        if route.strip_path and any(match.path.regex for match in matches):
            form.refuse("strip_path", "cannot be used with regex; rewrite to a group, such as /{1}")
        form.end()
        return route

    def _to(self, form: FieldReader) -> tuple[tuple[str, int], ...]:
        value = form.value("to")
        if "to" not in form:
            return _DEFAULT_TARGET
        hint = 'use an upstream name or weights such as {"hosts": 95, "v2": 5}'
        if not isinstance(value, str | dict):
            form.refuse("to", f"{format_value(value)} is not an upstream; {hint}")
            return _DEFAULT_TARGET
        names = [value] if isinstance(value, str) else [*value]
        for name in names:
            if name not in self._upstreams:
                known = ", ".join(sorted(self._upstreams)[:20])
                form.refuse("to", f"there is no upstream {format_value(name)}; use one of: {known}")
        if isinstance(value, str):
            return ((value, 1),)
        shares = form.form("to")
        weights = [(name, shares.number(name, 0, MAX_WEIGHT)) for name in shares]
        if not any(value.values()):
            form.refuse("to", f"needs at least one weight above 0; {hint}")
        return tuple(weights)

    def _match(self, form: FieldReader) -> RouteMatch:
        match = RouteMatch(
            self._path(form),
            methods=_methods(form),
            hosts=self._hostnames(form, "hostnames"),
            sni=self._hostnames(form, "sni"),
            headers=self._headers(form),
            cookies=self._criteria(form, "cookies"),
            query=self._criteria(form, "query"),
            clients=_clients(form),
        )
        form.end()
        return match

    def _regex(self, form: FieldReader) -> Regex | None:
        """Parse the `regex` field. Equal expressions are compiled and counted once."""
        text = form.text("regex", MAX_LENGTH, "")
        if text != form.value("regex"):
            return None  # absent, or already reported
        if text not in self._regexes:
            if len(self._regexes) < MAX_REGEXES:
                self._regexes[text] = _option(form, "regex", Regex)
            else:
                form.refuse("regex", f"exceeds {MAX_REGEXES} expressions per app; combine some")
        return self._regexes.get(text)

    def _path(self, form: FieldReader) -> PathPattern:
        path = PathPattern()
        kinds = [kind for kind in ("path", "prefix", "regex") if kind in form]
        if len(kinds) > 1:
            form.refuse("", f"has both a {kinds[0]} and a {kinds[1]}; use only one")
        for kind in ("path", "prefix"):
            text = form.text(kind, MAX_BYTES, "")
            if text or form.value(kind) == "":
                path = read_pattern(form, kind, text)
        if (regex := self._regex(form)) is None:
            return path
        for name in sorted(RESERVED_VARIABLES & regex.groups.keys()):
            form.refuse("regex", f"{{{name}}} is a reserved variable; choose another name")
        if not regex.text or not regex.may_be_path():
            form.refuse("regex", "must match the whole path; begin it with / or .*")
        return PathPattern(names=tuple(regex.groups), exact=True, regex=regex)

    def _criteria(self, form: FieldReader, field_name: str) -> tuple[Criterion, ...]:
        """Return the names and values of `headers`, `cookies` or `query`."""
        criteria = form.form(field_name)
        if form.value(field_name) == {}:
            form.refuse(field_name, 'is empty; add an entry such as {"beta": "1"}, or remove it')
        found: list[Criterion] = []
        for name in criteria:
            value = criteria.value(name)
            if not is_text(name, MAX_BYTES) or (
                field_name != "query" and not is_token(name.encode())
            ):
                criteria.refuse(name, "is not a valid name; use letters, digits and hyphens")
            elif self._readers.strict and (mistake := _criterion_error(field_name, name, value)):
                criteria.refuse(name, mistake)
            elif value is None or value is False:  # TOML has no null
                found.append(Criterion(name.encode(), None))
            elif isinstance(value, str) and is_text(value, MAX_BYTES):
                found.append(Criterion(name.encode(), parse_glob(value)))
            elif isinstance(value, dict) and value.keys() == {"regex"}:
                found.append(
                    Criterion(name.encode(), parse_glob("*"), self._regex(criteria.form(name)))
                )
            elif isinstance(value, dict):
                literal = criteria.form(name)
                found.append(Criterion(name.encode(), (literal.text("exact", MAX_BYTES).encode(),)))
                literal.end()
            else:
                hint = "use a string, or null to require its absence"
                criteria.refuse(name, f"{format_value(value)} is not a string; {hint}")
        return tuple(found)

    def _hostnames(self, form: FieldReader, field_name: str) -> tuple[bytes, ...]:
        found: dict[bytes, None] = {}
        for pointer, text in form.texts(field_name, MAX_NAMES):
            name = text.removeprefix("*.")
            try:
                labels = [self._readers.label(label) for label in name.removesuffix(".").split(".")]
            except ValueError as error:
                form.add_error(
                    pointer, f"{error}; use a hostname such as shop.example.com or *.example.com"
                )
            else:
                found[".".join(labels if name == text else ["", *labels]).encode()] = None
        return tuple(found)

    def _headers(self, form: FieldReader) -> tuple[Criterion, ...]:
        found = self._criteria(form, "headers")
        for criterion in found:
            pointer = f"{form.pointer_of('headers')}/{criterion.name.decode()}"
            if criterion.name.lower() == b"host":
                form.add_error(
                    pointer,
                    "clients could avoid this match by changing the case or adding a port; "
                    'use "hostnames" instead',
                )
            elif not self._readers.passes(criterion.name):
                form.add_error(
                    pointer, "is removed or replaced by the gateway; match on another header"
                )
        found = tuple([replace(entry, name=normalize_header_name(entry.name)) for entry in found])
        absent = {entry.name for entry in found if entry.value is None}
        if self._readers.strict and any(entry.value and entry.name in absent for entry in found):
            form.refuse("headers", "can never match: one header must be both present and absent")
        return found


def _split(form: FieldReader) -> object:
    """Return what a route's weights divide among its upstreams."""
    value = form.value("split")
    if "split" in form and value not in _SPLITS:
        form.refuse("split", f"{format_value(value)} is invalid; expected {' or '.join(_SPLITS)}")
    return value


def _criterion_error(field_name: str, name: str, value: object) -> str:
    """Return an error message if a criterion is probably a mistake, or an empty string."""
    if "*" in name or name.startswith("^"):
        return "name patterns are not supported in a match; write the full name"
    is_pattern = isinstance(value, str)
    if isinstance(value, dict):
        value = value.get("exact")
    if not isinstance(value, str):
        return ""
    if field_name == "headers" and _NEVER_IN_HEADER.search(value):
        return (
            "can never match: a header value has no line breaks, control characters or "
            "surrounding spaces; remove them"
        )
    if field_name == "cookies" and _NEVER_IN_COOKIE.search(value):
        return (
            "can never match: a cookie value has no semicolons, line breaks, control characters "
            "or trailing spaces; remove them"
        )
    if is_pattern and _UNSUPPORTED_SYNTAX.match(value):
        return (
            "looks like a regular expression or a placeholder; use * for any text, "
            '{"regex": ...} for an expression, or {"exact": ...} for a literal value'
        )
    return ""


def _clients(form: FieldReader) -> tuple[str, ...]:
    """Return the networks of `clients` in canonical form."""
    found: dict[str, None] = {}
    for pointer, text in form.texts("clients", MAX_NETWORKS):
        try:
            network = ip_network(text)
        except ValueError as error:
            form.add_error(
                pointer, f"must be an address or a network, such as 192.0.2.0/24: {error}"
            )
            continue
        first = parse_client_ip(str(network.network_address))
        if first is not None and first.version != network.version and network.prefixlen >= 96:
            form.add_error(pointer, f"can never match; write it in IPv4 notation, such as {first}")
        found[str(network)] = None
    return tuple(found)


def _methods(form: FieldReader) -> frozenset[bytes]:
    found: set[bytes] = set()
    for pointer, name in form.texts("methods", MAX_METHODS):
        if name in ("CONNECT", "TRACE"):
            form.add_error(pointer, f"{name} never reaches an app; remove it")
        elif not _METHOD.match(name):
            form.add_error(
                pointer, f"{format_value(name)} is not an uppercase method name, such as GET"
            )
        found.add(name.encode())
    if form.flag("implicit_head", default=True) and b"GET" in found:
        found.add(b"HEAD")
    return frozenset(found) if found else _MATCH_ALL.methods


def _check_name(form: FieldReader, pointer: str, name: object) -> None:
    if not isinstance(name, str) or not _NAME.match(name):
        hint = "1 to 63 characters from a-z, 0-9, - and _, such as api-v2"
        form.add_error(pointer, f"{format_value(name)} is not a valid name; use {hint}")


def _reject_duplicates(form: FieldReader, routes: Sequence[Route]) -> None:
    """Reject duplicate route names, and duplicate matches with the same priority."""
    names: set[str] = set()
    seen: dict[object, str] = {}
    rows = 0
    for number, route in enumerate(routes):
        pointer = f"/routes/{number}"
        if route.name in names:
            form.add_error(f"{pointer}/name", f"another route is named {route.name}; rename one")
        names.add(route.name)
        for index, match in enumerate(route.matches):
            rows += max(1, len(match.hosts)) * max(1, len(match.sni))
            key = (route.priority, _match_key(match))
            if key not in seen:
                seen[key] = route.name
                continue
            form.add_error(
                pointer if match is _MATCH_ALL else f"{pointer}/match/{index}",
                (
                    f"route {route.name} matches the same requests as route {seen[key]}; remove "
                    "one of the matches, or give the routes different priorities"
                ),
            )
    if rows > MAX_ROWS:
        hint = f"{MAX_ROWS}, counting each hostname and SNI name separately"
        form.refuse("routes", f"have {rows} matches; the maximum is {hint}")


def _match_key(match: RouteMatch) -> object:
    """Return a key that is equal for matches that select the same requests."""
    lists = (match.hosts, match.sni, match.headers, match.cookies, match.query, match.clients)
    return (replace(match.path, names=()), match.methods, *map(frozenset, lists))
