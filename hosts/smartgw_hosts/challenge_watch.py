"""Decides when a host warns that no gateway challenges it (contract 17.31).

Gateways challenge every host that they route to. So a host without challenges gets no requests.
Times are monotonic seconds.
"""

from collections.abc import Sequence
from typing import Final

from smartgw_hosts.protocol.enrolment import enrolment_entry
from smartgw_hosts.protocol.identity import PublicKey

FIRST_SECONDS: Final = 10.0
"""From the announcement to the first challenge; an enrolled host waits less than 2 s."""
NEXT_SECONDS: Final = 180.0
"""Between two challenges: three times what a gateway takes by default (`discovery.reverify`)."""
AGAIN_SECONDS: Final = 600.0
"""Between two warnings of one kind."""


class ChallengeWatch:
    """Decides when a warning starts and ends."""

    def __init__(self, now: float) -> None:
        self._since = now
        self._allowed = FIRST_SECONDS
        self._announced = False
        self._next = {True: now, False: now}
        self._warned = False

    def challenged(self, at: float) -> bool:
        """Record the time of the last signed challenge. Return whether it ends a warning."""
        if at == self._since:
            return False
        self._since = at
        self._allowed = NEXT_SECONDS
        ended, self._warned = self._warned, False
        return ended

    def silence(self, now: float, *, connected: bool) -> float | None:
        """Return the seconds without a challenge if a warning is due, else None.

        `connected`: the host is connected to the bus. The two cases have separate warnings.
        """
        if connected and not self._announced:
            self._announced = True
            if self._allowed == FIRST_SECONDS:
                self._since = now  # no gateway could know of the host before
        silent = now - self._since
        if silent < self._allowed or now < self._next[connected]:
            return None
        self._next[connected] = now + AGAIN_SECONDS
        self._warned = True
        return silent


def advice(
    *,
    host_id: str,
    key: PublicKey,
    cluster: str,
    apps: Sequence[str],
    bus: str,
    connected: bool,
    declined: str,
) -> tuple[str, str]:
    """Return the possible reasons with their remedies, and the missing enrolment entry or "".

    Args:
        bus: the bus servers, without secrets.
        declined: why a challenge was not signed.
    """
    if not connected:
        return f"it is not connected to the bus ({bus}): start the bus, or name another", ""
    if declined:
        return f"a challenge came, and this host did not sign it: {declined}", ""
    reasons = (
        "why that may be:",
        "- it is not enrolled, or with another key: add the entry below to the enrolment file of "
        f"the gateways of cluster {cluster}",
        f"- the gateways are of another cluster than {cluster}: give this host their cluster",
        f"- the gateways are on another bus than {bus}: give this host their bus",
        "- several processes share its port, and another of them was asked: then all is well",
    )
    return "\n".join(reasons), enrolment_entry(host_id, key, cluster, apps)
