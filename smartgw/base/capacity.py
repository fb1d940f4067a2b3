"""The gateway's capacity limits, as named in errors, metrics and the status."""

from enum import StrEnum
from typing import Final


class CapacityLimit(StrEnum):
    """A limit that can delay or reject a request. The value is its setting's name, if any."""

    CLIENT_BUFFERS = "client_buffers"
    CLIENT_SHARE = "client_share"
    CONNECTIONS = "limits.connections"
    CONNECTIONS_PER_ADDRESS = "limits.connections_per_address"
    CONNECTIONS_PER_HOST = "upstream.max_connections_per_host"
    HELD_BYTES = "limits.buffered_body_bytes"
    HOST_STREAMS = "host_streams"
    LOCAL_SOCKETS = "local_sockets"
    MEMORY = "limits.memory_mib"
    OPEN_FILES = "open_files"
    PASSWORD_CHECKS = "password_checks"
    REQUESTS = "limits.requests"
    TENANT_CONNECTIONS = "tenant_connections"
    TUNNEL_STREAMS = "tunnels.max_streams"

    @property
    def detail(self) -> str:
        """The `detail` of an error response caused by this limit."""
        return f"limit {self.value} reached: {_TEXTS[self][0]}"

    @property
    def fix(self) -> str:
        """The suggested fix for operators."""
        return _TEXTS[self][1]


_TEXTS: Final = {
    CapacityLimit.CLIENT_SHARE: (
        "this address has too many requests in progress at a busy app",
        "Find the addresses in the access log, and deny unwanted ones with ip_filter.",
    ),
    CapacityLimit.CLIENT_BUFFERS: (
        "too much data from or for this address is waiting to be read",
        "If these clients are legitimate, speed up the app or give the gateway more memory "
        "(limits.memory_mib).",
    ),
    CapacityLimit.CONNECTIONS: (
        "too many client connections",
        "Raise limits.connections, or add gateways.",
    ),
    CapacityLimit.CONNECTIONS_PER_ADDRESS: (
        "too many connections from this address",
        "If many clients share one address, raise limits.connections_per_address.",
    ),
    CapacityLimit.CONNECTIONS_PER_HOST: (
        "all connections to the upstream are busy with other requests",
        "Add hosts, or raise upstream.max_connections_per_host.",
    ),
    CapacityLimit.HELD_BYTES: (
        "too many large requests are in progress",
        "Raise limits.buffered_body_bytes.",
    ),
    CapacityLimit.HOST_STREAMS: (
        "the host allows no more streams on its tunnels",
        "Add hosts, or raise the host's open file limit (ulimit -n).",
    ),
    CapacityLimit.LOCAL_SOCKETS: (
        "the gateway has no free local port or file descriptor",
        "Check socket usage on the gateway's machine: ss -s",
    ),
    CapacityLimit.MEMORY: (
        "the gateway is low on memory",
        "Give the machine or container more memory, raise limits.memory_mib if it is set, or add "
        "gateways.",
    ),
    CapacityLimit.OPEN_FILES: (
        "the gateway cannot open more connections",
        "Raise the gateway's open file limit (ulimit -n, or LimitNOFILE= with systemd).",
    ),
    CapacityLimit.PASSWORD_CHECKS: (
        "too many passwords are waiting to be verified",
        "Many addresses are sending passwords at once. If they are guessing, deny them with "
        "ip_filter; otherwise add workers (processes.workers).",
    ),
    CapacityLimit.REQUESTS: (
        "this app has used up its share of concurrent requests",
        "Speed up the app, or raise limits.requests.",
    ),
    CapacityLimit.TENANT_CONNECTIONS: (
        "this tenant has used up its share of the gateway's connections",
        "Raise limits.connections, the open file limit and the memory limit, or add gateways.",
    ),
    CapacityLimit.TUNNEL_STREAMS: (
        "all tunnels of the app's hosts are busy with other requests",
        "Add hosts, or raise tunnels.max_streams.",
    ),
}


def limit_named_in(text: bytes) -> CapacityLimit | None:
    """Return the limit whose `detail` appears in the Proxy-Status header of another gateway."""
    return next((limit for limit in CapacityLimit if limit.detail.encode() in text), None)
