"""Worker-side code: selects the certificate for a TLS handshake."""
