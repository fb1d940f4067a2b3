"""Bundles: the shared state in one signed file."""
