"""Deploys a new version of an app: both sides of the talk between `--install` and its service.

The service listens on a Unix socket in its own directory, and each side sends lines of JSON:

1. The command sends a `Request`.
2. The service checks the new version, sending `progress` events, and ends with `failed` or
   `switched`.
3. The command rewrites the unit, and sends an empty line.
4. The service waits for the old version's requests, and sends `finished`.

The unit decides which version counts. If the command ends before it has rewritten the unit, the
service returns to the old version, which it would also use after a reboot.
"""

import argparse
import asyncio
import json
import logging
import os
import socket
import sys
import time
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import (
    AsyncExitStack,
    ExitStack,
    asynccontextmanager,
    closing,
    contextmanager,
    suppress,
)
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Final

from smartgw.cli.host import neighbors
from smartgw.cli.host.check import CheckResult, check_app
from smartgw.cli.host.unit import TOKEN_FILE_NAME, read_options
from smartgw.client.errors import CommandError
from smartgw_hosts import system
from smartgw_hosts.sidecar.options import read_app_address
from smartgw_hosts.sidecar.provider import Provider
from smartgw_hosts.sidecar.switch import BrokenVersion, SwitchablePool
from smartgw_hosts.sidecar.upstream import AppPool
from smartgw_hosts.tasks import cancel_and_wait, spawn

DEPLOY_TIMEOUT: Final = 60.0
LIVE_OPTIONS: Final = ("to", "upstream-check", "upstream-check-timeout")
"""The options that a running service can change."""
_SOCKET_NAME: Final = "control.sock"
_CHECK_SECONDS: Final = 0.25
_DRAIN_POLL_SECONDS: Final = 0.05
_SPARE_SECONDS: Final = 30.0
"""How much longer than its own timeouts the service may stay silent."""
_MAX_LINE_BYTES: Final = 16_384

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
    deploy_timeout: float
    shutdown_timeout: float
    skip_checks: bool


async def wait_for_app(
    provider: Provider, timeout: float, say: Callable[[str], None], *, http2: bool = False
) -> CheckResult:
    """Check an app until it passes or `timeout` seconds are over, and return the last result."""
    deadline = time.monotonic() + timeout
    result = await check_app(provider, http2=http2)
    if result.fix and timeout:
        say(f"Waiting up to {timeout:g} s for {provider.address} to pass its check.")
    while result.fix and time.monotonic() < deadline:
        await asyncio.sleep(_CHECK_SECONDS)
        result = await check_app(provider, http2=http2)
    return result


def check_failure(result: CheckResult, timeout: float) -> str:
    """Describe a check that has kept failing."""
    reason = f"{result.text}; {result.fix}"
    return f"the new version did not pass its check within {timeout:g} s: {reason}"


@contextmanager
def _socket_path(directory: Path) -> Iterator[str]:
    """Yield a name for a directory's socket that fits into 108 bytes. Raises OSError."""
    descriptor = os.open(directory, os.O_RDONLY)
    try:
        yield f"/proc/self/fd/{descriptor}/{_SOCKET_NAME}"
    finally:
        os.close(descriptor)


# ---- the command ----


def say(text: str) -> None:
    """Show progress, which belongs on stderr even with `--json`."""
    print(text, file=sys.stderr, flush=True)


def switch_running(
    args: argparse.Namespace, directory: Path, unit: Path, commit: Callable[[], None]
) -> bool:
    """Have a service switch to the app's new address. Return False if it is not listening.

    Args:
        directory: The service's directory.
        commit: Rewrites the unit, once the new version has passed its checks.

    Raises:
        CommandError: The new version is broken, or the service has stopped answering.
    """
    provider: Provider = args.provider
    request = Request(
        host_id=args.id,
        unit=str(unit),
        address=str(provider.address),
        check=provider.check,
        check_timeout=provider.check_timeout,
        deploy_timeout=args.deploy_timeout,
        shutdown_timeout=args.shutdown_timeout,
        skip_checks=args.skip_checks,
    )
    longest_step = max(args.deploy_timeout + 3 * provider.check_timeout, args.shutdown_timeout)
    with system.unix_socket() as connection:
        connection.settimeout(longest_step + _SPARE_SECONDS)
        try:
            with _socket_path(directory) as path:
                connection.connect(path)
        except (FileNotFoundError, ConnectionRefusedError):
            return False
        with connection.makefile("rb") as lines:

            def follow(last_event: str) -> None:
                """Show the service's events up to a given one."""
                while True:
                    message = json.loads(lines.readline(_MAX_LINE_BYTES))
                    text = "".join(filter(str.isprintable, message["text"]))
                    if message["event"] == "failed":
                        raise CommandError(text)
                    if text:
                        say(text)
                    if message["event"] == last_event:
                        return

            with _service_errors(unit.name):
                connection.sendall(json.dumps(asdict(request)).encode() + b"\n")
                follow("switched")
            commit()
            with _service_errors(unit.name):
                connection.sendall(b"\n")
                follow("finished")
    return True


@contextmanager
def _service_errors(name: str) -> Iterator[None]:
    try:
        yield
    except (OSError, ValueError, LookupError, TypeError):
        raise CommandError(
            f"{name} stopped answering during the deploy; keep both versions running, and "
            f"run this command again. For the cause, see: journalctl -u {name}"
        ) from None


# ---- the service ----


def switchable_pool(args: argparse.Namespace) -> SwitchablePool | None:
    """Return the pool for a host that runs as a service, if it can switch between two requests."""
    is_service = args.join_file is not None and args.join_file.name == TOKEN_FILE_NAME
    if not (is_service and system.IS_LINUX) or args.install or args.check or not can_switch(args):
        return None
    return SwitchablePool(args.provider)


def can_switch(args: argparse.Namespace) -> bool:
    """Return whether a host parses HTTP/1 requests for a single server."""
    return args.provider is not None and not (args.raw or args.http2 or args.deployment)


@asynccontextmanager
async def locally_reachable(args: argparse.Namespace, pool: object) -> AsyncIterator[None]:
    """Answer this machine's other hosts, and a service's deploys, for the duration of the block."""
    async with AsyncExitStack() as discoverable:
        await discoverable.enter_async_context(neighbors.discoverable(args))
        tasks: set[asyncio.Task[None]] = set()
        with ExitStack() as stack:
            if isinstance(pool, SwitchablePool):
                deploys = _Deploys(args, pool, discoverable)
                try:
                    with _socket_path(args.join_file.parent) as path:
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
    """Runs the deploys of one service, one at a time.

    Args:
        discoverable: Holds `neighbors.discoverable`, which has to follow the app's address.
    """

    def __init__(
        self, args: argparse.Namespace, pool: SwitchablePool, discoverable: AsyncExitStack
    ) -> None:
        self._args = args
        self._pool = pool
        self._discoverable = discoverable
        self._is_busy = False
        self._replaced: AppPool | None = None

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Handle one command's connection."""

        def send(event: str, text: str) -> None:
            if text:
                _log.info("deploy: %s", text)
            if not writer.is_closing():
                writer.write(json.dumps({"event": event, "text": text}).encode() + b"\n")

        with closing(writer), suppress(OSError, ValueError, TypeError):
            request = Request(**json.loads(await reader.readline()))
            if request.host_id != self._args.id:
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
        old_provider: Provider = self._args.provider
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
        verifying = asyncio.ensure_future(self._verify(new, request, send))
        try:
            await asyncio.wait((command_continues, verifying), return_when=asyncio.FIRST_COMPLETED)
            if not verifying.done():
                raise BrokenVersion("the command was interrupted")
            verifying.result()
            pool.switch_to(new)
            send("switched", f"Switched to {provider.address}.")
            await asyncio.wait((command_continues,))
            if not _names(Path(request.unit), provider):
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
        await self._adopt(provider)
        await _drain(old, request.shutdown_timeout, reader, send)

    async def _verify(
        self, new: AppPool, request: Request, send: Callable[[str, str], None]
    ) -> None:
        """Return once a version may get all requests. Raises BrokenVersion."""
        assert new.provider is not None
        address, timeout = new.provider.address, request.deploy_timeout
        if not request.skip_checks:
            result = await wait_for_app(new.provider, timeout, lambda text: send("progress", text))
            if result.fix:
                raise BrokenVersion(check_failure(result, timeout))
        self._pool.start_checks(new)
        await new.first_result.wait()
        if request.skip_checks:
            return
        if not new.ready:
            raise BrokenVersion(f"the new version at {address} passed its check only briefly")
        if address == self._args.to:
            return  # only the health check has changed
        text = f"{address} has passed its check. Trying it with the next requests."
        try:
            tried = await self._pool.try_out(new, timeout, on_start=lambda: send("progress", text))
        except BrokenVersion as error:
            raise BrokenVersion(f"the new version at {address} {error}") from None
        if not tried:
            send("progress", f"No request has tested {address}, so check the app yourself.")

    async def _adopt(self, provider: Provider) -> None:
        self._args.to = provider.address
        self._args.provider = provider
        await self._discoverable.aclose()
        await self._discoverable.enter_async_context(neighbors.discoverable(self._args))


def _live_options(provider: Provider) -> tuple[object, ...]:
    return provider.address, provider.check, provider.check_timeout


def _names(unit: Path, provider: Provider) -> bool:
    """Return whether a unit has been rewritten for a version."""
    with suppress(OSError, ValueError, KeyError):
        options = dict(read_options(unit.read_text()))
        is_same_check = options.get("upstream-check") == provider.check
        return is_same_check and read_app_address(options["to"]) == provider.address
    return False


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
