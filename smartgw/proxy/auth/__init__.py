"""Authenticates callers by API key or JWT."""
