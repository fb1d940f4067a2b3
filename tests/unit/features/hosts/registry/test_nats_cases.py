"""Runs every case in data/nats/messages.jsonl, and variants of them, through decoder and pool.

Unless a case is about the signature, its message is signed by an enrolled key, so that only the
defect under test can cause a rejection. Headers and reply subjects (N27, N28) never get this
far, because the gateway reads only the subject and payload.
"""

import json
from collections.abc import Callable
from dataclasses import replace

import pytest

from smartgw.features.hosts.registry.pool import Pool
from smartgw.features.hosts.registry.records import (
    Action,
    HostRecord,
    HostState,
    Ignored,
    Update,
    Verify,
)
from smartgw_hosts.protocol.challenge import Proof, Verdict
from smartgw_hosts.protocol.enrollment import Enrollment
from smartgw_hosts.protocol.messages import (
    HostMessageRefused,
    MessageKind,
    RejectionReason,
    decode,
    encode,
)
from tests.support.hosts.bus_messages import (
    CLUSTER,
    WALL_CLOCK_START,
    SimulatedHost,
    identity_of,
    message_fields,
    sign_raw,
    with_description,
)
from tests.support.paths import DATA_DIR

FILE = DATA_DIR / "nats" / "messages.jsonl"
ROWS = {row["id"]: row for row in map(json.loads, FILE.read_text().splitlines())}
ANNOUNCE = f"smartgw.{CLUSTER}.host.h1.announce"
NOW = 10.0
Published = tuple[str, bytes]


class Gateway:
    """A decoder and pool wired like the listener. h1 (shop) is healthy; h2 (blog) is enrolled."""

    def __init__(self) -> None:
        self.pool = Pool(CLUSTER)
        self.h1 = SimulatedHost("h1", apps=("shop",), address="http://10.0.0.1:8001")
        self.h2 = SimulatedHost("h2", apps=("blog",), address="http://10.0.0.2:8001")
        entries = [
            Enrollment(host.host_id, host.identity.public_key, CLUSTER, host.apps)
            for host in (self.h1, self.h2)
        ]
        self.pool.enroll(entries, 0.0, WALL_CLOCK_START)
        (verification,) = self.verifications(
            self.publish(self.encoded(self.h1, MessageKind.ANNOUNCE))
        )
        self.pool.verdict(verification.ticket, Verdict(Proof.OK), NOW)

    def encoded(self, host: SimulatedHost, kind: MessageKind) -> Published:
        return encode(host.message(kind, NOW), CLUSTER, host.identity)

    def publish(self, published: Published) -> list[Action]:
        try:
            signed = decode(*published, cluster=CLUSTER)
        except HostMessageRefused as refused:
            self.pool.refuse(refused.reason)
            return [Ignored("", refused.reason, refused.detail)]
        return self.pool.receive(signed, NOW, int((WALL_CLOCK_START + NOW) * 1000))

    def verifications(self, actions: list[Action]) -> list[Verify]:
        return [action for action in actions if isinstance(action, Verify)]

    def host_record(self, host_id: str) -> HostRecord:
        record = self.pool.record(host_id)
        assert record is not None
        return record

    def assert_dropped(self, published: Published, *reasons: RejectionReason) -> None:
        """Assert that the message is counted under one of `reasons` and has no other effect."""
        records, counted = self.pool.records(), sum(self.pool.counters.values())
        (ignored,) = self.publish(published)
        assert isinstance(ignored, Ignored)
        assert ignored.reason in reasons
        assert ignored.detail.isascii()
        assert ignored.detail.isprintable()
        assert self.pool.records() == records
        assert sum(self.pool.counters.values()) == counted + 1
        # The next valid message from h1 is still accepted.
        self.h1.sequence += 1000
        assert self.publish(self.encoded(self.h1, MessageKind.HEARTBEAT)) == []


@pytest.fixture
def gateway() -> Gateway:
    return Gateway()


def resigned(gateway: Gateway, **overrides: object) -> Published:
    """Return an announcement from h1 with overridden fields, signed by its enrolled key."""
    good = message_fields(gateway.h1.message(MessageKind.ANNOUNCE, NOW))
    return sign_raw(ANNOUNCE, json.dumps(good | overrides).encode(), gateway.h1.identity)


def raw(gateway: Gateway, body: bytes) -> Published:
    return sign_raw(ANNOUNCE, body, gateway.h1.identity)


def n01(gateway: Gateway) -> None:
    (verification,) = gateway.verifications(
        gateway.publish(gateway.encoded(gateway.h2, MessageKind.ANNOUNCE))
    )
    assert gateway.host_record("h2").state is HostState.PROVISIONAL
    gateway.pool.verdict(verification.ticket, Verdict(Proof.OK), NOW)
    assert gateway.host_record("h2").state is HostState.HEALTHY


def n03(gateway: Gateway) -> None:
    other = identity_of("other")
    message = gateway.h1.message(MessageKind.ANNOUNCE, NOW)
    changed = with_description(message, key=other.public_key)
    for signer in (gateway.h1.identity, other):
        gateway.assert_dropped(encode(changed, CLUSTER, signer), RejectionReason.KEY_CHANGED)
    gateway.assert_dropped(encode(message, CLUSTER, other), RejectionReason.BAD_SIGNATURE)
    restarted = replace(gateway.h1, boot=10**6)
    heartbeat = with_description(
        restarted.message(MessageKind.HEARTBEAT, NOW), key=other.public_key
    )
    gateway.assert_dropped(encode(heartbeat, CLUSTER, other), RejectionReason.KEY_CHANGED)
    assert gateway.host_record("h1").key == gateway.h1.identity.public_key


def n04(gateway: Gateway) -> None:
    before, gateway.h1.address = gateway.h1.address, "http://10.0.0.9:8001"
    actions = gateway.publish(gateway.encoded(gateway.h1, MessageKind.ANNOUNCE))
    verification = {action.address: action.ticket for action in gateway.verifications(actions)}
    record = gateway.host_record("h1")
    assert (record.state, record.address) == (HostState.HEALTHY, before)
    assert record.pending_address == gateway.h1.address
    gateway.pool.verdict(verification[gateway.h1.address], Verdict(Proof.TIMEOUT), NOW)
    record = gateway.host_record("h1")
    assert (record.state, record.address) == (HostState.HEALTHY, before)


def n05(gateway: Gateway) -> None:
    gateway.h2.address = gateway.h1.address
    (verification,) = gateway.verifications(
        gateway.publish(gateway.encoded(gateway.h2, MessageKind.ANNOUNCE))
    )
    assert verification.key == gateway.h2.identity.public_key
    gateway.pool.verdict(verification.ticket, Verdict(Proof.BAD_SIGNATURE), NOW)
    assert gateway.host_record("h2").state is HostState.UNHEALTHY
    assert gateway.host_record("h2").reason == "verification: bad_signature"
    assert gateway.host_record("h1").state is HostState.HEALTHY


def n06(gateway: Gateway) -> None:
    gateway.h2.apps = ("shop", "blog")
    gateway.publish(gateway.encoded(gateway.h2, MessageKind.ANNOUNCE))
    assert gateway.host_record("h2").apps == ("blog",)
    assert gateway.host_record("h2").refused_apps == (("shop", "app_refused"),)
    assert gateway.pool.counters[RejectionReason.APP_REFUSED] == 1


def n07(gateway: Gateway) -> None:
    for skew in (-600, 600, -31, 31):
        for kind in MessageKind:
            message = gateway.h1.message(kind, NOW + skew)
            gateway.assert_dropped(
                encode(message, CLUSTER, gateway.h1.identity), RejectionReason.STALE
            )
    (ignored,) = gateway.publish(
        encode(gateway.h1.message(MessageKind.ANNOUNCE, NOW + 600), CLUSTER, gateway.h1.identity)
    )
    assert isinstance(ignored, Ignored)
    assert "+600.0 s" in ignored.detail


def n10(gateway: Gateway) -> None:
    leave = gateway.h1.message(MessageKind.LEAVE, NOW)
    subject, payload = encode(leave, CLUSTER, gateway.h1.identity)
    body = payload.partition(b"\n")[2]
    by_h2 = encode(leave, CLUSTER, gateway.h2.identity)
    gateway.assert_dropped(by_h2, RejectionReason.BAD_SIGNATURE)
    gateway.assert_dropped((subject, body), RejectionReason.UNSIGNED)
    gateway.assert_dropped((subject, b"smartgw1 \n" + body), RejectionReason.UNSIGNED)
    gateway.assert_dropped(
        (subject, b"smartgw1 " + b"A" * 86 + b"\n" + body), RejectionReason.BAD_SIGNATURE
    )
    # h2's own leave, and h1's leave under other subjects and contexts
    gateway.assert_dropped(
        (
            subject,
            encode(gateway.h2.message(MessageKind.LEAVE, NOW), CLUSTER, gateway.h2.identity)[1],
        ),
        RejectionReason.MALFORMED,
    )
    gateway.assert_dropped((subject.replace("h1", "h2"), payload), RejectionReason.MALFORMED)
    heartbeat = sign_raw(subject, body, gateway.h1.identity, b"smartgw/bus/heartbeat/v1")
    gateway.assert_dropped(heartbeat, RejectionReason.BAD_SIGNATURE)
    h1_by_name = replace(gateway.h2, host_id="h1", signer="h2", boot=10**15)
    gateway.assert_dropped(
        gateway.encoded(h1_by_name, MessageKind.LEAVE), RejectionReason.BAD_SIGNATURE
    )


def n11(gateway: Gateway) -> None:
    gateway.assert_dropped((ANNOUNCE, b""), RejectionReason.MALFORMED)
    gateway.assert_dropped(raw(gateway, b""), RejectionReason.MALFORMED)


def n12(gateway: Gateway) -> None:
    for body in (b"null", b"true", b"0", b'""', b"[]", b"[{}]", b"{}"):
        gateway.assert_dropped((ANNOUNCE, body), RejectionReason.UNSIGNED)
        gateway.assert_dropped(raw(gateway, body), RejectionReason.MALFORMED)


def n14(gateway: Gateway) -> None:
    for number in ("NaN", "Infinity", "-Infinity", "1e400", "-1e400", "nan"):
        for field_name in message_fields(gateway.h1.message(MessageKind.ANNOUNCE, NOW)):
            body = resigned(gateway, **{field_name: "@"})[1].partition(b"\n")[2]
            gateway.assert_dropped(
                raw(gateway, body.replace(b'"@"', number.encode())), RejectionReason.MALFORMED
            )


def n15(gateway: Gateway) -> None:
    gateway.assert_dropped((ANNOUNCE, b"[" * 100_000), RejectionReason.OVERSIZE)
    for prefix in (b"[", b'{"a":', b'[{"a":'):
        deep = prefix * (60_000 // len(prefix))
        gateway.assert_dropped(raw(gateway, deep), RejectionReason.MALFORMED)
        gateway.assert_dropped(raw(gateway, b'{"host":' + deep), RejectionReason.MALFORMED)
    gateway.assert_dropped(raw(gateway, b"[" * 30_000 + b"]" * 30_000), RejectionReason.MALFORMED)


def n17(gateway: Gateway) -> None:
    for field_name in ("host", "address", "key", "region", "version"):
        for surrogate in ("\ud800", "\udfff", "a\udc00b", "\udc00\ud800"):
            gateway.assert_dropped(
                resigned(gateway, **{field_name: surrogate}), RejectionReason.MALFORMED
            )
    gateway.assert_dropped(resigned(gateway, apps=["\ud800"]), RejectionReason.MALFORMED)
    gateway.assert_dropped(resigned(gateway, **{"\ud800": 1}), RejectionReason.MALFORMED)
    gateway.assert_dropped(raw(gateway, b'{"host":"\xed\xa0\x80"}'), RejectionReason.MALFORMED)


def n18(gateway: Gateway) -> None:
    for host in ("a\0b", "h1\0", "\0h1", "a\x7fb", "h1 ", " h1", "h1\u200b", "h\u0131"):
        gateway.assert_dropped(resigned(gateway, host=host), RejectionReason.MALFORMED)
    for app in ("a\0b", "a\nb", "a\x9bb", "\t"):
        gateway.assert_dropped(resigned(gateway, apps=["shop", app]), RejectionReason.MALFORMED)


def n21(gateway: Gateway) -> None:
    for port in ("true", "-1", "0", "65536", "80.5", '"80"', "1e400", "", " 80", "0x50", "8_0"):
        address = f"http://10.0.0.1:{port}"
        gateway.assert_dropped(resigned(gateway, address=address), RejectionReason.BAD_ADDRESS)
    for field_name in ("boot", "sequence", "time", "weight"):
        numbers: tuple[object, ...] = (True, False, -1, 80.5, 1.0, "80", None, [1], {}, 2**53)
        for number in (*numbers, 10**400):
            gateway.assert_dropped(
                resigned(gateway, **{field_name: number}), RejectionReason.MALFORMED
            )
    gateway.assert_dropped(resigned(gateway, weight=0), RejectionReason.MALFORMED)
    gateway.assert_dropped(resigned(gateway, weight=1001), RejectionReason.MALFORMED)
    gateway.assert_dropped(resigned(gateway, sequence=0), RejectionReason.MALFORMED)


def n22(gateway: Gateway) -> None:
    good = resigned(gateway)
    padded = good[1] + b" " * ((1 << 20) - len(good[1]))
    gateway.assert_dropped((good[0], padded), RejectionReason.OVERSIZE)
    body = good[1].partition(b"\n")[2]
    for size in (64 << 10, 1 << 20):
        gateway.assert_dropped(raw(gateway, body + b" " * size), RejectionReason.OVERSIZE)
        gateway.assert_dropped(resigned(gateway, more="x" * size), RejectionReason.OVERSIZE)


def n23(gateway: Gateway) -> None:
    many = [f"app-{n}" for n in range(100_000)]
    gateway.assert_dropped(resigned(gateway, apps=many), RejectionReason.OVERSIZE)
    gateway.assert_dropped(resigned(gateway, apps=many[:1001]), RejectionReason.TOO_MANY)
    gateway.assert_dropped(resigned(gateway, apps=["a"] * 10_000), RejectionReason.TOO_MANY)
    gateway.assert_dropped(resigned(gateway, apps=[0] * 10_000), RejectionReason.TOO_MANY)


def n26(gateway: Gateway) -> None:
    for tail in (".evil", ".", ".evil.worse", ".*", ".>"):
        body = resigned(gateway)[1].partition(b"\n")[2]
        for kind in MessageKind:
            subject = f"smartgw.{CLUSTER}.host.h1.{kind}{tail}"
            context = b"smartgw/bus/%b/v1" % kind.encode()
            signed_message = sign_raw(subject, body, gateway.h1.identity, context)
            gateway.assert_dropped(signed_message, RejectionReason.BAD_SUBJECT)


def n27(gateway: Gateway) -> None:
    n01(gateway)


def n28(gateway: Gateway) -> None:
    actions = gateway.publish(gateway.encoded(gateway.h2, MessageKind.ANNOUNCE))
    assert {type(action) for action in actions} == {Update, Verify}


def n29(gateway: Gateway) -> None:
    for tail in ("\n2026-01-01 INFO fake line", "\x1b[31m", "\r\n", "\u2028", "\u202e", "\x9b1m"):
        gateway.assert_dropped(resigned(gateway, host="h1" + tail), RejectionReason.MALFORMED)
        subject = f"smartgw.{CLUSTER}.host.h1{tail}.announce".replace(" ", "")
        signed_message = sign_raw(subject, b"{}", gateway.h1.identity, b"smartgw/bus/announce/v1")
        gateway.assert_dropped(signed_message, RejectionReason.BAD_SUBJECT)
        for field_name in ("region", "version"):
            gateway.assert_dropped(
                resigned(gateway, **{field_name: "eu" + tail}), RejectionReason.MALFORMED
            )
        gateway.assert_dropped(
            resigned(gateway, **{"x" + tail: float("nan")}), RejectionReason.MALFORMED
        )


CASES: dict[str, Callable[[Gateway], None]] = {
    name.upper(): case
    for name, case in list(globals().items())
    if name[0] == "n" and name[1:].isdigit()
}


def test_every_case_has_a_test() -> None:
    """Every case has a test."""
    assert list(CASES) == list(ROWS)


@pytest.mark.parametrize("case", CASES)
def test_case(gateway: Gateway, case: str) -> None:
    """Each message has the outcome given in its `want` field."""
    CASES[case](gateway)


Publish = Callable[[Gateway], Published]


def h1_with(kind: MessageKind, **changes: int) -> Publish:
    """Build h1's next message, with the given offsets added to its counters."""

    def publish(gateway: Gateway) -> Published:
        now = {name: getattr(gateway.h1, name) + change for name, change in changes.items()}
        return gateway.encoded(replace(gateway.h1, **now), kind)

    return publish


def h1_signed(kind: MessageKind, cluster: str = CLUSTER, signer: str = "h1") -> Publish:
    def publish(gateway: Gateway) -> Published:
        return encode(gateway.h1.message(kind, NOW), cluster, identity_of(signer))

    return publish


def h1_moved(kind: MessageKind) -> Publish:
    """Build a message that h1 signed for another cluster, on this cluster's subject."""

    def publish(gateway: Gateway) -> Published:
        _, payload = encode(gateway.h1.message(kind, NOW), "c2", gateway.h1.identity)
        return f"smartgw.{CLUSTER}.host.h1.{kind}", payload

    return publish


def h1_with_fields(**overrides: object) -> Publish:
    return lambda gateway: resigned(gateway, **overrides)


def h1_with_body(change: Callable[[bytes], bytes]) -> Publish:
    return lambda gateway: raw(gateway, change(resigned(gateway)[1].partition(b"\n")[2]))


def impostor(gateway: Gateway) -> Published:
    return gateway.encoded(replace(gateway.h2, signer="x"), MessageKind.ANNOUNCE)


VARIANTS: dict[str, tuple[Publish, RejectionReason]] = {
    "enrolled id, never heard, another key": (impostor, RejectionReason.UNKNOWN_KEY),
    "apps null": (h1_with_fields(apps=None), RejectionReason.MALFORMED),
    "apps nested": (h1_with_fields(apps=[["shop"]]), RejectionReason.MALFORMED),
    "app of 257 bytes": (h1_with_fields(apps=["a" * 257]), RejectionReason.MALFORMED),
    "app empty": (h1_with_fields(apps=[""]), RejectionReason.MALFORMED),
    "region of 66 bytes": (h1_with_fields(region="\u00e9" * 33), RejectionReason.MALFORMED),
    "version a list": (h1_with_fields(version=["1"]), RejectionReason.MALFORMED),
    "key the identity": (h1_with_fields(key="01" + "00" * 31), RejectionReason.BAD_KEY),
    "key of order 8": (
        h1_with_fields(key="c7176a703d4dd84fba3c0b760d10670f2a2053fa2c39ccc64ec7fd7792ac037a"),
        RejectionReason.BAD_KEY,
    ),
    "key zero": (h1_with_fields(key="00" * 32), RejectionReason.BAD_KEY),
    "key not canonical": (h1_with_fields(key="ff" * 32), RejectionReason.BAD_KEY),
    "key padded": (h1_with_fields(key="ed25519:" + "A" * 43 + "="), RejectionReason.BAD_KEY),
    "a member twice": (h1_with_body(lambda b: b[:-1] + b',"weight":1}'), RejectionReason.MALFORMED),
    "the host twice": (
        h1_with_body(lambda b: b[:-1] + b',"host":"h2"}'),
        RejectionReason.MALFORMED,
    ),
    "twice inside": (
        h1_with_body(lambda b: b[:-1] + b',"x":[{"y":1,"y":1}]}'),
        RejectionReason.MALFORMED,
    ),
    "byte order mark": (h1_with_body(lambda b: b"\xef\xbb\xbf" + b), RejectionReason.MALFORMED),
    "garbage behind": (h1_with_body(lambda b: b + b"}"), RejectionReason.MALFORMED),
    "utf-16": (h1_with_body(lambda b: b.decode().encode("utf-16")), RejectionReason.MALFORMED),
    "not utf-8": (h1_with_body(lambda b: b.replace(b"eu", b"\xe9u")), RejectionReason.MALFORMED),
    "gzip": (h1_with_body(lambda b: b"\x1f\x8b" + b), RejectionReason.MALFORMED),
}
for message_kind in MessageKind:
    VARIANTS |= {
        f"{message_kind}, boot going backwards": (
            h1_with(message_kind, boot=-1, sequence=1000),
            RejectionReason.SUPERSEDED_BOOT,
        ),
        f"{message_kind}, sequence equal to the last": (
            h1_with(message_kind, sequence=-1),
            RejectionReason.REPLAYED,
        ),
        f"{message_kind}, signed by nobody": (
            h1_signed(message_kind, signer="x"),
            RejectionReason.BAD_SIGNATURE,
        ),
        f"{message_kind}, signed by another host": (
            h1_signed(message_kind, signer="h2"),
            RejectionReason.BAD_SIGNATURE,
        ),
        f"{message_kind}, of another cluster": (
            h1_signed(message_kind, cluster="c2"),
            RejectionReason.WRONG_CLUSTER,
        ),
        f"{message_kind}, for another cluster": (
            h1_moved(message_kind),
            RejectionReason.BAD_SIGNATURE,
        ),
    }


@pytest.mark.parametrize(("publish", "reason"), VARIANTS.values(), ids=VARIANTS.keys())
def test_variant(gateway: Gateway, publish: Publish, reason: RejectionReason) -> None:
    """Each variant is rejected, counted by reason and ignored."""
    gateway.assert_dropped(publish(gateway), reason)


def test_captured_messages_cannot_be_replayed(gateway: Gateway) -> None:
    """Replays are rejected in any order, after a leave and after a restart."""
    kinds = (MessageKind.HEARTBEAT, MessageKind.ANNOUNCE, MessageKind.HEARTBEAT, MessageKind.LEAVE)
    captured = [gateway.encoded(gateway.h1, kind) for kind in kinds]
    for published in captured:
        gateway.publish(published)
    assert gateway.host_record("h1").reason == "left"
    for published in reversed(captured):
        gateway.publish(published)
    assert gateway.pool.counters[RejectionReason.REPLAYED] == len(captured)
    gateway.h1.boot = gateway.h1.boot + 1
    gateway.h1.sequence = 0
    gateway.publish(gateway.encoded(gateway.h1, MessageKind.HEARTBEAT))
    for published in captured:
        gateway.publish(published)
    assert gateway.pool.counters[RejectionReason.SUPERSEDED_BOOT] == len(captured)


def test_empty_app_list_is_valid(gateway: Gateway) -> None:
    """Empty app list is valid."""
    actions = gateway.publish(resigned(gateway, apps=[]))
    assert any(isinstance(action, Update) for action in actions)
    assert gateway.host_record("h1").apps == ()
