"""Decides which of two processes with the same host ID gets the requests.

Two processes share an ID during a restart, or after a machine was copied. The holder is the process
that currently has the ID, and `claims` is the content of a message from a process that wants it.
Processes report these fields:

- `boot`: a number that increases with each start, and so identifies a process.
- `machine`: an ID that differs on a copy of the machine. It is optional, and empty if unknown.
- `machine_since`: the `boot` of the host's first start on that machine.

A process that stops sends a leave message, which has no `description` and so names no machine. The
order depends only on what the processes send, so all gateways agree on it.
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
    """Return why `holder` keeps the host ID, or None if the sender has it or may take it.

    On one machine, the newer process wins. Otherwise, the machine that has had the host for longer
    wins, so that a copy never replaces the original.

    Args:
        standby: the sender was refused earlier, and is asking whether it may connect now.
    """
    description = claims.description
    if description is not None and is_elsewhere(claims, holder):
        if description.machine_since != holder.machine_since:
            sender_wins = description.machine_since < holder.machine_since
        else:
            # The older process wins a tie, unless it is a standby. Otherwise, a mere restart of the
            # holder would hand the ID to the standby.
            sender_wins = claims.boot < holder.boot and not standby
        return None if sender_wins else RejectionReason.DUPLICATE_HOST
    if claims.boot < holder.boot:
        return RejectionReason.SUPERSEDED_BOOT
    newer_process_is_leaving = description is None and claims.boot > holder.boot
    # Copies are recognized and refused only if the holder reports its machine.
    refuses_copies = bool(holder.machine)
    if newer_process_is_leaving and refuses_copies:
        # A newer process on the holder's machine would have become the holder before leaving. The
        # sender is therefore taken for a refused copy, whose exit must not affect the holder.
        return RejectionReason.DUPLICATE_HOST
    return None
