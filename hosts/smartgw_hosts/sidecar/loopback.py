"""Remembers which loopback address an app at `localhost` listens on.

One port number is two ports, on 127.0.0.1 and on ::1, and any program on the machine can listen on
the one that the app leaves free. A host therefore keeps to the address that answered first, also
while the app is down and after its own restart.
"""

import logging
from contextlib import suppress
from pathlib import Path
from typing import Final

from smartgw_hosts.files import write_atomic
from smartgw_hosts.resolver import app_lookup

LOCALHOST: Final = "localhost"
_OTHER_ADDRESS: Final = {"127.0.0.1": "::1", "::1": "127.0.0.1"}

_log = logging.getLogger("smartgw.host")


class LoopbackAddresses:
    """The address that answered first on each port."""

    def __init__(self) -> None:
        self._addresses: dict[int, str] = {}
        self._unsettled: set[int] = set()
        self._file: Path | None = None
        self._saves = False

    def load(self, file: Path, *, saves: bool) -> None:
        """Read the addresses from a file, if it exists. `saves`: also write new ones to it."""
        self._file = file
        self._saves = saves
        with suppress(OSError):
            for line in file.read_text("utf-8", errors="replace").splitlines():
                port, _, ip = line.partition(" ")
                if port.isdecimal() and ip in _OTHER_ADDRESS:
                    self._addresses[int(port)] = ip

    def settled(self, port: int) -> str | None:
        """Return the only address to connect to, or None if both may be tried."""
        return None if port in self._unsettled else self._addresses.get(port)

    def lookup(self, port: int, name: str) -> tuple[str, ...]:
        """Resolve a name. If an app has used the port before, its address comes first."""
        return tuple(sorted(app_lookup(name), key=lambda ip: ip != self._addresses.get(port)))

    def unsettle(self, port: int) -> None:
        """Accept the other address too, because a new version of the app will use the port."""
        self._unsettled.add(port)

    def settle(self, port: int, ip: str) -> None:
        """Record that an address has accepted a connection, unless one already has."""
        if self.settled(port) is not None or ip not in _OTHER_ADDRESS:
            return
        self._unsettled.discard(port)
        self._addresses[port] = ip
        if self._file is None or not self._saves:
            return
        lines = [f"{number} {address}\n" for number, address in self._addresses.items()]
        try:
            write_atomic(self._file, "".join(lines))
        except OSError as error:
            _log.warning("cannot save the app's address in %s (%s)", self._file, error.strerror)

    def advice(self, port: int) -> str:
        """Return the end of a message about an unreachable app, in case the app has moved."""
        if (ip := self.settled(port)) is None:
            return ""
        delete = "" if self._file is None else f"delete {self._file} and "
        return f"; if it has moved from {ip} to {_OTHER_ADDRESS[ip]}, {delete}restart the host"
