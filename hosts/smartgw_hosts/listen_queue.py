"""Connects to a server whose listen queue may be full, such as an app that a crowd has waited for.

Linux drops a SYN that finds the queue full, and the client repeats it a second later. The SYNs of a
crowd are then repeated at the same moment, so the server's kernel answers more of them than it can
queue, and resets some of those connections after their request was sent. A write is then lost.
New attempts at random times avoid that, and nothing has been sent on an attempt that is given up.
"""

import asyncio
import random
import socket
from typing import Final

SMALLEST_QUEUE: Final = 5
"""The shortest listen queue of common servers, such as Python's `http.server`."""
_MIN_PATIENCE: Final = 0.01
_BACKOFF: Final = 1.25


async def connect_when_there_is_room(ip: str, port: int, usual_seconds: float) -> socket.socket:
    """Return a connected socket, and start over whenever that takes unusually long.

    This needs Linux, and a timeout of the caller's. Raises OSError.
    """
    loop = asyncio.get_running_loop()
    family = socket.AF_INET6 if ":" in ip else socket.AF_INET
    patience = max(_MIN_PATIENCE, 2 * usual_seconds)
    while True:
        # asyncio sets TCP_NODELAY only if the protocol is given.
        sock = socket.socket(family, socket.SOCK_STREAM, socket.IPPROTO_TCP)
        try:
            sock.setblocking(False)
            async with asyncio.timeout(patience * random.uniform(1, 2)):
                await loop.sock_connect(sock, (ip, port))
        except TimeoutError:
            # A busy event loop may not have noticed the connection yet.
            if not _is_connected(sock):
                sock.close()
                patience *= _BACKOFF
                continue
        except BaseException:
            sock.close()
            raise
        return sock


def _is_connected(sock: socket.socket) -> bool:
    try:
        sock.getpeername()
    except OSError:
        return False
    return True
