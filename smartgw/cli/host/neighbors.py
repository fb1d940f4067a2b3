"""Lets the hosts that run on one machine find each other.

Each host listens on a Unix socket, whose name identifies its key and its app's address, and tells
whoever connects what it serves. On Linux the socket is abstract, so it is visible to all users and
disappears with its process. On macOS it is in the user's state directory. Windows has none.

Any local user can pose as a host, so an answer may only lead to a question or a refusal.
"""

import asyncio
import json
import os
import secrets
import socket
import time
from collections.abc import AsyncIterator, Iterator
from contextlib import ExitStack, asynccontextmanager, suppress
from dataclasses import asdict, dataclass
from ipaddress import ip_address
from pathlib import Path
from typing import Final

from smartgw.cli.host.access import LOOKUP_SECONDS, UNKNOWN, access_levels
from smartgw.cli.host.options import Host
from smartgw_hosts import keyfile, system
from smartgw_hosts.joining.identity import short_digest
from smartgw_hosts.sidecar.options import AppAddress
from smartgw_hosts.tasks import Tasks

_PREFIX: Final = "smartgw-host."
_THIS_MACHINE: Final = ("localhost", "127.0.0.1", "::1", "0.0.0.0", "::")
_MAX_NEIGHBORS: Final = 16
_MAX_ANSWER_BYTES: Final = 65_536
_ANSWER_SECONDS: Final = 2 * LOOKUP_SECONDS
"""The time for all answers together."""
_SECONDS_PER_LOOKUP: Final = 2.0
"""Limits the check-ins that local users can cause, because gateways limit them for each host."""


@dataclass(frozen=True, slots=True)
class Neighbor:
    """Another host on this machine.

    Attributes:
        levels: The access level of each of its apps.
    """

    host_id: str
    address: str
    levels: dict[str, str]


_SILENT: Final = Neighbor("(not responding)", "an unknown address", {"(unknown)": UNKNOWN})


def address_tag(address: AppAddress) -> str:
    """Return a short text that is the same for the usual spellings of one server's address."""
    if address.socket:
        return short_digest(os.path.realpath(address.socket))
    host = "localhost" if _is_this_machine(address.host) else address.host
    return short_digest(host, address.port)


def _is_this_machine(host: str) -> bool:
    """Return whether a server that listens on all interfaces is also reached at `host`."""
    if host in (*_THIS_MACHINE, socket.gethostname().lower()) or host.endswith(".localhost"):
        return True
    with suppress(ValueError, OSError):
        ip = ip_address(host)
        with socket.socket(socket.AF_INET if ip.version == 4 else socket.AF_INET6) as probe:
            probe.bind((host, 0))
        # Other loopback addresses are used to keep servers with the same port apart.
        return not ip.is_loopback
    return False


def _key_tag(key: Path) -> str:
    return keyfile.load(key).public_key.key_id[:12]


def at_same_address(address: AppAddress) -> list[Neighbor]:
    """Return the running hosts that serve an address."""
    tag = f".{address_tag(address)}."
    return _ask_all(name for name in _socket_names() if tag in name)


def displaced(host: Host) -> list[Neighbor]:
    """Return the processes of this host that serve another address, and that it would replace."""
    key, address = f".{_key_tag(host.key)}.", f".{address_tag(host.address)}."
    return _ask_all(name for name in _socket_names() if key in name and address not in name)


def _socket_names() -> list[str]:
    with suppress(OSError):
        if not system.IS_LINUX:
            return [str(path) for path in system.state_directory().glob(f"{_PREFIX}*")]
        words = Path("/proc/net/unix").read_text(errors="replace").split()
        return sorted({f"\0{word[1:]}" for word in words if word.startswith(f"@{_PREFIX}")})
    return []


def _ask_all(names: Iterator[str]) -> list[Neighbor]:
    """Return the answers. Impostors must neither crowd out a real host nor stall the command."""
    deadline = time.monotonic() + _ANSWER_SECONDS
    found: list[Neighbor] = []
    for name in names:
        if len(found) == _MAX_NEIGHBORS or time.monotonic() >= deadline:
            return [*found, _SILENT]
        if neighbor := _ask(name, deadline):
            found.append(neighbor)
    return found


def _ask(name: str, deadline: float) -> Neighbor | None:
    """Return a host's answer, or None if it has stopped."""
    try:
        answer = json.loads(_read(name, deadline))
        levels = {_escape(app): _escape(level) for app, level in answer["levels"].items()}
        return Neighbor(_escape(answer["host_id"]), _escape(answer["address"]), levels)
    except TimeoutError, BlockingIOError:  # it is suspended, or busy
        return _SILENT
    except OSError, ValueError, LookupError, TypeError, AttributeError, RecursionError:
        return None


def _read(name: str, deadline: float) -> bytes:
    answer = b""
    with system.unix_socket() as connection:
        connection.setblocking(False)
        connection.connect(name)
        while (seconds := deadline - time.monotonic()) > 0:
            connection.settimeout(seconds)
            chunk = connection.recv(_MAX_ANSWER_BYTES)
            answer += chunk
            if not chunk or len(answer) >= _MAX_ANSWER_BYTES:
                return answer
    raise TimeoutError


def _escape(value: object) -> str:
    return ascii(str(value))[1:-1]


@asynccontextmanager
async def discoverable(host: Host) -> AsyncIterator[None]:
    """Answer the other hosts on this machine for the duration of the block, where possible."""
    tasks = Tasks()
    with ExitStack() as stack:
        if system.HAS_UNIX_SOCKETS and host.provider is not None:
            with suppress(OSError, keyfile.KeyFileError):
                tags = f"{_key_tag(host.key)}.{address_tag(host.address)}"
                name = f"{_PREFIX}{tags}.{secrets.token_hex(3)}"
                listener = stack.enter_context(system.unix_socket())
                if system.IS_LINUX:
                    listener.bind(f"\0{name}")
                else:
                    path = system.state_directory() / name
                    listener.bind(str(path))
                    stack.callback(path.unlink, missing_ok=True)
                listener.listen()
                listener.setblocking(False)
                tasks.supervise(lambda: _answer(listener, host), name="neighbor answers")
        try:
            yield
        finally:
            await tasks.stop()


async def _answer(listener: socket.socket, host: Host) -> None:
    loop = asyncio.get_running_loop()
    answer, expires_at = b"", float("-inf")
    while True:
        try:
            connection, _ = await loop.sock_accept(listener)
        except OSError:  # out of file descriptors
            await asyncio.sleep(1)
            continue
        with connection, suppress(OSError):
            if time.monotonic() >= expires_at:
                # The gateway is asked again, because the app may have become private since.
                levels = await access_levels(host, host.apps)
                answer = json.dumps(asdict(Neighbor(host.id, str(host.address), levels))).encode()
                expires_at = time.monotonic() + _SECONDS_PER_LOOKUP * len(levels)
            connection.send(answer)
        await asyncio.sleep(0)  # a stream of connections must not starve the app's requests
