"""API operations for remote gateways and their bundles."""
