"""Tells hosts where an installation's gateways are, and signs their NATS credentials."""

import asyncio
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Final

from smartgw.control.api.resources import store_of
from smartgw.control.api.responses import state_conflict
from smartgw.control.context import Context
from smartgw.features.gateways import nats_users
from smartgw.features.gateways.addresses import is_name
from smartgw.features.gateways.invitation import Invitation
from smartgw.features.gateways.lifecycle import current_membership
from smartgw.features.gateways.local.directory import MachineDirectory
from smartgw.features.gateways.local.keys import load_keys
from smartgw.features.gateways.local.nats_auth import (
    HOST_CREDENTIALS_SECONDS,
    issue_host_credentials,
)
from smartgw.features.gateways.membership import Membership
from smartgw.features.gateways.records import NATS_USERS, NO_DOMAIN, Machine, NatsUser
from smartgw.features.gateways.service import membership_of
from smartgw.state.interface import BY_GATEWAY, StateUnavailable
from smartgw_hosts.joining.messages import NatsAccess
from smartgw_hosts.protocol.addresses import format_authority, parse_address
from smartgw_hosts.protocol.identity import PublicKey
from smartgw_hosts.tunnel.handshake import HandshakeReason, HandshakeRefused

_OPENING_SECONDS: Final = 3.0


class InstallationAccess:
    """The installation's `HostAccess`. `directory` is None if no supervisor runs the gateway."""

    def __init__(self, context: Context, directory: MachineDirectory | None) -> None:
        self._context = context
        self._directory = directory

    @property
    def _membership(self) -> Membership | None:
        return membership_of(self._context.state)

    def gateway_urls(self, cluster_id: str) -> Sequence[str]:
        membership = self._membership
        if membership is None:
            return ()
        return gateway_urls(membership, cluster_id, self._dns_name(membership))

    def _dns_name(self, membership: Membership) -> str:
        """Return the API's name in DNS, which may be under a domain that was added later."""
        installation = membership.installation
        if installation.domain == NO_DOMAIN and self._context.settings.hostnames:
            return self._context.settings.hostnames[0]
        return installation.api_hostname

    def alternate_urls(self) -> Mapping[str, tuple[str, ...]]:
        if (membership := self._membership) is None:
            return {}
        alternates = {}
        for machine in membership.machines:
            if machine.cluster == self._context.settings.cluster:
                # Some proxies allow only names, and some gateways only their load balancer.
                name = self._dns_name(membership)
                addresses = dict.fromkeys((*machine.public_addresses, machine.address, name))
                url, *others = map(machine.host_url, addresses)
                fallbacks = _fallback_addresses(machine, name)
                alternates[url] = (*others, *map(_url, fallbacks))
        return alternates

    def own_urls(self) -> Sequence[str]:
        return [
            machine.host_url(address)
            for machine in current_membership(self._context.state).active
            if machine.id == self._context.settings.gateway
            for address in (machine.address, *machine.public_addresses)
        ]

    def peer_url(self) -> str:
        """Return this machine's URL in the cluster directory, or "" if it is not a member."""
        membership = self._membership
        machine = membership and membership.machine(self._context.settings.gateway)
        return _url((machine.external_address, machine.ports.peers)) if machine else ""

    def gateway_invitation(self, secret: str) -> str:
        membership = current_membership(self._context.state)
        # This gateway is the only one that is known to be up.
        own_id = self._context.settings.gateway
        machine = min(membership.active, key=lambda entry: entry.id != own_id, default=None)
        if machine is None or (cluster := membership.cluster(machine.cluster)) is None:
            raise state_conflict("no machine is active yet; see `smartgw gateways`")
        return Invitation(
            url=parse_address(_url((machine.external_address, machine.ports.peers))),
            pins=tuple(map(PublicKey.parse, cluster.keys)),
            hostname=membership.installation.api_hostname,
            token=secret,
        ).encode()

    def internal_ports(self, cluster_id: str, *, for_gateway: bool) -> Sequence[int]:
        membership = self._membership
        numbers = set()
        for machine in membership.machines_in(cluster_id) if membership else ():
            numbers.add(machine.ports.nats)
            if for_gateway:
                numbers |= {machine.ports.nats_routes, machine.ports.redis}
        return sorted(numbers)

    @property
    def issues_credentials(self) -> bool:
        return self._directory is not None and self._directory.machine_key.exists()

    async def issue_credentials(self, host_id: str, key: PublicKey, nats_user: str) -> NatsAccess:
        membership, settings = self._membership, self._context.settings
        if self._directory is None or membership is None:
            raise HandshakeRefused(HandshakeReason.NOT_READY, "the machines are not known yet")
        machines = [machine for machine in membership.active if machine.cluster == settings.cluster]
        if all(machine.id != settings.gateway for machine in machines):
            # Credentials stop working when their issuer leaves.
            raise HandshakeRefused(HandshakeReason.NOT_READY, "this machine is joining or leaving")
        machines.sort(key=lambda machine: machine.id != settings.gateway)
        user = NatsUser(key=nats_user, cluster=settings.cluster, host_id=host_id, host_key=key.text)
        # `membership` predates the record, so any revocation of the record covers this JWT.
        await self._register(user)
        if len(membership.machines) == 1:
            await _wait_for_nats(machines[0])
        return NatsAccess(
            servers=tuple(
                f"tls://{format_authority(machine.address, machine.ports.nats)}"
                for machine in machines
            ),
            roots=membership.tls_roots,
            jwt=issue_host_credentials(
                load_keys(self._directory),
                membership.installation,
                host_id=host_id,
                user_key=nats_user,
                now=time.time(),
            ),
            lifetime=HOST_CREDENTIALS_SECONDS,
        )

    async def _register(self, user: NatsUser) -> None:
        """Record a user, so that it can be revoked. Raises HandshakeRefused."""
        store = store_of(self._context)
        if store.state.record(NATS_USERS.key(user)) == user:
            return
        nats_users.registration(store.state, user)  # a rejection must not queue up with the writes
        try:
            await store.commit(lambda state: nats_users.registration(state, user), BY_GATEWAY)
        except StateUnavailable as error:
            raise HandshakeRefused(
                HandshakeReason.STATE_UNAVAILABLE, f"{error}; try again"
            ) from None


async def _wait_for_nats(machine: Machine) -> None:
    """Give the supervisor time to open the NATS port, so that the host's first attempt works."""
    with suppress(TimeoutError):
        async with asyncio.timeout(_OPENING_SECONDS):
            while True:
                with suppress(OSError):
                    _, writer = await asyncio.open_connection(machine.address, machine.ports.nats)
                    writer.close()
                    return
                await asyncio.sleep(0.1)


def gateway_urls(membership: Membership, cluster_id: str, dns_name: str) -> list[str]:
    """Return the URLs of a cluster's gateways, starting with those that most hosts can reach."""
    machines = [machine for machine in membership.active if machine.cluster == cluster_id]
    addresses = [
        (address, machine.ports.https)
        for machine in machines
        for address in machine.public_addresses
    ]
    addresses += [(machine.address, machine.ports.https) for machine in machines]
    # DNS still leads to an installation that was restored at a new address.
    addresses += [(dns_name, port) for _, port in addresses[:1]]
    if machines:
        addresses += _fallback_addresses(machines[0], dns_name)
    # The name of a container resolves only in its own network.
    private_names = {machine.address for machine in machines if is_name(machine.address)}
    addresses.sort(key=lambda address: address[0] in private_names)
    return [_url(address) for address in dict.fromkeys(addresses)]


def _fallback_addresses(machine: Machine, dns_name: str) -> list[tuple[str, int]]:
    """Return where hosts connect if the HTTPS port is closed, or a proxy terminates its TLS."""
    names = machine.public_address, dns_name
    return [(name, machine.ports.peers) for name in names]


def _url(address: tuple[str, int]) -> str:
    return f"https://{format_authority(*address)}"
