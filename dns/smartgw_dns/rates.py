"""Response rate limiting: decides which responses to drop or truncate.

Queries with a spoofed source address could flood a victim with responses. Above the rate limit,
half of the responses are dropped and the rest are truncated. A real client then retries over TCP,
where addresses cannot be spoofed.
"""

from collections.abc import Hashable
from enum import Enum, auto
from socket import AF_INET, AF_INET6, inet_pton


class RateVerdict(Enum):
    """The action that rate limiting selects for a response."""

    ANSWER = auto()
    TRUNCATED = auto()
    NOTHING = auto()


_ANSWER, _TRUNCATED, _NOTHING = RateVerdict.ANSWER, RateVerdict.TRUNCATED, RateVerdict.NOTHING
_IPV4_MAPPED = inet_pton(AF_INET6, "::ffff:0:0")[:12]
# Maximum (network, answer group) pairs tracked per second; the counters reset at this limit.
_MAX_COUNTERS = 200_000


class ResponseRateLimiter:
    """Limits DNS responses per client network and answer group.

    `rate` is the limit per second, or 0 for no limit.
    """

    def __init__(self, rate: int) -> None:
        self.rate = rate
        self.limited = 0
        self._second = 0
        self._counts: dict[tuple[bytes, Hashable], int] = {}

    def configure(self, rate: int) -> None:
        """Change the limit per second."""
        self.rate = rate

    def check(self, address: str, account: Hashable, now: float) -> RateVerdict:
        """Decide whether to send, truncate or drop a response to an address.

        Args:
            account: the group of similar answers. Wildcard matches and nonexistent names are
                grouped by the matched entry instead of by name.
            now: the current time in seconds, on any clock.
        """
        if not self.rate:
            return _ANSWER
        second = int(now)
        counts = self._counts
        if second != self._second or len(counts) >= _MAX_COUNTERS:
            self._second = second
            counts.clear()
        key = (network(address), account)
        count = counts.get(key, 0) + 1
        counts[key] = count
        if count <= self.rate:
            return _ANSWER
        self.limited += 1
        return _TRUNCATED if count & 1 else _NOTHING


def network(address: str) -> bytes:
    """Return the network prefix of an address: /24 for IPv4 or /56 for IPv6."""
    if ":" not in address:
        return inet_pton(AF_INET, address)[:3]
    octets = inet_pton(AF_INET6, address)
    # An IPv6 socket can report an IPv4-mapped address.
    return octets[12:15] if octets.startswith(_IPV4_MAPPED) else octets[:7]
