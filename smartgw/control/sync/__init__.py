"""Applies changes of the shared state, and reports whether they were accepted."""
