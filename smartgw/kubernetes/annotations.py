"""Translates the annotations of ingress-nginx into plugins and options.

An annotation is served, ignored with a warning, or rejected. One that may protect something is
never ignored.
"""

import re
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from ipaddress import ip_network
from typing import Any, Final

from smartgw.base.client_ip import unmapped_network
from smartgw.base.hostnames import canonical_origin
from smartgw.base.secrets import find_secret_references
from smartgw.kubernetes.backend_tls import read_ca, server_name
from smartgw.kubernetes.model import BackendOptions, plugin
from smartgw.kubernetes.objects import OBJECT_NAME, Key, Manifest
from smartgw.kubernetes.snippets import (
    HOST_VARIABLES,
    Location,
    Snippet,
    header_changes,
    header_template,
    read_snippet,
    url_template,
)
from smartgw.kubernetes.unserved_annotations import check_foreign, check_unserved
from smartgw.proxy.plugins.body import MAX_SECONDS
from smartgw.proxy.plugins.registry import read_plugin
from smartgw.proxy.plugins.scrypt import MAX_BCRYPT_COST, is_hash
from smartgw.routing.rules.document import RulesRefused
from smartgw.routing.rules.reader import MAX_WEIGHT
from smartgw.routing.rules.regex import Regex
from smartgw_hosts.containers.model import BackendTls
from smartgw_hosts.http.syntax import is_token
from smartgw_hosts.protocol.ids import safe_repr
from smartgw_hosts.sidecar.options import read_host_header

PREFIX: Final = "nginx.ingress.kubernetes.io/"
UNSUPPORTED: Final = "UnsupportedAnnotation"
INVALID: Final = "InvalidAnnotation"

_GUARDS: Final = re.compile(r"auth-(type|secret|url)|.*-source-range|limit-rp[sm]|.*-snippet")
_DETAILS: Final = re.compile(
    r"proxy-(body-size|read-timeout|redirect-.*)|x-forwarded-prefix|affinity|ssl-redirect"
    r"|enable-cors|cors-(allow-(methods|headers)|expose-headers|max-age)"
)
"""The annotations whose default exposes nothing, so that it can replace an unsupported value."""
_SIZE_UNITS: Final = {"": 1, "k": 1 << 10, "m": 1 << 20, "g": 1 << 30}
_EVERY_ADDRESS: Final = frozenset(("0.0.0.0/0", "::/0"))
_WEBSOCKET_IDLE_SECONDS: Final = 600
_DEFAULT_BURST: Final = 5
_PUBLIC_CORS: Final = {
    "cors-allow-methods": "GET, PUT, POST, DELETE, PATCH, OPTIONS",
    "cors-allow-headers": "*, Authorization",
    "cors-expose-headers": "",
    "cors-max-age": "1728000",
}
"""The defaults of the annotations that become the `Access-Control-*` header of the same name."""


@dataclass(frozen=True, slots=True)
class Note:
    """Why an annotation is not served as written. `reason` is set if it rejects the Ingress."""

    annotation: str
    message: str
    reason: str | None = None

    def __str__(self) -> str:
        return f"{self.annotation}: {self.message}"


@dataclass(frozen=True, slots=True)
class CanaryAnnotations:
    """Which requests a canary Ingress takes from its primary, in order of precedence."""

    header: str | None
    header_value: str | None
    header_regex: str | None
    cookie: str | None
    weight: int
    total: int


@dataclass(slots=True)
class Options:
    """What the annotations of an Ingress ask for.

    Attributes:
        guards: the plugins that run before `login`.
        login: the settings of `forward_auth`. Its URL may contain `$host`.
        plugins: the plugins that run after `login`.
        redirect: the plugin that answers every request.
        locations: the fixed responses for the whole hostname, in order of precedence.
        server_headers: whether `plugins` has header changes that are meant for the whole hostname.
        public_cors: the plugin that allows every origin.
        ssl_redirect: whether plain HTTP is redirected if the hostname has a `tls` entry.
        protected: whether any annotation may restrict access, including the rejected ones.
        hostname_guard: a rejected annotation that may also guard the hostname's other Ingresses.
    """

    notes: list[Note] = field(default_factory=list)
    guards: list[str] = field(default_factory=list)
    login: dict[str, Any] | None = None
    plugins: list[str] = field(default_factory=list)
    redirect: str | None = None
    locations: list[Location] = field(default_factory=list)
    server_headers: bool = False
    app_root: str | None = None
    rewrite_target: str | None = None
    regex: bool = False
    public_cors: str | None = None
    origins: tuple[str, ...] = ()
    ssl_redirect: bool = True
    force_ssl_redirect: bool = False
    idle: int | None = None
    backend: BackendOptions = field(default_factory=BackendOptions)
    canary: CanaryAnnotations | None = None
    protected: bool = False
    hostname_guard: str | None = None


def read_annotations(
    ingress: Manifest, secrets: Mapping[Key, Manifest], *, offline: bool = False
) -> Options:
    """Translate the annotations of an Ingress. Problems are in the result's `notes`.

    With `offline`, a Secret that is not in `secrets` is assumed to exist.
    """
    return _Reader(ingress, secrets, offline=offline).read()


def named_secrets(ingress: Manifest) -> set[Key]:
    """Return the Secrets that annotations name, if the Ingress may use them."""
    keys = set()
    for name in ("auth-secret", "proxy-ssl-secret"):
        with suppress(KeyError, ValueError):
            keys.add(_secret_key(ingress, ingress.annotations[PREFIX + name].strip()))
    return keys


def is_canary(ingress: Manifest) -> bool:
    """Return whether an Ingress is meant to be a canary, even if its annotations are invalid."""
    return is_enabled(ingress, "canary")


def is_enabled(ingress: Manifest, name: str) -> bool:
    """Return whether a Boolean annotation is true."""
    return ingress.annotations.get(PREFIX + name, "").strip().lower() in ("true", "t", "1")


def canary_notes(canary: Manifest, primary: Manifest) -> list[Note]:
    """Report the annotations of a canary that have no effect, because its primary's apply."""
    notes = []
    for key, value in sorted(canary.annotations.items()):
        name = key.removeprefix(PREFIX)
        is_own = name.startswith(("canary", "affinity", "session-cookie-"))
        if name == key or is_own or primary.annotations.get(key) == value:
            continue
        message = f"a canary uses the annotations of {primary.source}; set it there"
        notes.append(Note(key, message, INVALID if _GUARDS.fullmatch(name) else None))
    return notes


class _Reader:
    """Takes each supported annotation out of `_unread`, and then reports the rest."""

    def __init__(
        self, ingress: Manifest, secrets: Mapping[Key, Manifest], *, offline: bool
    ) -> None:
        self._ingress = ingress
        self._secrets = secrets
        self._offline = offline
        self._options = Options()
        self._unread = {
            key.removeprefix(PREFIX): value.strip()
            for key, value in ingress.annotations.items()
            if key.startswith(PREFIX)
        }

    def read(self) -> Options:
        self._satisfy()
        self._source_ranges()
        self._rate_limits()
        self._basic_auth()
        self._external_auth()
        self._options.protected |= bool(self._options.guards or self._options.login)
        self._limits()
        self._redirects()
        self._proxy_redirect()
        self._snippets()
        self._cors()
        self._backend()
        self._canary()
        self._report_unread()
        self._hostname_guard()
        return self._options

    def _hostname_guard(self) -> None:
        rejected = {note.annotation for note in self._options.notes if note.reason}
        # Any directive that we cannot honor may be a guard, so the snippet's text doesn't matter.
        for name in ("server-snippet", "auth-tls-secret"):
            if PREFIX + name in rejected:
                self._options.hostname_guard = name

    def _take[T](self, name: str, parse: Callable[[str], T], reason: str = INVALID) -> T | None:
        """Return an annotation's parsed value, or None if it is absent or invalid."""
        text = self._unread.pop(name, None)
        if text is None:
            return None
        try:
            return parse(text)
        except ValueError as error:
            if _DETAILS.fullmatch(name):
                self._warn(name, f"ignored, because {error}")
            else:
                self._reject(name, str(error), reason)
            return None

    def _warn(self, name: str, message: str) -> None:
        self._options.notes.append(Note(PREFIX + name, message))

    def _reject(self, name: str, message: str, reason: str = INVALID) -> None:
        self._options.notes.append(Note(PREFIX + name, message, reason))
        if _GUARDS.fullmatch(name):
            self._options.protected = True

    def _plugin(self, name: str, entry: Mapping[str, Any]) -> str:
        """Encode a plugin, and blame the annotation `name` if the gateway would refuse it."""
        try:
            return checked_plugin(entry)
        except ValueError as error:
            self._reject(name, str(error))
            return plugin(entry)

    def _satisfy(self) -> None:
        has_ranges = any(name.endswith("-source-range") for name in self._unread)
        if has_ranges + ("auth-type" in self._unread) + ("auth-url" in self._unread) <= 1:
            self._take("satisfy", _choice("all", "any"))

    def _source_ranges(self) -> None:
        # Separate plugins, because a denied network wins even over a smaller allowed one.
        for prefix, action in (("deny", "deny"), ("allow", "allow"), ("white", "allow")):
            name = f"{prefix}list-source-range"
            networks = self._take(name, _networks)
            # cert-manager's solvers allow every address, which needs no guard.
            if networks and not (action == "allow" and _EVERY_ADDRESS.issubset(networks)):
                self._options.guards.append(self._plugin(name, {"ip_filter": {action: networks}}))

    def _rate_limits(self) -> None:
        # nginx allows bursts of several periods' requests. A longer window has the same effect.
        burst = self._take("limit-burst-multiplier", _number) or _DEFAULT_BURST
        for name, seconds in (("limit-rpm", 60), ("limit-rps", 1)):
            if rate := self._take(name, _number):
                limit = {"requests": rate * burst, "window": seconds * burst}
                self._options.guards.append(self._plugin(name, {"rate_limit": limit}))

    def _basic_auth(self) -> None:
        if "auth-type" not in self._unread and "auth-secret" not in self._unread:
            return
        if self._unread.pop("auth-type", None) != "basic":
            self._reject("auth-type", 'must be "basic"', UNSUPPORTED)
        realm = self._take("auth-realm", str) or "login"
        is_map = self._take("auth-secret-type", _choice("auth-file", "auth-map")) == "auth-map"
        self._unread.setdefault("auth-secret", "")
        users = self._take("auth-secret", lambda name: self._users(name, is_map=is_map))
        # The realm is only a label, so characters that the header cannot carry are dropped.
        settings = {"realm": re.sub(r'[^ -~]|["\\]', "", realm), "users": users}
        if users is not None:
            self._options.guards.append(self._plugin("auth-secret", {"basic_auth": settings}))
        else:
            self._options.guards.append(plugin({"respond": {"status": 503}}))
        self._options.plugins.append(
            plugin({"headers": {"request": {"remove": ["Authorization"]}}})
        )

    def _users(self, reference: str, *, is_map: bool) -> dict[str, str] | None:
        key = _secret_key(self._ingress, reference)
        secret = self._secrets.get(key)
        if secret is None and self._offline:
            self._warn("auth-secret", f"Secret {key[1]} was not checked; it must use bcrypt")
            return None
        if secret is None:
            raise ValueError(f"Secret {key[1]} does not exist")
        if is_map:
            users = {name: value.decode("latin-1").strip() for name, value in secret.data.items()}
        else:
            users = _htpasswd(secret.data.get("auth", b""))
        if not users:
            raise ValueError(
                f'Secret {key[1]} has no users; put an htpasswd file in its key "auth"'
            )
        # The message has no user names, because the Secret may contain anything.
        if not all(map(is_hash, users.values())):
            raise ValueError(
                f"Secret {key[1]} has a password that is not a bcrypt hash with a cost of 4 to "
                f"{MAX_BCRYPT_COST}; create it with `htpasswd -B`"
            )
        return users

    def _external_auth(self) -> None:
        url = self._take("auth-url", _auth_url)
        if url is None:
            return
        login: dict[str, Any] = {"url": url, "original_headers": True}
        if method := self._take("auth-method", str):
            login["method"] = method
        return_to = self._take("auth-request-redirect", header_template) or "{path}{query}"
        snippet = self._snippet("auth")
        login["headers"] = header_changes({"X-Auth-Request-Redirect": return_to} | snippet.request)
        if headers := self._take("auth-response-headers", _items):
            login["copy_headers"] = headers
        parameter = self._take("auth-signin-redirect-param", str) or "rd"
        if sign_in := self._take("auth-signin", url_template):
            if not re.search(rf"[?&]{re.escape(parameter)}=", sign_in):
                separator = "&" if "?" in sign_in else "?"
                sign_in += f"{separator}{parameter}={{scheme}}://{{authority}}{{path}}{{query}}"
            login["sign_in"] = sign_in
        self._plugin("auth-url", {"forward_auth": login | {"url": url.replace("$host", "host")}})
        self._options.login = login

    def _limits(self) -> None:
        options = self._options
        if size := self._take("proxy-body-size", _size):
            limit = self._plugin("proxy-body-size", {"body_limit": {"max_bytes": size}})
            options.guards.insert(0, limit)
        if seconds := self._take("proxy-read-timeout", lambda text: _number(text.rstrip("s"))):
            if seconds > MAX_SECONDS:
                self._warn("proxy-read-timeout", f"lowered to the maximum of {MAX_SECONDS} seconds")
            if seconds > _WEBSOCKET_IDLE_SECONDS:
                self._warn("proxy-read-timeout", "WebSockets still close after 10 idle minutes")
            options.idle = min(seconds, MAX_SECONDS)
            options.plugins.append(plugin({"timeout": {"seconds": options.idle}}))

    def _redirects(self) -> None:
        options = self._options
        options.force_ssl_redirect = self._take("force-ssl-redirect", _flag) is True
        options.ssl_redirect = self._take("ssl-redirect", _flag) is not False
        # `expand_aliases` has already turned these two into rules.
        self._take("from-to-www-redirect", _flag)
        self._take("server-alias", str)
        for name, default in (("permanent-redirect", 301), ("temporal-redirect", 302)):
            if location := self._take(name, url_template):
                status = self._take(f"{name}-code", _number) or default
                entry = {"redirect": {"to": location, "status": status}}
                options.redirect = self._plugin(name, entry)
        if (root := self._take("app-root", url_template)) and root != "/":
            options.app_root = self._plugin("app-root", {"redirect": {"to": root}})
        options.regex = self._take("use-regex", _flag) is True
        options.rewrite_target = self._take("rewrite-target", str) or None
        if options.rewrite_target and (prefix := self._take("x-forwarded-prefix", _literal)):
            entry = {"headers": {"request": {"set": {"X-Forwarded-Prefix": prefix}}}}
            options.plugins.append(self._plugin("x-forwarded-prefix", entry))

    def _proxy_redirect(self) -> None:
        old = self._take("proxy-redirect-from", _literal) or "off"
        new = self._take("proxy-redirect-to", _literal) or "off"
        if old.startswith("~"):
            self._warn("proxy-redirect-from", "ignored, because it must be plain text")
        elif old not in ("off", "default") and new != "off":
            replacements = {name: {"from": old, "to": new} for name in ("Location", "Refresh")}
            entry = {"headers": {"response": {"replace": replacements}}}
            self._options.plugins.append(self._plugin("proxy-redirect-from", entry))
            self._warn("proxy-redirect-from", "also replaced if the URL does not start with it")

    def _snippet(self, kind: str) -> Snippet:
        name = f"{kind}-snippet"
        snippet = self._take(name, partial(read_snippet, kind), UNSUPPORTED) or Snippet()
        self._options.notes += [Note(PREFIX + name, text) for text in sorted(snippet.warnings)]
        return snippet

    def _snippets(self) -> None:
        options = self._options
        own = self._snippet("configuration")
        server = self._snippet("server")
        if options.login is None:
            own.request |= dict.fromkeys(own.copied, "")
        elif own.copied:
            options.login.setdefault("copy_headers", []).extend(own.copied)
        for name, snippet in (("configuration-snippet", own), ("server-snippet", server)):
            options.plugins += [self._plugin(name, entry) for entry in snippet.header_plugins()]
        if own.answer is not None:
            options.redirect = self._plugin("configuration-snippet", own.answer)
            options.protected |= "respond" in own.answer
        for location in server.locations:
            self._plugin("server-snippet", location.answer)
        options.locations = server.locations
        options.server_headers = any(server.header_plugins())

    def _cors(self) -> None:
        if not self._take("enable-cors", _flag):
            return
        origins = _items(self._unread.pop("cors-allow-origin", "")) or ["*"]
        credentials = self._take("cors-allow-credentials", _flag)
        if "*" in origins:
            headers = {"Access-Control-Allow-Origin": "*"}
            for name, default in _PUBLIC_CORS.items():
                if value := self._take(name, _literal) or default:
                    headers[name.replace("cors", "access-control").title()] = value
            entry = {"headers": {"response": {"set": headers}}}
            self._options.public_cors = self._plugin("enable-cors", entry)
            if credentials:
                self._warn("cors-allow-credentials", "needs a list in cors-allow-origin")
            return
        self._options.origins = tuple(sorted(set(filter(None, map(self._origin, origins)))))
        if credentials is False and self._options.origins:
            message = "listed origins may always send credentials; remove it, or allow the origin *"
            self._reject("cors-allow-credentials", message, UNSUPPORTED)

    def _origin(self, text: str) -> str | None:
        with suppress(ValueError):
            return canonical_origin(text)
        message = f"{safe_repr(text)} is not allowed; list each origin, as in https://app.example"
        self._warn("cors-allow-origin", message)
        return None

    def _backend(self) -> None:
        protocol = self._take("backend-protocol", str.upper) or "HTTP"
        if protocol not in ("HTTP", "HTTPS", "GRPC", "GRPCS"):
            message = f"{safe_repr(protocol)} is not supported; use HTTP, HTTPS, GRPC or GRPCS"
            self._reject("backend-protocol", message, UNSUPPORTED)
        secret = self._unread.get("proxy-ssl-secret", "")
        tls = self._backend_tls() if protocol.endswith("S") else None
        self._options.backend = BackendOptions(
            http2=protocol.startswith("GRPC"),
            sticky=self._take("affinity", _choice("cookie")) is not None,
            tls=tls,
            ca_source=secret if tls and tls.verify else "",
            host_header=self._take("upstream-vhost", self._host_header),
        )

    def _backend_tls(self) -> BackendTls:
        verify = self._take("proxy-ssl-verify", _choice("on", "off", "false")) == "on"
        if verify and not {"proxy-ssl-secret", "proxy-ssl-name"} <= self._unread.keys():
            self._reject("proxy-ssl-verify", "needs proxy-ssl-secret and proxy-ssl-name")
        name = self._take("proxy-ssl-name", lambda text: server_name(_literal(text))) or ""
        sends_name = self._take("proxy-ssl-server-name", _choice("on", "off")) == "on"
        ca = self._take("proxy-ssl-secret", self._backend_ca) or ""
        if verify:
            return BackendTls(name, verify=True, ca=ca)
        return BackendTls(name if sends_name else "")

    def _backend_ca(self, reference: str) -> str:
        key = _secret_key(self._ingress, reference)
        secret = self._secrets.get(key)
        if secret is None or "tls.key" in secret.data:
            self._warn("proxy-ssl-secret", "only ca.crt is used; no client certificate is sent")
        try:
            return "" if secret is None and self._offline else read_ca(secret)
        except ValueError as error:
            raise ValueError(f"Secret {key[1]} {error}") from None

    def _host_header(self, text: str) -> str | None:
        if not text or text in HOST_VARIABLES:
            return None
        text = text.replace("$namespace", self._ingress.source.namespace)
        read_host_header(text.replace("$service_name", "service"))
        return text

    def _canary(self) -> None:
        if not self._take("canary", _flag):
            return
        total = self._take("canary-weight-total", _number) or 100
        if total > MAX_WEIGHT:
            self._reject("canary-weight-total", f"must be at most {MAX_WEIGHT}")
        self._options.canary = CanaryAnnotations(
            header=self._take("canary-by-header", _token),
            header_value=self._take("canary-by-header-value", _literal) or None,
            header_regex=self._take("canary-by-header-pattern", _search_regex),
            cookie=self._take("canary-by-cookie", _token),
            weight=min(self._take("canary-weight", _number) or 0, total),
            total=total,
        )

    def _report_unread(self) -> None:
        for name, value in sorted(self._unread.items()):
            self._report(PREFIX + name, partial(check_unserved, name, value))
        for key in sorted(self._ingress.annotations):
            if not key.startswith(PREFIX):
                self._report(key, partial(check_foreign, key))

    def _report(self, key: str, check: Callable[[], str | None]) -> None:
        try:
            if warning := check():
                self._options.notes.append(Note(key, warning))
        except ValueError as error:
            self._options.notes.append(Note(key, str(error), UNSUPPORTED))
            self._options.protected = True


def checked_plugin(entry: Mapping[str, Any], variables: frozenset[str] = frozenset()) -> str:
    """Encode a plugin entry. Raises ValueError if the gateway would refuse it."""
    encoded = plugin(entry)
    if find_secret_references(encoded.encode()):
        raise ValueError('must not contain "secret:", which refers to the secrets of the gateway')
    try:
        read_plugin(entry, "", variables)
    except RulesRefused as error:
        fault = error.faults[0]
        # The rest of the pointer may contain a user name from a Secret.
        setting = ".".join(fault.pointer.split("/")[1:3])
        raise ValueError(f"{setting}: {fault.message}") from None
    return encoded


def _flag(text: str) -> bool:
    if text.lower() not in ("true", "t", "1", "false", "f", "0"):
        raise ValueError(f'{safe_repr(text)} must be "true" or "false"')
    return text.lower() in ("true", "t", "1")


def _number(text: str) -> int:
    if not re.fullmatch(r"[0-9]{1,15}", text):
        raise ValueError(f"{safe_repr(text)} must be a whole number")
    return int(text)


def _size(text: str) -> int:
    found = re.fullmatch(r"([0-9]{1,15})([kmg]?)", text.lower())
    if found is None:
        raise ValueError(f'{safe_repr(text)} must be a size such as "8m", or "0" for no limit')
    return int(found[1]) * _SIZE_UNITS[found[2]]


def _choice(*choices: str) -> Callable[[str], str]:
    def parse(text: str) -> str:
        if text not in choices:
            raise ValueError(f"{safe_repr(text)} is not supported; use {' or '.join(choices)}")
        return text

    return parse


def _token(text: str) -> str | None:
    if text and not is_token(text.encode()):
        raise ValueError(f"{safe_repr(text)} must be a name of letters, digits and hyphens")
    return text or None


def _literal(text: str) -> str:
    if re.search(r"[^ -~]|[${}\\]", text):
        raise ValueError(f"{safe_repr(text)} must be plain text without variables")
    return text


def _search_regex(text: str) -> str | None:
    """Convert an expression that nginx searches for into one that matches the whole value."""
    return Regex(f".*(?:{Regex(text).text}).*").text if text else None


def _items(text: str) -> list[str]:
    return [item.strip() for item in text.split(",") if item.strip()]


def _networks(text: str) -> list[str]:
    networks = sorted(
        {unmapped_network(str(ip_network(item, strict=False))) for item in _items(text)}
    )
    if not networks:
        raise ValueError("is empty; list networks such as 192.0.2.0/24, or remove it")
    return networks


def _auth_url(text: str) -> str:
    url = re.sub(r"\$(\{host\}|(http_host|best_http_host|server_name)\b)", "$host", text)
    url = re.sub(r"\A\$scheme://", "https://", url)
    if variable := re.search(r"\$(?!host\b)[\w{}]+", url):
        raise ValueError(
            f"the variable {safe_repr(variable[0])} is not supported; use only $host, and read the "
            "rest from X-Original-URL"
        )
    return re.sub(r"\A(\w+://[^/?]+)\?", r"\1/?", url)


def _secret_key(ingress: Manifest, reference: str) -> Key:
    namespace = ingress.source.namespace
    name = reference.removeprefix(f"{namespace}/")
    if not OBJECT_NAME.fullmatch(name):
        raise ValueError(f"must name a Secret in the namespace {namespace}")
    return namespace, name


def _htpasswd(data: bytes) -> dict[str, str]:
    users: dict[str, str] = {}
    for line in map(str.strip, data.decode(errors="replace").splitlines()):
        if line and not line.startswith("#"):
            name, _, rest = line.partition(":")
            users.setdefault(name, rest.partition(":")[0])
    return users
