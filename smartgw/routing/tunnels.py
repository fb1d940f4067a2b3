"""Tunnel messages exchanged between a gateway's processes."""

from dataclasses import dataclass
from typing import Final, NamedTuple

from smartgw.telemetry.labels import TunnelEnd
from smartgw_hosts.protocol.identity import PublicKey
from smartgw_hosts.tunnel.handshake import HandshakeReason, TunnelHandshake
from smartgw_hosts.tunnel.link import Sending

TUNNEL: Final = "tunnel"
"""The placeholder address of hosts that connect through a tunnel and cannot be dialed."""
RECONNECT_SECONDS: Final = 2.0
"""How long requests wait for a host to reopen a tunnel before the host counts as unhealthy."""
WORKER_RECONNECT_SECONDS: Final = 5.0
"""How long requests wait in one of several workers, which a distant host may need a few dials to
reach. The wait ends sooner if the host becomes unhealthy because it has reached no worker.
"""
HANDOVER_SECONDS: Final = 15.0
"""How long requests wait for tunnel hosts to reconnect after a handover. A host has to reach every
worker of the new generation, which can take many connection attempts.
"""
PING_SECONDS: Final = 7.0
"""How long a tunnel may be silent in either direction before the gateway sends a PING."""
NONCE_SECONDS: Final = 10.0


class HandshakeNonce:
    """A single-use handshake nonce for one connection. Times are monotonic seconds."""

    __slots__ = ("_issued", "_value")

    def __init__(self, value: str, now: float) -> None:
        self._value: str | None = value
        self._issued = now

    def consume(self, value: str, now: float) -> bool:
        """Consume the nonce. Return whether it matches `value`, is unused and has not expired."""
        expected, self._value = self._value, None
        return value == expected and now - self._issued <= NONCE_SECONDS


@dataclass(frozen=True, slots=True)
class TunnelReplica:
    """A gateway process that needs its own tunnels. `url` is its direct URL, or empty.

    An empty id represents unknown processes, which hosts have to discover. `alternates` are
    for hosts that cannot reach `url`.
    """

    replica_id: str
    url: str = ""
    alternates: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class HandshakeRequest:
    """A tunnel handshake that a process has received.

    Attributes:
        number: the tunnel's sequence number within the process.
        nonce: the connection's nonce, or None if the host did not request one.
        client: the caller's IP address.
        local: whether the connection comes from this machine.
        capacity: the process's limit on upstream connections, which tunnels count against.
    """

    replica_id: str
    number: int
    opening: TunnelHandshake
    nonce: HandshakeNonce | None
    client: str
    local: bool
    capacity: int


@dataclass(frozen=True, slots=True)
class AdmittedTunnel:
    """The response to an accepted tunnel handshake.

    Attributes:
        process_number: increases whenever another process takes over the host.
        http2: the host's app speaks HTTP/2.
        holder: the account charged for the tunnel's connection, memory and flow control window.
        app_url: the URL of the host's first app, or "" if that app has no hostname.
        app_refusal: why one of the host's apps is not served, or "".
        notice: the placements of the host's apps, or "".
        agent: the tunnel carries the requests of the host's containers.
    """

    host_id: str
    key: PublicKey
    process_number: int
    weight: int
    resets: int | None
    http2: bool = False
    holder: str = ""
    app_url: str = ""
    app_refusal: str = ""
    notice: str = ""
    agent: bool = False


@dataclass(frozen=True, slots=True)
class RefusedTunnel:
    """The response to a rejected handshake. `wait` is the retry delay in seconds."""

    fault: HandshakeReason
    detail: str
    wait: float = 0.0


class TunnelLink(NamedTuple):
    """How each end of a tunnel sends, where that is known."""

    host: Sending | None = None
    gateway: Sending | None = None


@dataclass(frozen=True, slots=True)
class EndedTunnel:
    """A notification that an accepted tunnel has closed."""

    replica_id: str
    number: int
    end: TunnelEnd


@dataclass(frozen=True, slots=True)
class PollCommand:
    """Tells a process to send a poll on an agent's tunnel, replacing any poll that is open."""

    replica_id: str
    number: int
    body: bytes


@dataclass(frozen=True, slots=True)
class PollResult:
    """The end of a poll on an agent's tunnel. A new tunnel reports itself with an empty result.

    Attributes:
        body: the agent's inventory, or None if the agent has not responded with one.
        usable: the tunnel can carry another poll.
    """

    host_id: str
    replica_id: str
    number: int
    body: bytes | None
    usable: bool
