"""Orders and renews certificates through ACME (RFC 8555)."""
