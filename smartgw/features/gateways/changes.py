"""Decides whether a machine may join or leave, and which records that changes.

The functions raise ChangeRefused with a message that names the fix. Times are Unix seconds.
"""

import hashlib
import json
import re
from collections.abc import Container
from dataclasses import astuple, replace
from typing import Final

from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding
from nacl.exceptions import CryptoError

from smartgw.features.gateways.addresses import check_address, check_ipv6
from smartgw.features.gateways.membership import Membership
from smartgw.features.gateways.records import Machine, Ports
from smartgw.features.gateways.sealing import seal
from smartgw.features.hosts.tokens import EnrollmentToken
from smartgw.state.interface import ChangeRefused
from smartgw_hosts.nats_client.credentials import is_account_key
from smartgw_hosts.protocol.identity import PublicKey
from smartgw_hosts.protocol.ids import check_cluster_id
from smartgw_hosts.shell import shell

MAX_CLOCK_SKEW_SECONDS: Final = 10.0
"""Forward tokens, leases and certificates all assume that the machines' clocks roughly agree."""
JOIN_TIMEOUT_SECONDS: Final = 900.0
"""How long a machine may stay in the state `joining` before it is removed as abandoned."""
_USUAL_JOIN_SECONDS: Final = 60.0
MAX_MACHINES: Final = 100


def check_token(token: EnrollmentToken, machine: Machine, now: float) -> None:
    """Check that a token admits a machine."""
    fix = "Create a new token on a gateway with: smartgw invite gateway"
    if now >= token.expires:
        raise ChangeRefused("token_expired", f"The token has expired. {fix}")
    if _use(machine) not in token.machines and len(token.machines) >= token.uses:
        used_by = ", ".join(name for name, _ in token.machines)
        raise ChangeRefused("token_used", f"The token was already used by {used_by}. {fix}")


def check_compatible(*, version: str, own_version: str, clock: float, now: float) -> None:
    """Check a joining machine's version and clock against this machine's."""
    if version != own_version:
        raise ChangeRefused(
            "version_mismatch",
            f"This machine has Smart Gateway {version}, but the installation runs {own_version}. "
            f"Install version {own_version} on this machine, and run the command again. The whole "
            "line from `smartgw invite gateway` installs it, unless this machine still runs a "
            "gateway. In that case, first run the line from `smartgw invite upgrade --gateway`.",
        )
    if abs(clock - now) > MAX_CLOCK_SKEW_SECONDS:
        direction = "ahead of" if clock > now else "behind"
        raise ChangeRefused(
            "clock_skew",
            f"This machine's clock is {abs(clock - now):.0f} s {direction} the installation's. "
            "Synchronize the clocks, for example with: timedatectl set-ntp true",
        )


def check_record(machine: Machine) -> None:
    """Check the fields that every machine writes into its files. Raises ValueError.

    One invalid value would keep every NATS server from loading its configuration, and so from
    storing the removal of the record.
    """
    check_cluster_id(machine.cluster)
    for text in (machine.address, machine.external_address, machine.public_address):
        try:
            check_address(text)
        except ValueError:
            raise ValueError("address: other machines cannot connect to it") from None
    if check_ipv6(machine.public_ipv6) != machine.public_ipv6:
        raise ValueError("public_ipv6: must be a normalized IPv6 address")
    keys = machine.keys
    try:
        certificate = x509.load_pem_x509_certificate(keys.ca.encode())
        seal(keys.box, b"")
        PublicKey.parse(keys.signing)
    except ValueError, CryptoError:
        raise ValueError("keys: ca, box or signing is invalid") from None
    if certificate.public_bytes(Encoding.PEM).decode() != keys.ca:
        raise ValueError("keys: ca must be a single PEM certificate")
    if not re.fullmatch("[0-9a-f]{64}", keys.tls_pin):
        raise ValueError("keys: tls_pin must be 64 lowercase hex digits")
    nats_keys = (keys.nats_gateway, keys.nats_hosts, keys.nats_admin, keys.nats_system)
    if not all(map(is_account_key, nats_keys)):
        raise ValueError("keys: the NATS keys must be public NKeys that begin with A")


def check_vacancy(membership: Membership, machine_id: str, address: str, ports: Ports) -> None:
    """Check that the installation can accept a new machine with this ID and external address."""
    for other in membership.machines:
        fix = shell(
            t"If that machine is gone, run on a gateway: smartgw gateways remove {other.id}"
        )
        if other.id == machine_id:
            raise ChangeRefused(
                "duplicate_machine",
                f'The installation already has a machine named "{machine_id}", at '
                f"{other.address}. Choose another name with --id. {fix}",
            )
        if other.external_address == address and other.ports.numbers & ports.numbers:
            raise ChangeRefused(
                "duplicate_address",
                f'The address {address} belongs to the machine "{other.id}". Pass this '
                f"machine's own address with --address. {fix}",
            )
    if len(membership.machines) >= MAX_MACHINES:
        message = f"An installation is limited to {MAX_MACHINES} machines. Remove one first."
        raise ChangeRefused("too_many_machines", message)
    check_no_change(membership)


def check_no_change(membership: Membership, *, besides: str | None = None) -> None:
    """Check that no machine is joining or leaving, because NATS handles one change at a time."""
    for machine in membership.machines:
        if machine.state != "active" and machine.id != besides:
            raise ChangeRefused(
                "change_in_progress",
                f'The machine "{machine.id}" is still {machine.state}. Try again when `smartgw '
                "gateways` no longer shows that, or if the machine is down, run on a gateway: "
                f"{shell(t'smartgw gateways remove {machine.id}')}",
            )


def check_not_last(membership: Membership, machine: Machine) -> None:
    """Check that the installation outlives a machine."""
    if all(other.id == machine.id for other in membership.active):
        domain = membership.installation.domain
        raise ChangeRefused(
            "last_machine",
            f'"{machine.id}" is the last machine of the installation. To permanently delete the '
            "installation with all its apps, keys and certificates, run: "
            f"{shell(t'smartgw gateways leave --delete-installation {domain}')}",
        )


def check_others_running(membership: Membership, machine: Machine, running: Container[str]) -> None:
    """Check that every other machine is up, because they all take part in a departure."""
    for other in membership.active:
        if other.id != machine.id and other.id not in running:
            raise ChangeRefused(
                "machine_down",
                f'The machine "{other.id}" is not responding. Start it, or if it is gone for '
                f"good, first run: {shell(t'smartgw gateways remove {other.id}')}",
            )


def with_machine(token: EnrollmentToken, machine: Machine) -> EnrollmentToken:
    """Return the token after a machine has used it. Each machine counts only once."""
    use = _use(machine)
    if use in token.machines:
        return token
    return replace(token, machines=(*token.machines, use), last_used=machine.joined_at)


def _use(machine: Machine) -> tuple[str, str]:
    """Identify a machine by all its keys, so that a used token admits no other keys."""
    return machine.id, hashlib.sha256(json.dumps(astuple(machine.keys)).encode()).hexdigest()


def is_abandoned(machine: Machine, now: float) -> bool:
    """Return whether a machine started to join and is no longer expected to finish."""
    return machine.state == "joining" and now - machine.joined_at > JOIN_TIMEOUT_SECONDS


def is_in_transition(machine: Machine | None, now: float) -> bool:
    """Return whether a machine is leaving, or is joining and has not taken unusually long."""
    if machine is None:
        return False
    is_recent = now - machine.joined_at < _USUAL_JOIN_SECONDS
    return machine.state == "leaving" or (machine.state == "joining" and is_recent)


def machine_ports(machine: Machine, cluster: str) -> tuple[int, ...]:
    """Return the ports of a machine that the machines of a cluster must be able to reach."""
    ports = machine.ports
    if machine.load_balancer and cluster != machine.cluster:
        return ports.peers, ports.nats, ports.nats_routes  # only its own cluster uses its Valkey
    return ports.peers, ports.nats, ports.nats_routes, ports.redis


def serving_clusters(membership: Membership, *, without: str | None = None) -> set[str]:
    """Return the clusters that own apps, optionally once the machine with an ID is gone."""
    return {machine.cluster for machine in membership.active if machine.id != without}
