"""Reads header names and name patterns, such as `X-User-*`, from the settings of plugins."""

import re
from collections.abc import Callable, Container, Iterable
from typing import Final

from smartgw.proxy.plugins.plugin import PluginForm
from smartgw.routing.rules.form import shown
from smartgw_hosts.http.syntax import is_token, name_as_read

IsReserved = Callable[[bytes], bool]
"""Returns whether the gateway manages the header with this name."""

_PATTERN: Final = re.compile(r"(?![-~!])[^*^|+]*[^*^|+.]\*")
_FOREIGN: Final = re.compile(r"[*^|+]|\A[-~!]|\$\Z")
"""Characters that are legal in a name, but are operators in the rules of other proxies."""
_ALTERNATIVES: Final = {
    b"host": (
        "to change the Host that the app receives, use `smartgw host --host-header NAME`, "
        "host_header on a urls upstream, or preserve_host on the route"
    ),
    b"x-forwarded-for": (
        'it already contains the client address; for another header, set "X-Real-IP" = "{client}"'
    ),
    b"x-forwarded-host": "it already contains the hostname that the client requested",
    b"x-forwarded-proto": (
        "it already contains the client's scheme; behind a load balancer that terminates TLS, add "
        "the load balancer to proxy.trusted"
    ),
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


def read_name(settings: PluginForm, pointer: str, name: str, is_reserved: IsReserved) -> bytes:
    """Return a header name in normalized form. Errors are recorded in `settings`."""
    encoded = name.encode(errors="replace")
    normalized = name_as_read(encoded)
    if not is_token(encoded):
        settings.fault(pointer, f"{shown(name)} is not a valid header name")
    elif is_reserved(encoded):
        is_cors = normalized.startswith(b"access-control-")
        fix = _CORS_ALTERNATIVE if is_cors else _ALTERNATIVES.get(normalized, "remove this entry")
        settings.fault(pointer, f"{shown(name)} is managed by the gateway; {fix}")
    elif settings.strict and _FOREIGN.search(name):
        settings.fault(
            pointer,
            f"{shown(name)} looks like a pattern that is not supported here; write a full header "
            'name, or in `remove` and `fields` a prefix followed by *, such as "X-User-*"',
        )
    return normalized


def read_names(
    settings: PluginForm,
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
            prefixes.append(name_as_read(encoded[:-1]))
        else:
            names.add(read_name(settings, pointer, text, is_reserved))
    if prefixes:
        return _NamesWithPatterns(frozenset(names), tuple(prefixes), is_reserved)
    return frozenset(names)
