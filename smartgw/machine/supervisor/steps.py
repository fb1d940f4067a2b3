"""The interface between the supervisor and the steps that it repeats."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Protocol

from smartgw.client.client import ApiEndpoint
from smartgw.features.gateways.addresses import bind_address, local_address, loopback_address
from smartgw.features.gateways.local.directory import MachineDirectory
from smartgw.features.gateways.membership import Membership
from smartgw.features.gateways.records import Machine


class SupervisedServices(Protocol):
    """The supervised processes, by name. A process that exits is restarted with a backoff."""

    async def ensure(self, name: str, command: Sequence[str]) -> None:
        """Start the service unless it is running.

        Call this in every round, so that an upgrade can restart a program that has changed.
        """

    async def stop(self, name: str) -> None:
        """Stop the service, wait for it to exit, and keep it stopped."""

    def reload(self, name: str) -> None:
        """Send SIGHUP to the service if it is running."""

    def retire_host(self, name: str) -> None:
        """Have the next `ensure` start a host's new process, which takes over without a gap."""

    def has_draining_gateway(self) -> bool:
        """Return whether a gateway process that has handed over is still running."""

    async def replace_gateway(self) -> bool:
        """Hand over to a new gateway process. Return False if the old one had to keep serving."""


@dataclass(frozen=True, slots=True, kw_only=True)
class LocalMachine:
    """What a step works with.

    Attributes:
        record: This machine's record in `membership`.
        api: The local gateway's API with operator credentials. The gateway may not be running.
        is_serving: Whether the gateway has begun to serve. On a full disk, `api` may still lack
            its token.
        address_lost: Whether no interface has the address in `record`.
        unstored_removals: The IDs of the machines that `membership` shows as removed, although
            they are still active in the shared state.
        keep_awake: Requests a round every second for the next few seconds.
        is_idle: Whether this round is only a resync, because nothing has changed or failed lately.
    """

    directory: MachineDirectory
    membership: Membership
    record: Machine
    services: SupervisedServices
    api: ApiEndpoint
    is_serving: bool = False
    address_lost: bool = False
    unstored_removals: frozenset[str] = frozenset()
    keep_awake: Callable[[], None] = lambda: None
    is_idle: bool = False

    @property
    def bind_address(self) -> str:
        return bind_address(self.record.address, lost=self.address_lost)

    @property
    def local_address(self) -> str:
        return local_address(self.record.address, lost=self.address_lost)

    @property
    def nats_bind_address(self) -> str:
        """The IP address on which NATS listens for clients."""
        is_shared = self.membership.shares_nats
        return self.bind_address if is_shared else loopback_address(self.local_address)

    @property
    def nats_local_address(self) -> str:
        """The IP address at which this machine reaches its own NATS server."""
        is_shared = self.membership.shares_nats
        return self.local_address if is_shared else loopback_address(self.local_address)


class Step(Protocol):
    """Brings one part of the machine in line with the membership.

    The supervisor calls every step in order, starting before the gateway exists. Rounds become rare
    while nothing changes or fails, so a step that is waiting for something calls `keep_awake`. A
    step must be able to continue after the supervisor was killed at any point.
    """

    @property
    def name(self) -> str: ...

    async def reconcile(self, machine: LocalMachine) -> str | None:
        """Do the next piece of work, without waiting for other machines.

        Returns:
            The value to publish in `Machine.progress` under the step's name, or None for no entry.
            Each new value is a write to the shared state, so values must change rarely.
        """

    async def close(self) -> None:
        """Release the step's connections and listeners."""
        return None
