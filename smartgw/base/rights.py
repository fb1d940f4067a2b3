"""What a service may do at the API, and to whose things (contract 16.16)."""

from collections.abc import Mapping
from dataclasses import dataclass
from enum import StrEnum
from typing import Final


class Right(StrEnum):
    """A kind of act. None includes another."""

    READ = "read"
    WRITE = "write"
    ROLLOUT = "rollout"
    APPROVE = "approve"
    GATEWAYS = "gateways"


EVERY_RIGHT: Final = frozenset(Right)


@dataclass(frozen=True, slots=True)
class ServiceRights:
    """The rights of a service. `tenants` is None for one of the platform, which sees everything."""

    tenants: frozenset[str] | None = None
    may: frozenset[Right] = EVERY_RIGHT

    def sees(self, tenant: str | None) -> bool:
        """Return whether it sees the things of a tenant, or with None those of the platform."""
        return self.tenants is None or tenant in self.tenants

    @property
    def only_tenant(self) -> str | None:
        """The tenant of what it creates without naming one. None unless it has exactly one."""
        return next(iter(self.tenants)) if self.tenants and len(self.tenants) == 1 else None


UNBOUNDED: Final = ServiceRights()


def rights_of(claims: Mapping[str, object], most: frozenset[Right]) -> ServiceRights:
    """Return the rights in the claims of a token. `most` are those that its issuer can give.

    Raises ValueError for a claim that is no list of texts, so that a mistake opens nothing.
    """
    tenants, may = _words(claims, "tenants"), _words(claims, "may")
    return ServiceRights(tenants, frozenset(right for right in most if may is None or right in may))


def _words(claims: Mapping[str, object], name: str) -> frozenset[str] | None:
    if name not in claims:
        return None
    words = claims[name]
    if not isinstance(words, list) or not all(isinstance(word, str) for word in words):
        raise ValueError(f"{name}: must be a list of texts")
    return frozenset(words)


DEFAULT_TENANT: Final = "default"
