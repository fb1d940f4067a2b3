"""A client for the API of another machine's gateway, which is authenticated by its cluster key."""

import http.client
import json
import socket
from collections.abc import Mapping
from contextlib import ExitStack
from dataclasses import dataclass
from typing import Any, Final

from smartgw.base.certificate_keys import peer_public_key
from smartgw.base.hostnames import MACHINE_API_HOSTNAME
from smartgw.client.client import ApiResponse, Unreachable, response_body
from smartgw.client.errors import CommandError
from smartgw.features.gateways.membership import Membership
from smartgw.features.gateways.records import Machine
from smartgw_hosts.pinned_tls import host_client_context
from smartgw_hosts.protocol.addresses import format_authority
from smartgw_hosts.protocol.identity import PublicKey
from smartgw_hosts.segments import small_segment_socket

CONNECT_TIMEOUT: Final = 5.0
_RESPONSE_TIMEOUT: Final = 30.0
_MAX_RESPONSE_BYTES: Final = 4 << 20
_ECHO_BYTES: Final = 10_000
"""Enough to fill a packet, even with jumbo frames."""
_ECHO_TIMEOUT: Final = 2.0
"""NATS allows a TLS handshake this long, so the kernel's slower MTU probing must not pass."""
_ECHO_ROUNDS: Final = 3


class KeysSwitching(CommandError):
    """The installation is switching keys, so the request may succeed if it is repeated later."""


class UnknownToken(CommandError):
    """The token is invalid or revoked, or has not reached this gateway yet."""


class WrongKey(CommandError):
    """The server did not prove that it holds a pinned key."""


@dataclass(frozen=True, slots=True, kw_only=True)
class PinnedGateway:
    """A gateway's peer listener.

    Attributes:
        pins: The gateway must prove that it holds one of these keys before anything is sent.
    """

    address: str
    port: int
    pins: tuple[PublicKey, ...]

    @classmethod
    def of(cls, membership: Membership, machine: Machine, own_cluster: str) -> PinnedGateway:
        """Return the gateway of a machine, as the machines of `own_cluster` reach it."""
        cluster = membership.cluster(machine.cluster)
        pins = tuple(map(PublicKey.parse, () if cluster is None else cluster.keys))
        address = machine.address_from(own_cluster)
        return cls(address=address, port=machine.ports.peers, pins=pins)

    def is_up(self) -> bool:
        """Return whether the gateway responds, even if only with an error."""
        try:
            self.post("/api/v3/join/status", {})
        except CommandError as error:
            return not isinstance(error, Unreachable | WrongKey)
        return True

    def state_of(self, machine: Machine) -> str | None:
        """Return a machine's state or "absent", or None if this gateway cannot say right now.

        Raises:
            WrongKey: The gateway has another key.
        """
        try:
            answer = self.post("/api/v3/join/status", {"id": machine.id, "key": machine.keys.box})
        except WrongKey:
            raise
        except CommandError:
            return None
        return str(answer["state"])

    def path_drops_large_packets(self) -> bool:
        """Return whether a message repeatedly gets through in small packets, but not in large ones.

        A gateway that is down or slow fails both ways, which does not count.
        """
        return all(
            not self._echoes(small_segments=False) and self._echoes(small_segments=True)
            for _ in range(_ECHO_ROUNDS)
        )

    def _echoes(self, *, small_segments: bool) -> bool:
        body = {"padding": "x" * _ECHO_BYTES}
        try:
            self.post(
                "/api/v3/join/echo", body, timeout=_ECHO_TIMEOUT, small_segments=small_segments
            )
        except CommandError as error:
            return not isinstance(error, Unreachable)
        return True

    def _connect(self, timeout: float, *, small_segments: bool) -> socket.socket:
        if not small_segments:
            return socket.create_connection((self.address, self.port), timeout)
        failure = OSError("it has no address")
        for info in socket.getaddrinfo(self.address, self.port, type=socket.SOCK_STREAM):
            try:
                with ExitStack() as cleanup:
                    sock = cleanup.enter_context(small_segment_socket(info))
                    sock.settimeout(timeout)
                    sock.connect(info[4])
                    cleanup.pop_all()
                    return sock
            except OSError as error:
                failure = error
        raise failure

    def post(
        self,
        path: str,
        body: Mapping[str, object],
        *,
        timeout: float = _RESPONSE_TIMEOUT,
        small_segments: bool = True,
    ) -> Any:
        """Send a request and return the body of its successful response.

        Args:
            timeout: The longest wait for the gateway at any step, in seconds.
            small_segments: Whether to use packets that fit a path with a small MTU.

        Raises:
            Unreachable: The gateway did not respond.
            WrongKey: The gateway has another key.
            CommandError: The gateway returned an error.
        """
        name = format_authority(self.address, self.port)
        connection = http.client.HTTPConnection(MACHINE_API_HOSTNAME)
        try:
            sock = self._connect(min(timeout, CONNECT_TIMEOUT), small_segments=small_segments)
            connection.sock = tls = host_client_context().wrap_socket(sock)
            key = peer_public_key(tls)
            if key is None or key not in self.pins:
                raise WrongKey(
                    f"the server at {name} does not have the expected cluster key, so nothing was "
                    "sent. The key may have been rotated, or the address may belong to another "
                    "installation. Create a new token with: smartgw invite gateway"
                )
            tls.settimeout(timeout)
            connection.request("POST", path, json.dumps(body), {"Content-Type": "application/json"})
            response = connection.getresponse()
            document = json.loads(response.read(_MAX_RESPONSE_BYTES))
        except (OSError, ValueError, http.client.HTTPException) as error:
            reason = getattr(error, "strerror", None) or error
            raise Unreachable(
                f"cannot reach the gateway at {name} ({reason}). Check that it is running and that "
                f"its firewall allows TCP port {self.port} from this machine."
            ) from None
        finally:
            connection.close()
        answer = ApiResponse(response.status, document, etag=None)
        if answer.detail("reason") == "rotation_in_progress":
            raise KeysSwitching(answer.error)
        if answer.status == http.client.FORBIDDEN:
            raise UnknownToken(answer.error)
        return response_body(answer)
