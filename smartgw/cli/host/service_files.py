"""Writes the unit and the state directory of an installed host."""

import json
import os
import stat
import sys
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from operator import itemgetter
from pathlib import Path
from typing import Final

from smartgw.cli.host.options import Host, Options
from smartgw.cli.host.service import (
    Role,
    Service,
)
from smartgw.client import systemd
from smartgw.client.errors import CommandError
from smartgw_hosts import system
from smartgw_hosts.files import make_directory, write_atomic
from smartgw_hosts.joining.identity import beside
from smartgw_hosts.shell import shell
from smartgw_hosts.sidecar.drain import LONG_DRAIN_SECONDS

_REPLACED_OPTIONS: Final = ("join", "join-file", "key", "id", "policy", "deploy-timeout")
_FILE_OPTIONS: Final = ("upstream-ca", "gateway-ca", "token-file", "header-file")
_SETTINGS: Final = """\
ExecReload={reload}
NotifyAccess=all
RestartSec=2
TimeoutStartSec=300
TimeoutStopSec={stop_timeout}
StateDirectory=smartgw-host/{host_id}
StateDirectoryMode=0700
{environment}{mounts}LimitNOFILE=20000
CapabilityBoundingSet={capabilities}
AmbientCapabilities={capabilities}
RestrictAddressFamilies=AF_INET AF_INET6 AF_UNIX
X-Role={role}
"""


def engine_settings(url: str) -> list[str]:
    """Return the unit's lines that let the service's user reach a Docker or Podman engine.

    Raises:
        OSError: The engine's socket does not exist.
        CommandError: Only the socket's owner may use it.
    """
    setting = f"DOCKER_HOST={url.replace('http://', 'tcp://', 1)}"
    lines = [f"Environment={systemd.quote(setting)}"]
    if not url.startswith("unix://"):
        return lines
    path = Path(url.removeprefix("unix://"))
    status = path.stat()
    # Membership in root's group would open far more than this socket.
    if systemd.is_hidden(path.resolve()) or not (status.st_gid and status.st_mode & stat.S_IWGRP):
        raise CommandError(
            f"the service's own user could not use {path}; use a system-wide socket that belongs "
            "to a group such as docker, or run the agent as a container (see docs/apps/docker.md)"
        )
    return [*lines, f"SupplementaryGroups={status.st_gid}"]


def write_files(service: Service, host: Host) -> bool:
    """Write the state directory and the proxy settings. Return whether they have changed."""
    assert host.join is not None
    make_directory(service.directory.parent, mode=0o755)
    service.directory.parent.chmod(0o755)
    make_directory(service.directory)
    if host.key != service.key:
        for suffix in ("pins", "gateways", "boot"):
            if beside(host.key, suffix).exists():
                write_atomic(beside(service.key, suffix), beside(host.key, suffix).read_text())
        write_atomic(service.key, host.key.read_text())
    changed = update_file(service.token, f"{host.join.encode()}\n")
    # systemd changes the owner of the files only if the directory has the wrong owner.
    owner = service.directory.stat()
    for path in service.directory.iterdir():
        system.copy_owner(owner, path)
    if proxy := _proxy_settings():
        make_directory(service.environment.parent, mode=0o755)
        changed |= update_file(service.environment, proxy)
    return changed


@contextmanager
def restoring_on_error(service: Service) -> Iterator[None]:
    """Put an installed service's unit, token and proxy settings back if the block fails."""
    opener = partial(system.open_nonblocking, follow_symlinks=False)  # the service owns its token
    saved = []
    for path in (service.unit, service.token, service.environment):
        with suppress(OSError, ValueError), open(path, opener=opener) as file:
            saved.append((path, file.read(), os.fstat(file.fileno())))
    try:
        yield
    except OSError, CommandError:
        with suppress(OSError, CommandError):
            for path, text, status in saved:
                if update_file(path, text, mode=status.st_mode & 0o644):
                    system.copy_owner(status, path)
            systemd.run("systemctl", "daemon-reload")
        raise


def _proxy_settings() -> str:
    return "".join(
        f"{name}={json.dumps(value, ensure_ascii=False)}\n"
        for name, value in sorted(os.environ.items())
        if name.upper() in ("HTTPS_PROXY", "NO_PROXY")
    )


def unit_text(service: Service, options: Options, engine_access: list[str]) -> str:
    """Create the service's user, and return the unit for these options."""
    systemd.ensure_user(service.user, home=service.directory)
    readable = _readable_paths(options, service.user)
    mounts = systemd.read_only_mounts((*systemd.code_directories(), *readable))
    has_environment = bool(_proxy_settings()) or service.environment.exists()
    privileged_port = options.listen is not None and options.listen.port < 1024
    command = [
        sys.executable,
        "-P",
        "-m",
        "smartgw",
        "host",
        *([options.source] if options.source else []),
        f"--id={service.host_id}",
        f"--key={service.key}",
        f"--join-file={service.token}",
        # Sorted by name, so that the same options always give the same unit.
        *(f"--{name}={text}" for name, text in sorted(_absolute(options.given), key=itemgetter(0))),
        *(f"--{name}" for name in ("raw", "http2", "insecure") if getattr(options, name)),
        *(["--allow-sleep"] if options.allow_sleep else []),
        *([str(options.directory)] if options.directory else []),
    ]
    settings = _SETTINGS.format(
        host_id=service.host_id,
        reload=systemd.command_line(
            [sys.executable, "-P", "-m", "smartgw.cli.host.reload", str(service.unit)]
        ),
        role=Role.of(options).to_json(),
        stop_timeout=int(max(options.shutdown_timeout, LONG_DRAIN_SECONDS)) + 10,
        mounts="".join(f"{line}\n" for line in (*engine_access, *mounts)),
        environment=f"EnvironmentFile={service.environment}\n" if has_environment else "",
        capabilities="CAP_NET_BIND_SERVICE" if privileged_port else "",
    )
    return systemd.unit_file(
        comment=shell(
            t"Written by `smartgw host --install`. To remove it: smartgw host --uninstall "
            t"{service.host_id}"
        ),
        description=f"Smart Gateway host {service.host_id}",
        command=command,
        user=service.user,
        settings=settings,
    )


def _absolute(given: Iterable[tuple[str, str]]) -> Iterator[tuple[str, str]]:
    """Yield the options for the unit's command line, which runs in another directory."""
    for name, text in given:
        if name in _FILE_OPTIONS:
            path = _path_of(name, text)
            yield name, text.removesuffix(path) + os.path.abspath(path)
        elif name not in _REPLACED_OPTIONS:
            yield name, text


def _path_of(name: str, text: str) -> str:
    return text.partition("=")[2] if name == "header-file" else text


def _readable_paths(options: Options, user: str) -> list[Path]:
    """Return the paths that the options name. Raises CommandError for an unreadable file."""
    given = _absolute(options.given)
    files = [Path(_path_of(name, text)) for name, text in given if name in _FILE_OPTIONS]
    if options.directory:
        files.append(options.directory)
    for path in files:
        needed = {"r": stat.S_IROTH} | ({"x": stat.S_IXOTH} if path.is_dir() else {})
        if not all(_may_access(user, path, permission) for permission in needed.values()):
            fix = f"chgrp {user} {path} && chmod g+{''.join(needed)} {path}"
            raise CommandError(f"the service cannot read {path}; run: {fix}")
        for parent in () if systemd.is_hidden(path) else path.parents:
            if not _may_access(user, parent, stat.S_IXOTH):
                raise CommandError(f"the user {user} cannot enter {parent}; move {path} elsewhere")
    return [*files, *_socket_directories(options)]


def _socket_directories(options: Options) -> list[Path]:
    """Return directories instead of sockets, because the app creates a new socket at each start."""
    return [Path(options.to.socket).parent] if options.to and options.to.socket else []


def check_socket_directories(options: Options) -> None:
    for path in _socket_directories(options):
        if systemd.is_hidden(path) and not path.is_dir():
            raise CommandError(
                f"the directory {path} does not exist, so the service cannot be given access to "
                "it; start the app or create the directory, and run this command again"
            )


def _may_access(name: str, path: Path, permission: int) -> bool:
    """Return whether the named user has a permission, given as its bit for other users."""
    status = path.stat()
    with suppress(KeyError):
        user_id, group_ids = system.find_user(name)
        if status.st_uid == user_id:
            permission <<= 6
        elif status.st_gid in group_ids:
            permission <<= 3
    return bool(status.st_mode & permission)


def update_file(path: Path, text: str, *, mode: int = 0o600) -> bool:
    """Write a file unless it has this content. Return whether it was written."""
    if path.exists() and path.read_text() == text:
        return False
    write_atomic(path, text, mode=mode)
    return True
