"""Commands for remote gateways and their bundles."""
