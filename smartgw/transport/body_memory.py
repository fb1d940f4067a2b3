"""Shares the memory for buffered bodies among tenants and clients."""

from smartgw.base.fair_share import FairShare


class BodyMemory:
    """Accounts for the body bytes that this process buffers, up to `limit`."""

    def __init__(self, limit: int) -> None:
        self.limit = limit
        self._share = FairShare()

    def reserve(self, client: str, size: int, tenant: str = "") -> bool:
        """Reserve `size` bytes. Return False if the client or its tenant has used its share."""
        if not self._share.allows(self.limit, tenant, client):
            return False
        self._share.add(tenant, client, size)
        return True

    def release(self, client: str, size: int, tenant: str = "") -> None:
        """Release the bytes reserved for a body, or for part of it."""
        self._share.remove(tenant, client, size)
