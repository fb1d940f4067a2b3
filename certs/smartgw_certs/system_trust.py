"""Makes `requests` verify servers as curl does."""

import ssl
from functools import cached_property
from typing import Any

from requests.adapters import HTTPAdapter


class TrustAdapter(HTTPAdapter):
    """Verifies servers with the session's CA file, or else the system's CAs instead of certifi's.

    Unlike urllib3's own context, it accepts a private CA that lacks optional extensions.
    """

    def __init__(self, *, has_ca_file: bool) -> None:
        super().__init__()
        self._has_ca_file = has_ca_file

    @cached_property
    def _tls(self) -> ssl.SSLContext:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
        if not self._has_ca_file:  # urllib3 loads that file for each connection
            context.load_default_certs()
        return context

    def build_connection_pool_key_attributes(
        self, request: Any, verify: Any, cert: Any = None
    ) -> tuple[Any, Any]:
        host, options = super().build_connection_pool_key_attributes(request, verify, cert)
        return host, {**options, "ssl_context": self._tls}

    def cert_verify(self, conn: Any, url: str, verify: Any, cert: Any) -> None:
        super().cert_verify(conn, url, verify if self._has_ca_file else True, cert)
        if not self._has_ca_file:
            conn.ca_certs = None
            conn.ca_cert_dir = None
