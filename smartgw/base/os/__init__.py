"""Helpers for sockets, files, memory and processes."""
