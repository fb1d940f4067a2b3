"""The record of a certificate that the platform or a Kubernetes controller supplies."""

from collections.abc import Iterator
from dataclasses import dataclass, field, replace
from operator import attrgetter
from typing import Annotated, Final

from pydantic import Field

from smartgw.base.codec import OPTIONAL, UnixSeconds, as_tuple, sorted_pairs
from smartgw.base.hostnames import MAX_HOSTNAME, is_wildcard
from smartgw.control.api.models import Id
from smartgw.features.apps.records import Labels
from smartgw.state.config_state import ConfigState, LinkedKind
from smartgw.state.credentials import Digest
from smartgw.state.effects import Effect, name_some
from smartgw_certs.selection import Certificate

MAX_CERTIFICATES: Final = 2_000
MAX_HOSTNAMES: Final = 100
MAX_CHAIN_LENGTH: Final = 32_768
MAX_KEY_LENGTH: Final = 16_384
_Hostnames = Annotated[
    list[Annotated[str, Field(min_length=1, max_length=MAX_HOSTNAME)]],
    Field(min_length=1, max_length=MAX_HOSTNAMES),
]


@dataclass(frozen=True, slots=True, kw_only=True)
class SuppliedCertificate:
    """A certificate that its supplier renews and deletes.

    Attributes:
        id: A hostname that it serves on `listen.https`, or a name without dots.
        listener: The named listener that serves it, or None for `listen.https`.
        hostnames: The sorted hostnames, wildcards or `*` for which it is served.
        chain: The PEM chain, leaf first and without the root.
        sealed: The encrypted PEM private key.
        fingerprint: The SHA-256 of the chain as it was submitted.
    """

    id: Annotated[str, Field(pattern="^[A-Za-z0-9_.-]+$", max_length=MAX_HOSTNAME)]
    listener: Id | None
    hostnames: Annotated[tuple[str, ...], as_tuple(_Hostnames)]
    chain: Annotated[str, Field(pattern="^[ -~\n]+$")] = field(repr=False)
    sealed: Annotated[str, Field(pattern="^[A-Za-z0-9_-]+$")] = field(repr=False)
    fingerprint: Digest
    not_before: UnixSeconds
    not_after: UnixSeconds
    labels: Annotated[tuple[tuple[str, str], ...], sorted_pairs(Labels)] = ()
    tenant: Annotated[Id | None, OPTIONAL] = None

    @property
    def key(self) -> str:
        """The key of the record, to which `sealed` is bound."""
        return supplied_key(self.id)

    @property
    def described(self) -> Certificate:
        """The certificate as the handshake ranks it, but without its private key."""
        return Certificate(
            names=frozenset(self.hostnames),
            not_before=self.not_before,
            not_after=self.not_after,
            chain=self.chain.encode(),
            # A tenant's wildcard must not displace the certificates of other apps below it.
            uploaded=self.tenant is None or not any(map(is_wildcard, self.hostnames)),
            record=self.key,
        )


def supplied_key(certificate_id: str) -> str:
    # Dots separate the parts of a key, and no ID contains an equals sign.
    return f"supplied_certificates.{certificate_id.replace('.', '=')}"


def _certificate_effects(before: ConfigState, after: ConfigState, key: str) -> Iterator[Effect]:
    old, new = before.get(key, SuppliedCertificate), after.get(key, SuppliedCertificate)
    if old is None:
        return
    kept = new.hostnames if new is not None and new.listener == old.listener else ()
    if names := name_some({*old.hostnames} - {*kept}):
        yield Effect(key, "removed", f"certificate {old.id} is no longer served for {names}")


SUPPLIED_CERTIFICATES: Final = LinkedKind(
    prefix="supplied_certificates",
    model=SuppliedCertificate,
    key=attrgetter("key"),
    effects=_certificate_effects,
    describe=lambda name: f"certificate {name.replace('=', '.')}",
    listed=lambda _: True,
    tenants=lambda record: () if record.tenant is None else (record.tenant,),
    quota="supplied_certificates",
    map_secrets=lambda record, mapper: replace(record, sealed=mapper(record.key, record.sealed)),
    history="none",  # a replaced private key must not stay in the bucket
)
