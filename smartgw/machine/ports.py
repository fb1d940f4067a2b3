"""Checks that smartgw.toml listens on the ports in the machine's record.

The record is the only source of a machine's ports, because hosts, invitations and the other
machines all read it. The supervisor copies the ports to smartgw.toml.
"""

import tomllib
from collections.abc import Iterator
from typing import Final

from smartgw.client.errors import CommandError
from smartgw.features.gateways.local.directory import MachineDirectory
from smartgw.features.gateways.records import CHANGEABLE_PORTS, Ports
from smartgw.machine.overrides import MembershipOverrides
from smartgw.settings.load import ConfigProblem
from smartgw.settings.values import split_host_port
from smartgw_hosts.shell import shell
from smartgw_hosts.text import read_text

_SETTINGS: Final = {
    "http": ("listen", "http"),
    "https": ("listen", "https"),
    "peers": ("listen", "peers"),
    "dns": ("dns", "listen"),
}
"""The table and key in smartgw.toml, by port name."""


def check_listen_ports(directory: MachineDirectory, requested: Ports | None = None) -> None:
    """Raise CommandError if there are any `port_problems`."""
    if problems := list(port_problems(directory, requested)):
        raise CommandError("\n".join(("the configuration is invalid:", *map(str, problems))))


def port_problems(
    directory: MachineDirectory, requested: Ports | None = None
) -> Iterator[ConfigProblem]:
    """Yield a problem for each listener whose first address is not on the machine's port.

    Missing and malformed files are ignored, because the code that loads them explains those better.

    Args:
        requested: The ports that the machine is about to get, which the file may already have.
    """
    try:
        saved = directory.load()
        if saved is None:
            return
        machine_id, membership = saved
        recorded = membership.machine(machine_id)
        current = MembershipOverrides(directory).with_addresses(membership).machine(machine_id)
        configured = _configured_ports(directory)
    except OSError, ValueError, LookupError, TypeError, AttributeError:
        return
    if recorded is None or current is None:
        return
    # The file keeps the recorded ports until the supervisor has applied a change.
    accepted = (recorded.ports, current.ports, requested or current.ports)
    for name, port in configured.items():
        if any(port == getattr(ports, name) for ports in accepted):
            continue
        expected = getattr(current.ports, name)
        fix = f"change it back to {expected}" if expected else "remove it"
        if name in CHANGEABLE_PORTS:
            fix = f"run `{shell(t'smartgw gateways set-address --port {name}={port}')}`, or {fix}"
        message = f"uses port {port}, but this machine's {name} port is {expected or 'off'}"
        yield ConfigProblem(str(directory.config), ".".join(_SETTINGS[name]), None, message, fix)


def _configured_ports(directory: MachineDirectory) -> dict[str, int]:
    """Return the port of the first address of each listener that other machines connect to."""
    tables = tomllib.loads(read_text(directory.config))
    ports = {}
    for name, (table, key) in _SETTINGS.items():
        if value := tables.get(table, {}).get(key):
            ports[name] = split_host_port(value if isinstance(value, str) else value[0])[1]
    return ports
