"""Per-call fallback state and model server cooldowns."""

from datetime import UTC
from email.utils import parsedate_to_datetime
from typing import Final, NamedTuple

from smartgw.base.errors import Reason
from smartgw.features.models.data.call_limits import has_writing_tools
from smartgw.features.models.data.held_body import HeldBody
from smartgw.features.models.data.operations import TOKEN_COUNTS, CallFormat
from smartgw.features.models.data.provider_fields import STATEFUL_FIELDS
from smartgw.routing.clusters.retries import OUTCOMES, PEER_REASONS
from smartgw.routing.rules.routed import DeployedCall
from smartgw_hosts.http.heads import ResponseHead

DECLINED: Final = frozenset((429, 503, 529))
"""Statuses which indicate that a model server did not run the call."""
UNSERVED: Final = frozenset((*OUTCOMES, *PEER_REASONS.values()))
"""Failure reasons caused by the hosts or clusters that were tried, not by the request."""
MAX_ERROR_BODY: Final = 65_536
"""Bytes of an error response that are saved while other servers are tried."""
DEFAULT_SECONDS: Final = 5.0
"""Length of a cooldown without a usable Retry-After header."""
MIN_SECONDS: Final = 1.0
MAX_SECONDS: Final = 300.0
MAX_DEPLOYMENTS: Final = 16_384
"""Maximum number of deployments with cooldowns that a process tracks."""
MAX_SERVERS: Final = 1_024
"""Maximum number of servers in cooldown that a process tracks per deployment."""
_NONE: Final[frozenset[str]] = frozenset()


def is_repeatable(call: CallFormat | None, target: bytes, body: HeldBody | None) -> bool:
    """Return whether a POST is a stateless inference call, which is safe to retry.

    Servers coerce values such as "true" and 1, so only `false`, `null` and `[]` turn a field off.

    Raises:
        BadCall: one of the fields is too large to read.
    """
    if call is None or body is None:
        return target.partition(b"?")[0] in TOKEN_COUNTS
    if call.name == "responses" and body.value("store") is not False:
        return False  # the Responses API stores by default
    for name in body.present(STATEFUL_FIELDS):
        value = body.value(name)
        if value is not None and value is not False and value != []:
            return False
    return not has_writing_tools(body)


class SavedResponse:
    """A model server's error response, which the client gets if no other server responds.

    Attributes:
        deployed: the deployment that sent it, None if the app is not a catalog.
        host_id, cluster_id: the local host or the peer cluster that sent it. One of them is empty.
    """

    __slots__ = ("_body", "cluster_id", "deployed", "head", "host_id")

    def __init__(
        self, head: ResponseHead, deployed: DeployedCall | None, *, host_id: str, cluster_id: str
    ) -> None:
        self.head = head
        self.deployed = deployed
        self.host_id = host_id
        self.cluster_id = cluster_id
        self._body: bytearray | None = bytearray()

    def feed(self, payload: bytes) -> None:
        """Save more of the body. A body that is too large is discarded."""
        if self._body is not None:
            self._body += payload
            if len(self._body) > MAX_ERROR_BODY:
                self.discard_body()

    def discard_body(self) -> None:
        """Keep only the status and the headers."""
        self._body = None

    def render(self) -> tuple[ResponseHead, bytes]:
        """Return the response head, with its length updated, and the saved body."""
        head = self.head
        body = bytes(self._body or b"")
        head.length = len(body)
        length = b"Content-Length: %d" % len(body)
        # Edit in place, because `head.marked` holds the indexes of other lines.
        for index, line in enumerate(head.lines):
            if line[:15].lower() == b"content-length:":
                head.lines[index] = length
                break
        else:
            head.lines.append(length)
        return head, body


class Fallback:
    """The fallback state of one model call.

    Attributes:
        statuses: the statuses after which another server is tried.
        count: how often the call has moved to another host, deployment or cluster.
        abandoned: the deployments that the call has moved away from.
        revisits: whether the call has used its one chance to retry earlier servers.
        failure: why the first deployment that had hosts could not be reached, or None.
        saved: the last error response of a model server, or None.
        reading: `saved` while its body is still arriving, otherwise None.
        reset: the error to report if a server dropped the call and no other server takes it.
        reset_locally: whether that server was behind a host of this cluster.
        peer_declined: whether the last error response came from a peer that expects a fallback.
    """

    __slots__ = (
        "abandoned",
        "count",
        "failure",
        "peer_declined",
        "reading",
        "reset",
        "reset_locally",
        "revisits",
        "saved",
        "statuses",
    )

    def __init__(self) -> None:
        self.statuses = DECLINED
        self.count = 0
        self.abandoned: list[DeployedCall] = []
        self.revisits = False
        self.failure: Reason | None = None
        self.saved: SavedResponse | None = None
        self.reading: SavedResponse | None = None
        self.reset: Reason | None = None
        self.reset_locally = False
        self.peer_declined = False

    def applies_to(self, reason: Reason) -> bool:
        """Return whether to try another server after one received the call but did not respond.

        A server that shuts down closes its connections, so a reset counts as unreachable. A
        malformed response counts as a 502.
        """
        if reason is Reason.UPSTREAM_MALFORMED:
            return 502 in self.statuses
        return reason is Reason.UPSTREAM_RESET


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
    """The cooldowns of one process. Servers are identified by host ID or peer cluster ID."""

    def __init__(self) -> None:
        self._until: dict[CooldownKey, dict[str, float]] = {}
        self._last_rejected: dict[CooldownKey, CooldownKey] = {}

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

    def record_rejection(self, key: CooldownKey, now: float) -> bool:
        """Record that a provider rejected a caller, and return whether it also rejects another."""
        deployment = key._replace(caller="")
        previous = self._last_rejected.pop(deployment, key)
        self._last_rejected[deployment] = key
        if len(self._last_rejected) > MAX_DEPLOYMENTS:
            del self._last_rejected[next(iter(self._last_rejected))]
        return previous != key and bool(self._active(previous, now))

    def active(self, key: CooldownKey, now: float) -> frozenset[str]:
        """Return the servers that are cooling down, for all callers or for the key's caller."""
        if not self._until:
            return _NONE
        servers = self._active(key, now)
        return servers | self._active(key._replace(caller=""), now) if key.caller else servers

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
    except ValueError, OverflowError:
        return DEFAULT_SECONDS
    return min(max(seconds, MIN_SECONDS), MAX_SECONDS)
