"""The API permissions of a service, and the tenants that they apply to (contract 16.16)."""

from collections.abc import Mapping
from dataclasses import dataclass
from enum import StrEnum
from typing import Final


class Right(StrEnum):
    """An API permission. No permission implies another."""

    READ = "read"
    WRITE = "write"
    ROLLOUT = "rollout"
    APPROVE = "approve"
    GATEWAYS = "gateways"


EVERY_RIGHT: Final = frozenset(Right)


@dataclass(frozen=True, slots=True)
class ServiceRights:
    """A service's permissions. `tenants` is None for a platform service, which sees everything."""

    tenants: frozenset[str] | None = None
    may: frozenset[Right] = EVERY_RIGHT

    def sees(self, tenant: str | None) -> bool:
        """Return whether the service can access a tenant's resources (None: the platform's)."""
        return self.tenants is None or tenant in self.tenants

    @property
    def only_tenant(self) -> str | None:
        """The default tenant for new resources, or None unless the service has exactly one."""
        return next(iter(self.tenants)) if self.tenants and len(self.tenants) == 1 else None


UNBOUNDED: Final = ServiceRights()


def rights_of(claims: Mapping[str, object], most: frozenset[Right]) -> ServiceRights:
    """Return the permissions in a token's claims, limited to those its issuer can grant.

    Raises:
        ValueError: A claim is not a list of strings. Malformed claims must never grant access.
    """
    if "may" in claims:
        # Ignoring the claim would grant every permission to a token that was meant to be limited.
        raise ValueError("may: this claim was renamed to permissions")
    tenants = _words(claims, "tenants")
    may = _words(claims, "permissions")
    return ServiceRights(tenants, frozenset(right for right in most if may is None or right in may))


def _words(claims: Mapping[str, object], name: str) -> frozenset[str] | None:
    if name not in claims:
        return None
    words = claims[name]
    if not isinstance(words, list) or not all(isinstance(word, str) for word in words):
        raise ValueError(f"{name}: must be a list of strings")
    return frozenset(words)


DEFAULT_TENANT: Final = "default"
