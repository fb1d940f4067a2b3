"""The API for custom domains."""
