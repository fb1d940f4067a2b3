"""Decides whether each app can serve requests."""
