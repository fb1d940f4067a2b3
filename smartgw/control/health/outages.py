"""Decides what failed probes say about another cluster. Times are monotonic seconds."""

import math
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final

from smartgw.control.health.heartbeat import HEARTBEAT_SECONDS, MISSING_SECONDS
from smartgw_hosts.protocol.challenge import Proof

_OVERDUE_SECONDS: Final = HEARTBEAT_SECONDS + 3.0
"""A cluster whose probes time out is down if its last report is this old."""
_LOSSY_SECONDS: Final = 15.0
"""Probes of a cluster that keeps reporting must time out for this long. On a lossy link, a few
handshakes in a row can fail while requests on the open connections succeed.
"""
_IN_FLIGHT_SECONDS: Final = 1.0
_NOTICE_SECONDS: Final = 10.0
"""How much later than this gateway another one may notice that a cluster is down."""
_RECENT_SECONDS: Final = HEARTBEAT_SECONDS + MISSING_SECONDS
"""Once the last report is this old, the cluster has been gone for at least `MISSING_SECONDS`."""


@dataclass(frozen=True, slots=True)
class Outage:
    """A cluster that this gateway cannot reach.

    Attributes:
        errors: Why its probes fail, by gateway URL.
        is_running: Its gateways still report over NATS, or answer another gateway, so only the path
            to them has failed.
        is_recent: It reported a few seconds ago. NATS may not have noticed yet that it has lost its
            quorum, and the cluster's machines cannot be removed yet.
    """

    errors: Mapping[str, str]
    is_running: bool
    is_recent: bool = False


def confirm_outage(
    errors: Mapping[str, str],
    *,
    since: float,
    reported_at: float,
    now: float,
    was_confirmed: bool,
    reached_at: float = -math.inf,
) -> Outage | None:
    """Return the outage of a cluster whose probes have been failing, or None while it is in doubt.

    Args:
        since: When the probes began to fail.
        reported_at: When the cluster's last report arrived.
        reached_at: When another gateway last reported that it reaches the cluster.
    """
    may_be_lossy = Proof.TIMEOUT in errors.values() and now - reported_at < _OVERDUE_SECONDS
    if may_be_lossy and now - since < _LOSSY_SECONDS and not was_confirmed:
        return None
    has_reported_since = reported_at > since + _IN_FLIGHT_SECONDS
    is_reporting = has_reported_since and now - reported_at < MISSING_SECONDS
    is_reached = reached_at > since + _NOTICE_SECONDS and now - reached_at < MISSING_SECONDS
    is_running = is_reporting or is_reached
    is_recent = not is_running and now - reported_at < _RECENT_SECONDS
    return Outage(errors, is_running, is_recent)
