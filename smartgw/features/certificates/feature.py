"""Connects the certificates feature to the gateway."""

from smartgw.control.feature import Feature


class CertificatesFeature(Feature):
    """TLS certificates: uploaded files, ACME orders and renewal."""
