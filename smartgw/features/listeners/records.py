"""The records of named listeners and supplied certificates (contract 11.10, 9.10).

Both kinds belong to the platform, so they stay out of remote gateways' bundles.
"""

from dataclasses import dataclass, field
from operator import attrgetter
from typing import Annotated, Final

from pydantic import Field

from smartgw.base.codec import Codec, UnixSeconds, as_tuple, sorted_pairs
from smartgw.base.hostnames import MAX_HOSTNAME
from smartgw.control.api.models import Id
from smartgw.features.apps.records import Labels
from smartgw.features.hosts.records import Digest
from smartgw.state.kinds import Kind

MAX_CERTIFICATES: Final = 2_000
MAX_HOSTNAMES: Final = 100
MAX_CHAIN_LENGTH: Final = 32_768
MAX_KEY_LENGTH: Final = 16_384

Port = Annotated[int, Field(ge=1, le=65_535)]
_Labels = Annotated[tuple[tuple[str, str], ...], sorted_pairs(Labels)]
_Hostnames = Annotated[
    list[Annotated[str, Field(min_length=1, max_length=MAX_HOSTNAME)]],
    Field(min_length=1, max_length=MAX_HOSTNAMES),
]


@dataclass(frozen=True, slots=True, kw_only=True)
class ListenerBinding:
    """Assigns a pool port of one cluster's gateways to a named listener."""

    cluster: Id
    port: Port
    listener: Id
    tls: bool = False
    labels: _Labels = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class SuppliedCertificate:
    """A certificate that its supplier renews and deletes.

    Attributes:
        listener: The named listener that serves it, or None for `listen.https`.
        hostnames: The sorted hostnames, wildcards or `*` for which it is served.
        chain: The PEM chain, leaf first and without the root.
        sealed: The encrypted PEM private key.
        fingerprint: The SHA-256 of the chain as it was submitted.
    """

    id: Id
    listener: Id | None
    hostnames: Annotated[tuple[str, ...], as_tuple(_Hostnames)]
    chain: Annotated[str, Field(pattern="^[ -~\n]+$")] = field(repr=False)
    sealed: Annotated[str, Field(pattern="^[A-Za-z0-9_-]+$")] = field(repr=False)
    fingerprint: Digest
    not_before: UnixSeconds
    not_after: UnixSeconds
    labels: _Labels = ()

    @property
    def key(self) -> str:
        """The key of the record, to which `sealed` is bound."""
        return certificate_key(self.id)


def binding_key(cluster: str, port: int | str) -> str:
    return f"listeners.{cluster}.{port}"


def certificate_key(certificate_id: str) -> str:
    return f"supplied_certificates.{certificate_id}"


_BINDING: Final = Codec(ListenerBinding)
_CERTIFICATE: Final = Codec(SuppliedCertificate)
BINDINGS: Final = Kind(
    prefix="listeners",
    model=ListenerBinding,
    key=lambda binding: binding_key(binding.cluster, binding.port),
    read=_BINDING.load,
    write=_BINDING.dump,
    describe=lambda name: "listener port {1} of cluster {0}".format(*name.partition(".")[::2]),
    listed=lambda _: True,
)
SUPPLIED_CERTIFICATES: Final = Kind(
    prefix="supplied_certificates",
    model=SuppliedCertificate,
    key=attrgetter("key"),
    read=_CERTIFICATE.load,
    write=_CERTIFICATE.dump,
    describe="supplied certificate {}".format,
    listed=lambda _: True,
    history="none",  # a replaced private key must not stay in the bucket
)
