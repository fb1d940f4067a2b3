"""A CA that applies Let's Encrypt's published limits and exemptions, on a simulated clock.

It follows https://letsencrypt.org/docs/rate-limits/ and the behavior of Boulder. It imports nothing
from the product, so that it cannot share a mistake with our copy of the limits.
"""

import math
from collections import defaultdict
from dataclasses import dataclass

HOUR = 3_600
DAY = 24 * HOUR


class Problem(Exception):
    """An ACME error."""

    def __init__(self, status, kind, detail, retry_after=0):
        super().__init__(f"{kind}: {detail}")
        self.status = status
        self.kind = kind
        self.retry_after = retry_after


class Buckets:
    """Token buckets that start full, and gain `size` tokens in `seconds`."""

    def __init__(self, size, seconds, message):
        self._size = size
        self._rate = size / seconds
        self._message = message
        self._levels = {}

    def _tokens(self, key, now):
        tokens, at = self._levels.get(key, (self._size, now))
        return min(self._size, tokens + (now - at) * self._rate)

    def wait(self, key, now):
        """Return the seconds until there is a token, and the message for a refusal."""
        return math.ceil((1 - self._tokens(key, now)) / self._rate - 1e-6), self._message

    def take(self, key, now):
        self._levels[key] = self._tokens(key, now) - 1, now


@dataclass
class Issued:
    serial: str
    name: str
    not_before: int
    not_after: int
    revoked: bool = False
    replaced: bool = False


class LetsEncrypt:
    """The CA, as one account sees it. A name's registered domain is its last two labels.

    Attributes:
        unreachable: The names that fail validation.
        refused: The time and name of each order that a rate limit has refused.
    """

    def __init__(self, lifetime=45 * DAY, per_domain=50):
        self.lifetime = lifetime
        self.unreachable = set()
        self.refused = []
        self.failed = []
        self.certificates = {}
        self.by_name = defaultdict(list)
        self._orders = Buckets(300, 3 * HOUR, "too many new orders (300) from this account")
        self._domains = Buckets(per_domain, 7 * DAY, "too many certificates already issued for it")
        self._sets = Buckets(5, 7 * DAY, "too many certificates (5) for this exact set")
        self._failures = Buckets(5, HOUR, "too many failed authorizations (5)")

    def window(self, serial, now):
        """Return the suggested renewal window (RFC 9773)."""
        certificate = self.certificates[serial]
        if certificate.revoked:
            return now - HOUR, now - HOUR // 2
        lifetime = certificate.not_after - certificate.not_before
        middle = certificate.not_after - lifetime // (2 if lifetime < 10 * DAY else 3)
        return middle - lifetime // 100, middle + lifetime // 100

    def order(self, name, now, replaces=""):
        """Return a new certificate. Raises Problem."""
        domain = ".".join(name.split(".")[-2:])
        earlier = self.by_name[name]
        is_renewal = bool(earlier) and earlier[-1].not_before > now - 120 * DAY
        if not self._is_suggested(replaces, now):
            waits = [self._sets.wait(name, now), self._failures.wait(name, now)]
            if not is_renewal:
                waits += [self._orders.wait("account", now), self._domains.wait(domain, now)]
            seconds, message = max(waits)
            if seconds > 0:
                self.refused.append((now, name))
                raise Problem(429, "rateLimited", message, seconds)
            if not is_renewal:
                self._orders.take("account", now)
        if name in self.unreachable:
            self._failures.take(name, now)
            self.failed.append((now, name))
            raise Problem(200, "connection", "Timeout during connect")
        self._sets.take(name, now)
        if not is_renewal:
            self._domains.take(domain, now)
        if replaces:
            self.certificates[replaces].replaced = True
        issued = Issued(str(len(self.certificates)), name, now, now + self.lifetime)
        self.certificates[issued.serial] = issued
        earlier.append(issued)
        return issued

    def _is_suggested(self, replaces, now):
        if not replaces or self.certificates[replaces].replaced:
            return False
        start, end = self.window(replaces, now)
        return self.certificates[replaces].revoked or start <= now <= end
