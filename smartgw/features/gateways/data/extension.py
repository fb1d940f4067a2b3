"""Adds named listeners to the data plane."""

from smartgw.features.certificates.data.supplied import CERTIFICATES
from smartgw.features.gateways.data.topics import PORTS
from smartgw.proxy.worker.data_plane import LocalDataPlane
lazy from smartgw.features.gateways.data.pool import PortPool


def install(plane: LocalDataPlane) -> None:
    """Serve the pool. Runs after the certificates feature's `install`."""
    if plane.listeners.has_pool:
        pool = PortPool(plane)
        plane.handlers.subscribe(PORTS, pool.update_ports)
        plane.handlers.subscribe(CERTIFICATES, pool.update_certificates)
