"""Gateways apart, which get their part of the state as bundles."""
