"""Checks offline how an existing Kubernetes installation would be served."""
