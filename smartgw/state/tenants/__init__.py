"""Tenants in the shared state: what is theirs, and what they may have."""
