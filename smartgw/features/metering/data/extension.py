"""Sets up the metering of model calls in a data plane."""

from smartgw.base.identity import own_identity
from smartgw.features.metering.data.response_keys import load_response_keys
from smartgw.proxy.worker.data_plane import LocalDataPlane


def install(plane: LocalDataPlane) -> None:
    """Give the filters their signing keys."""
    filters = plane.proxy.filters
    filters.catalogues.identity = plane.listeners.identity or own_identity(plane.settings)
    filters.responses.keys = load_response_keys(plane.settings, plane.process.secret)
