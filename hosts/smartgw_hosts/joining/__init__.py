"""Joining with a token: the host's identity, and its access to NATS."""
