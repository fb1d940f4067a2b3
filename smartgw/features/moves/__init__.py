"""Moves an app to another owner cluster (contract 4.15)."""
