"""Encodes, signs and decodes the messages that hosts publish to NATS.

A payload is `smartgw1 <signature>`, a newline and a JSON object. The signature also covers the
subject, which names the cluster, the host and the message kind.
"""

from dataclasses import dataclass
from enum import StrEnum
from json import dumps
from typing import Final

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
from smartgw_hosts.protocol.release import read_release
from smartgw_hosts.protocol.strict_json import exceeds_value_limit, parse_object

MAX_PAYLOAD_BYTES = 64 << 10
"""Maximum payload size, far below the NATS limit. It is checked before anything else."""

MAX_JSON_VALUES = 2048
"""Approximate limit on JSON values per message: 1,000 apps plus fields added by newer hosts."""

MAX_APPS_PER_HOST = 1000
MAX_TEXT_BYTES = 64
WEIGHT_RANGE = range(1, 1001)
COUNTER_RANGE = range(1 << 53)
"""Valid range for boot, sequence and time: integers that all JSON parsers preserve (RFC
7493 2.2).
"""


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
        "the host cannot connect to the app; start the app, or correct the port or protocol in the "
        "host's URL"
    ),
    APP_UNHEALTHY: "the app fails its health check; the host's log has the response status",
    APP_UNRESPONSIVE: "the app does not respond in time; it may be frozen or overloaded",
}
"""The reasons that a host can give for not being ready, each with its text for operators."""


class RejectionReason(StrEnum):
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
    DUPLICATE_HOST = "duplicate_host"
    REPLAYED = "replayed"
    NOT_ENROLLED = "not_enrolled"
    EXPIRED_ENROLLMENT = "expired_enrollment"
    APP_REFUSED = "app_refused"


class HostMessageRefused(ValueError):
    """A message was rejected. `reason` selects the counter, and the text is safe to log."""

    def __init__(self, reason: RejectionReason, detail: str) -> None:
        super().__init__(f"{reason}: {detail}")
        self.reason = reason
        self.detail = detail


@dataclass(frozen=True, slots=True)
class Description:
    """The content of announcements and heartbeats.

    Attributes:
        address: exactly as the host wrote it.
        apps: at most `MAX_APPS_PER_HOST` ids without duplicates.
        weight: 1 to 1000.
        region, version: printable text of at most 64 bytes, or empty.
        ready: the app accepts connections.
        http2: the app speaks HTTP/2, which then follows the challenge.
        unready_reason: a key of `UNREADY_REASONS`. It has no meaning while `ready` is true.
        agent: the tunnel host serves no app itself, but lists containers.
        release: the version of Smart Gateway that the host claims to run, or empty.
        python_changed: the host's interpreter was removed or replaced after the host started.
        machine: identifies the host's machine until it reboots, or is empty.
        machine_since: the boot number of the host's first start on that machine.
        one_spelling: the host never removes `/v1` from a path. See `model_calls`.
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
    agent: bool = False
    release: str = ""
    python_changed: bool = False
    machine: str = ""
    machine_since: int = 0
    one_spelling: bool = False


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
        cached_result: a key that was already checked, and the result.
    """

    claims: Message
    signed: bytes
    signature: bytes
    size: int
    cached_result: tuple[PublicKey, bool] | None = None

    def try_key(self, key: PublicKey) -> SignedMessage:
        """Verify against `key` and return a copy with the result cached for `check`."""
        cached_result = key, self._is_signed_by(key)
        return SignedMessage(self.claims, self.signed, self.signature, self.size, cached_result)

    def check(self, key: PublicKey) -> Message:
        """Return the message if `key` signed it. Raises HostMessageRefused (bad_signature)."""
        if self.cached_result is not None and self.cached_result[0] == key:
            valid = self.cached_result[1]
        else:
            valid = self._is_signed_by(key)
        if not valid:
            raise HostMessageRefused(
                RejectionReason.BAD_SIGNATURE, f"not signed by key {key.key_id}"
            )
        return self.claims

    def _is_signed_by(self, key: PublicKey) -> bool:
        return key.verify(_CONTEXTS[self.claims.kind], self.signed, self.signature)


def subscription(cluster: str) -> str:
    """Return the subject that matches all messages of a cluster's hosts."""
    return f"smartgw.{check_id('cluster id', cluster)}.host.*.*"


def encode(message: Message, cluster: str, identity: Identity) -> tuple[str, bytes]:
    """Sign a message and return its subject and payload.

    Raises ValueError or HostMessageRefused for a message that every gateway would reject.
    """
    kind = MessageKind(message.kind)
    subject = f"smartgw.{check_id('cluster id', cluster)}.host.{message.host_id}.{kind}"
    payload = sign(subject, message_to_json(message), _CONTEXTS[kind], identity)
    decode(subject, payload, cluster=cluster)
    return subject, payload


def message_to_json(message: Message) -> dict[str, object]:
    """Return a message as JSON."""
    document: dict[str, object] = {
        "host": message.host_id,
        "boot": message.boot,
        "sequence": message.sequence,
        "time": message.time_ms,
    }
    if message.description is not None:
        document |= description_to_json(message.description)
    return document


def sign(subject: str, document: dict[str, object], context: bytes, identity: Identity) -> bytes:
    """Return the signed payload for a JSON document and its subject."""
    body = dumps(document, ensure_ascii=False, separators=(",", ":")).encode()
    signature = identity.sign(context, signed_bytes(subject, body))
    return _MAGIC + encode64(signature).encode() + b"\n" + body


def decode(subject: str, payload: bytes, *, cluster: str) -> SignedMessage:
    """Parse a message without verifying its signature. Raises HostMessageRefused.

    Unknown fields are ignored, so that newer hosts can add fields.
    """
    if len(payload) > MAX_PAYLOAD_BYTES:
        raise HostMessageRefused(
            RejectionReason.OVERSIZE,
            f"the payload is {len(payload)} bytes; the maximum is {MAX_PAYLOAD_BYTES}",
        )
    host_id, kind = _read_subject(subject, cluster)
    document, signature, body = parse_payload(payload)
    message = read_message(document, kind, host_id)
    return SignedMessage(message, signed_bytes(subject, body), signature, len(payload))


def parse_payload(payload: bytes) -> tuple[dict[str, object], bytes, bytes]:
    """Return a payload's parsed JSON, signature and raw body. Raises HostMessageRefused."""
    signature, body = _split(payload)
    if exceeds_value_limit(body, MAX_JSON_VALUES):
        # Many commas indicate too many apps; otherwise the JSON is too deeply nested.
        reason = (
            RejectionReason.TOO_MANY
            if body.count(b",") > MAX_JSON_VALUES
            else RejectionReason.MALFORMED
        )
        raise HostMessageRefused(reason, f"more than {MAX_JSON_VALUES} values")
    try:
        return parse_object(body), signature, body
    except ValueError as error:
        raise HostMessageRefused(RejectionReason.MALFORMED, _printable(str(error))) from None


def read_message(
    document: dict[str, object], kind: MessageKind, host_id: str | None = None
) -> Message:
    """Build a message from parsed JSON. Raises HostMessageRefused.

    If `host_id` is given, the message must be from that host.
    """
    try:
        claimed_id = check_id("host id", document.get("host"))
        if host_id is not None and claimed_id != host_id:
            raise ValueError("host: does not match the host in the subject")
        message = Message(
            kind=kind,
            host_id=claimed_id,
            boot=_count(document, "boot"),
            sequence=_count(document, "sequence"),
            time_ms=_count(document, "time"),
            description=None if kind is MessageKind.LEAVE else read_description(document),
        )
        if message.sequence == 0:
            raise ValueError("sequence: must be at least 1")
    except HostMessageRefused:
        raise
    except ValueError as error:
        raise HostMessageRefused(RejectionReason.MALFORMED, _printable(str(error))) from None
    return message


def _read_subject(subject: str, cluster: str) -> tuple[str, MessageKind]:
    tokens = subject.split(".")
    if len(tokens) != 5 or tokens[0] != "smartgw" or tokens[2] != "host":
        raise HostMessageRefused(
            RejectionReason.BAD_SUBJECT, "must be smartgw.<cluster>.host.<host id>.<kind>"
        )
    if tokens[1] != cluster:
        raise HostMessageRefused(
            RejectionReason.WRONG_CLUSTER, "the subject belongs to a different cluster"
        )
    try:
        return check_id("host id", tokens[3]), MessageKind(tokens[4])
    except ValueError as error:
        raise HostMessageRefused(RejectionReason.BAD_SUBJECT, _printable(str(error))) from None


def _split(payload: bytes) -> tuple[bytes, bytes]:
    if not payload:
        raise HostMessageRefused(RejectionReason.MALFORMED, "is empty")
    if not payload.startswith(_MAGIC):
        raise HostMessageRefused(
            RejectionReason.UNSIGNED, f"does not begin with {_MAGIC.decode()!r}"
        )
    if payload[_HEAD : _HEAD + 1] != b"\n":
        raise HostMessageRefused(
            RejectionReason.UNSIGNED, f"needs {_SIGNATURE_CHARACTERS} characters of signature"
        )
    try:
        signature = decode64(payload[len(_MAGIC) : _HEAD].decode("latin-1"))
    except ValueError as error:
        raise HostMessageRefused(RejectionReason.UNSIGNED, f"signature: {error}") from None
    return signature, payload[_HEAD + 1 :]


def description_to_json(description: Description) -> dict[str, object]:
    """Return a description as JSON."""
    document: dict[str, object] = {
        "address": description.address,
        "apps": description.apps,
        "key": description.key.text,
        "weight": description.weight,
        "region": description.region,
        "version": description.version,
    }
    if not description.ready:
        document["ready"] = False
        if description.unready_reason != APP_UNREACHABLE:
            document["reason"] = description.unready_reason
    if description.http2:
        document["http2"] = True
    if description.agent:
        document["agent"] = True
    if description.release:
        document["release"] = description.release
    if description.python_changed:
        document["python_changed"] = True
    if description.one_spelling:
        document["one_spelling"] = True
    if description.machine:
        document["machine"] = description.machine
        document["machine_since"] = description.machine_since
    return document


def read_description(document: dict[str, object]) -> Description:
    """Parse the fields written by `description_to_json`, ignoring others. Raises ValueError.

    Format errors are reported before key and address errors.
    """
    address, key_text = _get_typed(document, "address", str), _get_typed(document, "key", str)
    weight = _get_typed(document, "weight", int)
    if weight not in WEIGHT_RANGE:
        raise ValueError(f"weight: must be {WEIGHT_RANGE.start} to {WEIGHT_RANGE.stop - 1}")
    ready = "ready" not in document or _get_typed(document, "ready", bool)
    http2 = "http2" in document and _get_typed(document, "http2", bool)
    agent = "agent" in document and _get_typed(document, "agent", bool)
    reported_reason = document.get("reason")
    # A newer host may give a reason that this version does not know.
    reason = (
        reported_reason
        if isinstance(reported_reason, str) and reported_reason in UNREADY_REASONS
        else APP_UNREACHABLE
    )
    apps = _read_apps(document)
    region, version = _text(document, "region"), _text(document, "version")
    try:
        key = PublicKey.parse(key_text)
    except KeyRefused as error:
        raise HostMessageRefused(RejectionReason.BAD_KEY, str(error)) from None
    try:
        parse_address(address)
    except AddressRefused as error:
        raise HostMessageRefused(RejectionReason.BAD_ADDRESS, f"address: {error}") from None
    release = read_release(document.get("release"))
    machine = _text(document, "machine") if "machine" in document else ""
    since = _count(document, "machine_since") if machine else 0
    return Description(
        address,
        apps,
        key,
        weight,
        region,
        version,
        ready,
        http2,
        reason,
        agent,
        release,
        python_changed=document.get("python_changed") is True,
        machine=machine,
        machine_since=since,
        one_spelling=document.get("one_spelling") is True,
    )


def _read_apps(document: dict[str, object]) -> tuple[str, ...]:
    apps = _get_typed(document, "apps", list)
    if len(apps) > MAX_APPS_PER_HOST:
        raise HostMessageRefused(
            RejectionReason.TOO_MANY, f"{len(apps)} apps; the maximum is {MAX_APPS_PER_HOST}"
        )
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


def _get_typed[T](document: dict[str, object], name: str, kind: type[T]) -> T:
    value = document.get(name)
    # Compare exact types, because bool is a subclass of int.
    if type(value) is not kind:
        raise ValueError(f"{name}: must be of type {kind.__name__}")
    return value


def _count(document: dict[str, object], name: str) -> int:
    value = _get_typed(document, name, int)
    if value not in COUNTER_RANGE:
        raise ValueError(f"{name}: must be 0 to 2**53 - 1")
    return value


def _text(document: dict[str, object], name: str) -> str:
    value = _get_typed(document, name, str)
    if len(value.encode()) > MAX_TEXT_BYTES or not value.isprintable():
        raise ValueError(f"{name}: must be printable and at most {MAX_TEXT_BYTES} bytes")
    return value


def signed_bytes(subject: str, body: bytes) -> bytes:
    """Return the bytes that a signature covers, without its context."""
    return subject.encode() + b"\n" + body


def _printable(text: str) -> str:
    """Return text as printable ASCII, because errors may quote the message in the log."""
    return ascii(text[:200])[1:-1]
