"""The command-line options for a machine's ports, which error messages also refer to."""

from typing import Final

PORT_OPTIONS: Final = {
    "http": ("--http-port", "port for HTTP (default: 80)"),
    "https": ("--https-port", "port for HTTPS (default: 443)"),
    "peers": ("--peer-port", "port for tunnels and other gateways (default: 8443)"),
    "nats": ("--nats-port", "port for NATS clients (default: 4222)"),
    "nats_routes": ("--nats-route-port", "port for other NATS servers (default: 6222)"),
    "redis": ("--redis-port", "port for shared rate limits (default: 6380)"),
    "internal": ("--internal-port", "loopback port for the API and metrics (default: 9080)"),
}
"""The flag and the help text for each field of `Ports`."""
