"""The registrations of remote gateways (contract 16.9)."""

import hmac
from dataclasses import dataclass, replace
from hashlib import sha256
from operator import attrgetter
from typing import Annotated, Final

from pydantic import Field

from smartgw.base.codec import Codec
from smartgw.control.api.models import Id, Writable
from smartgw.state.kinds import Kind

GATEWAYS: Final = "gateways"
ROTATION_SECONDS: Final = 86_400
MAX_TENANTS: Final = 100

_Digest = Annotated[str, Field(pattern="^[0-9a-f]{64}$")]


@dataclass(frozen=True, slots=True)
class GatewayApart:
    """The registration of a gateway that gets bundles.

    Attributes:
        tenants: whose records it gets, sorted.
        digest: SHA-256 of its token, in hex.
        before, until: that of the token before, and when it ends at the latest, in Unix seconds.
        cert_sha256: that of the client certificate which it must show, or None.
    """

    gateway: Id
    tenants: Annotated[
        tuple[Id, ...],
        Field(max_length=MAX_TENANTS),
        Writable(list[Id], min_length=1, max_length=MAX_TENANTS, examples=[["acme"]]),
    ]
    digest: _Digest
    before: _Digest | None = None
    until: Annotated[int, Field(ge=0, lt=1 << 37)] = 0
    cert_sha256: Annotated[
        _Digest | None,
        Writable(description="SHA-256 of its client certificate in DER, as hex digits."),
    ] = None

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


_GATEWAY: Final = Codec(GatewayApart)


KINDS: Final = (
    Kind(
        prefix=GATEWAYS,
        model=GatewayApart,
        key=attrgetter("key"),
        read=_GATEWAY.load,
        write=_GATEWAY.dump,
        describe="gateway {}".format,
        tenants=lambda gateway: gateway.tenants,
        quota="remote_gateways",
    ),
)
