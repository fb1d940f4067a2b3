"""Notices that a machine's addresses have changed, and applies new addresses and ports.

A machine decides its own addresses, and its supervisor reports them like any other progress. That
works before the other machines know where it is, because a NATS route carries traffic in both
directions, whichever server has dialed it.
"""

import asyncio
import json
import math
import time
from dataclasses import replace
from ipaddress import ip_address, ip_network
from typing import Any, Final, NamedTuple, Self

from smartgw.base.os.network import default_address, has_address
from smartgw.client.errors import CommandError
from smartgw.features.gateways.addresses import is_name
from smartgw.features.gateways.local.directory import MachineDirectory
from smartgw.features.gateways.local.keys import write_if_changed
from smartgw.features.gateways.membership import Membership
from smartgw.features.gateways.records import Machine
from smartgw.machine.overrides import MembershipOverrides
from smartgw.machine.supervisor import config, nat
from smartgw.machine.supervisor.dns_addresses import dns_listen_ips
from smartgw.machine.supervisor.nats.server import is_address_current
from smartgw.machine.supervisor.services import GATEWAY
from smartgw.machine.supervisor.steps import LocalMachine
from smartgw_hosts.shell import shell
from smartgw_hosts.tasks import cancel_and_wait

GRACE_SECONDS: Final = 10.0
"""How long an address may be missing, as while a link restarts, before NATS moves to loopback."""
_HANDOVER_RETRY_SECONDS: Final = 10.0
_NAT_CHECK_SECONDS: Final = 60.0


class _Binding(NamedTuple):
    """The changeable facts about a machine from which its settings are generated."""

    address: str
    public_address: str
    public_ipv6: str
    lost: bool
    http_port: int
    https_port: int
    dns_port: int | None = None
    dns_ips: tuple[str, ...] = ()

    @classmethod
    def of(cls, record: Machine, *, lost: bool, dns_ips: tuple[str, ...] = ()) -> Self:
        return cls(
            address=record.address,
            public_address=record.public_address,
            public_ipv6=record.public_ipv6,
            lost=lost,
            http_port=record.ports.http,
            https_port=record.ports.https,
            dns_port=record.ports.dns,
            dns_ips=dns_ips,
        )

    @classmethod
    def from_json(cls, values: list[Any]) -> Self:
        binding = cls(*values)
        return binding._replace(dns_ips=tuple(binding.dns_ips))

    def apply_to(self, record: Machine) -> Machine:
        return replace(
            record,
            address=self.address,
            public_address=self.public_address,
            public_ipv6=self.public_ipv6,
            ports=replace(
                record.ports, http=self.http_port, https=self.https_port, dns=self.dns_port
            ),
        )


class AddressFollower:
    """Keeps smartgw.toml and the gateway process in line with the machine's addresses.

    Attributes:
        membership: The membership with the addresses that the operator has set.
        lost: Whether no interface has the machine's address.
        in_use: The machine's record with the addresses that the gateway runs with.
    """

    def __init__(self, membership: Membership, saved: Machine) -> None:
        self.membership = membership
        self.lost = False
        self.in_use = saved
        self._seen_at = -math.inf
        self._loaded: config.Tables | None = None
        self._needs_handover = False
        self._next_handover = 0.0
        self._nat_check: asyncio.Task[str | None] | None = None
        self._next_nat_check = 0.0
        self._new_public_address: str | None = None

    @property
    def record(self) -> Machine:
        record = self.membership.machine(self.in_use.id)
        assert record is not None
        return record

    def observe(self, directory: MachineDirectory, stored: Membership, now: float) -> None:
        """Update `membership` and `lost` for a round. `now` is in monotonic seconds."""
        self.membership = stored  # an unreadable file must not keep a removed machine trusted
        overrides = MembershipOverrides(directory)
        overrides.forget_peer_addresses(self.in_use.id, stored)
        self.membership = overrides.with_addresses(stored)
        self.check(now)
        self.lost = now - self._seen_at > GRACE_SECONDS

    def check(self, now: float) -> bool:
        """Return whether the machine has its address. Call this once a second."""
        address = self.record.address
        present = is_name(address) or has_address(address)
        if present:
            self._seen_at = now
        return present

    def describe_change(self) -> dict[str, str]:
        """Return the facts of the problem `address_changed`, or nothing."""
        if self.lost:
            address = _likely_successor(self.record.address) or "ADDRESS"
            return {
                "why": f"none of its interfaces has {self.record.address}",
                "command": shell(t"smartgw gateways set-address --address {address}"),
            }
        if (public := self._new_public_address) and public != self.in_use.public_address:
            return {
                "why": f"DNS leads to it at {public} instead of {self.in_use.public_address}",
                "command": shell(t"smartgw gateways set-address --public-address {public}"),
            }
        return {}

    async def reconcile(self, machine: LocalMachine) -> None:
        """Apply the addresses of `machine`. Raises CommandError or OSError."""
        settings = self._update_config(machine)
        if self._loaded is not None and (
            self._needs_handover or _is_outdated(self._loaded, settings)
        ):
            # Even if the change is undone, a restart may have loaded it in the meantime.
            self._needs_handover = True
            machine.keep_awake()
            if not is_address_current(machine):
                return  # the new gateway needs NATS, which cannot move while a round is waiting
            self._new_public_address = None
            if self._loaded["listen"] != settings["listen"]:
                # The old and new sockets may overlap. The supervisor starts the gateway again.
                await machine.services.stop(GATEWAY)
            elif not await self._hand_over(machine):
                raise CommandError(
                    "the gateway does not become ready at its new address; see "
                    f"{machine.directory.log(GATEWAY)}"
                )
        self._loaded = settings
        self._needs_handover = False
        self.in_use = machine.record
        if machine.api.token is not None and not machine.address_lost:
            self._check_nat(machine.membership)

    async def close(self) -> None:
        await cancel_and_wait(self._nat_check)

    def _update_config(self, machine: LocalMachine) -> config.Tables:
        """Bring smartgw.toml up to date, and return the generated settings."""
        directory = machine.directory

        def generate(binding: _Binding) -> config.Tables:
            record = binding.apply_to(machine.record)
            installation = machine.membership.installation
            return config.settings(
                directory, installation, record, address_lost=binding.lost, dns_ips=binding.dns_ips
            )

        wanted = _Binding.of(
            machine.record, lost=machine.address_lost, dns_ips=dns_listen_ips(machine.record)
        )
        journal = directory.configured_addresses
        try:
            written = [_Binding.from_json(entry) for entry in json.loads(journal.read_bytes())]
            outdated = {entry: generate(entry) for entry in written if entry != wanted}
        except FileNotFoundError, ValueError, TypeError:  # missing or damaged
            assumed = _Binding.of(self.in_use, lost=False)
            outdated = {} if assumed == wanted else {assumed: generate(assumed)}
        # After an interruption, the file may have the values for any of these addresses.
        write_if_changed(journal, json.dumps([*outdated, wanted]))
        for previous in outdated.values():
            config.update_config(directory, previous, generate(wanted))
        write_if_changed(journal, json.dumps([wanted]))
        return generate(wanted)

    async def _hand_over(self, machine: LocalMachine) -> bool:
        if time.monotonic() < self._next_handover:
            return False
        if await machine.services.replace_gateway():
            return True
        self._next_handover = time.monotonic() + _HANDOVER_RETRY_SECONDS
        return False

    def _check_nat(self, membership: Membership) -> None:
        if self._nat_check is None and time.monotonic() > self._next_nat_check:
            self._next_nat_check = time.monotonic() + _NAT_CHECK_SECONDS
            check = asyncio.to_thread(nat.changed_public_address, membership, self.in_use)
            self._nat_check = asyncio.create_task(check, name="NAT check")  # noqa: TID251 - the next round reads the result
        elif self._nat_check is not None and self._nat_check.done():
            finished = self._nat_check
            self._nat_check = None
            self._new_public_address = finished.result()


def _is_outdated(loaded: config.Tables, wanted: config.Tables) -> bool:
    """Return whether a gateway with the `loaded` settings has to be replaced.

    A DNS socket whose address has disappeared does no harm, and a new gateway might not become
    ready while that link is down.
    """
    listen = wanted["dns"]["listen"]
    if listen is not None and set(listen) < set(loaded["dns"]["listen"] or ()):
        loaded = loaded | {"dns": loaded["dns"] | {"listen": listen}}
    return loaded != wanted


def _likely_successor(lost: str) -> str | None:
    """Return the default route's address if it appears to be on the network of a lost address.

    While a VPN or a private link is down, that address would expose NATS to another network.
    """
    address = default_address()
    if address is None or is_name(lost):
        return None
    network = ip_network((lost, 48 if ":" in lost else 16), strict=False)
    return address if ip_address(address) in network else None
