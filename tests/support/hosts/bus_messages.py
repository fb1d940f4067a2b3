"""Builds signed host messages, both valid and malformed, for wire format and pool tests."""

import hashlib
import json
from dataclasses import dataclass, replace

from smartgw_hosts.protocol.identity import Identity, encode64
from smartgw_hosts.protocol.messages import (
    Description,
    Message,
    MessageKind,
    SignedMessage,
    decode,
    encode,
)

CLUSTER = "c1"
WALL_CLOCK_START = 1_800_000_000.0
"""The Unix time at which a test's monotonic clock reads 0."""


def identity_of(name: str) -> Identity:
    """Derive a deterministic key from a name."""
    return Identity.from_seed(hashlib.sha256(name.encode()).digest())


def message_fields(message: Message) -> dict[str, object]:
    """Return a message's JSON object, so that a test can corrupt it before `sign_raw`."""
    _, payload = encode(message, CLUSTER, identity_of("any"))
    json_fields: dict[str, object] = json.loads(payload.partition(b"\n")[2])
    return json_fields


def sign_raw(
    subject: str, body: bytes, identity: Identity, context: bytes | None = None
) -> tuple[str, bytes]:
    """Sign arbitrary bytes as a message of the subject's kind."""
    if context is None:
        context = b"smartgw/bus/%b/v1" % subject.rpartition(".")[2].encode()
    signature = identity.sign(context, subject.encode() + b"\n" + body)
    return subject, b"smartgw1 " + encode64(signature).encode() + b"\n" + body


@dataclass(slots=True)
class SimulatedHost:
    """A simulated host that numbers and signs its messages. `now` is monotonic time."""

    host_id: str = "h1"
    apps: tuple[str, ...] = ("shop",)
    address: str = "http://10.0.0.1:8001"
    boot: int = 100
    sequence: int = 0
    signer: str = ""
    """The host whose key signs the messages. Defaults to this host."""
    ready: bool = True
    machine: str = ""
    machine_since: int = 0

    @property
    def identity(self) -> Identity:
        """The signing key."""
        return identity_of(self.signer or self.host_id)

    def describe(self) -> Description:
        """Return the host's current description."""
        return Description(
            address=self.address,
            apps=self.apps,
            key=self.identity.public_key,
            weight=100,
            region="eu",
            version="1",
            ready=self.ready,
            machine=self.machine,
            machine_since=self.machine_since,
        )

    def message(self, kind: MessageKind = MessageKind.HEARTBEAT, now: float = 0.0) -> Message:
        """Return the next message, unsigned."""
        self.sequence += 1
        return Message(
            kind=kind,
            host_id=self.host_id,
            boot=self.boot,
            sequence=self.sequence,
            time_ms=int((WALL_CLOCK_START + now) * 1000),
            description=None if kind is MessageKind.LEAVE else self.describe(),
        )

    def signed(self, kind: MessageKind = MessageKind.HEARTBEAT, now: float = 0.0) -> SignedMessage:
        """Return the next message as the gateway would decode it."""
        return signed(self.message(kind, now), self.identity)


def signed(message: Message, identity: Identity) -> SignedMessage:
    """Sign a message with the given key."""
    subject, payload = encode(message, CLUSTER, identity)
    return decode(subject, payload, cluster=CLUSTER)


def with_description(message: Message, **changes: object) -> Message:
    """Return a copy of `message` with some description fields replaced."""
    assert message.description is not None
    return replace(message, description=replace(message.description, **changes))  # type: ignore[arg-type]
