"""Connections to clients, hosts and peers. This layer is independent of routing rules."""
