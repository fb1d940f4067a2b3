"""Has a new version of an app judged before a deploy. See `smartgw_hosts.deploy.control`."""

import asyncio
import json
import sys
from collections.abc import Sequence
from contextlib import ExitStack, closing, suppress
from dataclasses import asdict
from typing import Final

from smartgw.cli.host.options import Host
from smartgw.cli.host.service import Role, Service, installed_roles
from smartgw.cli.host.unit import read_options
from smartgw.cli.host.upstream import pool_from, upstream_options
from smartgw.client.errors import CommandError
from smartgw_hosts import system
from smartgw_hosts.deploy.checks import BrokenVersion, Checks, verify
from smartgw_hosts.deploy.control import Request, socket_path
from smartgw_hosts.joining.messages import CheckInResponse

_SPARE_SECONDS: Final = 60.0
"""How much longer than its own timeouts the service may stay silent."""
_MAX_LINE_BYTES: Final = 16_384


def say(text: str) -> None:
    """Show progress, which belongs on stderr even with `--json`."""
    print(text, file=sys.stderr, flush=True)


def require_good_version(
    service: Service, host: Host, unit: str, enrolled: CheckInResponse, *, is_running: bool
) -> None:
    """Raise CommandError unless the version in a new unit may replace the installed one."""
    previous = service.unit.read_text()
    earlier = installed_roles().get(service.host_id)
    old_apps = set(earlier.apps if earlier else ())
    new_apps = set(Role.of(host.options).apps)
    checks = Checks(
        timeout=host.options.deploy_timeout,
        skip_comparison=host.options.skip_comparison,
        url=enrolled.app_url,
        # The level is that of the first app, and the visitors' hostname may be another's.
        is_public=enrolled.app_access == "public" and len(new_apps) == 1,
    )
    request = Request(host_id=host.id, options=upstream_options(read_options(unit)), checks=checks)
    mounts = {line for line in unit.splitlines() if line.startswith("BindReadOnlyPaths=")}
    sees_new_files = mounts <= set(previous.splitlines())
    # The visitors' hostname may be that of an app which the new version does not have.
    keeps_apps = bool(old_apps) and old_apps <= new_apps
    try:
        can_ask = sees_new_files and keeps_apps
        if not (can_ask and _ask_service(service, host, request)):
            old_options = upstream_options(read_options(previous)) if old_apps & new_apps else None
            asyncio.run(_judge_here(old_options, request))
    except BrokenVersion as error:
        address = dict(read_options(previous)).get("to")
        outcome = f"Requests still go to {address}" if is_running else "Nothing has changed"
        raise CommandError(f"{error}. {outcome}") from None


async def _judge_here(old_options: Sequence[tuple[str, str]] | None, request: Request) -> None:
    """Judge a version in this process. Raises BrokenVersion."""
    with ExitStack() as pools:
        new = pools.enter_context(closing(pool_from(request.options)))
        old = None
        if old_options is not None:
            with suppress(ValueError):  # a file that only the old version needs has been removed
                old = pools.enter_context(closing(pool_from(old_options)))
        await verify(old, new, request.checks, say)


def _ask_service(service: Service, host: Host, request: Request) -> bool:
    """Have the service judge a version. Return False if it cannot. Raises BrokenVersion."""
    assert host.provider is not None
    with system.unix_socket() as connection:
        longest_step = request.checks.timeout + 3 * host.provider.check_timeout
        connection.settimeout(2 * longest_step + _SPARE_SECONDS)
        try:
            with socket_path(service.directory) as path:
                connection.connect(path)
            connection.sendall(json.dumps(asdict(request)).encode() + b"\n")
            with connection.makefile("rb") as lines:
                while True:
                    message = json.loads(lines.readline(_MAX_LINE_BYTES))
                    text = "".join(filter(str.isprintable, message["text"]))
                    if message["event"] == "failed":
                        raise BrokenVersion(text)
                    if message["event"] == "passed":
                        return True
                    say(text)
        except OSError, ValueError, LookupError, TypeError:
            return False
