"""Changes to the membership that apply on one machine before NATS can store them."""

import json
from dataclasses import replace
from pathlib import Path
from typing import Any

from smartgw.features.gateways.local.directory import MachineDirectory
from smartgw.features.gateways.membership import Membership
from smartgw.features.gateways.records import CHANGEABLE_PORTS, Machine
from smartgw_hosts.files import remove_file


class MembershipOverrides:
    """New addresses, ports and removals, which commands leave in files for the supervisor."""

    def __init__(self, directory: MachineDirectory) -> None:
        self._directory = directory

    def set_addresses(self, machine: Machine, *, recorded: str) -> None:
        """Have the supervisor use a machine's addresses, although its record says `recorded`."""
        addresses = {
            "address": machine.address,
            "load_balancer": machine.load_balancer,
            "public_address": machine.public_address,
            "public_ipv6": machine.public_ipv6,
        }
        ports = {name: getattr(machine.ports, name) for name in CHANGEABLE_PORTS}
        change = {"old": recorded, "new": addresses, "ports": ports}
        self._directory.deliver(self._address_file(machine), json.dumps(change))

    def with_addresses(self, membership: Membership) -> Membership:
        """Return the membership with the addresses and ports from `set_addresses`."""
        return replace(membership, machines=tuple(map(self._changed, membership.machines)))

    def _changed(self, machine: Machine) -> Machine:
        if not (change := self._address_change(machine)):
            return machine
        return replace(machine, **change["new"], ports=replace(machine.ports, **change["ports"]))

    def forget_peer_addresses(self, machine_id: str, membership: Membership) -> None:
        """Undo `set_addresses` for the other machines that have reported a new address since."""
        for peer in membership.machines:
            change = self._address_change(peer)
            if peer.id == machine_id or not change:
                continue
            if peer.address != change["old"] or peer.address == change["new"]["address"]:
                remove_file(self._address_file(peer))

    def _address_change(self, machine: Machine) -> dict[str, Any]:
        try:
            return dict(json.loads(self._address_file(machine).read_bytes()))
        except FileNotFoundError:
            return {}

    def _address_file(self, machine: Machine) -> Path:
        return self._directory.managed / f"address-{machine.id}-{int(machine.joined_at)}.json"

    def mark_removed(self, machine: Machine) -> None:
        """Have the supervisor treat a machine as removed before NATS can store that."""
        self._directory.deliver(self._removal_marker(machine))

    def with_removals(self, membership: Membership) -> Membership:
        """Return the membership with the removals that `mark_removed` has recorded."""
        machines = tuple(
            replace(machine, state="removed") if self._removal_marker(machine).exists() else machine
            for machine in membership.machines
        )
        return replace(membership, machines=machines)

    def unstored_removals(self, membership: Membership) -> frozenset[str]:
        """Return the IDs of the active machines that only `mark_removed` has removed so far."""
        marked = (other for other in membership.active if self._removal_marker(other).exists())
        return frozenset(machine.id for machine in marked)

    def _removal_marker(self, machine: Machine) -> Path:
        return self._directory.managed / f"removed-{machine.id}-{int(machine.joined_at)}"
