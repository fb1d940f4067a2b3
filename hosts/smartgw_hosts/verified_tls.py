"""TLS that authenticates the server by its name and a certificate authority."""

import ssl
from pathlib import Path


def verified_tls(*, cafile: Path | str | None = None, cadata: str | None = None) -> ssl.SSLContext:
    """Return a client context that trusts these PEM certificates, or else the system's."""
    context = ssl.create_default_context(cafile=cafile, cadata=cadata)
    # Python requires extensions that curl does not. Many private CAs lack them, among them those
    # of Kubernetes clusters and any that `openssl req -x509` creates by default.
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    return context
