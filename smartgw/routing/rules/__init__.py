"""Parses the routing rules of an app, and matches requests against them."""
