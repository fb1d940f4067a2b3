"""Makes `requests` trust the system's CAs, as the `ssl` module does."""

from typing import Any

from requests.adapters import HTTPAdapter


class SystemTrustAdapter(HTTPAdapter):
    """Verifies servers with the system's trust store instead of the list bundled with certifi."""

    def cert_verify(self, conn: Any, url: str, verify: Any, cert: Any) -> None:
        super().cert_verify(conn, url, True, cert)
        # Without either location, urllib3 loads OpenSSL's default CAs.
        conn.ca_certs = None
        conn.ca_cert_dir = None
