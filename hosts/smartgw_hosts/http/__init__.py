"""Strict HTTP/1 parsers shared by the gateway and the sidecar."""
