"""Identifies the machine that a host runs on, so that gateways can tell a restart from a copy.

The hostname and /etc/machine-id are useless for this, because a cloned disk has them too.
"""

import hashlib
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Final

from smartgw_hosts import system
from smartgw_hosts.files import write_atomic
from smartgw_hosts.protocol.messages import Description

_KERNEL_BOOT_ID: Final = Path("/proc/sys/kernel/random/boot_id")


class LocalMachine:
    """The machine that this process runs on, and the directory that holds its state.

    Containers that share a kernel and that directory count as one machine.

    Args:
        boot_file: The host's boot file. A file next to it records where the host has been running.

    Attributes:
        id: Differs on a copy, and after a reboot.
        is_new: The host's state comes from elsewhere, and no gateway has accepted it here yet.
    """

    def __init__(self, boot_file: Path | None) -> None:
        self._file = None if boot_file is None else boot_file.with_suffix(".machine")
        self._identify()
        self._since = 0
        self.is_new = False
        if self._file is not None:
            with suppress(OSError, ValueError):
                hardware, since = self._file.read_text().split()
                self.is_new = hardware != self._hardware
                self._since = 0 if self.is_new else int(since)

    def _identify(self) -> None:
        cards = system.network_cards()
        directory = 0
        kernel = ""
        with suppress(OSError):
            directory = 0 if self._file is None else self._file.parent.stat().st_ino
        with suppress(OSError):
            kernel = _KERNEL_BOOT_ID.read_text()
        self._addresses = set(cards.values()) - {""}
        self._hardware = _digest(directory, *sorted(cards))
        # A copy of the memory has the same kernel boot ID, but needs addresses of its own.
        self.id = _digest(self._hardware, kernel, *sorted(self._addresses))

    def describe(self, description: Description, boot: int) -> Description:
        """Add the machine to the description of a process that has this boot number."""
        if not self._since:
            self._since = boot
            if not self.is_new:
                self._save()
        return replace(description, machine=self.id, machine_since=self._since)

    def confirm(self) -> None:
        """Record that a gateway has accepted the host on this machine."""
        if self.is_new:
            self.is_new = False
            self._save()

    def detect_move(self) -> bool:
        """Return whether all of the machine's addresses have been replaced since the last call.

        The running process may then be a copy from a memory snapshot, so it has to start over with
        a new boot number and description.
        """
        addresses = set(system.network_cards().values()) - {""}
        self._addresses = self._addresses or addresses  # the host may have started before DHCP
        if not addresses or addresses & self._addresses:
            return False
        self._identify()
        self._since = 0
        self.is_new = True
        return True

    def _save(self) -> None:
        if self._file is not None:
            with suppress(OSError):  # `next_boot` has already warned about this directory
                write_atomic(self._file, f"{self._hardware} {self._since}\n")


def _digest(*values: object) -> str:
    return hashlib.sha256(repr(values).encode()).hexdigest()[:16]
