"""A round-robin queue over tenants, apps and client addresses, and the apps' shares of a pool.

These prevent a slow app or tenant from holding all connections to a host or gateway.
"""

from collections.abc import Iterator, Mapping
from itertools import chain
from typing import Protocol

from smartgw.base.fair_share import FairShare

_FREE_MULTIPLIER = 16
"""An app may hold up to 16 times as many connections as are free (dynamic thresholds, Choudhury and
Hahne, 1998). A single app can therefore use nearly all connections, while a second app still finds
some.
"""


class QueuedRequest(Protocol):
    """A request that waits for a connection or another resource."""

    @property
    def tenant(self) -> str:
        """See `Exchange.tenant`."""

    @property
    def app_id(self) -> str:
        """The id of the request's app."""


class Shares[C]:
    """Counts each app's connections, but only those taken while the pool is over half full.

    `apps` maps connections to their tenant and app.
    """

    __slots__ = ("_held", "apps")

    def __init__(self) -> None:
        self.apps: dict[C, tuple[str, str]] = {}
        self._held = FairShare()

    def assign(self, connection: C, tenant: str, app_id: str) -> None:
        """Count a connection that is assigned to an app."""
        self.apps[connection] = tenant, app_id
        self._held.add(tenant, app_id)

    def release(self, connection: C) -> None:
        """Stop counting a connection."""
        holder = self.apps.pop(connection, None)
        if holder is not None:
            self._held.remove(holder[0], holder[1])

    def is_exhausted(self, free: int) -> bool:
        """Return whether the `free` connections are all reserved for apps that hold few."""
        return len(self.apps) >= _FREE_MULTIPLIER * free

    def has_room_for_tenant(self, tenant: str, free: int) -> bool:
        """Return whether any app of a tenant may have one of the `free` connections."""
        return self._held.tenant_usage(tenant) < _FREE_MULTIPLIER * free

    def has_room_for_app(self, tenant: str, app_id: str, free: int) -> bool:
        """Return whether an app may have one of the `free` connections."""
        return self._held.usage(tenant, app_id) < _FREE_MULTIPLIER * free


class FairQueue[W: QueuedRequest]:
    """Waiting requests, served round-robin by tenant, then by app, and then by client address.

    Attributes:
        share: counts the waiting requests by tenant and app.
    """

    __slots__ = ("_addresses", "_by_tenant", "_failures", "_last_address", "share")

    def __init__(self) -> None:
        self.share = FairShare()
        self._failures: dict[W, int] = {}
        self._addresses: dict[W, str] = {}
        self._last_address = ""
        # Each level is stored in the order in which it is served. No level is empty.
        self._by_tenant: dict[str, dict[str, dict[str, dict[W, None]]]] = {}

    def __len__(self) -> int:
        return len(self._failures)

    def __iter__(self) -> Iterator[W]:
        return iter(self._failures)

    def add(self, request: W, address: str = "") -> None:
        """Add a request. The requests of one app and one address are served in order."""
        if request not in self._failures:
            self.share.add(request.tenant, request.app_id)
            self._addresses[request] = address
            addresses = self._by_tenant.setdefault(request.tenant, {}).setdefault(
                request.app_id, {}
            )
            addresses.setdefault(address, {})[request] = None
        self._failures[request] = 0

    def count_failure(self, request: W) -> int:
        """Count a failure to connect for a request. Return the number so far."""
        self._failures[request] += 1
        return self._failures[request]

    def discard(self, request: W) -> None:
        """Remove a request. Unknown requests are ignored."""
        if self._failures.pop(request, None) is not None:
            self.share.remove(request.tenant, request.app_id)
            apps = self._by_tenant[request.tenant]
            addresses = apps[request.app_id]
            address = self._addresses.pop(request)
            del addresses[address][request]
            if not addresses[address]:
                del addresses[address]
            if not addresses:
                del apps[request.app_id]
                if not apps:
                    del self._by_tenant[request.tenant]

    def first[C](self, shares: Shares[C], free: int) -> W | None:
        """Return the next request that may have a free connection, or None.

        The search is short, because every tenant or app that it skips holds connections.
        """
        for tenant, apps in self._by_tenant.items():
            if free <= 0:
                break
            if shares.has_room_for_tenant(tenant, free):
                for app_id, addresses in apps.items():
                    if shares.has_room_for_app(tenant, app_id, free):
                        return self._next_of_app(addresses)
        return None

    def take(self, request: W) -> None:
        """Remove a request that was served, and move its tenant, app and address to the end."""
        address = self._addresses.get(request, "")
        self.discard(request)
        apps = self._by_tenant.pop(request.tenant, None)
        if apps is not None:
            self._by_tenant[request.tenant] = apps
            addresses = apps.pop(request.app_id, None)
            if addresses is not None:
                apps[request.app_id] = addresses
                if address in addresses:
                    addresses[address] = addresses.pop(address)

    def peek(self) -> W:
        """Return the next request in round-robin order. The queue must not be empty."""
        apps = next(iter(self._by_tenant.values()))
        return self._next_of_app(next(iter(apps.values())))

    def _next_of_app(self, addresses: dict[str, dict[W, None]]) -> W:
        for address, requests in addresses.items():
            if address != self._last_address:
                return next(iter(requests))
        return next(iter(addresses[self._last_address]))

    def rank_addresses(self, held: Mapping[str, int], last: str) -> None:
        """Give the next turns to the addresses that hold the least.

        Until the next call, the address `last` gets a turn only if no other waits for its app.
        """
        self._last_address = last
        for apps in self._by_tenant.values():
            for addresses in apps.values():
                for address in sorted(addresses, key=lambda waiter: held.get(waiter, 0)):
                    addresses[address] = addresses.pop(address)

    def by_app(self) -> list[Iterator[W]]:
        """Return the requests of each app, address by address. Don't change the queue meanwhile."""
        return [
            chain.from_iterable(addresses.values())
            for apps in self._by_tenant.values()
            for addresses in apps.values()
        ]
