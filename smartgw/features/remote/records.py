"""The registrations of remote gateways (contract 16.9)."""

import hmac
from collections.abc import Mapping
from dataclasses import asdict, dataclass, replace
from hashlib import sha256
from operator import attrgetter
from typing import Any, Final

from smartgw.features.tenants.records import check_fields, read_ids, read_number, read_text
from smartgw.state.kinds import Kind
from smartgw_hosts.protocol.ids import check_id

GATEWAYS: Final = "gateways"
ROTATION_SECONDS: Final = 86_400
DIGEST_PATTERN: Final = "[0-9a-f]{64}"


@dataclass(frozen=True, slots=True)
class GatewayApart:
    """The registration of a gateway that gets bundles.

    Attributes:
        tenants: whose records it gets, sorted.
        digest: SHA-256 of its token, in hex.
        before, until: that of the token before, and when it ends at the latest, in Unix seconds.
        cert_sha256: that of the client certificate which it must show, or None.
    """

    gateway: str
    tenants: tuple[str, ...]
    digest: str
    before: str | None = None
    until: int = 0
    cert_sha256: str | None = None

    @property
    def key(self) -> str:
        return gateway_key(self.gateway)

    def accepts(self, digest: str, now: float) -> bool:
        """Return whether the token with this digest is this gateway's."""
        is_old = now < self.until and hmac.compare_digest(digest, self.before or "")
        return is_old or hmac.compare_digest(digest, self.digest)

    def rotated(self, digest: str, now: float) -> "GatewayApart":
        """Return it with a new token. If the last new one was never used, only that one ends."""
        if now < self.until:
            return replace(self, digest=digest)
        return replace(self, digest=digest, before=self.digest, until=int(now) + ROTATION_SECONDS)


def token_digest(token: str) -> str:
    """Return what is stored of a gateway's token."""
    return sha256(token.encode(errors="replace")).hexdigest()


def gateway_key(gateway: str) -> str:
    """Return the key of a gateway apart."""
    return f"{GATEWAYS}.{gateway}"


def read_gateway(members: Mapping[str, Any]) -> GatewayApart:
    """Parse the stored members of a gateway apart. Raises ValueError."""
    check_fields(members, GatewayApart)
    before, certificate = (
        None if members[name] is None else read_text(members, name, DIGEST_PATTERN)
        for name in ("before", "cert_sha256")
    )
    return GatewayApart(
        gateway=check_id("gateway id", members["gateway"]),
        tenants=read_ids(members, "tenants"),
        digest=read_text(members, "digest", DIGEST_PATTERN),
        before=before,
        until=read_number(members, "until", range(1 << 37)),
        cert_sha256=certificate,
    )


KINDS: Final = (
    Kind(
        prefix=GATEWAYS,
        model=GatewayApart,
        key=attrgetter("key"),
        read=read_gateway,
        write=asdict,
        describe="gateway {}".format,
        tenants=lambda gateway: gateway.tenants,
    ),
)
