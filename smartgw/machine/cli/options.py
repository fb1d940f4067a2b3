"""The options that several installation commands share."""

import argparse
from collections.abc import Collection
from dataclasses import asdict
from pathlib import Path
from typing import Final

from smartgw.client.local_gateway import machine_directory, selected_directory
from smartgw.client.parser import argument, argument_type, int_in_range
from smartgw.features.gateways.addresses import check_address, check_ip, check_ipv6
from smartgw.features.gateways.local.directory import MachineDirectory
from smartgw.features.gateways.records import Ports
from smartgw.settings.values import is_email
from smartgw_hosts.protocol.ids import check_id


def _email(text: str) -> str:
    if not is_email(text):
        raise ValueError(f"{text!r} is not an email address such as ops@example.com")
    return text


def _acme_directory(text: str) -> str:
    if text not in ("letsencrypt", "local") and not text.startswith("https://"):
        raise ValueError(f"{text!r} is not letsencrypt, local or an https:// URL")
    return text


def parse_port(text: str, names: Collection[str]) -> tuple[str, int | None]:
    """Parse NAME=N, where NAME is one of `names`, or dns=off. Raises ValueError."""
    name, _, number = text.partition("=")
    if name not in names:
        raise ValueError(f"expected NAME=N, where NAME is one of {', '.join(names)}")
    if text == "dns=off":
        return name, None
    return name, int_in_range(1, 65_535)(number)


DEFAULT_PORTS: Final = {name: port for name, port in asdict(Ports()).items() if port is not None}
DIR: Final = argument(
    "--dir",
    metavar="DIR",
    type=Path,
    help="this machine's directory (default: $SMARTGW_DIR, else /var/lib/smartgw for root and "
    "~/.local/state/smartgw/machine for other users)",
)
MACHINE_OPTIONS: Final = (
    argument(
        "--id",
        metavar="ID",
        type=argument_type(lambda text: check_id("machine id", text)),
        help="this machine's ID (default: its hostname)",
    ),
    argument(
        "--address",
        metavar="ADDRESS",
        type=argument_type(check_address),
        help="IP address or DNS name at which other gateways reach this machine (default: the "
        "address of the default route)",
    ),
    argument(
        "--public-address",
        metavar="IP",
        type=argument_type(check_ip),
        help="address at which clients and hosts reach this machine (default: the address in DNS "
        "that a NAT forwards to this machine, or else --address)",
    ),
    argument(
        "--public-ipv6",
        metavar="IP",
        type=argument_type(check_ipv6),
        help="IPv6 address at which clients and hosts also reach this machine, or `none` "
        "(default: the address of the default IPv6 route)",
    ),
    argument(
        "--workers",
        metavar="N",
        type=int_in_range(1, 64),
        help="number of worker processes (default: chosen from the cores and memory)",
    ),
    argument(
        "--port",
        metavar="NAME=N",
        action="append",
        type=argument_type(lambda text: parse_port(text, asdict(Ports()))),
        help="change a port (repeatable), or enable the DNS server with dns=53; the defaults are "
        + ", ".join(f"{name}={port}" for name, port in DEFAULT_PORTS.items()),
    ),
    DIR,
)
"""The options that describe a new machine. They are None unless given."""
FOREGROUND: Final = argument(
    "--foreground", action="store_true", help="keep running instead of installing a systemd service"
)
PLACEMENT_OPTIONS: Final = tuple(
    argument(
        f"--{name}", dest="placement", action="store_const", const=name, one_of="apps", help=text
    )
    for name, text in (
        ("pin", "if the set of clusters changes, keep each app in its current cluster"),
        ("rebalance", "if the set of clusters changes, let apps move to their new default owners"),
    )
)
ACME_OPTIONS: Final = (
    argument(
        "--email",
        metavar="ADDRESS",
        type=argument_type(_email),
        help="contact address for the ACME account; some CAs require one",
    ),
    argument(
        "--acme-directory",
        metavar="URL",
        type=argument_type(_acme_directory),
        help="ACME directory URL, or `local` for the built-in CA (default: letsencrypt)",
    ),
    argument(
        "--acme-ca",
        metavar="FILE",
        type=Path,
        help="PEM file with the CA certificate for verifying the ACME server",
    ),
)


def directory_from(args: argparse.Namespace) -> MachineDirectory:
    """Return the directory that `DIR` selects."""
    return MachineDirectory(machine_directory(args.dir))


def existing_directory_from(args: argparse.Namespace) -> MachineDirectory:
    """Return the directory that `DIR` selects, which may also be that of a running demo."""
    return MachineDirectory(selected_directory(args.dir))
