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
    if claims.description is None:  # a leave message does not name its machine
        return False
    machine = claims.description.machine
    both_are_known = bool(machine and holder.machine)
    return both_are_known and machine != holder.machine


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
        # The earlier boot breaks a tie. A standby is given the holder's boot, so it cannot win one.
        boot = holder.boot if standby else claims.boot
        is_senior = (description.machine_since, boot) < (holder.machine_since, holder.boot)
        return None if is_senior else RejectionReason.DUPLICATE_HOST
    if claims.boot < holder.boot:
        return RejectionReason.SUPERSEDED_BOOT
    is_leaving = description is None
    is_other_process = claims.boot != holder.boot
    if is_leaving and is_other_process and holder.machine:
        # A copy on another machine is leaving, which must not take the holder out of service.
        return RejectionReason.DUPLICATE_HOST
    return None
