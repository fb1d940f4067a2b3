"""Closes asyncio servers without leaking the connections that they have just accepted."""

import asyncio
import contextlib


async def stop_listening(server: asyncio.Server) -> None:
    """Close a server after its accepted sockets have become connections.

    Calling `Server.close` between an accept and its handler task leaks the socket, and the client
    then waits until the socket is garbage collected.
    """
    loop = asyncio.get_running_loop()
    for sock in server.sockets:
        with contextlib.suppress(NotImplementedError):  # the default event loop on Windows
            loop.remove_reader(sock.fileno())
    try:
        await asyncio.sleep(0)
    finally:
        server.close()
