"""Decides which of two processes with the same host ID gets the requests.

The order depends only on what the processes send, so all gateways agree on it.
"""

from typing import Final

from smartgw.features.hosts.registry.records import HostRecord
from smartgw_hosts.protocol.messages import Message, RejectionReason

RESTART_SECONDS: Final = 3.0
"""How long a waiting process keeps waiting after the other has stopped, in case that restarts."""


def is_elsewhere(claims: Message, holder: HostRecord) -> bool:
    """Return whether a message is known to come from another machine than `holder`."""
    machine = "" if claims.description is None else claims.description.machine
    return bool(machine and holder.machine) and machine != holder.machine


def outranked(
    claims: Message, holder: HostRecord, *, standby: bool = False
) -> RejectionReason | None:
    """Return why the connected process `holder` keeps the host, or None if the sender gets it.

    On one machine, the newer process wins. Otherwise, the machine that has had the host for longer
    wins, so that a copy never replaces the original.

    Args:
        standby: the sender has been waiting, so it loses a tie even if `holder` has restarted.
    """
    description = claims.description
    if description is not None and is_elsewhere(claims, holder):
        boot = holder.boot if standby else claims.boot
        is_senior = (description.machine_since, boot) < (holder.machine_since, holder.boot)
        return None if is_senior else RejectionReason.DUPLICATE_HOST
    if claims.boot < holder.boot:
        return RejectionReason.SUPERSEDED_BOOT
    if description is None and holder.machine and claims.boot != holder.boot:
        return RejectionReason.DUPLICATE_HOST  # a copy is leaving
    return None
