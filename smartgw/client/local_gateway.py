"""Finds the internal listener of the gateway on this machine.

Commands send tokens and secrets to that address, so it comes only from sources that no other
unprivileged user controls: the environment, files of the current user, and the system's
configuration file.
"""

import json
import os
import socket
import stat
import sys
import tomllib
from functools import cache
from io import BytesIO
from pathlib import Path

from smartgw.base.build import native
from smartgw.client import credentials
from smartgw.client.errors import CommandError
from smartgw_hosts import system
from smartgw_hosts.text import read_text

# These need Linux.
lazy from smartgw.base.os import locks, scratch

CONFIG_VARIABLE = "SMARTGW_CONFIG"
LISTEN_VARIABLE = "SMARTGW_LISTEN__INTERNAL"
DIRECTORY_VARIABLE = "SMARTGW_DIR"
SYSTEM_DIRECTORY = Path("/var/lib/smartgw")
CONFIG_NAME = "smartgw.toml"
REGENERATE_CONFIG = (
    f"To generate {CONFIG_NAME} again without your edits, move it away and restart the machine"
)
SYSTEM_CONFIG = Path("/etc/smartgw/smartgw.toml")
DEMO_FOLDER = Path(".demo")
DEMO_FILE = "demo.json"
DEMO_LOCK = "demo.lock"
_MAX_FILE_BYTES = 1 << 20
_LOOPBACK = {"0.0.0.0": "127.0.0.1", "[::]": "[::1]"}


def machine_directory(explicit: Path | None = None) -> Path:
    """Return the directory of the machine that `smartgw init` or `smartgw join` sets up."""
    if chosen := explicit or os.environ.get(DIRECTORY_VARIABLE):
        return Path(os.path.abspath(chosen))
    # The service user owns the system directory.
    if system.IS_LINUX and (system.user_id() == 0 or os.access(SYSTEM_DIRECTORY, os.W_OK)):
        return SYSTEM_DIRECTORY
    return system.state_directory() / "machine"


def find_build() -> Path | None:
    """Return the compiled modules of this installation or of this machine's background build.

    Never load them from this path, because the service user can write to the machine's directory.

    Raises:
        PermissionError: A background build may exist, but the current user cannot see it.
    """
    for root in (machine_directory(), SYSTEM_DIRECTORY):
        folder = native.build_dir(os.environ.get(native.VARIABLE) or str(root / "data"))
        if folder.is_dir():
            return folder
        if root.exists():
            break
    return None


def demo_machine(explicit: Path | None) -> Path | None:
    """Return the directory of a machine of the running demo, or None if no demo is selected.

    Without an explicit directory, the demo must be in `.demo` and belong to the current user, and
    the environment must not name another gateway.
    """
    if not system.IS_LINUX or (explicit is None and is_named_by_environment()):
        return None
    folder = explicit or DEMO_FOLDER
    try:
        if not locks.is_locked(folder / DEMO_LOCK):
            return None  # a demo that was killed leaves its files behind
        content = credentials.read_trusted_file(
            folder / DEMO_FILE, _MAX_FILE_BYTES, allow_other_owner=explicit is not None
        )
        return Path(os.path.abspath(folder), json.loads(content)["machine"])
    except OSError, ValueError, LookupError, TypeError:
        return None


def selected_directory(explicit: Path | None) -> Path:
    """Return the directory of the existing machine that a command should act on."""
    demo = demo_machine(explicit)
    if demo is None:
        return machine_directory(explicit)
    if explicit is None and os.path.exists(machine_directory()):
        _announce_demo(machine_directory())
    return demo


@cache  # once per command
def _announce_demo(other: Path) -> None:
    print(f"Using the demo in {DEMO_FOLDER}, not the machine in {other}.", file=sys.stderr)


def machine_address(directory: Path, default: str) -> str:
    """Return the address of the gateway in a machine's directory. Raises CommandError."""
    try:
        return _configured_address(directory / CONFIG_NAME, default)
    except PermissionError:
        raise CommandError(f"cannot read {directory}; run this command with sudo") from None
    except FileNotFoundError, NotADirectoryError:
        raise CommandError(
            f"{directory}: no machine or running demo is in this directory; pass the right "
            "directory with --dir"
        ) from None
    except OSError as error:
        raise CommandError(f"cannot read {directory / CONFIG_NAME}: {error}") from None
    except ValueError as error:
        raise CommandError(
            f"cannot read {directory / CONFIG_NAME}: {error}. {REGENERATE_CONFIG}"
        ) from None


def find(default: str, *, exact: bool = False) -> str:
    """Return the address of the local gateway, or `default` if none is found.

    If several gateways of the same installation are running, any of them is used unless `exact` is
    true.

    Raises:
        CommandError: The choice is ambiguous, or `$SMARTGW_CONFIG` cannot be read.
    """
    if address := os.environ.get(LISTEN_VARIABLE):
        return connectable(address)
    if path := os.environ.get(CONFIG_VARIABLE):
        try:
            return _configured_address(Path(path), default)
        except (OSError, ValueError) as error:
            reason = error.strerror if isinstance(error, OSError) else "invalid TOML"
            raise CommandError(
                f"cannot read listen.internal from ${CONFIG_VARIABLE} ({path}: {reason}); "
                "name the gateway with --endpoint HOST:PORT"
            ) from None
    if not system.IS_LINUX:
        return default  # on Windows, any user could create the system's configuration file
    # The unit's private /tmp hides its gateway from `_running_gateways`.
    directory = machine_directory()
    if os.environ.get(DIRECTORY_VARIABLE) or os.path.exists(directory / CONFIG_NAME):
        return machine_address(directory, default)
    installations = _running_gateways()
    for address in _system_addresses(default):
        installations.setdefault(address, "")
    if not installations or default in installations:
        return default
    if len(installations) > 1 and (exact or len(set(installations.values())) > 1):
        raise CommandError(
            "several gateways run on this machine; choose one with --endpoint: "
            + ", ".join(sorted(installations))
        )
    return min(installations)


def is_named_by_environment() -> bool:
    """Return whether an environment variable selects a particular local gateway."""
    return any(map(os.environ.get, (LISTEN_VARIABLE, CONFIG_VARIABLE, DIRECTORY_VARIABLE)))


def _running_gateways() -> dict[str, str]:
    """Map the address of each of the current user's running gateways to its installation."""
    installations = {}
    for folder in scratch.folders_in_use(credentials.current_user_ids()):
        try:
            content = credentials.read_trusted_file(folder / scratch.ENDPOINT_FILE, _MAX_FILE_BYTES)
            address, installation = content.decode().split()
        except OSError, ValueError:
            continue
        if _is_local(address):
            installations[connectable(address)] = installation
    return installations


def _is_local(address: str) -> bool:
    """Return whether the address belongs to this network namespace.

    Gateways in other namespaces may share the same temporary directory.
    """
    host = address.rpartition(":")[0].strip("[]")
    try:
        with socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET) as sock:
            sock.bind((host, 0))
    except OSError:
        return False
    return True


def _system_addresses(default: str) -> set[str]:
    """Return the address from the system configuration file, unless it is world-writable."""
    try:
        if any(
            path.stat().st_mode & stat.S_IWOTH for path in (SYSTEM_CONFIG, SYSTEM_CONFIG.parent)
        ):
            return set()
        return {_configured_address(SYSTEM_CONFIG, default)}
    except OSError, ValueError:
        return set()


def _configured_address(path: Path, default: str) -> str:
    """Read `listen.internal` from a configuration file. Raises OSError or ValueError."""
    content = credentials.read_trusted_file(path, _MAX_FILE_BYTES, allow_other_owner=True)
    settings = tomllib.loads(read_text(BytesIO(content)))
    listen = settings.get("listen")
    address = listen.get("internal") if isinstance(listen, dict) else None
    return connectable(address) if isinstance(address, str) else default


def connectable(address: str) -> str:
    """Replace a wildcard host in a listen address with the loopback address."""
    host, colon, port = address.rpartition(":")
    return _LOOPBACK.get(host, host) + colon + port
