"""The messages in which a remote gateway requests and receives its certificates.

A response is signed with the cluster's key and repeats the request's nonce, so it can be neither
forged nor replayed. Private keys are encrypted for the requesting gateway.
"""

from collections.abc import Sequence
from typing import Annotated, Final

from pydantic import BaseModel, ConfigDict, Field

from smartgw.control.api.models import Model
from smartgw.features.certificates.data.source_plan import SourcePlan
from smartgw.state.disk.bundle import SignedFormat
from smartgw_certs.pending import PendingOrder
from smartgw_hosts.protocol.identity import Identity, PublicKey

FORMAT: Final = SignedFormat(b"smartgw-certificates", b"smartgw/certificates/v1", 1, 64 << 20)
MEDIA_TYPE: Final = "application/vnd.smartgw.certificates"
MAX_NAMES: Final = 100
"""The maximum number of certificates in one response."""

_Version = Annotated[str, Field(pattern="^([0-9a-f]{24})?$")]


class CertificateRequest(Model):
    """A remote gateway's request for changes to its certificates."""

    public_key: str = Field(
        min_length=1,
        max_length=64,
        examples=["ed25519:11qYAYKxCrfVS_7TyWQHOg7hcvPapiMlrwIaaPcHURo"],
        description="The caller's own key, for which private keys are encrypted.",
    )
    nonce: str = Field(
        pattern="^[0-9a-f]{32}$",
        examples=["5a" * 16],
        description="A random value that the signed response repeats.",
    )
    index_version: _Version = Field(
        default="", description="The version of the certificate list that the caller has."
    )
    orders_version: _Version = Field(
        default="", description="The version of the ACME challenges that the caller answers."
    )
    names: list[Annotated[str, Field(max_length=255)]] = Field(
        default=[],
        max_length=MAX_NAMES,
        examples=[["shop.example.com"]],
        description="The certificates to return, by their first hostname.",
    )


class _Message(BaseModel):
    """Ignores unknown fields, because the source may run a later version."""

    model_config = ConfigDict(frozen=True, defer_build=True)


class SealedCertificate(_Message):
    """A PEM chain with its encrypted private key. `names[0]` identifies the certificate."""

    names: tuple[str, ...] = Field(min_length=1)
    fingerprint: int
    chain: str
    sealed_key: str


class CertificateResponse(_Message):
    """A source's response.

    Attributes:
        index: The fingerprints of all of the gateway's certificates by name, or None if the
            gateway already has this version.
        orders: The orders in progress for the gateway's tenants, by record key.
        certificates: The requested certificates that the gateway may have.
        revision: The revision of the certificate bucket that the index describes.
        plan: The certificates that the gateway can expect, including those not ordered yet.
            A source that sends no plan promises none, so the gateway keeps serving plain HTTP.
    """

    gateway: str
    nonce: str
    index_version: str
    index: dict[str, int] | None
    orders_version: str
    orders: dict[str, PendingOrder]
    certificates: tuple[SealedCertificate, ...]
    revision: int | None = None
    plan: SourcePlan = SourcePlan(orders=False)

    def signed(self, identity: Identity) -> bytes:
        """Serialize and sign the response."""
        return FORMAT.seal(self.model_dump_json().encode(), identity)

    @classmethod
    def verified(
        cls, data: bytes, keys: Sequence[PublicKey], *, gateway: str, nonce: str
    ) -> CertificateResponse:
        """Parse the response to one request. Raises ValueError if it is not authentic."""
        response = cls.model_validate_json(FORMAT.body(data, *keys))
        if (response.gateway, response.nonce) != (gateway, nonce):
            raise ValueError("it answers a different request")
        return response
