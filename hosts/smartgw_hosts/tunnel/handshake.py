"""Both sides of the tunnel handshake.

The host requests a greeting, then sends a signed message that includes the greeting's nonce.
"""

import json
from collections.abc import Iterable
from dataclasses import dataclass
from enum import StrEnum
from typing import Final

from smartgw_hosts.http.heads import RequestHead
from smartgw_hosts.nats_client.credentials import is_user_key
from smartgw_hosts.protocol import messages
from smartgw_hosts.protocol.identity import Identity, PublicKey, decode64
from smartgw_hosts.protocol.ids import check_id
from smartgw_hosts.protocol.messages import (
    Description,
    HostMessageRefused,
    Message,
    MessageKind,
    RejectionReason,
)
from smartgw_hosts.protocol.strict_json import parse_object

PATH: Final = b"/.well-known/smartgw/tunnel"
"""The path of both handshake requests."""
APP_REFUSAL_HEADER: Final = b"smartgw-app-refusal"
"""In the 101 response: why one of the host's apps is not served."""
APP_URL_HEADER: Final = b"smartgw-app-url"
"""The header of the 101 response that tells a host the URL of its app."""
NONCE_HEADER: Final = b"smartgw-nonce"
"""The header of a check-in response with the nonce for the next check-in on that connection."""
PROTOCOL: Final = b"smartgw-tunnel/1"
"""The protocol that the second request upgrades to."""
MANY_APPS_HEADER: Final = b"smartgw-many-apps"
"""In a handshake request: the message may be as large as an announcement on NATS."""
MAX_HANDSHAKE_BYTES: Final = 8_192
NONCE_BYTES: Final = 32
REPLICA_ID_BYTES: Final = 8
MAX_PINS: Final = 16
"""Maximum number of pinned keys. A rotation needs only two, but gateways with different directories
may list more.
"""

_CONTEXT: Final = b"smartgw/tunnel/v1"


class HandshakeReason(StrEnum):
    """The reason why a handshake was rejected."""

    UPGRADE_REQUIRED = "upgrade_required"
    LENGTH_REQUIRED = "length_required"
    OVERSIZE = "oversize"
    MALFORMED = "malformed"
    UNSIGNED = "unsigned"
    BAD_KEY = "bad_key"
    BAD_ADDRESS = "bad_address"
    BAD_NONCE = "bad_nonce"
    WRONG_CLUSTER = "wrong_cluster"
    WRONG_ADDRESS = "wrong_address"
    NOT_READY = "not_ready"
    NOT_ENROLLED = "not_enrolled"
    BAD_SIGNATURE = "bad_signature"
    TOKEN_OVER = "token_over"
    STATE_UNAVAILABLE = "state_unavailable"
    EXPIRED_ENROLLMENT = "expired_enrollment"
    APP_REFUSED = "app_refused"
    OTHER_POLICY = "other_policy"
    SUPERSEDED_BOOT = "superseded_boot"
    DUPLICATE_HOST = "duplicate_host"
    NO_CREDENTIALS = "no_credentials"
    TOO_MANY = "too_many"
    OVERLOADED = "overloaded"


HANDSHAKE_STATUS: Final = {
    HandshakeReason.UPGRADE_REQUIRED: 426,
    HandshakeReason.LENGTH_REQUIRED: 411,
    HandshakeReason.OVERSIZE: 413,
    HandshakeReason.MALFORMED: 400,
    HandshakeReason.UNSIGNED: 400,
    HandshakeReason.BAD_KEY: 400,
    HandshakeReason.BAD_ADDRESS: 400,
    HandshakeReason.BAD_NONCE: 409,
    HandshakeReason.WRONG_CLUSTER: 403,
    HandshakeReason.WRONG_ADDRESS: 403,
    HandshakeReason.NOT_READY: 503,
    HandshakeReason.NOT_ENROLLED: 403,
    HandshakeReason.BAD_SIGNATURE: 403,
    HandshakeReason.TOKEN_OVER: 403,
    HandshakeReason.STATE_UNAVAILABLE: 503,
    HandshakeReason.EXPIRED_ENROLLMENT: 403,
    HandshakeReason.APP_REFUSED: 403,
    HandshakeReason.OTHER_POLICY: 403,
    HandshakeReason.SUPERSEDED_BOOT: 409,
    HandshakeReason.DUPLICATE_HOST: 409,
    HandshakeReason.NO_CREDENTIALS: 501,
    HandshakeReason.TOO_MANY: 429,
    HandshakeReason.OVERLOADED: 503,
}
"""The HTTP status code for each rejection reason."""
COPY_FIX: Final = (
    "if this is a copy that should be a host of its own, stop it (for a service: smartgw host "
    "--uninstall ID), and run the command from `smartgw invite host` with a new --id and no --key"
)
HANDSHAKE_FIXES: Final = {
    HandshakeReason.OVERSIZE: (
        "the list of apps is too long: divide it among several hosts, or upgrade the gateways if "
        "their maximum is 8192"
    ),
    HandshakeReason.WRONG_CLUSTER: "dial a gateway of the host's own cluster",
    HandshakeReason.WRONG_ADDRESS: "add the dialed name to tunnels.server_names at the gateways",
    HandshakeReason.NOT_ENROLLED: (
        "if the join token is wrong or was revoked, or its app was deleted, "
        "create a new one with `smartgw invite host`; "
        "without a token, enroll the host with this key: "
        "smartgw hosts enroll HOST --key KEY --app APP"
    ),
    HandshakeReason.BAD_SIGNATURE: "use the key file whose public key is enrolled",
    HandshakeReason.TOKEN_OVER: "create a new token: smartgw invite host --app APP",
    HandshakeReason.EXPIRED_ENROLLMENT: (
        "enroll the host again: smartgw hosts enroll HOST --key KEY --app APP"
    ),
    HandshakeReason.APP_REFUSED: (
        "allow the app in the host's enrollment; if the app was deleted and created again, the "
        "host needs a new enrollment"
    ),
    HandshakeReason.DUPLICATE_HOST: COPY_FIX,
    HandshakeReason.NO_CREDENTIALS: (
        "use a tunnel by omitting --listen, or enroll the host and give it NATS credentials by "
        "hand (see docs/apps/hosts.md)"
    ),
}
"""Fixes for the operator. Other rejections are either retried or indicate a protocol error."""


class HandshakeRefused(ValueError):
    """A handshake was rejected. `detail` is printable ASCII for the host's log."""

    def __init__(self, reason: HandshakeReason, detail: str) -> None:
        super().__init__(f"{reason}: {detail}")
        self.reason = reason
        self.detail = detail

    @property
    def status(self) -> int:
        """The status of the response."""
        return HANDSHAKE_STATUS[self.reason]


@dataclass(frozen=True, slots=True)
class Greeting:
    """The gateway's response to the first handshake request.

    Attributes:
        replica: identifies the gateway process, and changes with each start.
        nonce: a base64url value that is valid for one handshake on this connection.
    """

    cluster: str
    replica: str
    nonce: str

    def encode(self) -> bytes:
        """Return the greeting as JSON."""
        document = {"cluster": self.cluster, "replica": self.replica, "nonce": self.nonce}
        return json.dumps(document).encode()


def parse_keys(value: object, limit: int = MAX_PINS) -> tuple[PublicKey, ...]:
    """Parse a JSON list of public keys.

    Raises:
        ValueError: The value is not a list of at most `limit` valid keys.
    """
    if not isinstance(value, list) or len(value) > limit:
        raise ValueError(f"expected a list of at most {limit} public keys")
    return tuple(PublicKey.parse(str(text)) for text in value)


def read_greeting(data: bytes) -> Greeting:
    """Parse a greeting. Raises ValueError."""
    document = parse_object(data)
    cluster, replica, nonce = (document.get(name) for name in ("cluster", "replica", "nonce"))
    if not isinstance(nonce, str) or len(decode64(nonce)) != NONCE_BYTES:
        raise ValueError(f"nonce: must be {NONCE_BYTES} bytes in base64url")
    return Greeting(check_id("cluster id", cluster), check_id("replica", replica), nonce)


@dataclass(frozen=True, slots=True)
class TunnelHandshake:
    """A well-formed message that opens a tunnel or checks in. Nothing in it is verified.

    Attributes:
        claims: an announcement, whose address is the URL that the host dialed.
        token: the secret of an enrollment token, a token of the platform, or None.
        resets: the number of aborted requests that the host allows, 0 for any, None for the limits
            of common HTTP/2 servers.
        pins: the cluster keys that the host has stored, or None if it does not report them. A host
            that verifies certificates reports an empty list.
        nats_user: the public NKey for which a check-in requests NATS credentials, or None.
        leave: whether a check-in asks to revoke the host.
        standby: whether a check-in only asks if this process may open tunnels.
    """

    claims: Message
    description: Description
    cluster: str
    nonce: str
    token: str | None
    resets: int | None
    signed: bytes
    signature: bytes
    pins: tuple[PublicKey, ...] | None = None
    nats_user: str | None = None
    leave: bool = False
    standby: bool = False

    def is_signed_by(self, key: PublicKey) -> bool:
        """Return whether `key` signed the message."""
        return key.verify(_CONTEXT, self.signed, self.signature)


def encode_handshake(
    message: Message,
    greeting: Greeting,
    identity: Identity,
    token: str | None = None,
    pins: Iterable[PublicKey] | None = None,
    nats_user: str | None = None,
    *,
    leave: bool = False,
    standby: bool = False,
) -> bytes:
    """Build the signed handshake message, which declares no limit on stream resets."""
    document = messages.message_to_json(message)
    document |= {"cluster": greeting.cluster, "nonce": greeting.nonce, "resets": 0}
    if token is not None:
        document["token"] = token
    if pins is not None:
        document["pins"] = sorted(key.text for key in pins)
    if nats_user is not None:
        document["nats_user"] = nats_user
    if leave:
        document["leave"] = True
    if standby:
        document["standby"] = True
    return messages.sign(_subject(greeting.cluster, message.host_id), document, _CONTEXT, identity)


def handshake_length(request: RequestHead) -> int:
    """Return the length of the message that follows this head. Raises HandshakeRefused."""
    if request.method != b"PUT" and PROTOCOL not in request.upgrade:
        detail = f"needs Connection: Upgrade and Upgrade: {PROTOCOL.decode()}"
        raise HandshakeRefused(HandshakeReason.UPGRADE_REQUIRED, detail)
    has_length = any(line[:15].lower() == b"content-length:" for line in request.lines)
    if request.length < 0 or not has_length:
        raise HandshakeRefused(HandshakeReason.LENGTH_REQUIRED, "needs a Content-Length")
    has_many_apps = any(line.lower().startswith(MANY_APPS_HEADER + b":") for line in request.lines)
    limit = messages.MAX_PAYLOAD_BYTES if has_many_apps else MAX_HANDSHAKE_BYTES
    if request.length > limit:
        detail = f"the message is {request.length} bytes; the maximum is {limit}"
        raise HandshakeRefused(HandshakeReason.OVERSIZE, detail)
    return request.length


def read_handshake(data: bytes, length: int) -> TunnelHandshake:
    """Parse the message in `data`, which holds everything received after the request head.

    Raises HandshakeRefused.
    """
    if len(data) != length:
        raise HandshakeRefused(HandshakeReason.MALFORMED, "other bytes follow the message")
    try:
        document, signature, body = messages.parse_payload(data)
        cluster = check_id("cluster id", document.get("cluster"))
        nonce, token, resets = (document.get(name) for name in ("nonce", "token", "resets"))
        if type(nonce) is not str:
            raise ValueError("nonce: must be a string")
        if token is not None and type(token) is not str:
            raise ValueError("token: must be a string")
        if resets is not None and not (type(resets) is int and resets >= 0):
            raise ValueError("resets: must be a non-negative integer")
        pins = parse_keys(document["pins"]) if "pins" in document else None
        nats_user = document.get("nats_user")
        if not (nats_user is None or (type(nats_user) is str and is_user_key(nats_user))):
            raise ValueError("nats_user: must be the public NKey of a user")
        claims = messages.read_message(document, MessageKind.ANNOUNCE)
        described = claims.description
        assert described is not None, "an announcement always has a description"
        if described.agent and (described.apps or described.http2):
            raise ValueError("agent: apps and http2 belong in the agent's list of containers")
    except HostMessageRefused as refused:
        too_many = refused.reason is RejectionReason.TOO_MANY
        reason = HandshakeReason.MALFORMED if too_many else HandshakeReason(refused.reason)
        raise HandshakeRefused(reason, refused.detail) from None
    except ValueError as error:
        raise HandshakeRefused(HandshakeReason.MALFORMED, str(error)) from None
    signed = messages.signed_bytes(_subject(cluster, claims.host_id), body)
    return TunnelHandshake(
        claims,
        described,
        cluster,
        nonce,
        token,
        resets,
        signed,
        signature,
        pins,
        nats_user,
        leave=document.get("leave") is True,
        standby=document.get("standby") is True,
    )


def _subject(cluster: str, host_id: str) -> str:
    return f"smartgw.{cluster}.host.{host_id}.tunnel"
