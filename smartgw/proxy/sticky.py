"""Sticky sessions: maps callers to hosts and sets the affinity cookie (contract 3.7)."""

import re
from base64 import urlsafe_b64encode
from collections.abc import Iterator, Sequence
from functools import lru_cache
from hashlib import sha256
from itertools import islice

from smartgw.base.client_ip import caller_of
from smartgw.proxy.load_balancer import keep
from smartgw.routing.policy import CALLER_COOKIE, STICKY_COOKIE, Sticky, StickyBy
from smartgw.routing.snapshot import HostEntry, VirtualHost
from smartgw_hosts.http.heads import RequestHead
from smartgw_hosts.protocol.identity import PublicKey

# These limits bound the cache to about 10 MB.
_MAX_APPS, _MAX_CALLERS = 256, 512
_CALLER_BYTES = 64
_MOST_OF_A_NAME = 16
"""Maximum number of cookies with one name that are checked. Browsers send one for each path."""
_MOST_TOKENS = 4
"""Maximum hosts per cookie. An app's upstreams may each have a different sticky host."""
# These must fit in the extra header space that peer responses are allowed.
_MOST_TWINS, _TWIN_BYTES = 2, 500
_SESSION_TAG = re.compile(rb"[ \t]*sgw\.([A-Za-z0-9_-]{16})\.")
"""Matches the host token that the gateway prepends to a host-generated session ID."""


class _Hosts:
    """The cached lookups for one app's current set of hosts."""

    __slots__ = ("by_caller", "by_token", "vhost")

    def __init__(self, vhost: VirtualHost) -> None:
        self.vhost = vhost
        self.by_caller: dict[bytes, HostEntry | None] = {}
        self.by_token: dict[bytes, HostEntry] = {
            token_of(vhost.app_id, host.host_id, host.key): host
            for host in (*vhost.hosts, *vhost.drained)
        }


class Callers:
    """Maps callers to hosts. Its only state is a cache, so each process has its own."""

    def __init__(self) -> None:
        self._apps: dict[tuple[str, object], _Hosts] = {}

    def host(self, vhost: VirtualHost, request: RequestHead, client: str) -> HostEntry | None:
        """Return the caller's host, or None if any host will do."""
        sticky = vhost.policy.sticky
        assert sticky is not None
        if sticky.by is StickyBy.COOKIE:
            return self._named(vhost, sticky, request)
        token = _session_token(sticky, request)
        if token is not None and (host := self.by_token(vhost, token)) is not None:
            return host
        caller = caller_by(sticky, request, client)
        if caller is None:
            return None
        callers = self._hosts(vhost).by_caller
        if caller not in callers:
            if len(callers) >= _MAX_CALLERS:
                callers.clear()
            callers[caller] = keep(vhost.hosts, caller)
        return callers[caller]

    def by_token(self, vhost: VirtualHost, token: bytes) -> HostEntry | None:
        """Return the host with this token, even if it is drained, or None if it has left."""
        return self._hosts(vhost).by_token.get(token)

    def _named(self, vhost: VirtualHost, sticky: Sticky, request: RequestHead) -> HostEntry | None:
        """Return the host in the gateway's cookie, or None if that host has left."""
        if sticky.name and not _has_session(request, sticky.name):
            return None
        by_token = self._hosts(vhost).by_token
        for value in cookies(request, STICKY_COOKIE):
            for token in _tokens(value):
                if token in by_token:
                    return by_token[token]
        return None

    def next(
        self, vhost: VirtualHost, request: RequestHead, client: str, hosts: Sequence[HostEntry]
    ) -> HostEntry | None:
        """Return a replacement for the caller's unreachable host, or None if any will do.

        With cookie affinity, the response sets a cookie for the new host.
        """
        sticky = vhost.policy.sticky
        if sticky is None or sticky.by is StickyBy.COOKIE:
            return None
        caller = caller_by(sticky, request, client)
        return None if caller is None else keep(hosts, caller)

    def _hosts(self, vhost: VirtualHost) -> _Hosts:
        key = vhost.app_id, vhost.upstream
        known = self._apps.get(key)
        if known is None or known.vhost is not vhost:
            if len(self._apps) >= _MAX_APPS:
                self._apps.clear()
            known = self._apps[key] = _Hosts(vhost)
        return known

    def fields(
        self,
        vhost: VirtualHost,
        request: RequestHead,
        answered: tuple[str, PublicKey | None],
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
        sticky = vhost.policy.sticky
        if sticky is None or sticky.by is not StickyBy.COOKIE:
            return []
        ours = b"Set-Cookie: %b=%b" % (STICKY_COOKIE, token_of(vhost.app_id, *answered))
        if sticky.name:
            twins = _twins(lines, sticky.name, ours)
            if twins or not _has_session(request, sticky.name):
                return twins
        host = self._named(vhost, sticky, request)
        if host is not None and (host.host_id, host.key) == answered:
            return []
        if status >= 500 or _is_for_all(lines):
            # Do not pin a caller to a failing host, or let a shared cache store the cookie.
            return []
        if routed:
            ours = self._among_others(vhost, request, token_of(vhost.app_id, *answered))
        return [_cookie(ours, scheme)]

    def _among_others(self, vhost: VirtualHost, request: RequestHead, token: bytes) -> bytes:
        """Return the cookie with this upstream's host token added or replaced."""
        tokens = _tokens(next(cookies(request, STICKY_COOKIE), b""))
        known = self._hosts(vhost).by_token
        place = next((n for n, one in enumerate(tokens) if one in known), len(tokens))
        tokens[place : place + 1] = [token]
        return b"Set-Cookie: %b=%b" % (STICKY_COOKIE, b".".join(tokens[-_MOST_TOKENS:]))


def _tokens(value: bytes) -> list[bytes]:
    """Return the host tokens in the gateway's cookie, in order."""
    return value.split(b".", _MOST_TOKENS)[:_MOST_TOKENS] if value else []


def token_of(app_id: str, host_id: str, key: PublicKey | None) -> bytes:
    """Return the token for a host in the cookies of one app.

    It is a hash of facts that all gateways know, so it needs no shared state. It survives restarts
    and changes of the cluster's key. Callers do not know the host's key, so they cannot identify
    the host, or recognize it behind another app.
    """
    # IDs never contain NUL, so it is a safe separator.
    secret = b"" if key is None else key.value
    named = b"smartgw sticky\0%b\0%b\0%b" % (app_id.encode(), host_id.encode(), secret)
    return urlsafe_b64encode(sha256(named).digest()[:12])


def caller_cookie(caller: bytes, status: int, lines: Sequence[bytes], scheme: bytes) -> list[bytes]:
    """Return the Set-Cookie line for a new caller, unless the response is 5xx or public.

    The arguments are as in `StickySessions.response_headers`.
    """
    if status >= 500 or _is_for_all(lines):
        return []
    return [_cookie(b"Set-Cookie: %b=%b" % (CALLER_COOKIE, caller), scheme)]


def _cookie(named: bytes, scheme: bytes) -> bytes:
    secure = b"; Secure" if scheme == b"https" else b""
    return named + b"; Path=/; HttpOnly; SameSite=Lax" + secure


def caller_by(sticky: Sticky, request: RequestHead, client: str) -> bytes | None:
    """Return the header or address that identifies a caller, or None."""
    if sticky.by is StickyBy.ADDRESS:
        return caller_of(client).encode()
    caller = _header(sticky, request)
    return sha256(caller).digest() if len(caller) > _CALLER_BYTES else caller or None


def identity_of(sticky: Sticky, request: RequestHead) -> bytes | None:
    """Return the header or cookie that identifies a caller at all gateways, or None (15.12)."""
    if sticky.by is StickyBy.COOKIE:
        return next(cookies(request, sticky.name or CALLER_COOKIE), None) or None
    if _session_token(sticky, request) is not None:
        # The session's first request had no id, and the later ones must be routed as it was.
        return None
    return (sticky.by is StickyBy.HEADER and _header(sticky, request)) or None


def _session_token(sticky: Sticky, request: RequestHead) -> bytes | None:
    """Return the token of the host that created the request's session id, or None."""
    found = _SESSION_TAG.match(_header(sticky, request)) if sticky.by is StickyBy.HEADER else None
    return None if found is None else found[1]


def tag_session(
    vhost: VirtualHost,
    request: RequestHead,
    answered: tuple[str, PublicKey | None],
    lines: list[bytes],
) -> None:
    """Prefix a session id that a host has created with the host's token, in the response `lines`.

    A value that the client chose and the host only repeats stays unchanged.
    """
    sticky = vhost.policy.sticky
    if sticky is None or sticky.by is not StickyBy.HEADER:
        return
    start = len(sticky.name) + 1
    for index, line in enumerate(lines):
        if line[:start].lower() == sticky.name + b":":
            value = line[start:].strip(b" \t")
            if value and value != _header(sticky, request):
                token = token_of(vhost.app_id, *answered)
                lines[index] = b"%b sgw.%b.%b" % (line[:start], token, value)


def for_host(sticky: Sticky, request: RequestHead) -> RequestHead:
    """Return the request without the gateway's cookies and without the prefix of its session id."""
    request = without_ours(request)
    if sticky.by is StickyBy.HEADER:
        start = len(sticky.name) + 1
        for index, line in enumerate(request.lines):
            if line[:start].lower() == sticky.name + b":":
                found = _SESSION_TAG.match(line, start)
                if found is not None:
                    request.lines[index] = b"%b %b" % (line[:start], line[found.end() :])
    return request


def _header(sticky: Sticky, request: RequestHead) -> bytes:
    return b", ".join(value.strip(b" \t") for value in _values(request.lines, sticky.name))


def cookies(request: RequestHead, name: bytes) -> Iterator[bytes]:
    """Yield the values of a request's cookies with this name, in order (RFC 6265 5.4).

    The number is limited, because a 16 KiB header can contain thousands.
    """
    for field in _values(request.lines, b"cookie"):
        if name in field:
            for found in islice(_pairs_of(name).finditer(field), _MOST_OF_A_NAME):
                yield (found[1] or b"").strip(b" \t")


def without_ours(request: RequestHead) -> RequestHead:
    """Return the request without the gateway's cookies. The app's cookies stay unchanged."""
    lines = []
    for line in request.lines:
        if b"smartgw_" in line and line[:7].lower() == b"cookie:":
            value = line[7:]
            kept, count = _OURS.subn(b"", value)
            if count and not kept:
                continue
            if value[:1] != b";":
                # Removing the first cookie leaves a leading semicolon.
                kept = kept.removeprefix(b";")
            line = line[:7] + kept
        lines.append(line)
    return request.again(request.method, request.target, request.authority, lines)


def reason_of(vhost: VirtualHost, request: RequestHead, client: str, host: HostEntry | None) -> str:
    """Explain why a caller is assigned this host, or no particular host."""
    sticky = vhost.policy.sticky
    assert sticky is not None
    if sticky.by is StickyBy.ADDRESS:
        return f"selected by the client address {caller_of(client)}"
    name = sticky.name.decode()
    if sticky.by is StickyBy.HEADER:
        if caller_by(sticky, request, client) is None:
            return f"the request has no header {name}"
        if host is not None and _session_token(sticky, request) == token_of(
            vhost.app_id, host.host_id, host.key
        ):
            return f"this host created the session in {name}"
        return f"selected by the value of the {name} header"
    ours = STICKY_COOKIE.decode()
    if host is not None:
        return f"selected by the cookie {ours}{' (the host is draining)' if host.drained else ''}"
    if sticky.name and not _has_session(request, sticky.name):
        return f"the request lacks the app's {name} cookie"
    if any(True for _ in cookies(request, STICKY_COOKIE)):
        return f"the host in the cookie {ours} is unavailable; the response sets a new host"
    return f"the request has no cookie {ours}; the response sets it"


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


def _pairs(names: bytes) -> re.Pattern[bytes]:
    """Return a pattern that matches the named cookies and their leading semicolons."""
    return re.compile(rb"(?:\A|;)[ \t]*(?:%b)[ \t]*(?:=([^;]*))?(?=;|\Z)" % names)


@lru_cache(maxsize=256)
def _pairs_of(name: bytes) -> re.Pattern[bytes]:
    return _pairs(re.escape(name))


_OURS = _pairs(b"|".join((STICKY_COOKIE, CALLER_COOKIE)))


def _twins(lines: Sequence[bytes], name: bytes, ours: bytes) -> list[bytes]:
    """Return a gateway cookie to accompany each app session cookie that the response sets.

    The gateway cookie has the same lifetime and scope, so both are deleted together.
    """
    found = []
    for value in _values(lines, b"set-cookie"):
        pair, semicolon, attributes = value.partition(b";")
        if _name(pair) == name and len(attributes) <= _TWIN_BYTES:
            hidden = b"" if b"httponly" in attributes.lower() else b"; HttpOnly"
            found.append(ours + semicolon + attributes + hidden)
    return found[-_MOST_TWINS:]


def _is_for_all(lines: Sequence[bytes]) -> bool:
    """Return whether shared caches may store a response, including its cookies."""
    wanted = b",".join(_values(lines, b"cache-control")).lower()
    return b"public" in wanted or b"s-maxage" in wanted
