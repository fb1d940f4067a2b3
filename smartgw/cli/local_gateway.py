"""Finds the internal listener of the gateway on this machine (contract 12.4).

Commands send tokens and secrets to that address, so it comes only from sources that no other
unprivileged user controls: the environment, files of the current user, and the system's
configuration file.
"""

import os
import socket
import stat
import tomllib
from pathlib import Path

from smartgw.base.os import scratch
from smartgw.cli import credentials
from smartgw.cli.errors import CommandError

CONFIG_VARIABLE = "SMARTGW_CONFIG"
LISTEN_VARIABLE = "SMARTGW_LISTEN__INTERNAL"
SYSTEM_CONFIG = Path("/etc/smartgw/smartgw.toml")
_MAX_FILE_BYTES = 1 << 20
_LOOPBACK = {"0.0.0.0": "127.0.0.1", "[::]": "[::1]"}


def find(default: str, *, exact: bool = False) -> str:
    """Return the address of the local gateway, or `default` if none is found.

    If several gateways of the same installation are running, any of them is used unless `exact` is
    true.

    Raises:
        CommandError: The choice is ambiguous, or `$SMARTGW_CONFIG` cannot be read.
    """
    if address := os.environ.get(LISTEN_VARIABLE):
        return _connectable(address)
    if path := os.environ.get(CONFIG_VARIABLE):
        try:
            return _configured_address(Path(path), default)
        except (OSError, ValueError) as error:
            reason = error.strerror if isinstance(error, OSError) else "invalid TOML"
            raise CommandError(
                f"cannot read listen.internal from ${CONFIG_VARIABLE} ({path}: {reason}); "
                "name the gateway with --endpoint HOST:PORT"
            ) from None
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
    return bool(os.environ.get(LISTEN_VARIABLE) or os.environ.get(CONFIG_VARIABLE))


def _running_gateways() -> dict[str, str]:
    """Map the address of each of the current user's running gateways to its installation."""
    installations = {}
    for folder in scratch.folders_in_use(credentials.current_user_ids()):
        try:
            content = credentials.read_trusted_file(folder / scratch.ENDPOINT_FILE, _MAX_FILE_BYTES)
            address, installation = content.decode().split()
        except (OSError, ValueError):
            continue
        if _is_local(address):
            installations[_connectable(address)] = installation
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
    except (OSError, ValueError):
        return set()


def _configured_address(path: Path, default: str) -> str:
    """Read `listen.internal` from a configuration file. Raises OSError or ValueError."""
    settings = tomllib.loads(
        credentials.read_trusted_file(path, _MAX_FILE_BYTES, allow_other_owner=True).decode()
    )
    listen = settings.get("listen")
    address = listen.get("internal") if isinstance(listen, dict) else None
    return _connectable(address) if isinstance(address, str) else default


def _connectable(address: str) -> str:
    """Replace a wildcard host in a listen address with the loopback address."""
    host, colon, port = address.rpartition(":")
    return _LOOPBACK.get(host, host) + colon + port
