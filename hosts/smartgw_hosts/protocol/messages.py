"""Encodes, signs and decodes the messages that hosts publish to NATS (contract 1.1 to 1.3).

A payload is `smartgw1 <signature>`, a newline and a JSON object. The signature also covers the
subject, which names the cluster, the host and the message kind.
"""

from dataclasses import dataclass
from enum import StrEnum
from json import dumps
from typing import Final, TypeVar

from smartgw_hosts.protocol.addresses import AddressRefused, parse_address
from smartgw_hosts.protocol.identity import (
    SIGNATURE_BYTES,
    Identity,
    KeyRefused,
    PublicKey,
    decode64,
    encode64,
)
from smartgw_hosts.protocol.ids import check_app_id, check_id
from smartgw_hosts.protocol.strict_json import has_more, parse_object

PAYLOAD_BYTES = 64 << 10
"""Maximum payload size, far below the NATS limit. It is checked before anything else."""

VALUES = 2048
"""Approximate limit on JSON values per message: 1,000 apps plus fields added by newer hosts."""

APPS = 1000
TEXT_BYTES = 64
WEIGHTS = range(1, 1001)
COUNTS = range(1 << 53)
"""Valid range for boot, sequence and time: integers that all JSON parsers preserve (RFC
7493 2.2).
"""

_T = TypeVar("_T")

_MAGIC = b"smartgw1 "
_SIGNATURE_CHARACTERS = len(encode64(bytes(SIGNATURE_BYTES)))
_HEAD = len(_MAGIC) + _SIGNATURE_CHARACTERS


class MessageKind(StrEnum):
    """The kind of a message, which is the last token of its subject.

    Each has its own signature context.
    """

    ANNOUNCE = "announce"
    HEARTBEAT = "heartbeat"
    LEAVE = "leave"


_CONTEXTS = {
    MessageKind.ANNOUNCE: b"smartgw/bus/announce/v1",
    MessageKind.HEARTBEAT: b"smartgw/bus/heartbeat/v1",
    MessageKind.LEAVE: b"smartgw/bus/leave/v1",
}


APP_UNREACHABLE: Final = "app_unreachable"
APP_UNHEALTHY: Final = "app_unhealthy"
APP_UNRESPONSIVE: Final = "app_unresponsive"
UNREADY_REASONS: Final = {
    APP_UNREACHABLE: (
        "the app does not accept connections or does not speak HTTP/2; start it, or correct its "
        "sidecar's URL"
    ),
    APP_UNHEALTHY: "the app fails its health check; the host's log has the response status",
    APP_UNRESPONSIVE: "the app does not respond in time; it may be frozen or overloaded",
}
"""The reasons that a host can give for not being ready, each with its text for operators."""


class MessageFault(StrEnum):
    """The reason why a message, or an app in it, was rejected. Shown in counters and the status."""

    OVERSIZE = "oversize"
    BAD_SUBJECT = "bad_subject"
    WRONG_CLUSTER = "wrong_cluster"
    UNSIGNED = "unsigned"
    MALFORMED = "malformed"
    BAD_ADDRESS = "bad_address"
    BAD_KEY = "bad_key"
    TOO_MANY = "too_many"
    UNKNOWN_KEY = "unknown_key"
    KEY_CHANGED = "key_changed"
    BAD_SIGNATURE = "bad_signature"
    STALE = "stale"
    SUPERSEDED_BOOT = "superseded_boot"
    REPLAYED = "replayed"
    NOT_ENROLLED = "not_enrolled"
    EXPIRED_ENROLLMENT = "expired_enrollment"
    APP_REFUSED = "app_refused"


class BusMessageRefused(ValueError):
    """A message was rejected. `reason` selects the counter, and the text is safe to log."""

    def __init__(self, reason: MessageFault, detail: str) -> None:
        super().__init__(f"{reason}: {detail}")
        self.reason = reason
        self.detail = detail


@dataclass(frozen=True, slots=True)
class Description:
    """The content of announcements and heartbeats (contract 1.3).

    Attributes:
        address: exactly as the host wrote it.
        apps: at most `APPS` ids without duplicates.
        weight: 1 to 1000.
        region, version: printable text of at most 64 bytes, or empty.
        ready: the app accepts connections (contract 3.7).
        http2: the app speaks HTTP/2, which then follows the challenge.
        unready_reason: a key of `UNREADY_REASONS`. It has no meaning while `ready` is true.
    """

    address: str
    apps: tuple[str, ...]
    key: PublicKey
    weight: int
    region: str
    version: str
    ready: bool = True
    http2: bool = False
    unready_reason: str = APP_UNREACHABLE


@dataclass(frozen=True, slots=True)
class Message:
    """A message from a host. `description` is None only for leave messages.

    Attributes:
        boot: increases each time the host starts.
        sequence: the message number within this boot, starting at 1.
        time_ms: the host's Unix time in milliseconds.
    """

    kind: MessageKind
    host_id: str
    boot: int
    sequence: int
    time_ms: int
    description: Description | None = None


@dataclass(frozen=True, slots=True)
class SignedMessage:
    """A well-formed message. Its `claims` are not verified before `check`.

    Attributes:
        signed: the bytes that the signature covers.
        size: size of the payload.
        tried: a key that was already checked, and the result.
    """

    claims: Message
    signed: bytes
    signature: bytes
    size: int
    tried: tuple[PublicKey, bool] | None = None

    def try_key(self, key: PublicKey) -> "SignedMessage":
        """Verify against `key` and return a copy with the result cached for `check`."""
        tried = key, self._is_signed_by(key)
        return SignedMessage(self.claims, self.signed, self.signature, self.size, tried)

    def check(self, key: PublicKey) -> Message:
        """Return the message if `key` signed it. Raises BusMessageRefused (bad_signature)."""
        if self.tried is not None and self.tried[0] == key:
            good = self.tried[1]
        else:
            good = self._is_signed_by(key)
        if not good:
            raise BusMessageRefused(MessageFault.BAD_SIGNATURE, f"not signed by key {key.key_id}")
        return self.claims

    def _is_signed_by(self, key: PublicKey) -> bool:
        return key.verify(_CONTEXTS[self.claims.kind], self.signed, self.signature)


def subscription(cluster: str) -> str:
    """Return the subject that matches all messages of a cluster's hosts."""
    return f"smartgw.{check_id('cluster id', cluster)}.host.*.*"


def encode(message: Message, cluster: str, identity: Identity) -> tuple[str, bytes]:
    """Sign a message. Return its subject and its payload.

    Raises ValueError or BusMessageRefused for a message that every gateway would refuse.
    """
    kind = MessageKind(message.kind)
    subject = f"smartgw.{check_id('cluster id', cluster)}.host.{message.host_id}.{kind}"
    payload = sign(subject, members_of(message), _CONTEXTS[kind], identity)
    decode(subject, payload, cluster=cluster)
    return subject, payload


def members_of(message: Message) -> dict[str, object]:
    """Return a message as JSON."""
    members: dict[str, object] = {
        "host": message.host_id,
        "boot": message.boot,
        "sequence": message.sequence,
        "time": message.time_ms,
    }
    if message.description is not None:
        members |= description_members(message.description)
    return members


def sign(subject: str, members: dict[str, object], context: bytes, identity: Identity) -> bytes:
    """Return the signed payload for a JSON document and its subject."""
    body = dumps(members, ensure_ascii=False, separators=(",", ":")).encode()
    signature = identity.sign(context, signed_bytes(subject, body))
    return _MAGIC + encode64(signature).encode() + b"\n" + body


def decode(subject: str, payload: bytes, *, cluster: str) -> SignedMessage:
    """Parse a message without verifying its signature. Raises HostMessageRefused.

    Unknown fields are ignored, so that newer hosts can add fields.
    """
    if len(payload) > PAYLOAD_BYTES:
        raise BusMessageRefused(
            MessageFault.OVERSIZE,
            f"the payload is {len(payload)} bytes; the maximum is {PAYLOAD_BYTES}",
        )
    host_id, kind = _read_subject(subject, cluster)
    members, signature, body = parse_payload(payload)
    message = read_message(members, kind, host_id)
    return SignedMessage(message, signed_bytes(subject, body), signature, len(payload))


def parse_payload(payload: bytes) -> tuple[dict[str, object], bytes, bytes]:
    """Return a payload's parsed JSON, signature and raw body. Raises HostMessageRefused."""
    signature, body = _split(payload)
    if has_more(body, VALUES):
        # Many commas indicate too many apps; otherwise the JSON is too deeply nested.
        reason = MessageFault.TOO_MANY if body.count(b",") > VALUES else MessageFault.MALFORMED
        raise BusMessageRefused(reason, f"more than {VALUES} values")
    try:
        return parse_object(body), signature, body
    except ValueError as error:
        raise BusMessageRefused(MessageFault.MALFORMED, _printable(str(error))) from None


def read_message(
    members: dict[str, object], kind: MessageKind, host_id: str | None = None
) -> Message:
    """Build a message from parsed JSON. Raises HostMessageRefused.

    If `host_id` is given, the message must be from that host.
    """
    try:
        claimed = check_id("host id", members.get("host"))
        if host_id is not None and claimed != host_id:
            raise ValueError("host: does not match the host in the subject")
        message = Message(
            kind=kind,
            host_id=claimed,
            boot=_count(members, "boot"),
            sequence=_count(members, "sequence"),
            time_ms=_count(members, "time"),
            description=None if kind is MessageKind.LEAVE else read_description(members),
        )
        if message.sequence == 0:
            raise ValueError("sequence: must be at least 1")
    except BusMessageRefused:
        raise
    except ValueError as error:
        raise BusMessageRefused(MessageFault.MALFORMED, _printable(str(error))) from None
    return message


def raw(signed: SignedMessage) -> tuple[str, bytes]:
    """Return the subject and the payload of a decoded message, byte for byte."""
    subject, _, body = signed.signed.partition(b"\n")
    return subject.decode(), _MAGIC + encode64(signed.signature).encode() + b"\n" + body


def _read_subject(subject: str, cluster: str) -> tuple[str, MessageKind]:
    tokens = subject.split(".")
    if len(tokens) != 5 or tokens[0] != "smartgw" or tokens[2] != "host":
        raise BusMessageRefused(
            MessageFault.BAD_SUBJECT, "must be smartgw.<cluster>.host.<host id>.<kind>"
        )
    if tokens[1] != cluster:
        raise BusMessageRefused(
            MessageFault.WRONG_CLUSTER, "the subject belongs to a different cluster"
        )
    try:
        return check_id("host id", tokens[3]), MessageKind(tokens[4])
    except ValueError as error:
        raise BusMessageRefused(MessageFault.BAD_SUBJECT, _printable(str(error))) from None


def _split(payload: bytes) -> tuple[bytes, bytes]:
    if not payload:
        raise BusMessageRefused(MessageFault.MALFORMED, "is empty")
    if not payload.startswith(_MAGIC):
        raise BusMessageRefused(MessageFault.UNSIGNED, f"does not begin with {_MAGIC.decode()!r}")
    if payload[_HEAD : _HEAD + 1] != b"\n":
        raise BusMessageRefused(
            MessageFault.UNSIGNED, f"needs {_SIGNATURE_CHARACTERS} characters of signature"
        )
    try:
        signature = decode64(payload[len(_MAGIC) : _HEAD].decode("latin-1"))
    except ValueError as error:
        raise BusMessageRefused(MessageFault.UNSIGNED, f"signature: {error}") from None
    return signature, payload[_HEAD + 1 :]


def description_members(described: Description) -> dict[str, object]:
    """Return a description as JSON."""
    members: dict[str, object] = {
        "address": described.address,
        "apps": described.apps,
        "key": described.key.text,
        "weight": described.weight,
        "region": described.region,
        "version": described.version,
    }
    if not described.ready:
        members["ready"] = False
        if described.unready_reason != APP_UNREACHABLE:
            members["reason"] = described.unready_reason
    if described.http2:
        members["http2"] = True
    return members


def read_description(members: dict[str, object]) -> Description:
    """Parse the fields written by `description_to_json`, ignoring others. Raises ValueError.

    Format errors are reported before key and address errors.
    """
    address, key_text = _take(members, "address", str), _take(members, "key", str)
    weight = _take(members, "weight", int)
    if weight not in WEIGHTS:
        raise ValueError(f"weight: must be {WEIGHTS.start} to {WEIGHTS.stop - 1}")
    ready = "ready" not in members or _take(members, "ready", bool)
    http2 = "http2" in members and _take(members, "http2", bool)
    given = members.get("reason")
    # A newer host may give a reason that this version does not know.
    reason = given if isinstance(given, str) and given in UNREADY_REASONS else APP_UNREACHABLE
    apps = _read_apps(members)
    region, version = _text(members, "region"), _text(members, "version")
    try:
        key = PublicKey.parse(key_text)
    except KeyRefused as error:
        raise BusMessageRefused(MessageFault.BAD_KEY, str(error)) from None
    try:
        parse_address(address)
    except AddressRefused as error:
        raise BusMessageRefused(MessageFault.BAD_ADDRESS, f"address: {error}") from None
    return Description(address, apps, key, weight, region, version, ready, http2, reason)


def _read_apps(members: dict[str, object]) -> tuple[str, ...]:
    apps = _take(members, "apps", list)
    if len(apps) > APPS:
        raise BusMessageRefused(MessageFault.TOO_MANY, f"{len(apps)} apps; the maximum is {APPS}")
    # Fast path, because every heartbeat lists all apps: a printable string has no control
    # characters or surrogates, and 64 characters are at most 256 bytes.
    return tuple(
        dict.fromkeys(
            app
            if isinstance(app, str) and 0 < len(app) <= 64 and app.isprintable()
            else check_app_id(app)
            for app in apps
        )
    )


def _take(members: dict[str, object], name: str, kind: type[_T]) -> _T:
    value = members.get(name)
    # Compare exact types, because bool is a subclass of int.
    if type(value) is not kind:
        raise ValueError(f"{name}: must be of type {kind.__name__}")
    return value


def _count(members: dict[str, object], name: str) -> int:
    value = _take(members, name, int)
    if value not in COUNTS:
        raise ValueError(f"{name}: must be 0 to 2**53 - 1")
    return value


def _text(members: dict[str, object], name: str) -> str:
    value = _take(members, name, str)
    if len(value.encode()) > TEXT_BYTES or not value.isprintable():
        raise ValueError(f"{name}: must be printable and at most {TEXT_BYTES} bytes")
    return value


def signed_bytes(subject: str, body: bytes) -> bytes:
    """Return the bytes that a signature covers, without its context."""
    return subject.encode() + b"\n" + body


def _printable(text: str) -> str:
    """Return text as printable ASCII, because errors may quote the message in the log."""
    return ascii(text[:200])[1:-1]
