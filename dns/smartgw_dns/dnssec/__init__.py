"""Signed zones: keys, signatures and proofs (RFC 4033 to 4035)."""
