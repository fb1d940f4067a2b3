"""Commands for tenants and their secrets."""
