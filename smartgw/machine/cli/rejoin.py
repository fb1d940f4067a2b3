"""Lets a removed machine discard its state, and join again as the machine that it was."""

import argparse
import json
import sys
from contextlib import suppress
from dataclasses import asdict
from typing import Any

from smartgw.base.os.network import has_address
from smartgw.client import terminal
from smartgw.client.errors import CommandError
from smartgw.client.output import report
from smartgw.features.gateways.addresses import is_name
from smartgw.features.gateways.local.directory import MachineDirectory
from smartgw.features.gateways.records import Machine
from smartgw.machine.supervisor.local_hosts import LocalHost
from smartgw.machine.supervisor.uninstall import uninstall
from smartgw.machine.supervisor.workers import configured_workers
from smartgw_hosts.shell import shell


def inherit_options(
    args: argparse.Namespace, directory: MachineDirectory, former: Machine
) -> dict[str, Any]:
    """Fill in the options that were not given from a machine's record, and return their values."""
    config = directory.config if directory.config.exists() else directory.former_config
    options: dict[str, Any] = {
        "id": former.id,
        "cluster": former.cluster,
        "port": list(asdict(former.ports).items()),
        "workers": configured_workers(config),
        # The hash would otherwise return apps to a cluster whose data is outdated.
        "placement": "pin",
    }
    is_usable = is_name(former.address) or has_address(former.address)
    if is_usable and args.address in (None, former.address):
        options["address"] = former.address
        options["public_address"] = former.public_address
        options["public_ipv6"] = former.public_ipv6
    _fill(args, options)
    return {name: getattr(args, name) for name in options}


def restore_options(args: argparse.Namespace, directory: MachineDirectory) -> None:
    """Fill in the options of an attempt that was interrupted after `discard`. Raises OSError."""
    with suppress(FileNotFoundError):
        _fill(args, json.loads(directory.rejoin_options.read_bytes()))
        if directory.left.exists():
            uninstall(directory)


def _fill(args: argparse.Namespace, options: dict[str, Any]) -> None:
    args.port = [*options["port"], *(args.port or ())]
    # The service user can write the file, so it must not be able to set any other option.
    names = ("id", "cluster", "workers", "placement", "address", "public_address", "public_ipv6")
    for name in names:
        if getattr(args, name) is None:
            setattr(args, name, options.get(name))


def confirm(args: argparse.Namespace, directory: MachineDirectory) -> None:
    """Say what joining again deletes, and raise CommandError unless the operator agrees."""
    lines = [
        f'This machine was removed from the installation. It can join again as "{args.id}" in '
        f"cluster {args.cluster}.",
        f"Its old state in {directory.root} is then deleted: its keys, its logs, and any "
        "configuration changes that the other machines never received. Your apps' data is not "
        f"touched. {directory.config.name} is generated again, and the old file is kept as "
        f"{directory.former_config.name}.",
    ]
    lines += (
        f'It no longer serves "{host.app}". Once that app\'s data is up to date, run: '
        f"{shell(t'smartgw init --app {host.app}={host.url}')}"
        for host in LocalHost.load_all(directory).values()
    )
    report(lines, sys.stderr)
    if not args.yes and (args.json or not terminal.confirm("Discard it and join again?")):
        raise CommandError("nothing was changed; to discard the old state, answer y or add --yes")


def discard(directory: MachineDirectory, options: dict[str, Any]) -> None:
    """Stop the machine and delete its state, but remember its options. Raises OSError."""
    directory.deliver(directory.rejoin_options, json.dumps(options))
    directory.deliver(directory.left)
    with suppress(FileNotFoundError):
        directory.config.replace(directory.former_config)
    uninstall(directory)
