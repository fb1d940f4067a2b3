"""The site that `smartgw proxy` runs: a one-machine installation with one enrolled host (17.32)."""

import argparse
import json
import os
import random
import re
import sys
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from smartgw.base.os.scratch import write_private
from smartgw.cli.errors import CommandError
from smartgw.cli.systemd import command_line
from smartgw.commands.demo.cluster import BASE_DOMAIN, PortAllocator
from smartgw.features.installation.cli.create import (
    acme_arguments,
    create_first_machine,
    new_installation,
    reporting_write_errors,
)
from smartgw.features.installation.cli.options import given_ports
from smartgw.features.installation.cli.setup import reject_changes
from smartgw.features.installation.machine import preflight
from smartgw.features.installation.machine.config import Tables, wildcard_addresses
from smartgw.features.installation.machine.directory import MachineDirectory
from smartgw.features.installation.machine.plan import MachinePlan
from smartgw.features.installation.port_options import PORT_OPTIONS
from smartgw.features.installation.records import Machine, Ports
from smartgw_hosts import keyfile
from smartgw_hosts.protocol.enrollment import enrollment_entry

APP: Final = "site"
HOST: Final = "site-1"
_MACHINE: Final = "site-gateway"
_LOOPBACK: Final = "127.0.0.1"
_PUBLIC_PORTS: Final = ("http", "https")
_PRIVATE_PORT_RANGE: Final = range(61_000, 65_536)
"""Above Linux's ephemeral ports, so that a saved site finds its ports free at the next start."""
_SMARTGW: Final = (sys.executable, "-Pm", "smartgw")
_UNIT: Final = """\
# Written by `smartgw proxy`. To have systemd run the site:
#   sudo systemctl enable --now {path}
[Unit]
Description=Smart Gateway site
Wants=network-online.target
After=network-online.target

[Service]
ExecStart={command}
User={user}
Restart=always
RestartSec=1
KillMode=mixed
LimitNOFILE=200000
# For ports below 1024.
AmbientCapabilities=CAP_NET_BIND_SERVICE
NoNewPrivileges=yes

[Install]
WantedBy=multi-user.target
"""
_EMAIL_LINE: Final = re.compile(r"^email = .*\n", re.MULTILINE)


@dataclass(frozen=True, slots=True)
class Site:
    """A site whose files have been written."""

    directory: MachineDirectory
    machine: Machine

    def supervisor_command(self) -> list[str]:
        return [*_SMARTGW, "run", "--dir", str(self.directory.root)]

    def host_command(self, to: str) -> list[str]:
        """Return the command that connects the app at the URL `to` to the gateway."""
        return [
            *_SMARTGW,
            "host",
            to,
            f"--app={APP}",
            f"--id={HOST}",
            f"--key={_host_key(self.directory)}",
            f"--tunnel=https://{_LOOPBACK}:{self.machine.ports.peers}",
            f"--pin={keyfile.load(self.directory.cluster_key).public_key.text}",
        ]

    def write_unit(self, names: Sequence[str], to: str) -> None:
        """Write a systemd unit that serves the saved site. Raises CommandError."""
        path = self.directory.root / "smartgw-site.service"
        options = [*(f"--from={name}" for name in names), f"--to={to}"]
        command = command_line([*_SMARTGW, "proxy", *options, f"--save={self.directory.root}"])
        with reporting_write_errors(self.directory):
            write_private(path, _UNIT.format(path=path, command=command, user=os.geteuid()))


def prepare_site(folder: Path, args: argparse.Namespace) -> Site:
    """Set up a site in `folder`, or check the options against the site that is saved there.

    Raises:
        CommandError: The site cannot start.
    """
    directory = MachineDirectory(folder)
    if (folder / "ports.json").exists() and (folder / "nats.conf").exists():
        raise CommandError(
            f"{folder} was saved by an earlier version. Its systemd units still work; to use this "
            "command instead, disable them and --save to a new directory, which orders a new "
            "certificate"
        )
    with reporting_write_errors(directory):
        saved = directory.load()
        if saved is None:
            return Site(directory, _create(directory, args))
        machine_id, membership = saved
        machine = membership.machine(machine_id)
        if machine is None or not _host_key(directory).exists():
            raise CommandError(f"{folder} was not saved by `smartgw proxy`; choose another --save")
        arguments = {
            **acme_arguments(args, membership.installation),
            **{
                PORT_OPTIONS[name][0]: (port, getattr(machine.ports, name))
                for name, port in given_ports(args).items()
            },
        }
        del arguments["--email"]
        reject_changes(directory, arguments)
        _check(directory, machine.ports)
        if args.email is not None:
            _set_email(directory.config, args.email)
        return Site(directory, machine)


def _create(directory: MachineDirectory, args: argparse.Namespace) -> Machine:
    installation = new_installation(args, BASE_DOMAIN)
    allocator = PortAllocator()
    private_ports = {
        name: allocator.choose(random.choice(_PRIVATE_PORT_RANGE))
        for name in PORT_OPTIONS
        if name not in _PUBLIC_PORTS
    }
    ports = Ports(**private_ports, **given_ports(args))
    plan = _check(directory, ports)

    directory.create()
    if not _host_key(directory).exists():
        keyfile.generate(_host_key(directory))
    host_key = keyfile.load(_host_key(directory)).public_key
    enrollments = directory.root / "enrollment.toml"
    write_private(enrollments, enrollment_entry(HOST, host_key, APP, [APP]))
    overrides: Tables = {
        # Only the site is public. The API and all other ports stay on loopback.
        "": {"hostnames": None},
        "dashboard": {"public": None},
        "listen": {name: wildcard_addresses(getattr(ports, name)) for name in _PUBLIC_PORTS},
        # The operator owns these domains, so accept any address that they resolve to.
        "domains": {"private_networks": ["0.0.0.0/0", "::/0"]},
        "enrollment": {"file": enrollments},
        # Ctrl-C should not wait for endless streams.
        "processes": {"stream_drain_timeout": 0},
    }
    membership = create_first_machine(
        directory, plan, installation, cluster=APP, overrides=overrides
    )
    return membership.machines[0]


def _check(directory: MachineDirectory, ports: Ports) -> MachinePlan:
    for name in _PUBLIC_PORTS:
        for address in wildcard_addresses(getattr(ports, name)):
            preflight.check_port(address, PORT_OPTIONS[name][0])
    plan = MachinePlan(id=_MACHINE, address=_LOOPBACK, public_address=_LOOPBACK, ports=ports)
    # The warnings concern larger installations.
    preflight.check_machine(directory, plan, as_service=False)
    return plan


def _host_key(directory: MachineDirectory) -> Path:
    return directory.keys / "host.seed"


def _set_email(config: Path, email: str) -> None:
    """Replace `acme.email`, keeping the operator's other edits."""
    text = _EMAIL_LINE.sub("", config.read_text())
    write_private(config, text.replace("\n[acme]\n", f"\n[acme]\nemail = {json.dumps(email)}\n", 1))
