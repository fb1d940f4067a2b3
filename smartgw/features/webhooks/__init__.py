"""Webhooks: signed HTTP requests that report changes of domains and problems."""
