"""API operations for tenants and their secrets."""
