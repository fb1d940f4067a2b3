"""What follows from the reason by which an attempt at a host or a cluster failed (contract 5)."""

from typing import Final

from smartgw.base.errors import Reason
from smartgw.routing.clusters.failover import Outcome

OUTCOMES: Final = {
    Reason.NO_UPSTREAM: Outcome.NOTHING,
    Reason.NOT_READY: Outcome.NOTHING,
    Reason.SATURATED: Outcome.NOTHING,
    Reason.OVERLOADED: Outcome.REFUSED,
    Reason.UPSTREAM_REFUSED: Outcome.REFUSED,
    Reason.UPSTREAM_UNPROVEN: Outcome.REFUSED,
    Reason.FORWARD_REFUSED: Outcome.REFUSED,
    Reason.UPSTREAM_RESET: Outcome.BROKEN,
    Reason.UPSTREAM_MALFORMED: Outcome.BROKEN,
    Reason.CONNECT_TIMEOUT: Outcome.REFUSED,
    Reason.UPSTREAM_TIMEOUT: Outcome.TIMED_OUT,
    Reason.PEER_TIMEOUT: Outcome.TIMED_OUT,
    Reason.UPSTREAM_SILENT: Outcome.SILENT,
    Reason.PEER_SILENT: Outcome.SILENT,
    Reason.OWNER_UNCLEAR: Outcome.MISPLACED,
    Reason.APP_SUSPENDED: Outcome.SUSPENDED,
    Reason.APP_RETIRED: Outcome.SUSPENDED,
    Reason.INTERNAL_ERROR: Outcome.BROKEN,
}
"""The outcome of an attempt by reason. Other reasons are caused by the client."""
OF_A_PEER: Final = {
    Reason.UPSTREAM_REFUSED: Reason.PEER_UNREACHABLE,
    Reason.UPSTREAM_UNPROVEN: Reason.PEER_UNREACHABLE,
    Reason.UPSTREAM_RESET: Reason.PEER_RESET,
    Reason.UPSTREAM_MALFORMED: Reason.PEER_MALFORMED,
    Reason.CONNECT_TIMEOUT: Reason.PEER_TIMEOUT,
    Reason.UPSTREAM_TIMEOUT: Reason.PEER_TIMEOUT,
    Reason.UPSTREAM_SILENT: Reason.PEER_SILENT,
}
"""The reasons to report if the failure happened at a peer and not at a local host."""
OURS: Final = frozenset((Reason.OVERLOADED, Reason.NO_UPSTREAM, Reason.SATURATED))
"""Reasons on this side of a connection to a peer, unless the peer reports them."""
NOBODY: Final = frozenset(
    (
        Reason.NO_UPSTREAM,
        Reason.SATURATED,
        Reason.CONNECT_TIMEOUT,
        Reason.UPSTREAM_REFUSED,
        Reason.UPSTREAM_UNPROVEN,
    )
)
"""Reasons of a peer's gateway that mean that no host there takes the request."""
NO_HOST: Final = NOBODY | {Reason.NOT_READY, Reason.FORWARD_REFUSED}
"""Reasons of a peer's gateway that mean that no host there got the request. So a retry is cheap."""
UNREACHABLE: Final = frozenset(
    (Reason.UPSTREAM_REFUSED, Reason.UPSTREAM_UNPROVEN, Reason.CONNECT_TIMEOUT)
)
"""Reasons for which no connection to a host or to its model server could be opened."""
