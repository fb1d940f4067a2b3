"""The command's side of a deploy. See `smartgw_hosts.sidecar.control`."""

import json
import sys
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import (
    AsyncExitStack,
    asynccontextmanager,
    contextmanager,
    suppress,
)
from dataclasses import asdict, replace
from pathlib import Path
from typing import Final

from smartgw.cli.host import neighbors
from smartgw.cli.host.options import Host
from smartgw.cli.host.unit import TOKEN_FILE_NAME, read_options
from smartgw.client.errors import CommandError
from smartgw_hosts import system
from smartgw_hosts.sidecar.control import Installation, Request, accepting_deploys, socket_path
from smartgw_hosts.sidecar.deploy import Checks
from smartgw_hosts.sidecar.options import read_app_address
from smartgw_hosts.sidecar.provider import Provider
from smartgw_hosts.sidecar.switch import SwitchablePool

LIVE_OPTIONS: Final = ("to", "upstream-check", "upstream-check-timeout")
"""The options that a running service can change."""
_SPARE_SECONDS: Final = 30.0
"""How much longer than its own timeouts the service may stay silent."""
_MAX_LINE_BYTES: Final = 16_384


def say(text: str) -> None:
    """Show progress, which belongs on stderr even with `--json`."""
    print(text, file=sys.stderr, flush=True)


def switch_running(host: Host, directory: Path, unit: Path, commit: Callable[[], None]) -> bool:
    """Have a service switch to the app's new address. Return False if it is not listening.

    Args:
        directory: The service's directory.
        commit: Rewrites the unit, once the new version has passed its checks.

    Raises:
        CommandError: The new version is broken, or the service has stopped answering.
    """
    provider = host.provider
    assert provider is not None
    request = Request(
        host_id=host.id,
        unit=str(unit),
        address=str(provider.address),
        check=provider.check,
        check_timeout=provider.check_timeout,
        shutdown_timeout=host.options.shutdown_timeout,
        checks=Checks(timeout=host.options.deploy_timeout, skip=host.options.skip_checks),
    )
    longest_step = max(
        host.options.deploy_timeout + 3 * provider.check_timeout, host.options.shutdown_timeout
    )
    with system.unix_socket() as connection:
        connection.settimeout(longest_step + _SPARE_SECONDS)
        try:
            with socket_path(directory) as path:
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


def switchable_pool(host: Host) -> SwitchablePool | None:
    """Return the pool for a host that runs as a service, if it can switch between two requests."""
    is_service = (
        host.options.join_file is not None and host.options.join_file.name == TOKEN_FILE_NAME
    )
    if (
        not (is_service and system.IS_LINUX)
        or host.options.install
        or host.options.check
        or not can_switch(host)
    ):
        return None
    assert host.provider is not None
    return SwitchablePool(host.provider)


def can_switch(host: Host) -> bool:
    """Return whether a host parses HTTP/1 requests for a single server."""
    return host.provider is not None and not (
        host.options.raw or host.options.http2 or host.options.deployment
    )


@asynccontextmanager
async def locally_reachable(host: Host, pool: object) -> AsyncIterator[None]:
    """Answer this machine's other hosts, and a service's deploys, for the duration of the block."""
    async with AsyncExitStack() as discoverable, AsyncExitStack() as stack:
        await discoverable.enter_async_context(neighbors.discoverable(host))

        async def follow(provider: Provider) -> None:
            await discoverable.aclose()
            await discoverable.enter_async_context(
                neighbors.discoverable(replace(host, provider=provider))
            )

        if isinstance(pool, SwitchablePool) and host.options.join_file:
            installation = Installation(
                host_id=host.id,
                directory=host.options.join_file.parent,
                is_in_unit=_names,
                on_switched=follow,
            )
            await stack.enter_async_context(accepting_deploys(installation, pool))
        yield


def _names(unit: Path, provider: Provider) -> bool:
    """Return whether a unit has been rewritten for a version."""
    with suppress(OSError, ValueError, KeyError):
        options = dict(read_options(unit.read_text()))
        is_same_check = options.get("upstream-check") == provider.check
        return is_same_check and read_app_address(options["to"]) == provider.address
    return False
