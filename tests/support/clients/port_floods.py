"""Lists a simulated machine's open ports, and floods them from one address."""

import re
import socket
import ssl
import time
from collections import deque
from contextlib import suppress

from tests.support.machines.internet import LinuxMachine

_CONNECTIONS_PER_SECOND = 2_000
_MAX_OPEN = 6_000


def exposed_ports(machine: LinuxMachine) -> set[int]:
    """Return the TCP and UDP ports on which a machine listens at an address other than loopback."""
    rows = machine.run("ss --no-header --listening --tcp --udp --numeric").splitlines()
    addresses = (row.split()[4].rpartition(":") for row in rows)
    return {int(port) for host, _, port in addresses if host not in ("127.0.0.1", "[::1]")}


def used_mib(machine: LinuxMachine) -> int:
    """Return the proportional size of all of a machine's processes."""
    text = machine.run("cat /proc/[0-9]*/smaps_rollup 2> /dev/null; true")
    return sum(map(int, re.findall(r"^Pss: +(\d+)", text, re.MULTILINE))) >> 10


def _complete_hello() -> bytes:
    outgoing = ssl.MemoryBIO()
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    tls = context.wrap_bio(ssl.MemoryBIO(), outgoing, server_hostname="shop.apps.example.com")
    with suppress(ssl.SSLWantReadError):
        tls.do_handshake()
    return outgoing.read()


def _unfinished_hello() -> bytes:
    size = 65_000
    message = b"\x01" + size.to_bytes(3) + b"\x03\x03" + bytes(size - 100)
    parts = (message[start : start + 16_384] for start in range(0, len(message), 16_384))
    return b"".join(b"\x16\x03\x01" + len(part).to_bytes(2) + part for part in parts)


PAYLOADS = {
    "nothing": b"",
    "an unfinished hello": _unfinished_hello(),
    "a complete hello": _complete_hello(),
}


def flood(
    source: LinuxMachine, target: LinuxMachine, port: int, payload: bytes, seconds: float
) -> None:
    """Keep opening connections that send only `payload`, and close them at the end."""
    sockets = deque[socket.socket]()
    started = time.monotonic()
    count = 0
    try:
        with source.network.inside():
            while (elapsed := time.monotonic() - started) < seconds:
                if count > elapsed * _CONNECTIONS_PER_SECOND:
                    time.sleep(0.005)
                    continue
                count += 1
                sockets.append(sock := socket.socket())
                sock.setblocking(False)
                sock.connect_ex((target.address, port))
                with suppress(OSError):
                    sock.send(payload)
                if len(sockets) > _MAX_OPEN:
                    sockets.popleft().close()
    finally:
        for sock in sockets:
            sock.close()
