"""The parts of setting up a machine that `init` and `join` share."""

import argparse
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from importlib.metadata import version
from ipaddress import ip_address, ip_network
from itertools import chain

from smartgw.base.hostnames import is_localhost
from smartgw.base.os.network import default_address, default_ipv6_address
from smartgw.client.errors import CommandError
from smartgw.client.output import print_error, table
from smartgw.features.gateways.addresses import is_name
from smartgw.features.gateways.local.directory import MachineDirectory
from smartgw.features.gateways.local.keys import generate_keys
from smartgw.features.gateways.membership import Membership
from smartgw.features.gateways.records import (
    CHANGEABLE_PORTS,
    Machine,
    MachineKeys,
    MachineState,
    Ports,
)
from smartgw.machine.supervisor import nat
from smartgw.machine.supervisor.plan import MachinePlan
from smartgw.machine.supervisor.workers import configured_workers
from smartgw.settings.gateway import default_gateway_id

type Arguments = Mapping[str, tuple[object, object]]
"""By option: the value on the command line (None if omitted), and the value that is in effect."""


def plan_machine(args: argparse.Namespace) -> MachinePlan:
    """Fill in the defaults of `MACHINE_OPTIONS`, changing nothing. Raises CommandError."""
    address = args.address or default_address()
    if address is None:
        raise CommandError(
            "cannot detect this machine's address, because it has no default route; pass one "
            "from `ip address` as --address"
        )
    public = args.public_address or address
    ipv6 = args.public_ipv6
    if ipv6 is None:
        # An operator who chooses only --address may mean to keep clients on that network.
        is_public = address == default_address() or args.public_address is not None
        detected = default_ipv6_address() if is_public and not is_name(address) else None
        ipv6 = companion_ipv6(public, detected)
    return MachinePlan(
        id=args.id or default_gateway_id(),
        address=address,
        public_address=public,
        public_ipv6=ipv6,
        ports=Ports(**dict(args.port or ())),
        workers=args.workers,
    )


def companion_ipv6(public: str, detected: str | None) -> str:
    """Return a detected IPv6 address if it belongs in DNS next to the IP `public`, or else ""."""
    if not detected or ":" in public or ip_address(public).is_loopback:
        return ""
    is_unique_local = ip_address(detected) in ip_network("fc00::/7")
    return "" if is_unique_local and ip_address(public).is_global else detected


def detect_nat(args: argparse.Namespace, plan: MachinePlan, domain: str) -> MachinePlan:
    """Fill in the public address of a machine behind 1:1 NAT, unless the operator gave one."""
    if args.public_address is not None:
        return plan
    public = nat.find_public_address(domain, plan.address, plan.ports.https)
    if public is None:
        return plan
    print_error("smartgw", f"this machine is behind NAT; its public address is {public}")
    ipv6 = args.public_ipv6 or companion_ipv6(public, plan.public_ipv6)
    return replace(plan, public_address=public, public_ipv6=ipv6)


def unconfirmed_public_address(machine: Machine, resolved: set[str]) -> str | None:
    """Return the address in DNS that may lead to this machine through NAT and a closed firewall."""
    if machine.public_address != machine.address or not nat.may_be_translated(machine.address):
        return None
    addresses = (ip_address(text) for text in sorted(resolved))
    return next((str(each) for each in addresses if each.version == 4 and each.is_global), None)


def nat_lines(machine: Machine) -> Iterator[str]:
    """Yield advice for a machine that may be behind a NAT that `detect_nat` could not confirm."""
    if machine.public_address == machine.address and nat.may_be_translated(machine.address):
        yield (
            f"{machine.address} is a private address. If this machine is behind NAT, use its "
            "public address in the record, and then run:"
        )
        yield "  smartgw gateways set-address --public-address IP"


def prepare_machine(
    directory: MachineDirectory, plan: MachinePlan, *, cluster: str, state: MachineState
) -> Machine:
    """Create the directory and the machine's own keys, and return its record. Raises OSError.

    The machine counts as set up only once the caller has also stored the shared secrets, called
    `write_config` and, last of all, `directory.save`. Until then, everything can be repeated.
    """
    directory.create()
    return planned_machine(plan, cluster, generate_keys(directory), state)


def planned_machine(
    plan: MachinePlan, cluster: str, keys: MachineKeys, state: MachineState
) -> Machine:
    """Return the record of a machine that joins now."""
    return Machine(
        id=plan.id,
        cluster=cluster,
        address=plan.address,
        load_balancer=plan.load_balancer,
        public_address=plan.public_address,
        public_ipv6=plan.public_ipv6,
        ports=plan.ports,
        keys=keys,
        state=state,
        joined_at=time.time(),
        version=version("smart-gateway"),
    )


def machine_arguments(
    args: argparse.Namespace, directory: MachineDirectory, machine: Machine
) -> Arguments:
    """Pair `MACHINE_OPTIONS` with the values that a machine was set up with."""
    return {
        "--id": (args.id, machine.id),
        "--address": (args.address, machine.address),
        "--public-address": (args.public_address, machine.public_address),
        "--public-ipv6": (
            "none" if args.public_ipv6 == "" else args.public_ipv6,
            machine.public_ipv6 or "none",
        ),
        "--workers": (args.workers, configured_workers(directory.config)),
        **{
            f"--port {name}": (port or "off", getattr(machine.ports, name) or "off")
            for name, port in dict(args.port or ()).items()
        },
    }


def reject_changes(directory: MachineDirectory, arguments: Arguments) -> None:
    """Raise CommandError if a repeated command asks for something other than the first did."""
    changed = {
        flag: current
        for flag, (given, current) in arguments.items()
        if given not in (None, current)
    }
    changes = [
        f"a different {flag}" if current is None or "\n" in str(current) else f"{flag} {current}"
        for flag, current in changed.items()
    ]
    # The options of `gateways set-address`, each with the text that precedes its value.
    settable = {flag: f"{flag} " for flag in ("--address", "--public-address", "--public-ipv6")}
    settable |= {f"--port {name}": f"--port {name}=" for name in CHANGEABLE_PORTS}
    addresses = [
        f"{settable[flag]}{given}"
        for flag, (given, current) in arguments.items()
        if flag in settable and given not in (None, current)
    ]
    if addresses:
        command = " ".join(("smartgw gateways set-address", *addresses))
        raise CommandError(
            f"this machine is already set up with {' and '.join(changes)}, so nothing was changed; "
            f"to change that, run: {command}"
        )
    if changes:
        advice = f"to change a setting, use `smartgw config set` or edit {directory.config}"
        if any(flag.startswith("--port ") for flag in changed):
            advice = f"only these ports can be changed: {', '.join(CHANGEABLE_PORTS)}"
        raise CommandError(
            f"this machine is already set up with {' and '.join(changes)}, so nothing was changed; "
            f"{advice}; to start over and lose this machine's data, stop it and delete "
            f"{directory.root}"
        )


def dns_records(domain: str, machine: Machine) -> list[tuple[str, str, str]]:
    """Return the name, type and value of each DNS record that sends clients to a machine."""
    if is_localhost(domain):
        return []
    if is_name(machine.public_address):
        return [(f"*.{domain}", "CNAME", f"{machine.public_address}.")]
    return [(f"*.{domain}", "AAAA" if ":" in ip else "A", ip) for ip in machine.public_addresses]


def exclusive_dns_records(
    domain: str, machine: Machine, others: Iterable[Machine]
) -> list[tuple[str, str, str]]:
    """Return the DNS records that a machine needs, and none of `others` does."""
    shared = {record for other in others for record in dns_records(domain, other)}
    return [record for record in dns_records(domain, machine) if record not in shared]


def dns_removal_lines(membership: Membership, removed: Sequence[Machine]) -> Iterator[str]:
    """Yield the instructions for the DNS records that only the removed machines needed."""
    remaining = [machine for machine in membership.active if machine not in removed]
    domain = membership.installation.domain
    records = (exclusive_dns_records(domain, machine, remaining) for machine in removed)
    # Having a GATEWAYS record does not prove that its zone is delegated, so the operator decides.
    for record in dict.fromkeys(chain.from_iterable(records)):
        yield f"Unless you use DNS failover, delete this DNS record: {' '.join(record)}"


def firewall_rules(machine: Machine) -> dict[str, list[int]]:
    """Return the TCP ports to open, by who connects to them."""
    ports = machine.ports
    return {
        "clients and hosts": [ports.http, ports.https],
        **({"DNS resolvers, also over UDP": [ports.dns]} if ports.dns else {}),
        "other gateways, if you have any": [ports.peers, ports.nats_routes, ports.redis],
        "other gateways and direct hosts, if you have any": [ports.nats],
    }


def firewall_lines(machine: Machine) -> Iterator[str]:
    """Yield the instructions for the machine's firewall."""
    yield "Allow these TCP ports in your firewall:"
    rows = [
        (", ".join(map(str, ports)), f"from {source}")
        for source, ports in firewall_rules(machine).items()
    ]
    yield from (f"  {line}" for line in table(rows))
    yield (
        f"Block {machine.ports.nats} and {machine.ports.nats_routes} for everyone else, because "
        "strangers could overload NATS once another gateway or a direct host has joined."
    )
