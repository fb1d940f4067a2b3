"""Shares the memory for buffered bodies among tenants and clients."""

from smartgw.base.fair_share import FairShare, can_acquire_share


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
