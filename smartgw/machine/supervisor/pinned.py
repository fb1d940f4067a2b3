"""A client for the API of another machine's gateway, which is authenticated by its cluster key."""

import http.client
import json
import socket
from collections.abc import Mapping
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

CONNECT_TIMEOUT: Final = 5.0
_RESPONSE_TIMEOUT: Final = 30.0
_MAX_RESPONSE_BYTES: Final = 4 << 20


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
    def of(cls, membership: Membership, machine: Machine, own_cluster: str) -> "PinnedGateway":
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

    def post(self, path: str, body: Mapping[str, object]) -> Any:
        """Send a request and return the body of its successful response.

        Raises:
            Unreachable: The gateway did not respond.
            WrongKey: The gateway has another key.
            CommandError: The gateway returned an error.
        """
        name = format_authority(self.address, self.port)
        connection = http.client.HTTPConnection(MACHINE_API_HOSTNAME)
        try:
            sock = socket.create_connection((self.address, self.port), CONNECT_TIMEOUT)
            connection.sock = tls = host_client_context().wrap_socket(sock)
            key = peer_public_key(tls)
            if key is None or key not in self.pins:
                raise WrongKey(
                    f"the server at {name} does not have the expected cluster key, so nothing was "
                    "sent. The key may have been rotated, or the address may belong to another "
                    "installation. Create a new token with: smartgw invite gateway"
                )
            tls.settimeout(_RESPONSE_TIMEOUT)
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
