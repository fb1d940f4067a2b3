"""Switches a supervisor that root starts without systemd to the service user."""

__lazy_modules__ = ()  # nothing may be imported between fork and exec

import ctypes
import os
import pwd
import stat
import subprocess
import sys
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final

from smartgw.base.os.programs import find_nats_server, find_valkey
from smartgw.client.errors import CommandError
from smartgw.client.output import print_error
from smartgw.client.systemd import code_directories, ensure_user
from smartgw.features.gateways.local.directory import MachineDirectory
from smartgw.machine.supervisor import systemd
from smartgw.machine.supervisor.services import smartgw_command
from smartgw.machine.supervisor.systemd import USER

# See prctl(2) and capset(2).
_PR_SET_PDEATHSIG: Final = 1
_PR_GET_PDEATHSIG: Final = 2
_PR_SET_KEEPCAPS: Final = 8
_PR_CAPBSET_READ: Final = 23
_PR_SET_NO_NEW_PRIVS: Final = 38
_PR_CAP_AMBIENT: Final = 47
_PR_CAP_AMBIENT_RAISE: Final = 2
_CAP_NET_BIND_SERVICE: Final = 10
_CAPABILITY_VERSION_3: Final = 0x20080522


class _UnexpectedFile(CommandError):
    """The machine's directory has a file that the service user must not get."""


def drop_privileges(directory: MachineDirectory, *, take_ownership: bool) -> None:
    """Continue as the service user if this process is root, or else print a warning.

    Call this from the main thread, before it starts threads that need to bind ports.

    Args:
        directory: The machine's directory.
        take_ownership: Whether to create the user and give it the directory if necessary.

    Raises:
        CommandError: The directory belongs to the service user, which cannot run the machine.
            Root must not take its place, because that user decides what the machine runs.
    """
    if os.geteuid() != 0 or systemd.is_installed(directory):
        return
    if belongs_to_service(directory):
        _check_user_can_run()
        if take_ownership:
            systemd.hand_over(directory)  # a repeated `init` has just written files as root
    elif directory.root.stat().st_uid != 0:
        return  # the supervisor rejects another user's directory
    else:
        try:
            _check_paths(directory)
            if not take_ownership:
                raise CommandError(f"{directory.root} belongs to root")
            ensure_user(USER, home=directory.root)
            _check_user_can_run()
            systemd.hand_over(directory)
        except CommandError as error:
            if isinstance(error, _UnexpectedFile) and directory.rejoin_options.exists():
                # A machine that joins again must not gain privileges because of a stray file.
                raise CommandError(f"{error}; move that file, and repeat `smartgw join`") from None
            print_error(
                "smartgw",
                f"warning: RUNNING AS ROOT, because {error}. A vulnerability in the gateway, NATS "
                f"or Valkey would expose the whole machine. To switch to the user {USER}, fix "
                "this and repeat `smartgw init` or `smartgw join`.",
            )
            return
    _become(pwd.getpwnam(USER))
    os.environ.update(HOME=str(directory.root), USER=USER, LOGNAME=USER)
    for name in [name for name in os.environ if name.startswith(("XDG_", "SUDO_"))]:
        del os.environ[name]


def belongs_to_service(directory: MachineDirectory) -> bool:
    """Return whether the service user owns the directory. Raises OSError."""
    try:
        return directory.root.stat().st_uid == pwd.getpwnam(USER).pw_uid
    except KeyError:
        return False


def _check_paths(directory: MachineDirectory) -> None:
    """Raise CommandError unless another user can reach the programs and own the directory."""
    programs = [Path(find_nats_server()), Path(find_valkey())]
    for path in (*sorted(code_directories()), *programs, directory.root.resolve().parent):
        for part in (*reversed(path.parents), path):
            if not part.stat().st_mode & stat.S_IXOTH:
                raise CommandError(
                    f"other users cannot access {part} (keep Python and Smart Gateway under /opt "
                    "or /usr, and --dir under /var/lib)"
                )
    folders = (directory.managed, directory.keys, directory.data, directory.run, directory.logs)
    own = {*folders, directory.config, directory.backup_key, directory.root / "lost+found"}
    own |= {directory.former_config, directory.rejoin_options}
    others = set(directory.root.iterdir()) - own
    # A file that the user has left behind must not make a machine that joins again run as root.
    with suppress(KeyError):
        uid = pwd.getpwnam(USER).pw_uid
        others = {path for path in others if path.lstat().st_uid != uid}
    if others:
        raise _UnexpectedFile(f"the user {USER} would also become the owner of {min(others)}")


def _check_user_can_run() -> None:
    """Try the switch in a child process, because it cannot be undone. Raises CommandError."""
    try:
        subprocess.run(
            smartgw_command(sys.executable, "--help"),
            preexec_fn=partial(_become, pwd.getpwnam(USER)),
            cwd="/",
            stdin=subprocess.DEVNULL,
            capture_output=True,
            check=True,
        )
    except OSError, subprocess.CalledProcessError:
        raise CommandError(f"the user {USER} cannot run `{sys.executable} -m smartgw`") from None
    except subprocess.SubprocessError:
        raise CommandError("this process is not permitted to change its user") from None


def _become(user: pwd.struct_passwd) -> None:
    """Change the user for good, and keep only the right to bind low ports. Raises OSError."""
    death_signal = ctypes.c_int()
    _prctl(_PR_GET_PDEATHSIG, ctypes.addressof(death_signal))
    _prctl(_PR_SET_NO_NEW_PRIVS, 1)
    _prctl(_PR_SET_KEEPCAPS, 1)
    os.initgroups(user.pw_name, user.pw_gid)
    os.setgid(user.pw_gid)
    os.setuid(user.pw_uid)
    kept = _prctl(_PR_CAPBSET_READ, _CAP_NET_BIND_SERVICE) << _CAP_NET_BIND_SERVICE
    header = (ctypes.c_uint32 * 2)(_CAPABILITY_VERSION_3, 0)
    _call("capset", header, (ctypes.c_uint32 * 6)(kept, kept, kept))
    if kept:
        _prctl(_PR_CAP_AMBIENT, _PR_CAP_AMBIENT_RAISE, _CAP_NET_BIND_SERVICE)
    _prctl(_PR_SET_PDEATHSIG, death_signal.value)  # changing the user has cleared it


def _prctl(option: int, first: int, second: int = 0) -> int:
    return _call("prctl", option, *map(ctypes.c_ulong, (first, second, 0, 0)))


def _call(function: str, *arguments: object) -> int:
    result: int = getattr(ctypes.CDLL(None, use_errno=True), function)(*arguments)
    if result < 0:
        raise OSError(ctypes.get_errno(), f"{function} failed")
    return result
