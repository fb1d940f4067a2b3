"""Brings a host's service in line with a new unit, without failing a request."""

import math
import os
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from smartgw.cli.host import judging, processes
from smartgw.cli.host.options import Host
from smartgw.cli.host.service import Service
from smartgw.cli.host.service_files import restoring_on_error, update_file, write_files
from smartgw.cli.host.unit import read_options, split_options
from smartgw.cli.host.upstream import upstream_options
from smartgw.client import systemd
from smartgw.client.errors import CommandError
from smartgw_hosts import system
from smartgw_hosts.joining.messages import CheckInResponse
from smartgw_hosts.sidecar.drain import LONG_DRAIN_SECONDS

_POLL_SECONDS: Final = 0.05
_QUIET_SECONDS: Final = 10.0
"""How long the command waits before it says what can take so long."""


def deploy(service: Service, host: Host, unit: str, enrolled: CheckInResponse) -> None:
    """Create or update a service, and return once its earlier processes have finished.

    Raises:
        CommandError: The new version is broken, or the new process has not taken over.
        OSError: A file cannot be written.
    """
    with _only_deploy(service):
        previous = service.unit.read_text() if service.unit.exists() else ""
        old_pid = service.main_pid() if previous else 0
        # The process can differ from its unit, if a command was killed after writing the unit.
        process = processes.running(service.directory).get(old_pid)
        serving = split_options(process.options) if process else read_options(previous)
        changes_app = upstream_options(serving) != upstream_options(read_options(unit))
        if previous and changes_app and not host.options.skip_checks:
            judging.require_good_version(service, host, unit, enrolled, is_running=bool(old_pid))

        # The unit says which version is live, so the process must not be left behind it.
        with system.uninterrupted(), restoring_on_error(service):
            has_changed = write_files(service, host) or previous != unit
            has_changed |= serving != read_options(unit)
            update_file(service.unit, unit, mode=0o644)
            systemd.run("systemctl", "daemon-reload")
            systemd.run("systemctl", "enable", service.name)
            if old_pid and has_changed:
                _replace_process(service)
        if not old_pid:
            systemd.run("systemctl", "restart" if has_changed else "start", service.name)

    moves = dict(serving).get("to") != dict(read_options(unit)).get("to")
    if old_pid and has_changed:
        judging.say(f"Switched to {host.address}." if moves else "The new options are in effect.")
    elif old_pid and host.provider is not None:
        judging.say(
            f"Nothing has changed: {host.address} was already being served, so keep it running."
        )
    replaced_pid = old_pid if has_changed else 0
    name = "old version" if moves else "old process"
    _wait_for_retired(service, replaced_pid, name, is_listed=process is not None)


@contextmanager
def _only_deploy(service: Service) -> Iterator[None]:
    """Keep other commands from changing an installed service. Raises CommandError."""
    if not service.directory.is_dir():
        yield
        return
    descriptor = os.open(service.directory, os.O_RDONLY)
    try:
        if not system.try_lock(descriptor):
            raise CommandError("another deploy of this host is in progress; try again afterward")
        yield
    finally:
        os.close(descriptor)


def _replace_process(service: Service) -> None:
    """Have a process with the current unit take over. Raises CommandError."""
    try:
        systemd.run("systemctl", "reload", service.name)
    except CommandError:
        raise CommandError(
            "a process with the new options could not take over, so nothing has changed; for the "
            f"cause, see: journalctl -u {service.name}"
        ) from None


def _wait_for_retired(service: Service, replaced_pid: int, name: str, *, is_listed: bool) -> None:
    """Wait for the processes that finish their requests, also those of an interrupted command."""
    running = processes.running(service.directory)
    awaited = {replaced_pid, *(pid for pid, each in running.items() if each.is_retired)}

    def is_finishing() -> bool:
        if not is_listed and Path(f"/proc/{replaced_pid}").exists():
            return True
        return not awaited.isdisjoint(processes.running(service.directory))

    if not (replaced_pid or is_finishing()):
        return
    judging.say(f"Waiting for the {name}'s requests to finish.")
    explain_at = time.monotonic() + _QUIET_SECONDS
    while is_finishing():
        if time.monotonic() >= explain_at:
            explain_at = math.inf
            judging.say(
                f"Still waiting for a slow request or a stream. The {name} gets no new requests. "
                "A stream that never ends, such as a gRPC watch, is cut off after "
                f"{LONG_DRAIN_SECONDS / 60:g} minutes, or a longer --shutdown-timeout."
            )
        time.sleep(_POLL_SECONDS)
    reports = [processes.read_cut(service.directory, pid) for pid in awaited - {0}]
    if cut := " and ".join(filter(None, reports)):
        judging.say(f"The {name} has no requests left. The host cut off {cut}.")
    elif None in reports:
        judging.say(f"The {name} has no requests left. The host did not say whether it cut any.")
    else:
        judging.say(f"The {name} has finished its requests.")
