"""Decides which cluster serves a request, and when a read may fail over."""
