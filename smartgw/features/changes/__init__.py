"""Declarative changes: apply, diff, history and rollback."""
