"""Apps and their routing rules."""
