"""Counters, metrics and traces."""
