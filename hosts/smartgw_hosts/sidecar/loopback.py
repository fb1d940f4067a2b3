"""Remembers which loopback address an app at `localhost` listens on.

One port number is two ports, on 127.0.0.1 and on ::1, and any program on the machine can listen on
the one that the app leaves free. A host therefore keeps to the address that answered first, also
while the app is down and after its own restart. It moves only to a listener that belongs to the
app's user, and that did not run beside the app.
"""

import logging
import math
import sys
import time
from contextlib import suppress
from ipaddress import ip_address
from pathlib import Path
from typing import Final, NamedTuple

from smartgw_hosts.files import write_atomic
from smartgw_hosts.resolver import app_lookup

LOCALHOST: Final = "localhost"
_OTHER_ADDRESS: Final = {"127.0.0.1": "::1", "::1": "127.0.0.1"}
_BOUND_TO: Final = {"127.0.0.1": ("127.0.0.1", "0.0.0.0", "::"), "::1": ("::1", "::")}
"""The addresses of the sockets that can get a connection, in the kernel's order of preference."""
_SOCKET_TABLES: Final = ("/proc/net/tcp", "/proc/net/tcp6")
_LISTENING: Final = "0A"
_ANY_USER: Final = 65_534
"""A user namespace shows every user from outside under this ID, which is also that of `nobody`."""
# Reading the kernel's tables can take milliseconds, so it is not done for each connection.
_SECONDS_BETWEEN_READS_WHILE_UP: Final = 10.0
_SECONDS_BETWEEN_READS_WHILE_DOWN: Final = 1.0

_log = logging.getLogger("smartgw.host")


class Listener(NamedTuple):
    """A listening socket's address, and the user who owns it."""

    ip: str
    uid: int


class _SocketTables:
    """The machine's listening sockets as they were last read: addresses and users, by port."""

    def __init__(self) -> None:
        self._sockets: dict[int, list[tuple[str, int]]] = {}
        self._read_at = -math.inf

    def on_port(self, port: int, max_age: float) -> list[Listener]:
        if time.monotonic() - self._read_at >= max_age:
            self._read()
        return [Listener(_decode_address(ip), uid) for ip, uid in self._sockets.get(port, ())]

    def _read(self) -> None:
        sockets: dict[int, list[tuple[str, int]]] = {}
        for table in _SOCKET_TABLES:
            with suppress(OSError, ValueError), open(table, encoding="ascii") as lines:
                lines.readline()
                for line in lines:
                    _, local, _, state, _, _, _, uid, *_ = line.split()
                    if state != _LISTENING:
                        break  # the table begins with all listening sockets
                    digits, _, port = local.partition(":")
                    sockets.setdefault(int(port, 16), []).append((digits, int(uid)))
        self._sockets = sockets
        self._read_at = time.monotonic()


_tables: Final = _SocketTables()


def read_listeners(port: int, max_age: float = 0.0) -> dict[str, Listener]:
    """Return the socket that serves a port at each loopback address. Only Linux tells.

    The answer may be up to `max_age` seconds old.
    """
    found = {listener.ip: listener for listener in _tables.on_port(port, max_age)}
    return {
        loopback: listener
        for loopback, choices in _BOUND_TO.items()
        if (listener := next(filter(None, map(found.get, choices)), None))
    }


def _decode_address(digits: str) -> str:
    words = (int(digits[start : start + 8], 16) for start in range(0, len(digits), 8))
    address = ip_address(b"".join(word.to_bytes(4, sys.byteorder) for word in words))
    return str(getattr(address, "ipv4_mapped", None) or address)


class LoopbackAddresses:
    """The address of the app on each port.

    Attributes:
        max_age: for how many seconds a read of the kernel's tables for another app is good enough.
    """

    def __init__(self) -> None:
        self.max_age = 0.0
        self._addresses: dict[int, str] = {}
        self._owners: dict[int, int] = {}
        """The app's user, unless another program was last seen on the other address."""
        self._unsettled: set[int] = set()
        self._read_while_up = self._read_while_down = -math.inf
        self._file: Path | None = None
        self._saves = False

    def load(self, file: Path, *, saves: bool) -> None:
        """Read the addresses from a file, if it exists. `saves`: also write new ones to it."""
        self._file = file
        self._saves = saves
        with suppress(OSError):
            for line in file.read_text("utf-8", errors="replace").splitlines():
                port, _, value = line.partition(" ")
                if port.isdecimal() and value in _OTHER_ADDRESS:
                    self._addresses[int(port)] = value
                elif port.isdecimal() and (uid := value.removeprefix("uid=")).isdecimal():
                    self._owners[int(port)] = int(uid)

    def settled(self, port: int) -> str | None:
        """Return the only address to connect to, or None if both may be tried."""
        return None if port in self._unsettled else self._addresses.get(port)

    def lookup(self, port: int, name: str) -> tuple[str, ...]:
        """Resolve a name. If an app has used the port before, its address comes first."""
        return tuple(sorted(app_lookup(name), key=lambda ip: ip != self._addresses.get(port)))

    def unsettle(self, port: int) -> None:
        """Accept the other address too, because a new version of the app will use the port."""
        self._unsettled.add(port)

    def connected(self, port: int, ip: str) -> None:
        """Record that an address has accepted a connection, unless the app has the other one."""
        settled, now = self.settled(port), time.monotonic()
        is_due = settled is None or now >= self._read_while_up + _SECONDS_BETWEEN_READS_WHILE_UP
        if not is_due or ip not in _OTHER_ADDRESS or settled not in (None, ip):
            return
        self._read_while_up = now
        before = self._text()
        self._unsettled.discard(port)
        self._addresses[port] = ip
        listeners = read_listeners(port, self.max_age)
        if self.max_age and ip not in listeners:  # the app has only just started
            listeners = read_listeners(port)
        if (app := listeners.get(ip)) is not None:
            is_alone = listeners.get(_OTHER_ADDRESS[ip], app) == app
            if is_alone:
                self._owners[port] = app.uid
            else:
                self._owners.pop(port, None)
        if self._text() != before:
            self._save()

    def follow(self, port: int) -> bool:
        """After a refused connection, move to the other address if the app is there."""
        ip, owner, now = self.settled(port), self._owners.get(port), time.monotonic()
        is_due = now >= self._read_while_down + _SECONDS_BETWEEN_READS_WHILE_DOWN
        if ip is None or owner in (None, _ANY_USER) or not is_due:
            return False
        self._read_while_down = now
        listeners, other = read_listeners(port, self.max_age), _OTHER_ADDRESS[ip]
        # A socket on :: is listed for both addresses, although it may refuse IPv4.
        new = listeners.get(other)
        if new is None or new.uid != owner or listeners.get(ip, new) != new:
            return False
        _log.info("the app on port %d has moved from %s to %s", port, ip, other)
        self._addresses[port] = other
        self._save()
        return True

    def advice(self, port: int) -> str:
        """Return the end of a message about an unreachable app, in case the app has moved."""
        if (ip := self.settled(port)) is None:
            return ""
        delete = "" if self._file is None else f"delete {self._file} and "
        return (
            f"; if it has moved from {ip} to {_OTHER_ADDRESS[ip]} and stays unreachable, "
            f"{delete}restart the host"
        )

    def _text(self) -> str:
        addresses = [f"{port} {ip}\n" for port, ip in self._addresses.items()]
        return "".join(addresses + [f"{port} uid={uid}\n" for port, uid in self._owners.items()])

    def _save(self) -> None:
        if self._file is None or not self._saves:
            return
        try:
            write_atomic(self._file, self._text())
        except OSError as error:
            _log.warning("cannot save the app's address in %s (%s)", self._file, error.strerror)
