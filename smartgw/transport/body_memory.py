"""Shares the memory for held bodies among tenants and clients (contract 14.12)."""

from smartgw.base.fair_share import FairShare


class BodyRoom:
    """The bytes of held bodies in this process. `limit` is their maximum."""

    def __init__(self, limit: int) -> None:
        self.limit = limit
        self._share = FairShare()

    @property
    def held(self) -> int:
        """The bytes that are held."""
        return self._share.total

    def take(self, client: str, size: int, tenant: str = "") -> bool:
        """Take room for more bytes. Return False if this client or its tenant has its share."""
        if not self._share.allows(self.limit, tenant, client):
            return False
        self._share.add(tenant, client, size)
        return True

    def give_back(self, client: str, size: int, tenant: str = "") -> None:
        """Return the room of a body, or of a part of it."""
        self._share.remove(tenant, client, size)
