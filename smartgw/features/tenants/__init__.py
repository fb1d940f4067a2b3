"""Tenants: ownership, quotas, secrets and suspension."""
