"""Enrollment tokens, which let hosts enroll themselves (contract 13.5)."""

import hashlib
import hmac
import re
from collections.abc import Container, Iterator, Sequence
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from typing import Final
from urllib.parse import urlsplit

from smartgw.base.hostnames import WILDCARD, canonical_hostname, canonical_label
from smartgw_hosts.protocol.enrollment import Enrollment, allows
from smartgw_hosts.protocol.identity import PublicKey, encode64

SECRET_BYTES: Final = 32
MAX_USES: Final = 400
"""The maximum number of hosts that fit in a token's record."""
MAX_HOSTNAME_PATTERNS: Final = 20
DEFAULT_TTL: Final = 86_400
FLEET_TTL: Final = 3_650 * DEFAULT_TTL
"""The lifetime of a token for a DaemonSet, whose pods enroll again whenever they are replaced."""

_APP_TOKEN_ID = re.compile(r"app-[0-9a-f]{12}")
_DIGEST = re.compile(r"[0-9a-f]{64}")


@dataclass(frozen=True, slots=True)
class EnrollmentToken:
    """The stored record of a token. The secret itself is not stored.

    Attributes:
        digest: hex-encoded SHA-256 hash of the secret.
        apps: the apps that enrolled hosts may serve. `*` is a wildcard.
        uses: the maximum number of hosts enrolled at the same time.
        expires: expiration time in Unix seconds.
        prefix: the required prefix of host IDs.
        hosts: IDs and keys of the enrolled hosts, which stay enrolled after the token expires.
        ephemeral: whether an enrollment is removed some time after the host's last tunnel closes.
        ended: the number of ephemeral enrollments that have been removed.
        hostnames: patterns for the hostnames that an agent's containers may request by label.
    """

    token_id: str
    digest: str
    apps: tuple[str, ...]
    uses: int
    expires: float
    prefix: str = ""
    cluster: str = ""
    hosts: tuple[tuple[str, PublicKey], ...] = ()
    ephemeral: bool = False
    ended: int = 0
    hostnames: tuple[str, ...] = ()

    @property
    def app_id(self) -> str | None:
        """The app that the token belongs to, if its ID comes from `new_app_token_id`."""
        is_generated = _APP_TOKEN_ID.fullmatch(self.token_id) and len(self.apps) == 1
        return self.apps[0] if is_generated else None

    @property
    def enrollments(self) -> Iterator[Enrollment]:
        """The enrollments created with this token."""
        for host_id, key in self.hosts:
            yield Enrollment(host_id, key, self.cluster, self.apps)

    def enroll(self, host_id: str, key: PublicKey) -> "EnrollmentToken":
        """Return a copy of the token with the host enrolled."""
        return replace(self, hosts=(*self.hosts, (host_id, key)))

    def without_hosts(self, host_ids: Container[str]) -> "EnrollmentToken":
        """Return a copy of the token without these hosts, which frees their uses."""
        remaining = tuple(entry for entry in self.hosts if entry[0] not in host_ids)
        return replace(self, hosts=remaining, ended=self.ended + len(self.hosts) - len(remaining))

    def matches(self, secret: str) -> bool:
        """Return whether this is the token's secret."""
        return hmac.compare_digest(digest_of(secret), self.digest)

    def allows_hostname(self, hostname: str) -> bool:
        """Return whether an agent that joined with this token may use a canonical hostname."""
        return allows(self.hostnames, hostname)

    def is_exhausted(self, wall: float) -> bool:
        """Return whether the token is used up or has expired at `wall` (Unix seconds)."""
        return len(self.hosts) >= self.uses or self.expires <= wall


def new_app_token_id(random: bytes) -> tuple[str, str]:
    """Return the ID for a new join token of a single app, and the prefix of its hosts' IDs.

    The prefix is random, so that a tenant cannot take the ID that another host is going to use.
    """
    digits = random[:6].hex()
    return f"app-{digits}", f"{digits[:8]}-"


def is_local_only(url: str) -> bool:
    """Return whether a gateway's tunnel URL lacks TLS or is only a wildcard bind address."""
    parts = urlsplit(url)
    return parts.scheme == "http" or parts.hostname in ("0.0.0.0", "::")


def token_request(
    text: str,
    *,
    apps: Sequence[str],
    hostnames: Sequence[str] = (),
    fleet: bool = False,
    ttl: float | None = None,
    now: float,
) -> dict[str, object]:
    """Return the body of the API request that creates a token.

    Args:
        text: The token, as returned by `token_text`.
        fleet: Whether the token is for agents that keep no key, such as the pods of a DaemonSet.
            Otherwise it enrolls one host.
        ttl: Seconds for which hosts can join, or None for the default.
        now: Unix seconds.
    """
    if ttl is None:
        ttl = FLEET_TTL if fleet else DEFAULT_TTL
    body: dict[str, object] = {
        "digest": digest_of(text.partition(".")[2]),
        "apps": list(apps),
        "uses": MAX_USES if fleet else 1,
        "expires": datetime.fromtimestamp(now + ttl, UTC).strftime("%Y-%m-%dT%H:%M:%SZ"),
        "ephemeral": fleet,
    }
    if hostnames:
        body["hostnames"] = list(hostnames)
    return body


def canonical_hostname_pattern(text: str) -> str:
    """Normalize a hostname, `*.DOMAIN` for all names below a domain, or `*`. Raises ValueError."""
    if text == "*":
        return text
    domain = text.removeprefix(WILDCARD)
    if "*" in domain:
        raise ValueError("a hostname pattern must be like shop.example.com, *.example.com or *")
    if domain == text:
        return canonical_hostname(text)
    return WILDCARD + (canonical_hostname(domain) if "." in domain else canonical_label(domain))


def digest_of(secret: str) -> str:
    """Return the hash that is stored in place of a secret."""
    return hashlib.sha256(secret.encode()).hexdigest()


def check_digest(value: object) -> str:
    """Validate and return a hex-encoded SHA-256 digest. Raises ValueError."""
    if isinstance(value, str) and _DIGEST.fullmatch(value):
        return value
    raise ValueError("digest: must be 64 lowercase hex digits")


def token_text(token_id: str, secret: bytes) -> str:
    """Encode a token in the format that hosts send."""
    return f"{token_id}.{encode64(secret)}"
