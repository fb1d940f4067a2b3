"""A gateway's response to a host's check-in.

A check-in is a tunnel handshake that is sent with PUT and opens no tunnel.
"""

import json
from dataclasses import asdict, dataclass, field
from typing import Any, Final

from smartgw_hosts.joining.token import parse_urls
from smartgw_hosts.protocol.identity import PublicKey
from smartgw_hosts.protocol.strict_json import parse_object
from smartgw_hosts.tunnel.handshake import parse_keys

_MAX_REMOTE_KEYS: Final = 1000
"""An installation has at most this many API tokens, including those of remote gateways."""


@dataclass(frozen=True, slots=True, kw_only=True)
class NatsAccess:
    """What a host needs to announce itself.

    Attributes:
        servers: The URLs of the NATS servers.
        roots: The PEM certificates of the CAs that sign the servers' certificates.
        jwt: The user JWT for the NKey that the host has sent.
        lifetime: The seconds until the JWT expires.
    """

    servers: tuple[str, ...]
    roots: str
    jwt: str = field(repr=False)
    lifetime: float


@dataclass(frozen=True, slots=True, kw_only=True)
class CheckInResponse:
    """What a gateway tells an enrolled host.

    Attributes:
        app_url: The URL of the host's first app, or "" if it has none.
        url_reason: Why visitors cannot reach that URL, as in the API's `status.reason`, or "".
        url_message: The same in words, with the next step.
        app_access: Who can reach that app, as in the API's `access.level`, or "" if unknown.
        app_refusal: Why one of the host's apps is not served, or "".
        has_other_hosts: Whether the gateway knows another healthy host of the first app that this
            host named. False if this host may not serve that app.
        has_substitute: Whether this host has left, and other hosts serve all of its requests.
        gateways: The URLs of the cluster's gateways.
        keys: The cluster's public keys.
        remote_keys: The keys of the remote gateways that may call this host.
        clusters: The cluster list, or "" if the gateway has none.
        clusters_age: The seconds since the list's origin confirmed it.
        nats: New credentials, if the host has requested them.
    """

    app_url: str
    url_reason: str = ""
    url_message: str = ""
    app_access: str = ""
    app_refusal: str = ""
    has_other_hosts: bool = False
    has_substitute: bool = False
    gateways: tuple[str, ...]
    keys: tuple[PublicKey, ...]
    remote_keys: tuple[PublicKey, ...] = ()
    clusters: str = ""
    clusters_age: float = 0.0
    nats: NatsAccess | None = None

    def encode(self) -> bytes:
        document = {
            "app_url": self.app_url,
            "url_reason": self.url_reason,
            "url_message": self.url_message,
            "app_access": self.app_access,
            "app_refusal": self.app_refusal,
            "has_other_hosts": self.has_other_hosts,
            "has_substitute": self.has_substitute,
            "gateways": self.gateways,
            "keys": [key.text for key in self.keys],
            "remote_keys": [key.text for key in self.remote_keys],
            "clusters": self.clusters,
            "clusters_age": self.clusters_age,
            "nats": None if self.nats is None else asdict(self.nats),
        }
        return json.dumps(document).encode()

    @classmethod
    def parse(cls, data: bytes) -> CheckInResponse:
        """The inverse of `encode`. Raises ValueError."""
        document: dict[str, Any] = dict(parse_object(data))
        try:
            nats = document["nats"]
            access = None
            if nats is not None:
                access = NatsAccess(
                    servers=tuple(map(str, nats["servers"])),
                    roots=str(nats["roots"]),
                    jwt=str(nats["jwt"]),
                    lifetime=float(nats["lifetime"]),
                )
            return cls(
                app_url=ascii(document["app_url"])[1:-1],
                url_reason=ascii(document.get("url_reason", ""))[1:-1],
                url_message=ascii(document.get("url_message", ""))[1:-1],
                app_access=ascii(document.get("app_access", ""))[1:-1],
                app_refusal=ascii(document.get("app_refusal", ""))[1:-1],
                has_other_hosts=document.get("has_other_hosts") is True,
                has_substitute=document.get("has_substitute") is True,
                gateways=parse_urls(document["gateways"]),
                keys=parse_keys(document["keys"]),
                remote_keys=parse_keys(document["remote_keys"], _MAX_REMOTE_KEYS),
                clusters=str(document["clusters"]),
                clusters_age=float(document["clusters_age"]),
                nats=access,
            )
        except LookupError, TypeError:
            raise ValueError("the gateway's response lacks a required field") from None
