"""Decides when the supervisor runs its next round."""

import asyncio
from typing import Final

from smartgw.features.gateways.local.directory import MachineDirectory
from smartgw.features.gateways.membership import Membership
from smartgw.machine.supervisor.services import GATEWAY
from smartgw_hosts.file_watch import FileWatch
from smartgw_hosts.ticks import next_tick

ROUND_SECONDS: Final = 1.0
AWAKE_ROUNDS: Final = 8
"""The number of rounds that follow a change, whose effects can take a few seconds to show."""
_RESYNC_TICKS: Final = 15
_SHARED_RESYNC_TICKS: Final = 5
"""For a machine with peers or a token store, which can change without any local event."""


class Pace:
    """Allows a round every second while something is changing, and otherwise only to resync.

    Commands and the gateway announce their changes through the machine's directory. See
    `MachineDirectory.deliver` and `MachineDirectory.wake_supervisor`.
    """

    def __init__(self, directory: MachineDirectory) -> None:
        self._directory = directory
        paths = [directory.root, directory.managed, directory.keys, directory.run]
        if directory.token_sharing.exists():
            paths.append(directory.log(GATEWAY))  # for `LogEchoStep`
        self._files = FileWatch(*paths)
        self.keep_awake()

    def keep_awake(self) -> None:
        """Note that something has changed, or that work is outstanding."""
        self._rounds_left = AWAKE_ROUNDS

    def is_awake(self) -> bool:
        """Return whether anything has changed recently."""
        if self._files.changed():
            self.keep_awake()
        return self._rounds_left > 0

    async def wait_for_round(self, membership: Membership) -> None:
        """Wait until the next round is due."""
        if self.is_awake():
            self._rounds_left -= 1
            await asyncio.sleep(ROUND_SECONDS)
            return
        shared = self._directory.token_sharing.exists() or len(membership.machines) > 1
        for _ in range(_SHARED_RESYNC_TICKS if shared else _RESYNC_TICKS):
            await next_tick(ROUND_SECONDS)
            if self.is_awake():
                return
