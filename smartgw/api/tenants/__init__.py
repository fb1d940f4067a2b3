"""The API for tenants, their secrets and their gateways."""
