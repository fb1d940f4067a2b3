"""Remembers which model servers have recently declined or failed a call (contract 13.28)."""

from datetime import UTC
from email.utils import parsedate_to_datetime
from typing import Final, NamedTuple

DEFAULT_SECONDS: Final = 5.0
"""Length of a cooldown without a usable Retry-After header."""
MIN_SECONDS: Final = 1.0
MAX_SECONDS: Final = 300.0
MAX_DEPLOYMENTS: Final = 16_384
"""Deployments with a cooldown that a process remembers."""
MAX_SERVERS: Final = 1_024
"""Servers in cooldown that a process remembers for one deployment."""
_NONE: Final[frozenset[str]] = frozenset()


class CooldownKey(NamedTuple):
    """A deployment, at this cluster's hosts or at peer clusters.

    The key includes the app that the client called, so that a tenant who provokes errors on a
    shared host does not move the calls of other tenants. With `caller`, the cooldown applies only
    to that caller.
    """

    app_id: str
    model: str
    deployment_id: str
    remote: bool
    caller: str = ""


class Cooldowns:
    """The cooldowns of one process. A server is named by its host id, or by a peer's cluster id."""

    def __init__(self) -> None:
        self._until: dict[CooldownKey, dict[str, float]] = {}

    def start(self, key: CooldownKey, server: str, seconds: float, now: float) -> bool:
        """Start or extend a cooldown. Return whether the server was not cooling down already."""
        servers = self._until.pop(key, {})
        self._until[key] = servers
        if len(self._until) > MAX_DEPLOYMENTS:
            del self._until[next(iter(self._until))]
        before = servers.pop(server, now)
        servers[server] = max(before, now + seconds)
        if len(servers) > MAX_SERVERS:
            del servers[next(iter(servers))]
        return before <= now

    def active(self, key: CooldownKey, now: float) -> frozenset[str]:
        """Return the servers that are cooling down, for all callers or for the key's caller."""
        if not self._until:
            return _NONE
        own = self._active(key, now)
        return own | self._active(key._replace(caller=""), now) if key.caller else own

    def _active(self, key: CooldownKey, now: float) -> frozenset[str]:
        servers = self._until.get(key)
        if servers is None:
            return _NONE
        for server in [server for server, until in servers.items() if until <= now]:
            del servers[server]
        if not servers:
            del self._until[key]
        return frozenset(servers)


def cooldown_seconds(retry_after: bytes | None, now: float) -> float:
    """Return the length of a cooldown.

    Args:
        retry_after: the value of the Retry-After header, in seconds or as a date (RFC 9110 10.2.3).
        now: Unix time.
    """
    text = (retry_after or b"").strip().decode("latin-1")
    try:
        if text.isascii() and text.replace(".", "", 1).isdigit():
            seconds = float(text)
        else:
            date = parsedate_to_datetime(text)
            seconds = date.replace(tzinfo=date.tzinfo or UTC).timestamp() - now
    except (ValueError, OverflowError):
        return DEFAULT_SECONDS
    return min(max(seconds, MIN_SECONDS), MAX_SECONDS)
