"""The on-disk copy of the shared state."""
