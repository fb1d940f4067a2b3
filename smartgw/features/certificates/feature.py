"""Connects the certificates feature to the gateway."""

from smartgw.control.feature import Feature
from smartgw.features.certificates.data.files import CERTIFICATE_EXPIRING
from smartgw.features.certificates.problems import CERTIFICATE_MISSING


class CertificatesFeature(Feature):
    """TLS certificates: uploaded files, ACME orders and renewal."""

    data = "smartgw.features.certificates.data.extension"
    problems = (CERTIFICATE_EXPIRING, CERTIFICATE_MISSING)
