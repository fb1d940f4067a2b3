"""Enrollment tokens, by which a host without an enrollment gets one (contract 13.5)."""

import hashlib
import hmac
import json
import re
from collections.abc import Container, Iterator
from dataclasses import dataclass, replace
from typing import Final

from smartgw_hosts.protocol.addresses import parse_address
from smartgw_hosts.protocol.enrollment import Enrollment
from smartgw_hosts.protocol.identity import PublicKey, decode64, encode64
from smartgw_hosts.protocol.ids import check_app_id, check_id
from smartgw_hosts.protocol.strict_json import parse_object
from smartgw_hosts.tunnel.opening import parse_keys

SECRET_BYTES: Final = 32
MAX_USES: Final = 400
"""The number of hosts that fit into the record of a token."""

_DIGEST = re.compile(r"[0-9a-f]{64}")
_PREFIX: Final = "smartgw-join:"


@dataclass(frozen=True, slots=True)
class EnrollmentToken:
    """The stored record of a token. The secret itself is not stored.

    Attributes:
        digest: SHA-256 of the secret, as hex digits.
        apps: the apps that hosts may serve, with `*` as in enrollments.
        uses: the number of hosts that it may have enrolled at the same time.
        expires: Unix seconds.
        prefix: the beginning that the ids of these hosts must have.
        hosts: the ids and keys that it has enrolled. They stay enrolled after its end.
        ephemeral: each enrollment ends some time after the host's last tunnel.
        ended: the number of enrollments that have ended so.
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

    @property
    def enrollments(self) -> Iterator[Enrollment]:
        """The enrollments that it has made."""
        for host_id, key in self.hosts:
            yield Enrollment(host_id, key, self.cluster, self.apps)

    def enroll(self, host_id: str, key: PublicKey) -> "EnrollmentToken":
        """Return the token after one more use."""
        return replace(self, hosts=(*self.hosts, (host_id, key)))

    def end(self, host_ids: Container[str]) -> "EnrollmentToken":
        """Return the token without the enrollments of these hosts. Their uses become free."""
        left = tuple(one for one in self.hosts if one[0] not in host_ids)
        return replace(self, hosts=left, ended=self.ended + len(self.hosts) - len(left))

    def matches(self, secret: str) -> bool:
        """Return whether this is the token's secret."""
        return hmac.compare_digest(digest_of(secret), self.digest)

    def is_over(self, wall: float) -> bool:
        """Return whether the token enrolls nobody any more. `wall`: Unix seconds."""
        return len(self.hosts) >= self.uses or self.expires <= wall


def digest_of(secret: str) -> str:
    """Return the hash of a secret, which is stored instead of it."""
    return hashlib.sha256(secret.encode()).hexdigest()


def check_digest(value: object) -> str:
    """Return the hash of a secret if it is one. Raises ValueError."""
    if isinstance(value, str) and _DIGEST.fullmatch(value):
        return value
    raise ValueError("digest: must be 64 hex digits in lower case")


def token_text(token_id: str, secret: bytes) -> str:
    """Return a token as hosts send it."""
    return f"{token_id}.{encode64(secret)}"


@dataclass(frozen=True, slots=True)
class JoinString:
    """All that a host needs to join, in one string.

    Attributes:
        url: the gateway's address.
        pin: the key that the gateway must prove, or None for a certificate of an authority.
        token: as hosts send it.
        apps: the apps that the host serves, unless it is told others.
        prefix: the beginning of the host's id.
        cluster: the cluster that the token belongs to, or "" if the string does not say.
        other_pins: the cluster's other keys during a key rotation.
    """

    url: str
    pin: PublicKey | None
    token: str
    apps: tuple[str, ...]
    prefix: str = ""
    cluster: str = ""
    other_pins: tuple[PublicKey, ...] = ()

    @property
    def pins(self) -> tuple[PublicKey, ...]:
        """All keys that the gateway may prove."""
        return () if self.pin is None else (self.pin, *self.other_pins)

    def encode(self) -> str:
        """Return the string."""
        members = {
            "url": self.url,
            "pin": None if self.pin is None else self.pin.text,
            "token": self.token,
            "apps": self.apps,
            "prefix": self.prefix,
            "cluster": self.cluster,
        }
        if self.other_pins:
            members["other_pins"] = tuple(key.text for key in self.other_pins)
        return _PREFIX + encode64(json.dumps(members, separators=(",", ":")).encode())


def read_join(text: str) -> JoinString:
    """Parse a join string. Raises ValueError, which never shows a part of it."""
    try:
        members = parse_object(decode64(text.strip().removeprefix(_PREFIX)))
        url, pin, token = (members[name] for name in ("url", "pin", "token"))
        apps, prefix = members["apps"], members["prefix"]
        cluster = members.get("cluster")
        if not (isinstance(url, str) and isinstance(token, str) and isinstance(apps, list)):
            raise ValueError
        return JoinString(
            url=str(parse_address(url)),
            pin=PublicKey.parse(pin) if isinstance(pin, str) else None,
            token=token,
            apps=tuple(map(check_app_id, apps)),
            prefix=check_id("prefix", prefix) if prefix else "",
            cluster=check_id("cluster id", cluster) if cluster else "",
            other_pins=parse_keys(members.get("other_pins", [])),
        )
    except (KeyError, ValueError):
        pass
    raise ValueError("it is no join string; copy all that `smartgw join-tokens create` printed")
