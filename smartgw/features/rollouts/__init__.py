"""Staged rollouts of configuration changes."""
