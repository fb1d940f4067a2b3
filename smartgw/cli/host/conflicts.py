"""Keeps a new host from exposing a private app, or from replacing an app, by mistake."""

import asyncio
import sys
from collections.abc import Callable, Sequence
from contextlib import suppress

from smartgw.cli.host import neighbors, service
from smartgw.cli.host.access import CLOSED_LEVELS, UNKNOWN, access_levels
from smartgw.cli.host.options import Host, Options
from smartgw.client import terminal
from smartgw.client.errors import CommandError
from smartgw_hosts.files import write_atomic
from smartgw_hosts.joining.identity import beside


def check(host: Host) -> None:
    """Raise CommandError unless a host with a join token may start. Nothing is served yet."""
    if not host.options.force:
        # Installing again is how a service moves to another port, and `install` says so.
        if not (host.options.install and service.Service(host.id).unit.exists()):
            _refuse_to_displace(host)
        confirm_exposure(
            host.options, host.apps, lambda: asyncio.run(access_levels(host, host.apps))
        )
    _report_new_address(host)


def _refuse_to_displace(host: Host) -> None:
    for other in neighbors.displaced(host):
        raise CommandError(
            f"this token's host is already running and serves {other.address}. To publish "
            f"{host.address} as another app, get a new command from "
            "`smartgw invite host --app NAME`. "
            "To move this app instead, add --force"
        )


def confirm_exposure(
    options: Options, apps: Sequence[str], get_levels: Callable[[], dict[str, str]]
) -> bool:
    """Raise CommandError if `apps` would expose a protected app, unless the user agrees once.

    Returns:
        Whether the user has agreed.
    """
    if options.is_exposure_confirmed:
        return True
    assert options.to is not None
    running = neighbors.at_same_address(options.to)
    running_ids = {other.host_id for other in running}
    # Anyone can answer with the ID of a stopped service, so systemd has to confirm that it runs.
    stopped = [
        other
        for other in service.installed_at(options.to, options.id)
        if not (other.host_id in running_ids and service.is_running(other.host_id))
    ]
    guarded = [
        (app, level)
        for other in (*running, *stopped)
        for app, level in other.levels.items()
        if level != "public" and not (app in apps and level not in CLOSED_LEVELS)
    ]
    if not guarded:
        return False
    levels = get_levels()
    exposed = [app for app, level in levels.items() if level not in CLOSED_LEVELS]
    # Another host of the same app exposes nothing new, even if no gateway can confirm that now.
    guarded = [(app, level) for app, level in guarded if levels.get(app) != UNKNOWN]
    if not (exposed and guarded):
        return False
    app, level = guarded[0]
    state = "may be private" if level == UNKNOWN else f"is {level.replace('_', ' ')}"
    verb = "might" if levels[exposed[0]] == UNKNOWN else "would"
    warning = (
        f'{options.to} is already served as the app "{app}", which {state}. '
        f'The app "{exposed[0]}" {verb} open it to anyone'
    )
    if options.json or not terminal.confirm(f"{warning}.\nPublish it anyway?"):
        raise CommandError(
            f"{warning}, so nothing was published. Run the command again with the port of "
            f'"{exposed[0]}", or add --force if this is intended'
        )
    return True


def _report_new_address(host: Host) -> None:
    """Say if the host has moved, because not every system can tell whether it is still running."""
    record = beside(host.key, "address")
    if host.key.is_relative_to(service.STATE):
        return  # the unit has the address, and `install` reports a change
    with suppress(OSError):  # the key's directory may be read-only
        earlier = record.read_text(errors="replace") if record.exists() else None
        if earlier not in (None, str(host.options.to)) and not host.options.json:
            print(f"Host {host.id} moves from {earlier} to {host.options.to}.", file=sys.stderr)
        write_atomic(record, str(host.options.to))
