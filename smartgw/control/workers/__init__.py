"""Supervises the worker processes, and hands over to a new gateway process."""
