"""The traffic and recent requests of the whole installation, and `explain`."""
