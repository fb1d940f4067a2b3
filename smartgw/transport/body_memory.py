"""Shares the memory for buffered bodies among tenants and clients."""

from collections.abc import Callable
from typing import Final, Protocol

from smartgw.base.fair_share import FairShare, can_acquire_share

_MAX_UNREAD_BYTES: Final = 1 << 30
_TIGHT_FACTOR: Final = 4
"""A client is slowed down once less than this multiple of what it holds remains free."""


class BodyMemory:
    """Accounts for the body bytes that this process buffers, up to `limit`."""

    def __init__(self, limit: int) -> None:
        self.limit = limit
        self._share = FairShare()
        self._announced = FairShare()

    def announce(self, client: str, size: int, tenant: str = "") -> bool:
        """Begin a body of `size` bytes, unless it would displace the client's earlier bodies.

        Bytes that have not arrived count only against their own client, because announcing them
        costs nothing.
        """
        earlier = self._announced.member_usage(client)
        ahead = max(0, earlier + size - self._share.member_usage(client))
        total, usage = self._share.total + ahead, self._share.usage(tenant, client) + ahead
        if earlier and not can_acquire_share(self.limit, total, usage):
            return False
        self._announced.add("", client, size)
        return True

    def withdraw(self, client: str, size: int) -> None:
        """Forget an announced body that is no longer buffered."""
        self._announced.remove("", client, size)

    def reserve(self, client: str, size: int, tenant: str = "") -> bool:
        """Reserve `size` bytes. Return False if the client or its tenant has used its share."""
        if not self._share.allows(self.limit, tenant, client):
            return False
        self._share.add(tenant, client, size)
        return True

    def release(self, client: str, size: int, tenant: str = "") -> None:
        """Release the bytes reserved for a body, or for part of it."""
        self._share.remove(tenant, client, size)


class BufferOwner(Protocol):
    """A connection or stream that buffers bytes for a client."""

    def evict(self) -> None:
        """Free the buffers, by ending the request or connection if necessary."""


class ClientMemory(BodyMemory):
    """Accounts for the bytes that wait for a host or a client to read them, by client address.

    These bytes have already arrived, so they cannot be refused in advance. Instead, a client that
    holds more than remains free makes the largest holder give some up. Otherwise a few addresses
    could each take half of the remainder, and leave nothing for those that come later.
    """

    def __init__(self) -> None:
        super().__init__(_MAX_UNREAD_BYTES)
        self._clients: dict[BufferOwner, str] = {}
        self._sizes: dict[str, dict[BufferOwner, int]] = {}
        self._evicting = False
        self.on_evicted: Callable[[str], None] | None = None
        """Called with the address that has lost a buffer."""

    def follow(self, memory_limit: int) -> None:
        """Derive the limit from the process's memory limit in bytes."""
        self.limit = min(_MAX_UNREAD_BYTES, memory_limit // 2)

    @property
    def used(self) -> int:
        """The bytes that all clients hold."""
        return self._share.total

    def hold(self, owner: BufferOwner, client: str, size: int) -> None:
        """Record that `owner` now buffers `size` bytes in total for `client`."""
        if not size or self._clients.get(owner, client) != client:
            self.forget(owner)
        if size:
            sizes = self._sizes.setdefault(client, {})
            self._share.add("", client, size - sizes.get(owner, 0))
            sizes[owner] = size
            self._clients[owner] = client

    def forget(self, owner: BufferOwner) -> None:
        """Record that `owner` buffers nothing."""
        client = self._clients.pop(owner, None)
        if client is not None:
            sizes = self._sizes[client]
            self.release(client, sizes.pop(owner))
            if not sizes:
                del self._sizes[client]

    def is_tight(self, client: str, promised: int = 0) -> bool:
        """Return whether a client should be slowed down, so that it does not outgrow its share.

        `promised` is what the client may still send because its flow control windows have grown.
        """
        usage = self._share.member_usage(client) + promised
        return not can_acquire_share(self.limit, self.used, _TIGHT_FACTOR * usage)

    def is_over_share(self, owner: BufferOwner) -> bool:
        """Return whether `owner` buffers bytes for a client that holds more than remains free."""
        client = self._clients.get(owner)
        return client is not None and not self._share.allows(self.limit, "", client)

    def make_room(self, owner: BufferOwner) -> None:
        """Evict the largest holders' buffers until `owner`, which has grown, fits or is evicted."""
        if self._evicting:
            return  # an eviction has started a pipelined request
        self._evicting = True
        try:
            while self.is_over_share(owner):
                victim = self._victim(owner)
                if self.on_evicted is not None:
                    self.on_evicted(self._clients[victim])
                self.forget(victim)
                victim.evict()
                self.forget(victim)  # what remains goes with its closing connection
        finally:
            self._evicting = False

    def _victim(self, owner: BufferOwner) -> BufferOwner:
        """Return `owner` if its client holds the most, or else the newest of the one that does."""
        usage = self._share.member_usage
        largest = max(self._sizes, key=usage)
        if usage(self._clients[owner]) == usage(largest):
            return owner
        return next(reversed(self._sizes[largest]))
