"""Tenants, their secrets and their gateways, as records."""
