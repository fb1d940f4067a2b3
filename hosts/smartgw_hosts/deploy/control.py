"""Lets `smartgw host --install` have a new version judged by the service.

Only the service knows its visitors' hostname, and reaches the app as its own user and from its own
sandbox. It listens on a Unix socket in its directory. The command sends a `Request` as a line of
JSON. The service sends `progress` events, and ends with `passed` or `failed`. Nothing changes in
the service: the version that has passed is served by a new process.
"""

import asyncio
import json
import logging
import os
import socket
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from contextlib import ExitStack, asynccontextmanager, closing, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from smartgw_hosts import system
from smartgw_hosts.deploy.checks import BrokenVersion, Checks, verify
from smartgw_hosts.sidecar.upstream import AppPool
from smartgw_hosts.tasks import Tasks, first_of

_SOCKET_NAME: Final = "control.sock"

_log = logging.getLogger("smartgw.host")

type NewVersion = Callable[[Sequence[tuple[str, str]]], AppPool]
"""Creates the pool for the names and texts of options. Raises ValueError."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Request:
    """What to judge.

    Attributes:
        host_id: The host that is meant, because a service could link its socket to another's.
        options: The names and texts of the options for reaching the new version.
    """

    host_id: str
    options: Sequence[tuple[str, str]]
    checks: Checks


@contextmanager
def socket_path(directory: Path) -> Iterator[str]:
    """Yield a name for a directory's socket that fits into 108 bytes. Raises OSError."""
    descriptor = os.open(directory, os.O_RDONLY)
    try:
        yield f"/proc/self/fd/{descriptor}/{_SOCKET_NAME}"
    finally:
        os.close(descriptor)


@asynccontextmanager
async def accepting_deploys(
    host_id: str, directory: Path, current: AppPool, new_version: NewVersion
) -> AsyncIterator[None]:
    """Compare new versions with the `current` one for the duration of the block."""
    tasks = Tasks()
    one_at_a_time = asyncio.Lock()

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        def send(event: str, text: str) -> None:
            if text:
                _log.info("deploy: %s", text)
            if not writer.is_closing():
                writer.write(json.dumps({"event": event, "text": text}).encode() + b"\n")

        # A command that gets no answer judges the version itself.
        with closing(writer), suppress(OSError, ValueError, TypeError, KeyError):
            fields = json.loads(await reader.readline())
            request = Request(**fields | {"checks": Checks(**fields["checks"])})
            if request.host_id != host_id:
                send("failed", f"the socket of host {request.host_id} leads to another host")
                return
            async with one_at_a_time:
                with closing(new_version(request.options)) as new:
                    await _judge(current, new, request.checks, reader, send)

    def accept(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        tasks.once(serve(reader, writer), name="deploy check")

    with ExitStack() as stack:
        try:
            with socket_path(directory) as path:
                server = await asyncio.start_server(accept, sock=_bind(path))
            stack.callback(server.close)
        except OSError as error:
            _log.warning("deploys cannot ask this process to try a new version: %s", error)
        try:
            yield
        finally:
            await tasks.stop()


def _bind(path: str) -> socket.socket:
    """Return a socket that only this user and root can connect to. Raises OSError."""
    with ExitStack() as cleanup:
        listener = cleanup.enter_context(system.unix_socket())
        Path(path).unlink(missing_ok=True)
        listener.bind(path)
        os.chmod(path, 0o600)
        cleanup.pop_all()
    return listener


async def _judge(
    old: AppPool,
    new: AppPool,
    checks: Checks,
    command: asyncio.StreamReader,
    send: Callable[[str, str], None],
) -> None:
    """Send the verdict on a new version, unless the command ends first."""

    async def send_verdict() -> None:
        try:
            await verify(old, new, checks, lambda text: send("progress", text))
        except BrokenVersion as error:
            send("failed", str(error))
        else:
            send("passed", "")

    await first_of(send_verdict(), command.read(1))
