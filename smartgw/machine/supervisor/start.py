"""Starts a machine's supervisor, as a systemd unit or in the foreground."""

import os
import signal
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Final

from smartgw.base.os import programs
from smartgw.base.os.parent import die_with
from smartgw.client.client import ApiEndpoint, Unreachable, send_api_request
from smartgw.client.errors import CommandError
from smartgw.client.local_gateway import REGENERATE_CONFIG
from smartgw.features.gateways.local.directory import MachineDirectory
from smartgw.features.gateways.local.status import explain_departure, read_status
from smartgw.features.gateways.records import Ports
from smartgw.machine.ports import check_listen_ports
from smartgw.machine.supervisor import integrity, systemd, upgrade
from smartgw.machine.supervisor.privileges import drop_privileges
from smartgw.machine.supervisor.services import smartgw_command
from smartgw.settings.load import ConfigError, load
from smartgw.settings.model import settings_model

START_SECONDS: Final = 120.0


def start(
    directory: MachineDirectory,
    on_ready: Callable[[ApiEndpoint], object],
    *,
    foreground: bool = False,
    timeout: float = START_SECONDS,
) -> None:
    """Start the machine unless it is running, and call `on_ready` once it is up.

    With systemd and root, this installs the unit and returns after `on_ready`. Otherwise this
    process becomes the supervisor: the calling command continues in a child process, and the
    machine stops if that command fails.

    Args:
        directory: The directory, with its configuration and membership in place.
        on_ready: Receives the gateway's API once it has found the machine's record in NATS.
        foreground: Whether to supervise in this process even if systemd is available.
        timeout: The seconds to wait for the machine.

    Raises:
        CommandError: The machine did not start. Exceptions from `on_ready` propagate too.
    """
    if directory.left.exists():
        raise CommandError(explain_departure(directory))
    if read_status(directory) is None:
        check_listen_ports(directory)
        if systemd.is_available() and not foreground:
            systemd.install(directory)
        else:
            drop_privileges(directory, take_ownership=True)
            _become_supervisor(directory)
    on_ready(wait_until_ready(directory, timeout))


def wait_until_ready(directory: MachineDirectory, timeout: float = START_SECONDS) -> ApiEndpoint:
    """Wait until the gateway has found the machine's record in NATS. Raises CommandError."""
    deadline = time.monotonic() + timeout
    while (status := read_status(directory)) is None or not status.ready:
        if directory.left.exists():
            raise CommandError(explain_departure(directory))
        if time.monotonic() > deadline:
            if status is None:
                log = "`journalctl -u smartgw`" if systemd.is_installed(directory) else "its output"
                raise CommandError(f"the supervisor is not running; see {log}")
            reason = status.describe_errors() or "the gateway cannot read the state from NATS"
            raise CommandError(
                f"the machine did not start within {timeout:g} s ({reason}); see {directory.logs}"
            )
        time.sleep(0.05)
    return ApiEndpoint(status.api)


def check_config(directory: MachineDirectory, requested: Ports | None = None) -> None:
    """Raise CommandError if the gateway or the supervisor cannot use smartgw.toml.

    Args:
        requested: The ports that the machine is about to get.
    """
    # Some of the files that the settings name exist only once the supervisor has written them.
    is_running = read_status(directory) is not None
    try:
        settings = load(settings_model(), directory.config, os.environ, check_files=is_running)
    except ConfigError as error:
        raise CommandError(f"the configuration is invalid:\n{error}") from None
    check_listen_ports(directory, requested)
    required = {
        "state.dir": (settings.state.dir, directory.data / "gateway"),
        "processes.handover_socket": (
            settings.processes.handover_socket,
            directory.run / "handover.sock",
        ),
    }
    for name, (value, generated) in required.items():
        if value is None:
            raise CommandError(
                f'{directory.config}: the supervisor needs {name}; set it to "{generated}"'
            )


def check_servers() -> None:
    """Raise CommandError if NATS or Valkey is missing or too old."""
    try:
        programs.check_versions()
    except OSError as error:
        raise CommandError(str(error)) from None


def explain_missing_gateway(directory: MachineDirectory) -> str:
    """Explain why a machine's gateway does not respond. Raises OSError."""
    status = read_status(directory)
    if directory.left.exists():
        return explain_departure(directory)
    if status is None:
        if obstacle := _damaged_identity(directory) or _invalid_config(directory):
            return f"this machine is not running, and cannot start because {obstacle}"
        return (
            f"this machine is not running; start it with `{systemd.start_command(directory)}`, "
            "and allow it a few seconds"
        )
    if status.errors:
        failure = f"the supervisor keeps failing ({status.describe_errors()}); see {directory.logs}"
        return "\n".join(filter(None, (failure, _invalid_config(directory))))
    return "the supervisor is starting or stopping the gateway; try again in a few seconds"


def _damaged_identity(directory: MachineDirectory) -> str | None:
    try:
        machine_id, membership = directory.load() or ("", None)
        if membership is not None and (record := membership.machine(machine_id)):
            integrity.check_keys(directory, membership, record)
    except CommandError as error:
        return str(error)
    return None


def _invalid_config(directory: MachineDirectory) -> str | None:
    try:
        check_config(directory)
    except CommandError as error:
        return f"{error}\n{REGENERATE_CONFIG}"
    return None


def wait_for_discovery(api: ApiEndpoint, timeout: float = 10.0) -> None:
    """Wait for `/readyz`, which fails until a new gateway has listened for hosts for a while.

    Returns after `timeout` seconds in any case, because `smartgw status` explains longer delays.
    """
    deadline = time.monotonic() + timeout
    while time.monotonic() < deadline:
        with suppress(Unreachable):
            if send_api_request(api, "GET", "/readyz").status == 200:
                return
        time.sleep(0.2)


def _become_supervisor(directory: MachineDirectory) -> None:
    """Replace this program with `smartgw run`, and return in a child process.

    Setting up a machine loads most of the gateway's code, and Python cannot unload modules.
    """
    sys.stdout.flush()
    sys.stderr.flush()
    supervisor = os.getpid()
    # The supervisor unblocks these signals once it can handle them. The child leaves them to it.
    signal.pthread_sigmask(signal.SIG_BLOCK, upgrade.SIGNALS)
    if child := os.fork():
        arguments = ("run", "--dir", str(directory.root), "--setup-pid", str(child))
        os.execv(sys.executable, smartgw_command(sys.executable, *arguments))
    die_with(supervisor)
