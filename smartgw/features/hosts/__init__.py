"""Hosts: discovery, enrollment and draining."""
