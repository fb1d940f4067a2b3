"""API operations for apps and their rules."""
