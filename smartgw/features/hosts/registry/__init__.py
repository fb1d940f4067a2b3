"""The gateway's registry of hosts: discovery, health checks and trust."""
