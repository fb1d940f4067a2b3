"""The systemd unit that runs the supervisor."""

import os
import subprocess
import sys
import time
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import Final

from smartgw.base.os import programs
from smartgw.client.errors import CommandError
from smartgw.client.local_gateway import SYSTEM_DIRECTORY
from smartgw.client.systemd import (
    check_code_readable,
    code_directories,
    command_line,
    ensure_user,
    is_hidden,
    quote,
    read_only_mounts,
    run,
    unit_file,
)
from smartgw.features.gateways.local.directory import MachineDirectory
from smartgw.features.gateways.local.status import read_status
from smartgw.machine.supervisor.services import smartgw_command
from smartgw_hosts.files import write_atomic
from smartgw_hosts.shell import shell

UNIT: Final = "smartgw.service"
UNIT_FILE: Final = Path("/etc/systemd/system") / UNIT
USER: Final = "smartgw"
_SETTINGS: Final = """\
ExecStartPre={check}
ExecReload={check}
ExecReload=/bin/kill -HUP $MAINPID
SyslogIdentifier=smartgw
RestartSec=2
TimeoutStartSec=300
# Generous, because the gateway keeps serving while only the supervisor hangs.
WatchdogSec=120
# The default signal would write the keys to a core dump.
WatchdogSignal=SIGKILL
# The machine has left its installation.
RestartPreventExitStatus={left_code}
SuccessExitStatus={left_code}
# The supervisor drains the gateway first and stops NATS last.
KillMode=mixed
TimeoutStopSec=430
# The supervisor restarts a process that runs out of memory.
OOMPolicy=continue

Group={user}
LimitNOFILE=200000
# This is in memory, so the gateway can create its sockets when the disk is full.
RuntimeDirectory=smartgw-machine
{mounts}

# For ports below 1024.
AmbientCapabilities=CAP_NET_BIND_SERVICE
CapabilityBoundingSet=CAP_NET_BIND_SERVICE
PrivateMounts=yes
# NATS lists the network interfaces over netlink.
RestrictAddressFamilies=AF_INET AF_INET6 AF_UNIX AF_NETLINK
# uvloop 0.24 starts a worker with setuid(getuid()), which grants nothing without CAP_SETUID.
SystemCallFilter=setuid setuid32
"""
LEFT_EXIT_CODE: Final = 3
"""The exit code of `smartgw run` on a machine that has left its installation."""


def is_available() -> bool:
    """Return whether this process can install a system unit (see sd_booted(3))."""
    return os.geteuid() == 0 and Path("/run/systemd/system").is_dir()


def render_unit(directory: MachineDirectory, python: str, code: Iterable[Path]) -> str:
    """Return the unit file.

    Args:
        directory: The only directory that the service can write to.
        python: The interpreter that runs the supervisor.
        code: The directories that the service must be able to read. Those under a home directory
            are mounted into the sandbox, where the permissions of their parents do not apply.
    """
    mounts = read_only_mounts(code)
    setting = "BindPaths" if is_hidden(directory.root) else "ReadWritePaths"
    mounts.append(f"{setting}={quote(str(directory.root))}")
    command = smartgw_command(python, "run", *_directory_option(directory))
    check = command_line([*command, "--check"])
    return unit_file(
        comment="Written by smartgw, and rewritten by `smartgw upgrade`. To change it: "
        "systemctl edit smartgw",
        description="Smart Gateway",
        kind="notify",
        command=command,
        user=USER,
        settings=_SETTINGS.format(
            check=check, left_code=LEFT_EXIT_CODE, user=USER, mounts="\n".join(mounts)
        ),
    )


def is_installed(directory: MachineDirectory) -> bool:
    """Return whether the unit exists and runs the machine in `directory`."""
    try:
        return f" {command_line(_directory_option(directory))}\n" in UNIT_FILE.read_text()
    except OSError:
        return False


def start_command(directory: MachineDirectory) -> str:
    """Return the command that starts the machine in `directory`."""
    if is_installed(directory):
        return "sudo systemctl start smartgw"
    command = shell(t"smartgw run --dir {directory.root}")
    if directory.root == SYSTEM_DIRECTORY and is_available() and not UNIT_FILE.exists():
        # In the foreground, the machine would stop when the operator logs out.
        return f"sudo {command} --install"
    return command


def check_installable(directory: MachineDirectory) -> None:
    """Raise CommandError if the unit cannot run the machine in `directory`."""
    if UNIT_FILE.exists() and not is_installed(directory):
        raise CommandError(
            f"{UNIT_FILE} runs another machine directory; remove that unit, or pass --foreground"
        )
    check_code_readable(USER)


def check_upgrade(directory: MachineDirectory) -> None:
    """Raise CommandError unless the running unit can be moved to this Python environment."""
    if os.geteuid() != 0:
        raise CommandError(f"the upgrade must update {UNIT}; run this command with sudo")
    check_installable(directory)
    settings = UNIT_FILE.read_text().splitlines()
    for mount in read_only_mounts(code_directories()):
        if mount not in settings:
            path = mount.partition("=")[2]
            raise CommandError(
                f"the running service cannot see {path}; install the new version under /opt, or "
                "into the environment that is running"
            )


def install(directory: MachineDirectory) -> None:
    """Create the user and the unit, restart the service, and wait until its gateway serves.

    Raises:
        CommandError: The service cannot be installed, or did not start.
    """
    if not is_available():
        raise CommandError(f"installing {UNIT} requires systemd and root (use sudo)")
    check_installable(directory)
    if is_installed(directory):
        run("systemctl", "stop", UNIT)
    if read_status(directory) is not None:
        raise CommandError("this machine is running in the foreground; stop `smartgw run` first")
    ensure_user(USER, home=directory.root)
    hand_over(directory)
    write_unit(directory)
    run("systemctl", "enable", UNIT)
    started_at = time.time()
    try:
        run("systemctl", "start", UNIT)
    except CommandError:
        raise CommandError(
            f"{UNIT} did not start, and systemd keeps retrying. From `journalctl -u smartgw`:\n"
            f"{_log_since(started_at)}"
        ) from None


def _log_since(start: float) -> str:
    subprocess.run(["journalctl", "--sync"], capture_output=True, check=False)
    command = ["journalctl", f"--unit={UNIT}", f"--since=@{start:.6f}", "--output=cat"]
    result = subprocess.run(command, capture_output=True, errors="replace", check=False)
    return "\n".join(result.stdout.splitlines()[-8:])


def hand_over(directory: MachineDirectory) -> None:
    """Make the service user the owner of the directory and its files. Raises CommandError."""
    run("chown", "-R", "--no-dereference", f"{USER}:{USER}", str(directory.root.resolve()))


def write_unit(directory: MachineDirectory) -> None:
    """Point the unit at this Python environment, from its next start. Raises CommandError."""
    try:
        write_atomic(
            UNIT_FILE, render_unit(directory, sys.executable, code_directories()), mode=0o644
        )
        _save_chosen_servers()
    except OSError as error:
        raise CommandError(f"cannot write {UNIT_FILE}: {error.strerror}") from None
    run("systemctl", "daemon-reload")


def _save_chosen_servers() -> None:
    """Pass the operator's servers to the service in drop-in files, which survive upgrades."""
    folder = UNIT_FILE.with_name(f"{UNIT}.d")
    for variable in programs.VARIABLES:
        if program := os.environ.get(variable):
            folder.mkdir(exist_ok=True)
            text = f"[Service]\nEnvironment={quote(f'{variable}={program}')}\n"
            write_atomic(folder / f"{variable}.conf", text, mode=0o644)


def remove(directory: MachineDirectory) -> None:
    """Stop and delete the unit if it runs the machine in `directory`. Raises CommandError."""
    if is_installed(directory):
        if os.geteuid() != 0:
            raise CommandError(f"only root can remove {UNIT}; run this command with sudo")
        run("systemctl", "disable", "--now", UNIT)
        with suppress(CommandError):  # only a unit that has failed is still loaded
            run("systemctl", "reset-failed", UNIT)
        UNIT_FILE.unlink()
        run("systemctl", "daemon-reload")


def _directory_option(directory: MachineDirectory) -> tuple[str, str]:
    return "--dir", str(directory.root)
