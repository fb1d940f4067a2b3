"""Runs operators' Python plugins in separate processes."""
