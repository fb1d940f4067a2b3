"""Join tokens, with which hosts and gateways add themselves."""

import hashlib
import hmac
from collections.abc import Container, Iterator
from dataclasses import dataclass, replace
from typing import Final, Literal
from urllib.parse import urlsplit

from smartgw.base.creator import OPERATOR, Creator
from smartgw.base.hostnames import WILDCARD, canonical_hostname, canonical_label
from smartgw_hosts.protocol.enrollment import Enrollment, allows
from smartgw_hosts.protocol.identity import PublicKey, encode64

SECRET_BYTES: Final = 32
MAX_USES: Final = 400
"""The maximum number of hosts that fit in a token's record."""
MAX_HOSTNAME_PATTERNS: Final = 20
DEFAULT_TTL: Final = 86_400
FLEET_TTL: Final = 3_650 * DEFAULT_TTL
"""The lifetime of an ephemeral token, which its hosts need again after every restart or outage."""

MAX_GATEWAY_USES: Final = 20
MAX_GATEWAY_TTL: Final = 7 * DEFAULT_TTL
JOIN_TOKENS_PATH: Final = "/api/v3/join-tokens"

Role = Literal["host", "app", "gateway"]
"""What a token admits.

- `host`: hosts of the platform, for any apps, through tunnels or on NATS.
- `app`: tunneled hosts of one app. The token belongs to the app's tenant, and stops with the app.
- `gateway`: machines, which control the whole installation.
"""
ID_PREFIXES: Final = {"host": "join-", "app": "app-", "gateway": "gateway-"}
AGENT_TOKEN_PREFIX: Final = "managed-"
"""Starts the ID of the token that a supervisor shares with its container agents."""


@dataclass(frozen=True, slots=True)
class EnrollmentToken:
    """The stored record of a join token. The secret itself is not stored.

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
        revoked: the key IDs of the revoked hosts. Each still counts as a use, so that its holder
            cannot come back with another key.
        machines: the ID and the key fingerprint of each machine that has joined.
        local_to: the machine that runs the token's host. Removing it revokes the token.
        last_used: when a host or a machine last joined, in Unix seconds.
        policy: the named policy for the apps that match a wildcard, or empty. An app that the
            token names got its policy when the token was created.
        suspended_for: the former tenant of the token's app while that app is deleted or belongs to
            another tenant, or None. Such a token is not listed and admits no host. It is kept only
            for a rollback.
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
    role: Role = "host"
    revoked: tuple[str, ...] = ()
    machines: tuple[tuple[str, str], ...] = ()
    local_to: str | None = None
    creator: Creator = OPERATOR
    last_used: float | None = None
    policy: str = ""
    suspended_for: str | None = None

    @property
    def app_id(self) -> str | None:
        """The app that the token belongs to, if its role is `app`."""
        return self.apps[0] if self.role == "app" and self.apps else None

    @property
    def used(self) -> int:
        """The number of uses that are taken."""
        return len(self.hosts) + len(self.revoked) + len(self.machines)

    @property
    def enrollments(self) -> Iterator[Enrollment]:
        """The enrollments created with this token, unless it is suspended."""
        for host_id, key in () if self.suspended_for else self.hosts:
            yield Enrollment(host_id, key, self.cluster, self.apps, policy=self.policy)

    def enroll(self, host_id: str, key: PublicKey) -> EnrollmentToken:
        """Return a copy of the token with the host enrolled."""
        return replace(self, hosts=(*self.hosts, (host_id, key)))

    def without_hosts(self, host_ids: Container[str]) -> EnrollmentToken:
        """Return a copy of the token without these hosts, which frees their uses."""
        remaining = tuple(entry for entry in self.hosts if entry[0] not in host_ids)
        return replace(self, hosts=remaining, ended=self.ended + len(self.hosts) - len(remaining))

    def revoke(self, key: PublicKey) -> EnrollmentToken:
        """Return a copy of the token that no longer admits a key, under any host ID."""
        remaining = tuple(entry for entry in self.hosts if entry[1] != key)
        revoked = (key.key_id,) * (len(self.hosts) - len(remaining))
        return replace(self, hosts=remaining, revoked=self.revoked + revoked)

    @property
    def outlasts_cluster_key(self) -> bool:
        """Whether hosts still need the token after their cluster's key has been replaced.

        A supervisor gives the new key to its own hosts and agents. Other ephemeral hosts learn it
        from the gateways, and enroll again after an outage.
        """
        is_supervised = self.local_to is not None or self.token_id.startswith(AGENT_TOKEN_PREFIX)
        return is_supervised or (self.ephemeral and bool(self.used or self.ended))

    def after_key_change(self) -> EnrollmentToken | None:
        """Return what remains of the token once its cluster's key is replaced, if anything.

        Only hosts check the key in a token, so a thief could substitute the new one. Tokens for
        gateways are revoked separately.
        """
        if self.role == "gateway" or self.outlasts_cluster_key or self.used >= self.uses:
            return self
        if not self.used:
            return None
        # Deleting the token would revoke its hosts, so it expires with its last use instead.
        return replace(self, expires=min(self.expires, int(self.last_used or 0)))

    def matches(self, secret: str) -> bool:
        """Return whether this is the token's secret."""
        return hmac.compare_digest(digest_of(secret), self.digest)

    def allows_hostname(self, hostname: str) -> bool:
        """Return whether an agent that joined with this token may use a canonical hostname."""
        return allows(self.hostnames, hostname)

    def must_replace(self, host_id: str, wall: float) -> bool:
        """Return whether a new host can join at `wall`, but only in place of an enrolled host."""
        if not self.ephemeral or not self.hosts or self.expires <= wall:
            return False
        return self.used >= self.uses or host_id in dict(self.hosts)

    def is_exhausted(self, wall: float) -> bool:
        """Return whether the token is used up or has expired at `wall` (Unix seconds)."""
        return self.used >= self.uses or self.expires <= wall


def is_local_only(url: str) -> bool:
    """Return whether a gateway's tunnel URL lacks TLS or is only a wildcard bind address."""
    parts = urlsplit(url)
    return parts.scheme == "http" or parts.hostname in ("0.0.0.0", "::")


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


def token_text(token_id: str, secret: bytes) -> str:
    """Encode a token in the format that hosts send."""
    return f"{token_id}.{encode64(secret)}"
