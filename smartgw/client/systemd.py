"""Helpers for the commands that install systemd units."""

import os
import subprocess
import sys
from collections.abc import Iterable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

import smartgw_hosts
from smartgw.base.build import installer, record
from smartgw.client.errors import CommandError
from smartgw_hosts import system
from smartgw_hosts.system import sync_path

# The installer rewrites units too, and cannot import this module.
is_hidden: Final = installer.is_hidden
quote: Final = installer.quote
read_only_mounts: Final = installer.read_only_mounts

_ENABLED_UNITS: Final = Path("/etc/systemd/system/multi-user.target.wants")
_UNIT: Final = """\
# {comment}
[Unit]
Description={description}
Wants=network-online.target
After=network-online.target
# Distant connections use BBR, whose module the service itself may not load.
Wants=modprobe@tcp_bbr.service
After=modprobe@tcp_bbr.service
StartLimitIntervalSec=0

[Service]
Type={kind}
{prestart}ExecStart={command}
Restart=on-failure
User={user}
UMask=0077
NoNewPrivileges=yes
ProtectSystem=strict
ProtectHome=tmpfs
ProtectProc=invisible
ProtectClock=yes
ProtectHostname=yes
ProtectControlGroups=yes
ProtectKernelLogs=yes
ProtectKernelModules=yes
ProtectKernelTunables=yes
PrivateTmp=yes
PrivateDevices=yes
RestrictNamespaces=yes
RestrictRealtime=yes
RestrictSUIDSGID=yes
LockPersonality=yes
SystemCallArchitectures=native
SystemCallFilter=@system-service
SystemCallFilter=~@privileged
SystemCallErrorNumber=EPERM

{settings}
[Install]
WantedBy=multi-user.target
"""


def unit_file(
    *,
    comment: str,
    description: str,
    command: Sequence[str],
    user: str,
    settings: str,
    kind: str = "exec",
) -> str:
    """Return the unit of a sandboxed service, with `settings` as the last lines of `[Service]`."""
    return _UNIT.format(
        comment=comment,
        description=description,
        prestart=_prestart(Path(command[0]).parent.parent),
        command=command_line(command),
        kind=kind,
        user=user,
        settings=settings,
    )


def _prestart(environment: Path) -> str:
    """Return the setting that repairs an installer's environment once its Python is removed."""
    script = environment / installer.PRESTART
    if not script.exists():
        return ""
    # "+" runs it as root, outside the sandbox. If anyone else can replace the script, it runs as
    # the service's user instead, and only prints the command that repairs the environment.
    statuses = [path.stat() for path in (script, *script.parents)]
    is_trusted = all(status.st_uid == 0 and not status.st_mode & 0o022 for status in statuses)
    return f"ExecStartPre={'+' if is_trusted else ''}{command_line([str(script)])} %n\n"


def code_directories() -> set[Path]:
    """Return the directories that hold this interpreter and its packages."""
    paths = {Path(sys.prefix), Path(sys.base_prefix), record.ROOT}
    paths.add(Path(smartgw_hosts.__file__).parents[1])
    # A virtual environment's interpreter is a chain of links, each of which must be visible.
    link = Path(sys.executable)
    while link.is_symlink():
        link = Path(os.path.normpath(link.parent / link.readlink()))
        paths.add(link.parent)
    return paths | {path.resolve() for path in paths}


def check_code_readable(user: str) -> None:
    """Raise CommandError unless a service's user can run this program."""
    for path in code_directories():
        if path.stat().st_mode & 0o005 != 0o005:
            raise CommandError(f"the user {user} cannot read {path}; run: chmod -R a+rX {path}")


def ensure_user(name: str, *, home: Path) -> None:
    """Create a system user unless it exists. Raises CommandError."""
    try:
        system.find_user(name)
    except KeyError:
        options = ("--system", "--user-group", "--no-create-home", "--shell", "/usr/sbin/nologin")
        run("useradd", *options, "--home-dir", str(home), name)


def run(*command: str) -> str:
    """Run a program and return its output. Raises CommandError if it fails."""
    try:
        result = subprocess.run(command, capture_output=True, text=True, check=False)
    except OSError as error:
        raise CommandError(f"cannot run {command[0]}: {error.strerror}") from None
    if result.returncode:
        raise CommandError(f"`{' '.join(command)}` failed: {result.stderr.strip()}")
    if command[:2] in (("systemctl", "enable"), ("systemctl", "disable")):
        # systemd does not sync the link that decides whether a service starts after a power loss.
        with suppress(OSError):
            sync_path(_ENABLED_UNITS)
    return result.stdout


def command_line(words: Iterable[str]) -> str:
    """Join arguments as in systemd.service(5), "Command lines"."""
    return " ".join(quote(word.replace("$", "$$")) for word in words)
