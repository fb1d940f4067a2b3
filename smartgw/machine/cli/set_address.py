"""`smartgw gateways set-address`: hands new addresses and ports to the supervisor."""

import argparse
import re
import socket
from collections.abc import Iterator
from dataclasses import asdict, replace
from ipaddress import ip_address
from typing import Final

from smartgw.base.os.network import has_address
from smartgw.client.errors import CommandError, explain_file_error
from smartgw.client.output import print_result
from smartgw.client.parser import JSON, Command, argument, argument_type
from smartgw.features.gateways.addresses import (
    bind_address,
    check_address,
    check_ip,
    check_ipv6,
    is_name,
)
from smartgw.features.gateways.local.directory import MachineDirectory
from smartgw.features.gateways.local.status import read_status
from smartgw.features.gateways.membership import Membership
from smartgw.features.gateways.records import CHANGEABLE_PORTS, Machine
from smartgw.machine.cli.options import DIR, directory_from, parse_port
from smartgw.machine.cli.setup import exclusive_dns_records
from smartgw.machine.cli.waiting import wait_until
from smartgw.machine.overrides import MembershipOverrides
from smartgw.machine.supervisor.config import listen_addresses
from smartgw.machine.supervisor.main import load_machine
from smartgw.machine.supervisor.nat import answers_at
from smartgw.machine.supervisor.pinned import CONNECT_TIMEOUT, PinnedGateway
from smartgw.machine.supervisor.preflight import (
    check_distinct,
    check_dns_port,
    check_port,
    resolve,
    resolve_wildcard,
)
from smartgw.machine.supervisor.start import check_config
from smartgw_hosts.shell import shell
from smartgw_hosts.text import read_text


def set_address(args: argparse.Namespace) -> int:
    options = (args.address, args.public_address, args.public_ipv6, args.port, args.peer)
    if all(option is None for option in options):
        args.usage_error("pass --address, --public-address, --public-ipv6, --port or --peer")
    directory = directory_from(args)
    machine_id, saved = load_machine(directory)
    membership = MembershipOverrides(directory).with_addresses(saved)
    old = _find(membership, machine_id)
    new = with_new_addresses(old, args.address, args.public_address)
    if args.public_ipv6 is not None:
        new = replace(new, public_ipv6=args.public_ipv6)
    new = replace(new, ports=replace(old.ports, **dict(args.port or ())))
    # Ignoring this machine's entry lets every machine get the same --peer options.
    peers = [
        replace(_find(saved, peer_id), address=address)
        for peer_id, address in args.peer or ()
        if peer_id != machine_id
    ]
    changed = {machine.id: machine for machine in (*peers, new)}
    membership = replace(
        membership, machines=tuple(changed.get(each.id, each) for each in membership.machines)
    )
    for machine in (new, *peers):
        check_conflicts(membership, machine)
    if not is_name(new.address) and not has_address(new.address):
        raise CommandError(
            f"{new.address} is not an address of this machine; pass one from `ip address` as "
            "--address, and the address of a NAT as --public-address"
        )
    if not args.force and (doubt := next(_doubts(membership, old, new, peers), None)):
        raise CommandError(f"{doubt}, so nothing was changed; if the address is right, add --force")
    # Once NATS has moved, only a new gateway process can connect to it.
    check_config(directory, new.ports)
    recorded = _find(saved, machine_id)
    _check_new_ports(directory, recorded, old, new)
    try:
        for machine in changed.values():
            MembershipOverrides(directory).set_addresses(
                machine, recorded=_find(saved, machine.id).address
            )
        obstacle = _obstacle(directory, membership, new)
        if obstacle is None:
            wait_until("the new addresses to take effect", lambda: _is_applied(directory, new))
        lines = [
            obstacle
            or f"{new.id} is now at {new.address} (public: {', '.join(new.public_addresses)}).",
            *_next_steps(directory, membership, recorded, new, applied=obstacle is None),
        ]
    except OSError as error:
        raise CommandError(explain_file_error(error, directory.root)) from None
    result = {
        "machine": new.id,
        "address": new.address,
        "public_address": new.public_address,
        "ports": asdict(new.ports),
        "applied": obstacle is None,
    }
    return print_result(args, result, "\n".join(lines))


def with_new_addresses(machine: Machine, address: str | None, public: str | None) -> Machine:
    """Return the changed record. A public address that equals the address follows it."""
    address = address or machine.address
    default = address if machine.public_address == machine.address else machine.public_address
    return replace(machine, address=address, public_address=public or default)


def check_conflicts(membership: Membership, machine: Machine) -> None:
    """Raise CommandError if the other machines could not use a machine's address."""
    for other in membership.trusted:
        if other.id == machine.id:
            continue
        if _is_loopback(machine.address) and not _is_loopback(other.address):
            raise CommandError(
                f"{other.id} cannot reach the loopback address {machine.address}; pass another "
                "address from `ip address`"
            )
        shared_ports = other.ports.numbers & machine.ports.numbers
        if other.address_from(machine.cluster) == machine.address and shared_ports:
            raise CommandError(
                f"{machine.address} is the address of {other.id}; if that machine has a new "
                f"address too, add --peer {other.id}=ADDRESS"
            )


def _check_new_ports(
    directory: MachineDirectory, recorded: Machine, old: Machine, new: Machine
) -> None:
    """Raise CommandError unless the gateway can listen on the ports that have changed."""
    check_distinct(new.ports)
    is_running = read_status(directory) is not None
    # A running gateway releases its own ports before it binds the new ones.
    own = recorded.ports.numbers | old.ports.numbers if is_running else set()
    for name in CHANGEABLE_PORTS:
        port = getattr(new.ports, name)
        if port in (None, getattr(old.ports, name), *own):
            continue
        if name == "dns":
            check_dns_port(new)
        else:
            for address in listen_addresses(new.public_address, port):
                check_port(address, f"--port {name}=N")


def _is_loopback(address: str) -> bool:
    return ip_address(bind_address(address)).is_loopback


def _find(membership: Membership, machine_id: str) -> Machine:
    if (machine := membership.machine(machine_id)) is None:
        known = ", ".join(each.id for each in membership.machines)
        raise CommandError(f"no machine is named {machine_id!r}; the machines are {known}")
    return machine


def _doubts(
    membership: Membership, old: Machine, new: Machine, peers: list[Machine]
) -> Iterator[str]:
    """Yield the signs of a mistyped address. Each can also have a harmless cause."""
    if new.address != old.address and is_name(new.address):
        # /etc/hosts often maps the hostname to loopback, and only IPv4 is bound for a name.
        usable = (ip for ip in resolve(new.address) if ":" not in ip and not _is_loopback(ip))
        if not any(map(has_address, usable)):
            yield f"{new.address} does not resolve to this machine's IPv4 address on a network"
    public = new.public_address
    if _is_loopback(public) and not _is_loopback(old.public_address):
        yield f"clients cannot reach the loopback address {public}"
    if new.public_ipv6 not in ("", old.public_ipv6) and not has_address(new.public_ipv6):
        yield f"{new.public_ipv6} is not an address of this machine"
    domain = membership.installation.domain
    if public not in (old.public_address, new.address):
        for other in membership.trusted:
            if other.id != new.id and public in (other.address, other.public_address):
                yield f"{public} is an address of {other.id}"
        is_known = has_address(public) or public in resolve_wildcard(domain)
        if not is_known and not answers_at(membership, old, public):
            yield f"this gateway does not answer at {public}, and *.{domain} does not point there"
    for peer in peers:
        if not PinnedGateway.of(membership, peer, new.cluster).is_up():
            yield f"{peer.id} does not answer at {peer.address}, TCP port {peer.ports.peers}"


def _obstacle(directory: MachineDirectory, membership: Membership, new: Machine) -> str | None:
    """Return why the change cannot be completed yet, or None if it is worth waiting for."""
    if read_status(directory) is None:
        return "The addresses are saved, and take effect when this machine starts."
    # A machine that has moved answers on its peer port, but not yet on its NATS port.
    absent = [
        other.id
        for other in membership.active
        if other.id != new.id and not _is_up(other, new.cluster)
    ]
    if 2 * len(absent) < len(membership.active):
        return None
    return (
        "The addresses are saved, and take effect when most machines are connected.\n"
        "If the others are down, wait for them or take over, as `smartgw status` explains.\n"
        f"No response from {', '.join(absent)}. On each machine whose address has changed, run:\n"
        "  "
        f"{shell(t'smartgw gateways set-address --address ADDRESS --peer {new.id}={new.address}')}"
    )


def _is_up(machine: Machine, own_cluster: str) -> bool:
    address = machine.address_from(own_cluster)
    try:
        socket.create_connection((address, machine.ports.nats), CONNECT_TIMEOUT).close()
    except OSError:
        return False
    return True


def _is_applied(directory: MachineDirectory, new: Machine) -> bool:
    """Return whether the addresses are in the shared state, which is the supervisor's last step."""
    stored = _find(load_machine(directory)[1], new.id)
    status = read_status(directory)
    if status is None:
        raise CommandError("this machine has stopped; the addresses take effect when it starts")
    has_addresses = (stored.address, stored.public_addresses) == (new.address, new.public_addresses)
    if has_addresses and stored.ports == new.ports:
        return status.ready
    if status.errors:
        raise CommandError(
            "the addresses are saved, and the supervisor keeps trying to apply them, but it "
            f"reports: {status.describe_errors()}"
        )
    return False


def dns_steps(domain: str, old: Machine, new: Machine) -> Iterator[str]:
    """Yield the instructions for the DNS records whose addresses have changed."""
    added = exclusive_dns_records(domain, new, [old])
    former = " and ".join(value for _, _, value in exclusive_dns_records(domain, old, [new]))
    if not (added or former):
        return
    if former and added:
        yield f"\nReplace {former} in your DNS records, including custom domains:"
    elif former:
        yield f"\nDelete {former} from your DNS records, including custom domains."
    else:
        yield "\nAdd the new address to your DNS records, including custom domains:"
    yield from (f"  {name}.  {kind}  {value}" for name, kind, value in added)
    yield (
        f"If the gateways host the zone, ns.{domain} does not follow. "
        "Change it with `smartgw zones set`, and change its glue record at your DNS provider."
    )


def _next_steps(
    directory: MachineDirectory,
    membership: Membership,
    old: Machine,
    new: Machine,
    *,
    applied: bool,
) -> Iterator[str]:
    yield from dns_steps(membership.installation.domain, old, new)
    if new.ports.dns != old.ports.dns:
        yield (
            f"\nThe DNS port is {new.ports.dns}. Allow it in your firewall for both UDP and TCP."
            if new.ports.dns
            else "\nThe DNS port is off. Remove this machine from your NS and glue records."
        )
    if (new.ports.http, new.ports.https) != (old.ports.http, old.ports.https):
        ports = f"{new.ports.http} for HTTP and {new.ports.https} for HTTPS"
        yield f"\nThe ports are {ports}. Check that your firewall allows them."
    if new.ports.https != old.ports.https:
        yield (
            f"Hosts on other machines learn the new port through port {new.ports.peers}, or from "
            "another gateway.\nA host that can reach neither needs a new invitation."
        )
    if applied:
        text = read_text(directory.config)
        for address in {old.address, old.public_address} - {new.address, new.public_address}:
            is_ip = not is_name(address) and not _is_loopback(address)
            if is_ip and re.search(rf"\b{re.escape(address)}\b", text):
                yield f"\nYour own edits in {directory.config} still mention {address}."


def _peer(text: str) -> tuple[str, str]:
    machine_id, separator, address = text.partition("=")
    if not separator:
        raise ValueError(f"{text[:80]!r} is not a machine and its address, such as gw-2=10.0.0.7")
    return machine_id, check_address(address)


EXAMPLES: Final = """\
Run this on the machine whose address changes, once it has the new address. The old address may
already be gone. To correct a mistake, run the command again.

examples:
  smartgw gateways set-address --address 10.0.0.6
  smartgw gateways set-address --public-address 203.0.113.7
  smartgw gateways set-address --port http=80 --port https=443
  smartgw gateways set-address --port dns=53
  smartgw gateways set-address --address 10.1.0.6 --peer gw-1=10.1.0.5
"""
COMMAND: Final = Command(
    epilog=EXAMPLES,
    arguments=(
        argument(
            "--address",
            metavar="ADDRESS",
            type=argument_type(check_address),
            help="IP address or DNS name at which other gateways reach this machine",
        ),
        argument(
            "--public-address",
            metavar="IP",
            type=argument_type(check_ip),
            help="address at which clients and hosts reach this machine (default: unchanged, or "
            "--address if the two were the same)",
        ),
        argument(
            "--public-ipv6",
            metavar="IP",
            type=argument_type(check_ipv6),
            help="IPv6 address at which clients and hosts also reach this machine, or `none`",
        ),
        argument(
            "--port",
            metavar="NAME=N",
            type=argument_type(lambda text: parse_port(text, CHANGEABLE_PORTS)),
            action="append",
            help="new `http`, `https` or `dns` port, or `dns=off` (repeatable); changing `http` or "
            "`https` restarts the gateway",
        ),
        argument(
            "--peer",
            metavar="ID=ADDRESS",
            type=argument_type(_peer),
            action="append",
            help="new address of another machine, if all addresses have changed (repeatable)",
        ),
        argument("--force", action="store_true", help="accept addresses that cannot be verified"),
        DIR,
        JSON,
    ),
    run=set_address,
)
