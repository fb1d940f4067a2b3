"""Sticky sessions: maps callers to hosts and sets the affinity cookie."""

import re
from base64 import urlsafe_b64encode
from collections.abc import Iterator, Sequence
from functools import lru_cache
from hashlib import sha256
from itertools import islice
from weakref import WeakKeyDictionary

from smartgw.base.client_ip import client_ip_key
from smartgw.base.lifetime import Lifetime
from smartgw.proxy.load_balancer import pick_by_hash
from smartgw.routing.app_config import CALLER_COOKIE, STICKY_COOKIE, Sticky, StickyBy
from smartgw.routing.snapshot import HostEntry, VirtualHost
from smartgw_hosts.cache import KIB, Cache
from smartgw_hosts.http.heads import RequestHead
from smartgw_hosts.protocol.identity import PublicKey

_MAX_APPS = 256
_CALLER_BYTES = 64
_MAX_COOKIES_PER_NAME = 16
"""Maximum number of cookies with one name that are checked. Browsers send one for each path."""
_MAX_TOKENS = 4
"""Maximum hosts per cookie. An app's upstreams may each have a different sticky host."""
# These must fit in the extra header space that peer responses are allowed.
_MAX_COMPANIONS, _MAX_ATTRIBUTE_BYTES = 2, 500
_SESSION_TAG = re.compile(rb"[ \t]*sgw\.([A-Za-z0-9_-]{16})\.")
"""Matches the host token that the gateway prepends to a host-generated session ID."""


class _HostCache:
    """The cached lookups for one app's current set of hosts."""

    __slots__ = ("by_caller", "by_token")

    def __init__(self, vhost: VirtualHost) -> None:
        self.by_caller: Cache[bytes, HostEntry | None] = Cache(128 * KIB)
        self.by_token: dict[bytes, HostEntry] = {
            host_token(vhost.app_id, host.host_id, host.key): host
            for host in (*vhost.hosts, *vhost.drained)
        }


class StickySessions:
    """Maps callers to hosts. Its only state is a cache, so each process has its own."""

    def __init__(self) -> None:
        # An entry must not keep a replaced virtual host alive, whose rules can take megabytes.
        self._apps: WeakKeyDictionary[Lifetime, _HostCache] = WeakKeyDictionary()

    def host(self, vhost: VirtualHost, request: RequestHead, client: str) -> HostEntry | None:
        """Return the caller's host, or None if any host will do."""
        sticky = vhost.config.sticky
        assert sticky is not None
        if sticky.by is StickyBy.COOKIE:
            return self._host_from_cookie(vhost, sticky, request)
        token = _session_token(sticky, request)
        if token is not None and (host := self.by_token(vhost, token)) is not None:
            return host
        caller = affinity_key(sticky, request, client)
        if caller is None:
            return None
        callers = self._hosts(vhost).by_caller
        host = callers.entries.get(caller)
        if host is None:
            host = pick_by_hash(vhost.hosts, caller)
            callers.put(caller, host, len(caller))
        return host

    def by_token(self, vhost: VirtualHost, token: bytes) -> HostEntry | None:
        """Return the host with this token, even if it is drained, or None if it has left."""
        return self._hosts(vhost).by_token.get(token)

    def _host_from_cookie(
        self, vhost: VirtualHost, sticky: Sticky, request: RequestHead
    ) -> HostEntry | None:
        """Return the host in the gateway's cookie, or None if that host has left."""
        if sticky.name and not _has_session(request, sticky.name):
            return None
        by_token = self._hosts(vhost).by_token
        for value in cookies(request, STICKY_COOKIE):
            for token in _tokens(value):
                if token in by_token:
                    return by_token[token]
        return None

    def replacement_host(
        self, vhost: VirtualHost, request: RequestHead, client: str, hosts: Sequence[HostEntry]
    ) -> HostEntry | None:
        """Return a replacement for the caller's unreachable host, or None if any will do.

        With cookie affinity, the response sets a cookie for the new host.
        """
        sticky = vhost.config.sticky
        if sticky is None or sticky.by is StickyBy.COOKIE:
            return None
        caller = affinity_key(sticky, request, client)
        return None if caller is None else pick_by_hash(hosts, caller)

    def _hosts(self, vhost: VirtualHost) -> _HostCache:
        key = vhost.lifetime()
        cached = self._apps.get(key)
        if cached is None:
            if len(self._apps) >= _MAX_APPS:
                self._apps.clear()
            cached = self._apps[key] = _HostCache(vhost)
        return cached

    def response_headers(
        self,
        vhost: VirtualHost,
        request: RequestHead,
        responder: tuple[str, PublicKey | None],
        status: int,
        lines: Sequence[bytes],
        scheme: bytes,
        *,
        routed: bool = False,
    ) -> list[bytes]:
        """Return the response headers that pin the caller to the same host.

        Args:
            responder: the ID and key of the host that responded.
            lines: the response's header lines.
            scheme: b"http" or b"https", as used by the client.
            routed: whether the caller's other requests may go to other upstreams.
        """
        sticky = vhost.config.sticky
        if sticky is None or sticky.by is not StickyBy.COOKIE:
            return []
        gateway_cookie = b"Set-Cookie: %b=%b" % (
            STICKY_COOKIE,
            host_token(vhost.app_id, *responder),
        )
        if sticky.name:
            companions = _companion_cookies(lines, sticky.name, gateway_cookie)
            if companions or not _has_session(request, sticky.name):
                return companions
        host = self._host_from_cookie(vhost, sticky, request)
        if host is not None and (host.host_id, host.key) == responder:
            return []
        if status >= 500 or _is_publicly_cacheable(lines):
            # Do not pin a caller to a failing host, or let a shared cache store the cookie.
            return []
        if routed:
            gateway_cookie = self._merge_cookie(
                vhost, request, host_token(vhost.app_id, *responder)
            )
        return [_cookie(gateway_cookie, scheme)]

    def _merge_cookie(self, vhost: VirtualHost, request: RequestHead, token: bytes) -> bytes:
        """Return the cookie with this upstream's host token added or replaced."""
        tokens = _tokens(next(cookies(request, STICKY_COOKIE), b""))
        cached = self._hosts(vhost).by_token
        index = next((n for n, existing in enumerate(tokens) if existing in cached), len(tokens))
        tokens[index : index + 1] = [token]
        return b"Set-Cookie: %b=%b" % (STICKY_COOKIE, b".".join(tokens[-_MAX_TOKENS:]))


def _tokens(value: bytes) -> list[bytes]:
    """Return the host tokens in the gateway's cookie, in order."""
    return value.split(b".", _MAX_TOKENS)[:_MAX_TOKENS] if value else []


def host_token(app_id: str, host_id: str, key: PublicKey | None) -> bytes:
    """Return the token that identifies a host in an app's cookies.

    The token is a hash of values that all gateways know, so it needs no shared state and survives
    restarts and cluster key rotations. Callers do not know the host's key, so they cannot identify
    the host or correlate it across apps.
    """
    # IDs never contain NUL, so it is a safe separator.
    secret = b"" if key is None else key.value
    hash_input = b"smartgw sticky\0%b\0%b\0%b" % (app_id.encode(), host_id.encode(), secret)
    return urlsafe_b64encode(sha256(hash_input).digest()[:12])


def caller_cookie(caller: bytes, status: int, lines: Sequence[bytes], scheme: bytes) -> list[bytes]:
    """Return the Set-Cookie line for a new caller, unless the response is 5xx or public.

    The arguments are as in `StickySessions.response_headers`.
    """
    if status >= 500 or _is_publicly_cacheable(lines):
        return []
    return [_cookie(b"Set-Cookie: %b=%b" % (CALLER_COOKIE, caller), scheme)]


def _cookie(cookie_line: bytes, scheme: bytes) -> bytes:
    secure = b"; Secure" if scheme == b"https" else b""
    return cookie_line + b"; Path=/; HttpOnly; SameSite=Lax" + secure


def affinity_key(sticky: Sticky, request: RequestHead, client: str) -> bytes | None:
    """Return the header or address that identifies a caller, or None."""
    if sticky.by is StickyBy.ADDRESS:
        return client_ip_key(client).encode()
    caller = _header(sticky, request)
    return sha256(caller).digest() if len(caller) > _CALLER_BYTES else caller or None


def identity_of(sticky: Sticky, request: RequestHead) -> bytes | None:
    """Return the header or cookie that identifies a caller at all gateways, or None."""
    if sticky.by is StickyBy.COOKIE:
        return next(cookies(request, sticky.name or CALLER_COOKIE), None) or None
    if _session_token(sticky, request) is not None:
        # The session's first request had no id, and later requests must be routed the same way.
        return None
    return (sticky.by is StickyBy.HEADER and _header(sticky, request)) or None


def _session_token(sticky: Sticky, request: RequestHead) -> bytes | None:
    """Return the token of the host that created the request's session id, or None."""
    match = _SESSION_TAG.match(_header(sticky, request)) if sticky.by is StickyBy.HEADER else None
    return None if match is None else match[1]


def tag_session(
    vhost: VirtualHost,
    request: RequestHead,
    responder: tuple[str, PublicKey | None],
    lines: list[bytes],
) -> None:
    """Prefix a host-generated session id in the response `lines` with the host's token.

    A client-chosen value that the host merely echoes is left unchanged.
    """
    sticky = vhost.config.sticky
    if sticky is None or sticky.by is not StickyBy.HEADER:
        return
    start = len(sticky.name) + 1
    for index, line in enumerate(lines):
        if line[:start].lower() == sticky.name + b":":
            value = line[start:].strip(b" \t")
            if value and value != _header(sticky, request):
                token = host_token(vhost.app_id, *responder)
                lines[index] = b"%b sgw.%b.%b" % (line[:start], token, value)


def for_host(sticky: Sticky, request: RequestHead) -> RequestHead:
    """Return the request without the gateway's cookies and session id prefix."""
    request = strip_gateway_cookies(request)
    if sticky.by is StickyBy.HEADER:
        start = len(sticky.name) + 1
        for index, line in enumerate(request.lines):
            if line[:start].lower() == sticky.name + b":":
                match = _SESSION_TAG.match(line, start)
                if match is not None:
                    request.lines[index] = b"%b %b" % (line[:start], line[match.end() :])
    return request


def _header(sticky: Sticky, request: RequestHead) -> bytes:
    return b", ".join(value.strip(b" \t") for value in _values(request.lines, sticky.name))


def cookies(request: RequestHead, name: bytes) -> Iterator[bytes]:
    """Yield the values of a request's cookies with this name, in order (RFC 6265 5.4).

    The number is limited, because a 16 KiB header can contain thousands.
    """
    for header in _values(request.lines, b"cookie"):
        if name in header:
            for match in islice(_cookie_pattern(name).finditer(header), _MAX_COOKIES_PER_NAME):
                yield (match[1] or b"").strip(b" \t")


def strip_gateway_cookies(request: RequestHead) -> RequestHead:
    """Return the request without the gateway's cookies. The app's cookies stay unchanged."""
    lines = []
    for line in request.lines:
        if b"smartgw_" in line and line[:7].lower() == b"cookie:":
            value = line[7:]
            remaining, count = _GATEWAY_COOKIES.subn(b"", value)
            if count and not remaining:
                continue
            if value[:1] != b";":
                # Removing the first cookie leaves a leading semicolon.
                remaining = remaining.removeprefix(b";")
            line = line[:7] + remaining
        lines.append(line)
    return request.copy(request.method, request.target, request.authority, lines)


def explain_affinity(
    vhost: VirtualHost, request: RequestHead, client: str, host: HostEntry | None
) -> str:
    """Explain why a caller is assigned this host, or no particular host."""
    sticky = vhost.config.sticky
    assert sticky is not None
    if sticky.by is StickyBy.ADDRESS:
        return f"selected by the client address {client_ip_key(client)}"
    name = sticky.name.decode()
    if sticky.by is StickyBy.HEADER:
        if affinity_key(sticky, request, client) is None:
            return f"the request has no header {name}"
        if host is not None and _session_token(sticky, request) == host_token(
            vhost.app_id, host.host_id, host.key
        ):
            return f"this host created the session in {name}"
        return f"selected by the value of the {name} header"
    gateway_cookie = STICKY_COOKIE.decode()
    if host is not None:
        return (
            "selected by the cookie "
            f"{gateway_cookie}{' (the host is draining)' if host.drained else ''}"
        )
    if sticky.name and not _has_session(request, sticky.name):
        return f"the request does not have the app's {name} cookie"
    if any(True for _ in cookies(request, STICKY_COOKIE)):
        return (
            f"the host in the cookie {gateway_cookie} is unavailable; the response sets a new host"
        )
    return f"the request has no cookie {gateway_cookie}; the response sets it"


def _values(lines: Sequence[bytes], name: bytes) -> Iterator[bytes]:
    """Yield the values of the headers with this lowercase name."""
    size = len(name)
    for line in lines:
        if line[size : size + 1] == b":" and line[:size].lower() == name:
            yield line[size + 1 :]


def _name(pair: bytes) -> bytes:
    return pair.partition(b"=")[0].strip(b" \t")


def _has_session(request: RequestHead, name: bytes) -> bool:
    return any(cookies(request, name))


@lru_cache(maxsize=256)
def _cookie_pattern(*names: bytes) -> re.Pattern[bytes]:
    """Return a pattern that matches the named cookies and their leading semicolons."""
    alternatives = b"|".join(map(re.escape, names))
    return re.compile(rb"(?:\A|;)[ \t]*(?:%b)[ \t]*(?:=([^;]*))?(?=;|\Z)" % alternatives)


_GATEWAY_COOKIES = _cookie_pattern(STICKY_COOKIE, CALLER_COOKIE)


def _companion_cookies(lines: Sequence[bytes], name: bytes, gateway_cookie: bytes) -> list[bytes]:
    """Return a gateway cookie to accompany each app session cookie that the response sets.

    The gateway cookie has the same lifetime and scope, so both are deleted together.
    """
    companions = []
    for value in _values(lines, b"set-cookie"):
        pair, semicolon, attributes = value.partition(b";")
        if _name(pair) == name and len(attributes) <= _MAX_ATTRIBUTE_BYTES:
            http_only = b"" if b"httponly" in attributes.lower() else b"; HttpOnly"
            companions.append(gateway_cookie + semicolon + attributes + http_only)
    return companions[-_MAX_COMPANIONS:]


def _is_publicly_cacheable(lines: Sequence[bytes]) -> bool:
    """Return whether shared caches may store a response, including its cookies."""
    cache_control = b",".join(_values(lines, b"cache-control")).lower()
    return b"public" in cache_control or b"s-maxage" in cache_control
