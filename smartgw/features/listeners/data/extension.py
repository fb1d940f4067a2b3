"""Adds named listeners and supplied certificates to the data plane (contract 11.10, 9.10)."""

from collections.abc import Mapping
from typing import TYPE_CHECKING

from smartgw.features.listeners.data.topics import CERTIFICATES, PORTS, ServedCertificate
from smartgw.proxy.worker.data_plane import LocalDataPlane

if TYPE_CHECKING:
    from smartgw.transport.downstream.certificates import ServerCertificates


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
