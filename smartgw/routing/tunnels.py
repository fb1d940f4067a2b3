"""What the processes of a gateway tell each other about tunnels (contract 13)."""

from dataclasses import dataclass
from typing import Final

from smartgw.base.telemetry.labels import TunnelEnd
from smartgw_hosts.protocol.identity import PublicKey
from smartgw_hosts.tunnel.opening import OpeningFault, TunnelOpening

TUNNEL: Final = "tunnel"
"""The address of hosts that dial the gateway. Nobody can dial it."""
RETURN_SECONDS: Final = 2.0
"""Time for which requests wait for a host without tunnels, before it counts as unhealthy."""
HANDOVER_SECONDS: Final = 15.0
"""Time for which requests wait after a handover for the previous generation's tunnel hosts. A host
has to find every worker of the new generation, which can take many dials."""
PING_SECONDS: Final = 5.0
NONCE_SECONDS: Final = 10.0


class OpeningNonce:
    """The nonce of one connection. It serves for one opening. Times are monotonic seconds."""

    __slots__ = ("_issued", "_value")

    def __init__(self, value: str, now: float) -> None:
        self._value: str | None = value
        self._issued = now

    def take(self, value: str, now: float) -> bool:
        """Use the nonce. Return whether it is this value, unused and fresh."""
        expected, self._value = self._value, None
        return value == expected and now - self._issued <= NONCE_SECONDS


@dataclass(frozen=True, slots=True)
class TunnelPlace:
    """A process that needs tunnels of its own. `url` leads to its gateway alone, or is empty.

    An empty `place_id` stands for unknown processes, which hosts have to search for (13.13).
    """

    place_id: str
    url: str = ""


@dataclass(frozen=True, slots=True)
class AskedOpening:
    """An opening that a process has received.

    Attributes:
        number: of the tunnel in its process.
        nonce: that of the connection, None if the host did not ask for one.
        client: IP address of the caller.
        local: the connection comes from this machine.
        capacity: the process's limit of upstream connections, which tunnels count against.
    """

    place_id: str
    number: int
    opening: TunnelOpening
    nonce: OpeningNonce | None
    client: str
    local: bool
    capacity: int


@dataclass(frozen=True, slots=True)
class AdmittedTunnel:
    """The answer to an opening that was accepted.

    Attributes:
        http2: the host's app speaks HTTP/2.
        holder: whose share of connections and flow control windows the tunnel uses.
        app_url: the URL of the host's first app, or "" if that app has no hostname.
    """

    host_id: str
    key: PublicKey
    boot: int
    weight: int
    resets: int | None
    http2: bool = False
    holder: str = ""
    app_url: str = ""


@dataclass(frozen=True, slots=True)
class RefusedTunnel:
    """The answer to an opening that was refused. `wait`: seconds until another may be accepted."""

    fault: OpeningFault
    detail: str
    wait: float = 0.0


@dataclass(frozen=True, slots=True)
class EndedTunnel:
    """The end of a tunnel that was accepted."""

    place_id: str
    number: int
    end: TunnelEnd
