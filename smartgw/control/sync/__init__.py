"""Applies changes to the shared state, and reports whether they were accepted."""
