"""Adds named listeners and supplied certificates to the data plane (contract 11.10, 9.10)."""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from smartgw.base.hostnames import ANY_HOSTNAME, wildcards_above
from smartgw.proxy.worker.data_plane import LocalDataPlane
from smartgw.proxy.worker.topics import KeyedTopic, Stage
from smartgw_certs.selection import Certificate

if TYPE_CHECKING:
    from smartgw.transport.downstream.certificates import ServerCertificates


@dataclass(frozen=True, slots=True)
class PortUpdate:
    """The named listener that a pool port serves."""

    listener: str
    tls: bool


@dataclass(frozen=True, slots=True, eq=False, kw_only=True)
class ServedCertificate(Certificate):
    """A supplied certificate. `names` are the hostnames of its record, not of the certificate."""

    listener: str | None

    def covers(self, hostname: str) -> bool:
        if self.listener is None:
            return Certificate.covers(self, hostname)
        return not self.names.isdisjoint(patterns_for(hostname))


def patterns_for(hostname: str) -> Iterator[str]:
    """Yield the names that match a hostname on a named listener, the most specific first."""
    yield hostname
    yield from wildcards_above(hostname)
    yield ANY_HOSTNAME


PORTS: Final = KeyedTopic[PortUpdate]("listener ports", Stage.FIRST)
"""The assigned pool ports of this cluster, by port number."""
CERTIFICATES: Final = KeyedTopic[ServedCertificate](
    "supplied certificates",
    Stage.FIRST,
    in_control_process=True,  # probes compare the certificate that they get with this one
    size=lambda certificate: len(certificate.chain) + len(certificate.key),
)
"""The supplied certificates with their decrypted keys, by record key."""


class SharedCertificates:
    """Keeps the supplied certificates of `listen.https` up to date."""

    def __init__(self, certificates: "ServerCertificates") -> None:
        self._certificates = certificates
        self._served: dict[str, ServedCertificate] = {}

    def update(self, changes: Mapping[str, ServedCertificate | None]) -> None:
        removed = [self._served.pop(key) for key in changes if key in self._served]
        added = {key: new for key, new in changes.items() if new and new.listener is None}
        self._served |= added
        self._certificates.replace(removed, added.values())


def install(plane: LocalDataPlane) -> None:
    """Serve supplied certificates and the pool. Runs after the certificates feature's `install`."""
    listeners = plane.listeners
    if listeners.certificates is not None:
        plane.handlers.subscribe(CERTIFICATES, SharedCertificates(listeners.certificates).update)
    if listeners.has_pool:
        # Imported lazily, because most gateways have no pool.
        from smartgw.features.listeners.data.pool import PortPool

        pool = PortPool(plane)
        plane.handlers.subscribe(PORTS, pool.update_ports)
        plane.handlers.subscribe(CERTIFICATES, pool.update_certificates)
