"""Tunnels: connections that a host opens to gateways in order to receive requests."""
