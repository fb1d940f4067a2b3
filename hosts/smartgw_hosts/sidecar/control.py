"""The service's side of a deploy, which `smartgw host --install` starts.

The service listens on a Unix socket in its own directory, and each side sends lines of JSON:

1. The command sends a `Request`.
2. The service checks the new version, sending `progress` events, and ends with `failed` or
   `switched`.
3. The command rewrites the unit, and sends an empty line.
4. The service waits for the old version's requests, and sends `finished`.

The unit decides which version counts. If the command ends before it has rewritten the unit, the
service returns to the old version, which it would also use after a reboot.
"""

import asyncio
import json
import logging
import os
import socket
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import (
    ExitStack,
    asynccontextmanager,
    closing,
    contextmanager,
    suppress,
)
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from smartgw_hosts import system
from smartgw_hosts.sidecar.deploy import Checks, verify
from smartgw_hosts.sidecar.options import read_app_address
from smartgw_hosts.sidecar.provider import Provider
from smartgw_hosts.sidecar.switch import BrokenVersion, SwitchablePool
from smartgw_hosts.sidecar.upstream import AppPool
from smartgw_hosts.tasks import cancel_and_wait, spawn

_SOCKET_NAME: Final = "control.sock"
_DRAIN_POLL_SECONDS: Final = 0.05

_log = logging.getLogger("smartgw.host")


@dataclass(frozen=True, slots=True, kw_only=True)
class Request:
    """What to deploy. Timeouts are in seconds.

    Attributes:
        host_id: The host that is meant, because a service could link its socket to another's.
        unit: The path of the service's unit.
    """

    host_id: str
    unit: str
    address: str
    check: str | None
    check_timeout: float
    shutdown_timeout: float
    checks: Checks


@dataclass(frozen=True, slots=True, kw_only=True)
class Installation:
    """What deploys need to know about a service.

    Attributes:
        is_in_unit: Returns whether the unit at a path has been rewritten for a version.
        on_switched: Called with each version that has replaced another for good.
    """

    host_id: str
    directory: Path
    is_in_unit: Callable[[Path, Provider], bool]
    on_switched: Callable[[Provider], Awaitable[None]]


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
    installation: Installation, pool: SwitchablePool
) -> AsyncIterator[None]:
    """Answer deploys for the duration of the block."""
    deploys = _Deploys(installation, pool)
    tasks: set[asyncio.Task[None]] = set()
    with ExitStack() as stack:
        try:
            with socket_path(installation.directory) as path:
                server = await asyncio.start_server(
                    lambda reader, writer: spawn(tasks, deploys.serve(reader, writer)),
                    sock=_bind(path),
                )
            stack.callback(server.close)
        except OSError as error:
            _log.warning("a deploy will restart this host: %s", error)
        try:
            yield
        finally:
            await cancel_and_wait(*tasks)


def _bind(path: str) -> socket.socket:
    """Return a socket that only this user and root can connect to. Raises OSError."""
    with ExitStack() as cleanup:
        listener = cleanup.enter_context(system.unix_socket())
        Path(path).unlink(missing_ok=True)
        listener.bind(path)
        os.chmod(path, 0o600)
        cleanup.pop_all()
    return listener


class _Deploys:
    """Runs the deploys of one service, one at a time."""

    def __init__(self, installation: Installation, pool: SwitchablePool) -> None:
        self._installation = installation
        self._pool = pool
        self._is_busy = False
        self._replaced: AppPool | None = None

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Handle one command's connection."""

        def send(event: str, text: str) -> None:
            if text:
                _log.info("deploy: %s", text)
            if not writer.is_closing():
                writer.write(json.dumps({"event": event, "text": text}).encode() + b"\n")

        with closing(writer), suppress(OSError, ValueError, TypeError, KeyError):
            fields = json.loads(await reader.readline())
            request = Request(**fields | {"checks": Checks(**fields["checks"])})
            if request.host_id != self._installation.host_id:
                send("failed", f"the socket of host {request.host_id} leads to another host")
            elif self._is_busy:
                send("failed", "another deploy of this host is in progress; try again afterward")
            else:
                self._is_busy = True
                try:
                    await self._deploy(request, reader, send)
                finally:
                    self._is_busy = False

    async def _deploy(
        self, request: Request, reader: asyncio.StreamReader, send: Callable[[str, str], None]
    ) -> None:
        pool, old = self._pool, self._pool.current
        old_provider = old.provider
        assert old_provider is not None
        provider = old_provider.for_server(read_app_address(request.address))
        provider.check = request.check
        provider.check_timeout = request.check_timeout
        if _live_options(provider) == _live_options(old_provider):
            send("switched", "")
            await reader.readline()
            # The command may be repeating one that was interrupted while it waited.
            await _drain(self._replaced, request.shutdown_timeout, reader, send)
            return
        if provider.address.port != old_provider.address.port:
            provider.loopbacks.unsettle(provider.address.port)
        new = pool.new_version(provider)
        command_continues = asyncio.ensure_future(reader.readline())
        verifying = asyncio.ensure_future(
            verify(pool, new, request.checks, lambda text: send("progress", text))
        )
        try:
            await asyncio.wait((command_continues, verifying), return_when=asyncio.FIRST_COMPLETED)
            if not verifying.done():
                raise BrokenVersion("the command was interrupted")
            verifying.result()
            pool.switch_to(new)
            send("switched", f"Switched to {provider.address}.")
            await asyncio.wait((command_continues,))
            if not self._installation.is_in_unit(Path(request.unit), provider):
                raise BrokenVersion("the command was interrupted")
        except BaseException as error:
            verifying.cancel()
            pool.switch_to(old)
            pool.stop_checks(new)
            if not isinstance(error, BrokenVersion):
                raise
            send("failed", f"{error}. Requests still go to {old_provider.address}")
            return
        finally:
            await cancel_and_wait(command_continues, verifying)
        pool.stop_checks(old)
        self._replaced = old
        await self._installation.on_switched(provider)
        await _drain(old, request.shutdown_timeout, reader, send)


def _live_options(provider: Provider) -> tuple[object, ...]:
    return provider.address, provider.check, provider.check_timeout


async def _drain(
    old: AppPool | None,
    timeout: float,
    command: asyncio.StreamReader,
    send: Callable[[str, str], None],
) -> None:
    """Wait for the old version's requests. Those that take too long are left running.

    The wait ends with the command, so that it does not keep a rollback from starting.
    """
    if old is None:
        send("finished", "")
        return
    deadline = time.monotonic() + timeout
    await asyncio.sleep(_DRAIN_POLL_SECONDS)  # a request may have chosen it, and not begun yet
    if old.active_requests:
        send("progress", f"Waiting up to {timeout:g} s for the old version's requests to finish.")
    while old.active_requests and time.monotonic() < deadline:
        if command.at_eof() or command.exception():
            return
        await asyncio.sleep(_DRAIN_POLL_SECONDS)
    if left := old.active_requests:
        send(
            "finished", f"Requests still running at the old version: {left}. Stopping it ends them."
        )
    else:
        send("finished", "The old version has finished its requests.")
