"""Decides whether a request may be sent again, and classifies failures.

`RULES` is the only place that allows a second delivery of a request. A write is sent again only
after a failure which proves that no app has processed it.
"""

from enum import Enum, auto
from typing import Final, NamedTuple

from smartgw.base.errors import Reason
from smartgw.routing.clusters.failover import AttemptOutcome

MAX_TUNNEL_FAILURES: Final = 4
"""A request is not retried after tunnels have failed it this many times."""
MAX_RESETS: Final = 2
"""A request that local hosts have dropped this many times may be what crashes the app, so it is
not retried in this cluster.
"""


class RequestKind(Enum):
    """Classifies a request by the effect of delivering it twice."""

    READ = auto()
    """GET, HEAD or OPTIONS, which change nothing."""
    REPEATABLE = auto()
    """A model call that neither stores nor reads state on its server."""
    WRITE = auto()


class Replay(Enum):
    """Whether the gateway is able to send a request again."""

    IMPOSSIBLE = auto()
    """The body is no longer buffered, or the client has received a part of a response."""
    UPLOADING = auto()
    """The client is still uploading, and the body received so far is buffered and was sent."""
    READY = auto()


class AttemptFailure(Enum):
    """How an attempt failed."""

    UNPROCESSED = auto()
    """A host refused the stream, a sidecar could not reach its app, or a gateway had no host."""
    NOT_SERVED = auto()
    """The upstream or cluster has no available host, or does not own the app."""
    TUNNEL_REFUSED = auto()
    """A tunnel ended or refused the stream before the host began to process the request."""
    TUNNEL_LOST = auto()
    """A tunnel broke, or reset the stream, after the request was sent."""
    CLOSED = auto()
    """A host closed the connection without a response, as a server does when it stops."""
    SILENT = auto()
    """The host or peer received the request and then became unresponsive."""
    STUCK = auto()
    """The connection makes no progress, although the host or peer responds on other ones."""
    CLUSTER_FAILED = auto()
    """A cluster may have processed the request, but returned no usable response."""
    MODEL_FAILED = auto()
    """A model server declined the call, or dropped it."""
    CAP_REFUSED = auto()
    """A model server refused the output cap that the gateway added, before it changed anything."""


class RetryRule(NamedTuple):
    """The conditions for a retry after one kind of failure.

    Attributes:
        kinds: the requests that may be sent again.
        budgeted: the retry counts against the app's retry budget.
        while_uploading: the retry may start before the client has finished the body.
        tunnel: the limit `MAX_TUNNEL_FAILURES` applies.
    """

    kinds: tuple[RequestKind, ...]
    budgeted: bool = False
    while_uploading: bool = False
    tunnel: bool = False


_ALL: Final = (RequestKind.READ, RequestKind.REPEATABLE, RequestKind.WRITE)
RULES: Final = {
    AttemptFailure.UNPROCESSED: RetryRule(_ALL, while_uploading=True),
    AttemptFailure.NOT_SERVED: RetryRule(_ALL),
    AttemptFailure.TUNNEL_REFUSED: RetryRule(_ALL, tunnel=True),
    AttemptFailure.TUNNEL_LOST: RetryRule(
        (RequestKind.READ, RequestKind.REPEATABLE), budgeted=True, tunnel=True
    ),
    AttemptFailure.CLOSED: RetryRule((RequestKind.READ,), budgeted=True),
    AttemptFailure.SILENT: RetryRule((RequestKind.READ,), budgeted=True),
    AttemptFailure.STUCK: RetryRule((RequestKind.READ,), budgeted=True),
    # `RetryPlan.next` charges the budget when it has found another cluster.
    AttemptFailure.CLUSTER_FAILED: RetryRule((RequestKind.READ,)),
    AttemptFailure.MODEL_FAILED: RetryRule((RequestKind.REPEATABLE,), budgeted=True),
    AttemptFailure.CAP_REFUSED: RetryRule(_ALL),
}


def may_retry(
    failure: AttemptFailure, kind: RequestKind, replay: Replay, tunnel_failures: int
) -> bool:
    """Return whether a request may be sent again, provided that a destination and budget are left.

    Args:
        failure: how the attempt failed, which selects the rule.
        kind: what delivering the request twice would do.
        replay: whether the gateway still has the request, and has sent the client no response.
        tunnel_failures: how often tunnels have failed the request, including this failure.
    """
    rule = RULES[failure]
    if kind not in rule.kinds:
        return False
    if rule.tunnel and tunnel_failures >= MAX_TUNNEL_FAILURES:
        return False
    if replay is Replay.UPLOADING:  # the client is still sending the body
        return rule.while_uploading
    return replay is Replay.READY


OUTCOMES: Final = {
    Reason.NO_UPSTREAM: AttemptOutcome.NOTHING,
    Reason.NOT_READY: AttemptOutcome.NOTHING,
    Reason.SATURATED: AttemptOutcome.NOTHING,
    Reason.OVERLOADED: AttemptOutcome.REFUSED,
    Reason.UPSTREAM_REFUSED: AttemptOutcome.REFUSED,
    Reason.UPSTREAM_UNVERIFIED: AttemptOutcome.REFUSED,
    Reason.FORWARD_REFUSED: AttemptOutcome.REFUSED,
    Reason.UPSTREAM_RESET: AttemptOutcome.BROKEN,
    Reason.UPSTREAM_MALFORMED: AttemptOutcome.BROKEN,
    Reason.CONNECT_TIMEOUT: AttemptOutcome.REFUSED,
    Reason.UPSTREAM_TIMEOUT: AttemptOutcome.TIMED_OUT,
    Reason.PEER_TIMEOUT: AttemptOutcome.TIMED_OUT,
    Reason.UPSTREAM_UNRESPONSIVE: AttemptOutcome.SILENT,
    Reason.PEER_UNRESPONSIVE: AttemptOutcome.SILENT,
    Reason.OWNER_MISMATCH: AttemptOutcome.MISPLACED,
    Reason.OWNER_UNLISTED: AttemptOutcome.MISPLACED,
    Reason.APP_SUSPENDED: AttemptOutcome.SUSPENDED,
    Reason.APP_RETIRED: AttemptOutcome.SUSPENDED,
    Reason.APP_MOVING: AttemptOutcome.SUSPENDED,
    Reason.APP_STARTING: AttemptOutcome.SUSPENDED,
    Reason.INTERNAL_ERROR: AttemptOutcome.BROKEN,
}
"""Maps a failure reason to the attempt's outcome. Other reasons are caused by the client."""
PEER_REASONS: Final = {
    Reason.UPSTREAM_REFUSED: Reason.PEER_UNREACHABLE,
    Reason.UPSTREAM_UNVERIFIED: Reason.PEER_UNREACHABLE,
    Reason.UPSTREAM_RESET: Reason.PEER_RESET,
    Reason.UPSTREAM_MALFORMED: Reason.PEER_MALFORMED,
    Reason.CONNECT_TIMEOUT: Reason.PEER_TIMEOUT,
    Reason.UPSTREAM_TIMEOUT: Reason.PEER_TIMEOUT,
    Reason.UPSTREAM_UNRESPONSIVE: Reason.PEER_UNRESPONSIVE,
}
"""The reasons to report if the failure happened at a peer and not at a local host."""
LOCAL_REASONS: Final = frozenset((Reason.OVERLOADED, Reason.NO_UPSTREAM, Reason.SATURATED))
"""Reasons that originate in this gateway, unless a peer reports them."""
NO_AVAILABLE_HOST: Final = frozenset(
    (
        Reason.NO_UPSTREAM,
        Reason.SATURATED,
        Reason.CONNECT_TIMEOUT,
        Reason.UPSTREAM_REFUSED,
        Reason.UPSTREAM_UNVERIFIED,
    )
)
"""Peer-reported reasons indicating that none of the peer's hosts can accept the request."""
NO_HOST: Final = NO_AVAILABLE_HOST | {Reason.NOT_READY, Reason.FORWARD_REFUSED}
"""Peer-reported reasons indicating that no host received the request, so a retry is cheap."""
UNREACHABLE: Final = frozenset(
    (Reason.UPSTREAM_REFUSED, Reason.UPSTREAM_UNVERIFIED, Reason.CONNECT_TIMEOUT)
)
"""Reasons that mean a connection to the host or its model server could not be opened."""
