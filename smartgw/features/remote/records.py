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
class RemoteGateway:
    """The registration of a remote gateway.

    Attributes:
        tenants: The sorted tenants whose records it receives.
        digest: The SHA-256 hash of its token, in hex.
        before: The hash of its previous token, during a rotation.
        until: When the previous token expires, in Unix seconds.
        cert_sha256: The hash of the client certificate that it must present, or None.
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
        Writable(
            description="The hex SHA-256 hash of the gateway's DER-encoded client certificate."
        ),
    ] = None

    @property
    def key(self) -> str:
        return gateway_key(self.gateway)

    def accepts(self, digest: str, now: float) -> bool:
        """Return whether a token digest is valid for this gateway."""
        is_old = now < self.until and hmac.compare_digest(digest, self.before or "")
        return is_old or hmac.compare_digest(digest, self.digest)

    def rotated(self, digest: str, now: float) -> "RemoteGateway":
        """Return a copy with a new token.

        If a rotation is already in progress, its unused token is replaced.
        """
        if now < self.until:
            return replace(self, digest=digest)
        return replace(self, digest=digest, before=self.digest, until=int(now) + ROTATION_SECONDS)


def token_digest(token: str) -> str:
    """Return the hash that is stored for a gateway token."""
    return sha256(token.encode(errors="replace")).hexdigest()


def gateway_key(gateway: str) -> str:
    """Return the record key of a remote gateway."""
    return f"{GATEWAYS}.{gateway}"


_GATEWAY: Final = Codec(RemoteGateway)


KINDS: Final = (
    Kind(
        prefix=GATEWAYS,
        model=RemoteGateway,
        key=attrgetter("key"),
        read=_GATEWAY.load,
        write=_GATEWAY.dump,
        describe="gateway {}".format,
        tenants=lambda gateway: gateway.tenants,
        quota="remote_gateways",
        listed=lambda _: True,
    ),
)
