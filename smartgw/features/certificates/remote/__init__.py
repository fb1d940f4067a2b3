"""Delivers certificates and ACME challenges to remote gateways (contract 16.9)."""
