"""Computes whether each app and hostname is live."""
