"""Remembers the hosts that the platform's verifier has confirmed (contract 13.5).

Times are monotonic seconds.
"""

from collections.abc import Container
from dataclasses import dataclass
from typing import Final

from smartgw_hosts.protocol.enrolment import Enrolment
from smartgw_hosts.protocol.identity import PublicKey

FRESH_SECONDS: Final = 300.0
"""Time for which a yes counts without another question."""
KEPT_SECONDS: Final = 3_600.0
"""Time for which the last yes opens tunnels while the verifier is away."""
_RETRY_SECONDS: Final = 15.0
"""Between two questions about a host while there is no answer."""
_AT_ONCE: Final = 32
"""Questions that begin together. With two such groups a second, 19,000 hosts have their turn."""


@dataclass(frozen=True, slots=True)
class HostClaim:
    """What a host shows to the verifier. It has proved the key. `token` is the platform's."""

    host_id: str
    key: PublicKey
    token: str | None


class _Verified:
    __slots__ = ("claim", "confirmed", "due", "enrolment")

    def __init__(self, claim: HostClaim, enrolment: Enrolment, now: float) -> None:
        self.claim = claim
        self.enrolment = enrolment
        self.confirmed = now
        self.due = now + FRESH_SECONDS


class VerifiedHosts:
    """The confirmed hosts by id. A host without tunnels is forgotten after an hour."""

    def __init__(self) -> None:
        self._hosts: dict[str, _Verified] = {}

    def __len__(self) -> int:
        return len(self._hosts)

    def enrolment(self, host_id: str) -> Enrolment | None:
        """Return the enrolment that the last yes stands for, or None."""
        found = self._hosts.get(host_id)
        return None if found is None else found.enrolment

    def confirm(self, claim: HostClaim, enrolment: Enrolment, now: float) -> None:
        """Record a yes."""
        self._hosts[claim.host_id] = _Verified(claim, enrolment, now)

    def deny(self, claim: HostClaim) -> None:
        """Record a no. It says nothing about a host that has shown something else."""
        found = self._hosts.get(claim.host_id)
        if found is not None and found.claim == claim:
            del self._hosts[claim.host_id]

    def counts(self, claim: HostClaim, now: float, *, away: bool = False) -> bool:
        """Return whether the last yes is enough for a new tunnel. `away`: nobody can be asked."""
        found = self._hosts.get(claim.host_id)
        if found is None or found.claim.key != claim.key:
            return False
        if away:
            return now < found.confirmed + KEPT_SECONDS
        return found.claim == claim and now < found.confirmed + FRESH_SECONDS

    def due(self, standing: Container[str], now: float) -> list[HostClaim]:
        """Return the hosts with tunnels to ask about now. `standing` has the ids of all these."""
        found: list[HostClaim] = []
        for host_id, host in list(self._hosts.items()):
            if now < host.due or len(found) == _AT_ONCE:
                continue
            if host_id in standing:
                host.due = now + _RETRY_SECONDS
                found.append(host.claim)
            elif now >= host.confirmed + KEPT_SECONDS:
                del self._hosts[host_id]
        return found
