"""Describes which certificates a remote gateway can expect from its sources."""

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class SourcePlan:
    """What the sources order and deliver. The defaults apply until a source has responded.

    Attributes:
        orders: Whether they order certificates for custom domains and the apps' hostnames.
        unproven_tenants: The tenants that may add hostnames without proof. Their remote gateways
            receive only the certificates of verified domains.
    """

    orders: bool = True
    unproven_tenants: frozenset[str] = frozenset()

    def includes(self, tenant: str, *, is_verified_domain: bool) -> bool:
        """Return whether a certificate will arrive for a name of this tenant."""
        return self.orders and (is_verified_domain or tenant not in self.unproven_tenants)
