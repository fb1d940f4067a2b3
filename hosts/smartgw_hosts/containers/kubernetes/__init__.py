"""A small Kubernetes client, and the source that turns labeled Services into containers."""
