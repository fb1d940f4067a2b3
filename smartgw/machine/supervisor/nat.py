"""Finds the public address of a machine behind 1:1 NAT.

DNS only supplies candidates, because the domain may point to a CDN or to an earlier server. An
address counts once a connection to its HTTPS port has come back to this machine.
"""

import secrets
import socket
import socketserver
import threading
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import replace
from ipaddress import ip_address
from typing import Final

from smartgw.base.os.network import has_address
from smartgw.client.errors import CommandError
from smartgw.features.gateways.addresses import bind_address, is_name
from smartgw.features.gateways.membership import Membership
from smartgw.features.gateways.records import Machine
from smartgw.machine.supervisor.pinned import PinnedGateway
from smartgw.machine.supervisor.preflight import resolve_wildcard
from smartgw_hosts.protocol.addresses import check_public_ip

_MAX_CANDIDATES: Final = 5
_PROBE_TIMEOUT: Final = 1.0
_PROBES: Final = 5
"""A load balancer would send some of these connections to other machines."""


def may_be_translated(address: str) -> bool:
    """Return whether an address is a private one, which a NAT may translate."""
    if is_name(address) or ip_address(address).is_loopback:
        return False
    return check_public_ip(address) is not None


def find_public_address(domain: str, address: str, port: int) -> str | None:
    """Return the address of `*.domain` that is forwarded to `address`, if there is one.

    Args:
        port: The HTTPS port, which must not be in use yet.
    """
    if not may_be_translated(address):
        return None
    # The preflight checks explain why a port cannot be bound.
    with suppress(OSError), answering_probes(address, [port]) as greeting:
        for candidate in _candidates(resolve_wildcard(domain)):
            if all(_greets(candidate, port, greeting) for _ in range(_PROBES)):
                return candidate
    return None


def changed_public_address(membership: Membership, machine: Machine) -> str | None:
    """Return the address in DNS that has replaced a running machine's public address, if any."""
    if not may_be_translated(machine.address):
        return None
    resolved = resolve_wildcard(membership.installation.domain)
    unknown = _candidates(
        resolved - {ip for other in membership.machines for ip in other.public_addresses}
    )
    if machine.public_address in resolved or not unknown:
        return None
    # A private address always answers. With several machines, DNS may then name a load balancer.
    is_unset = machine.public_address == machine.address and len(membership.machines) == 1
    if not is_unset and answers_at(membership, machine, machine.public_address):
        return None
    return next((other for other in unknown if answers_at(membership, machine, other)), None)


def answers_at(membership: Membership, machine: Machine, address: str) -> bool:
    """Return whether an address leads to a machine's own gateway, and not to another one."""
    # A firewall may hide the peer port at a public address.
    gateway = replace(
        PinnedGateway.of(membership, machine, machine.cluster),
        address=address,
        port=machine.ports.https,
    )
    body = {"id": machine.id, "key": machine.keys.box}
    try:
        return all(gateway.post("/api/v3/join/status", body)["local"] for _ in range(_PROBES))
    except CommandError:
        return False


@contextmanager
def answering_probes(address: str, ports: Iterable[int]) -> Iterator[str]:
    """Listen on ports, and send the yielded text to everyone who connects. Raises OSError."""
    greeting = secrets.token_hex(16)

    class Handler(socketserver.BaseRequestHandler):
        def handle(self) -> None:
            self.request.sendall(greeting.encode())

    class Server(socketserver.TCPServer):
        address_family = socket.AF_INET6 if ":" in address else socket.AF_INET
        allow_reuse_address = True

    with ExitStack() as stack:
        for port in ports:
            server = stack.enter_context(Server((bind_address(address), port), Handler))
            threading.Thread(target=server.serve_forever, args=(0.02,), daemon=True).start()
            stack.callback(server.shutdown)
        yield greeting


def _candidates(resolved: set[str]) -> list[str]:
    """Return the addresses to probe. There are none if DNS leads directly to this machine."""
    ipv4 = sorted(address for address in resolved if ":" not in address)
    return [] if any(map(has_address, ipv4)) else ipv4[:_MAX_CANDIDATES]


def _greets(address: str, port: int, greeting: str) -> bool:
    try:
        with socket.create_connection((address, port), _PROBE_TIMEOUT) as connection:
            return connection.recv(len(greeting)) == greeting.encode()
    except OSError:
        return False
