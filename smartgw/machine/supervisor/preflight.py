"""Checks that a machine can run a gateway, before anything on it is changed."""

import contextlib
import ctypes
import errno
import os
import resource
import secrets
import shutil
import socket
import stat
import threading
import time
from collections.abc import Iterator
from dataclasses import asdict
from typing import Final

from smartgw.client.errors import CommandError
from smartgw.features.gateways.addresses import bind_address, loopback_address
from smartgw.features.gateways.local.directory import MachineDirectory
from smartgw.features.gateways.records import Machine, Ports
from smartgw.machine.supervisor import systemd
from smartgw.machine.supervisor.config import listen_addresses, peer_listen_address
from smartgw.machine.supervisor.dns_addresses import dns_listen_ips
from smartgw.machine.supervisor.plan import MachinePlan
from smartgw.machine.supervisor.start import check_servers
from smartgw.settings.values import split_host_port
from smartgw_hosts.protocol.addresses import format_authority

_MIN_FREE_BYTES: Final = 256 << 20
_RECOMMENDED_FREE_BYTES: Final = 2 << 30
_RECOMMENDED_OPEN_FILES: Final = 16_384
MAX_DIRECTORY_BYTES: Final = 82
"""Leaves room for `/run/handover.sock`, because `processes.handover_socket` allows 100 bytes."""
_EARLIEST_TIME: Final = 1_735_689_600
"""The start of 2025. An earlier time means that the clock was never set."""
_TIME_ERROR: Final = 5
"""The result of adjtimex(2) while the clock is not synchronized."""
_DNS_TIMEOUT: Final = 2.0
_SHARING_PORT_80: Final = (
    ". Certificates are validated on port 80, so that program must then forward /.well-known/ to "
    "port N, unless you use --dns-provider; see docs/start/migrate-from-nginx.md#share-a-machine"
)
_SET_CLOCK: Final = "enable time synchronization with `sudo timedatectl set-ntp true`"


def check_machine(
    directory: MachineDirectory, plan: MachinePlan, *, as_service: bool = True
) -> list[str]:
    """Check the programs, directory, ports, clock and limits that a new machine needs.

    Args:
        as_service: Whether the machine is installed as a service if systemd is available.

    Returns:
        Warnings about conditions that do not prevent a start.

    Raises:
        CommandError: The machine cannot run a gateway. The message suggests a fix.
    """
    check_servers()
    warnings = [*_check_directory(directory), *_check_clock(), *_check_open_files()]
    if as_service and systemd.is_available():
        _check_service(directory)
    _check_ports(plan)
    return warnings


def _check_directory(directory: MachineDirectory) -> Iterator[str]:
    root = directory.root
    if len(os.fsencode(root)) > MAX_DIRECTORY_BYTES:
        raise CommandError(
            f"the path {root} is too long for the Unix sockets in it; choose a directory with at "
            f"most {MAX_DIRECTORY_BYTES} characters"
        )
    existing = next(path for path in (root, *root.parents) if os.path.exists(path))
    if os.statvfs(existing).f_flag & os.ST_RDONLY:
        raise CommandError(f"{existing} is on a read-only file system; choose another directory")
    if not (existing.is_dir() and os.access(existing, os.R_OK | os.W_OK | os.X_OK)):
        raise CommandError(
            f"{existing} is not a directory that you can write to; use sudo, or choose another "
            "directory"
        )
    # Another user could plant keys, or links that redirect the files which are written next.
    if existing == root and root.stat().st_uid != os.geteuid():
        raise CommandError(
            f"{root} belongs to another user; delete it, or choose a directory that does not exist "
            "yet or is your own"
        )
    if existing == root and root.stat().st_mode & stat.S_IWOTH:
        raise CommandError(f"every user can write to {root}; choose a new directory inside it")
    # An interrupted setup has created `managed` before any of these.
    for path in (directory.config, directory.keys, directory.data, directory.run):
        if path.exists() and not directory.managed.exists():
            raise CommandError(
                f"{path} already exists and would be overwritten; choose another directory"
            )
    free = shutil.disk_usage(existing).free
    message = f"only {free >> 20:,} MiB are free in {existing}"
    if free < _MIN_FREE_BYTES:
        needed = f"{_MIN_FREE_BYTES >> 20:,} MiB"
        raise CommandError(f"{message}; free up at least {needed}, or choose another directory")
    if free < _RECOMMENDED_FREE_BYTES:
        yield f"{message}; changes will fail if the disk fills up"


def _check_service(directory: MachineDirectory) -> None:
    others = {path.name for path in directory.root.glob("*")} - {"lost+found"}
    if others == {directory.backup_key.name}:  # left behind by `smartgw gateways leave`
        raise CommandError(
            f"{directory.backup_key} was kept when this machine left an installation; move it to "
            "a safe place, and run this command again"
        )
    if others and not directory.managed.exists():
        raise CommandError(
            f"{directory.root} is not empty, and the service would take ownership of its files; "
            "choose another directory with --dir"
        )
    systemd.check_installable(directory)


def _check_clock() -> Iterator[str]:
    if time.time() < _EARLIEST_TIME:
        raise CommandError(f"the clock says {time.strftime('%Y-%m-%d')}; {_SET_CLOCK}")
    adjtimex = getattr(ctypes.CDLL(None), "adjtimex", None)
    # A zeroed `struct timex` only reads the state.
    if adjtimex is not None and adjtimex(ctypes.create_string_buffer(512)) == _TIME_ERROR:
        yield f"the clock is not synchronized, and hosts are rejected if it drifts; {_SET_CLOCK}"


def _check_open_files() -> Iterator[str]:
    _, limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    if 0 <= limit < _RECOMMENDED_OPEN_FILES:
        yield (
            f"the limit of {limit:,} open files allows only about {limit // 2:,} connections; "
            "raise it with `ulimit -Hn`, or with `--ulimit nofile` for a container"
        )


def check_distinct(ports: Ports) -> None:
    """Raise CommandError if two of a machine's ports are the same."""
    users: dict[int, str] = {}
    for name, port in asdict(ports).items():
        if (other := users.setdefault(port, name)) != name:
            raise CommandError(f"ports {other} and {name} are both {port}; change one with --port")


def _check_ports(plan: MachinePlan) -> None:
    ports = plan.ports
    check_distinct(ports)
    bound = bind_address(plan.address)
    addresses = {
        "nats": [
            format_authority(ip, ports.nats) for ip in (bound, loopback_address(plan.address))
        ],
        "nats_routes": [format_authority(bound, ports.nats_routes)],
        "redis": [format_authority(bound, ports.redis)],
        "peers": [peer_listen_address(plan.address, ports.peers)],
        "http": listen_addresses(plan.public_address, ports.http),
        "https": listen_addresses(plan.public_address, ports.https),
        "internal": [f"127.0.0.1:{ports.internal}"],
    }
    for name, candidates in addresses.items():
        for address in candidates:
            check_port(address, f"--port {name}=N")
    check_dns_port(plan)


def check_dns_port(machine: Machine | MachinePlan) -> None:
    """Raise CommandError if a machine has a DNS port on which it cannot listen."""
    if machine.ports.dns is None:
        return
    if not (ips := dns_listen_ips(machine)):
        raise CommandError(
            "cannot detect an address for the DNS server, because this machine has no default "
            "route; pass one from `ip address` as --public-address"
        )
    for ip in ips:
        check_port(format_authority(ip, machine.ports.dns), "--port dns=N", with_udp=True)


def check_port(address: str, option: str, *, with_udp: bool = False) -> None:
    """Raise CommandError, with a suggested fix, if `address` cannot be bound."""
    host, port = split_host_port(address)
    try:
        family = socket.AF_INET6 if ":" in host else socket.AF_INET
        socket.create_server((host, port), family=family).close()
        if with_udp:
            with socket.socket(family, socket.SOCK_DGRAM) as probe:
                probe.bind((host, port))
    except PermissionError:
        raise CommandError(
            f"port {port} requires root; use sudo, choose another port with {option}, or allow "
            f"all users to bind it with: sudo sysctl net.ipv4.ip_unprivileged_port_start={port}"
        ) from None
    except OSError as error:
        if error.errno == errno.EADDRINUSE:
            raise CommandError(
                f"port {port} is already in use; find the program with `sudo ss -ltunp` and "
                f"stop it, or choose another port with {option}"
                + (_SHARING_PORT_80 if port == 80 else "")
            ) from None
        if error.errno == errno.EADDRNOTAVAIL:
            raise CommandError(
                f"{host} is not an address of this machine; pass one from `ip address` as "
                "--address, and the address of a NAT or load balancer as --public-address"
            ) from None
        raise CommandError(f"cannot listen on {address}: {error.strerror}") from None


def resolve_wildcard(domain: str) -> set[str]:
    """Return the addresses of `*.domain`, like `resolve`."""
    # A random label keeps resolvers from caching the absence of a name that will be needed soon.
    return resolve(f"check-{secrets.token_hex(4)}.{domain}.")


def resolve(name: str) -> set[str]:
    """Return the addresses of a name. The set is empty if the lookup fails or is slow."""
    found: set[str] = set()

    def look_up() -> None:
        with contextlib.suppress(OSError, UnicodeError):
            found.update([str(entry[4][0]) for entry in socket.getaddrinfo(name, None)])

    thread = threading.Thread(target=look_up, daemon=True)
    thread.start()
    thread.join(_DNS_TIMEOUT)
    return found.copy()
