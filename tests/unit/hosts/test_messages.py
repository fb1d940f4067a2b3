"""Tests encoding, decoding and validating host messages before signature verification."""

import json
from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from smartgw_hosts.protocol.messages import (
    MAX_APPS_PER_HOST,
    MAX_PAYLOAD_BYTES,
    Description,
    HostMessageRefused,
    Message,
    MessageKind,
    RejectionReason,
    decode,
    encode,
    subscription,
)
from tests.support.hosts.bus_messages import (
    CLUSTER,
    SimulatedHost,
    identity_of,
    message_fields,
    sign_raw,
    with_description,
)

H1 = identity_of("h1")
SUBJECT = f"smartgw.{CLUSTER}.host.h1.announce"

TEXTS = st.text(st.characters(exclude_categories=["C", "Z"]), max_size=12)
APP_IDS = st.text(st.characters(exclude_categories=["Cc", "Cs"]), min_size=1, max_size=64)
COUNTS = st.integers(0, 2**53 - 1)
DESCRIPTIONS = st.builds(
    Description,
    address=st.sampled_from(["http://10.0.0.1:80", "https://[fd00::1]:8443/", "http://host.lan"]),
    apps=st.lists(APP_IDS, unique=True, max_size=5).map(tuple),
    key=st.just(H1.public_key),
    weight=st.integers(1, 1000),
    region=TEXTS,
    version=TEXTS,
)


def messages() -> st.SearchStrategy[Message]:
    def build(
        kind: MessageKind, host_id: str, counts: tuple[int, ...], description: Description
    ) -> Message:
        boot, sequence, time_ms = counts
        payload_description = None if kind is MessageKind.LEAVE else description
        return Message(kind, host_id, boot, max(sequence, 1), time_ms, payload_description)

    ids = st.from_regex(r"[A-Za-z0-9][A-Za-z0-9_-]{0,63}", fullmatch=True)
    return st.builds(
        build, st.sampled_from(MessageKind), ids, st.tuples(COUNTS, COUNTS, COUNTS), DESCRIPTIONS
    )


def refusal(subject: str, payload: bytes) -> RejectionReason:
    with pytest.raises(HostMessageRefused) as caught:
        decode(subject, payload, cluster=CLUSTER)
    assert str(caught.value).isprintable()
    assert str(caught.value).isascii()
    return caught.value.reason


@given(messages())
def test_round_trip(message: Message) -> None:
    """A heartbeat carries the full description."""
    subject, payload = encode(message, CLUSTER, H1)
    assert subject == f"smartgw.{CLUSTER}.host.{message.host_id}.{message.kind}"
    assert decode(subject, payload, cluster=CLUSTER).check(H1.public_key) == message


@given(messages(), st.data())
def test_every_changed_byte_is_detected(message: Message, data: st.DataObject) -> None:
    """Every message is signed by the host's Ed25519 key over the exact payload bytes."""
    subject, payload = encode(message, CLUSTER, H1)
    at = data.draw(st.integers(0, len(payload) - 1))
    changed = bytearray(payload)
    changed[at] ^= data.draw(st.integers(1, 255))
    with pytest.raises(HostMessageRefused):
        decode(subject, bytes(changed), cluster=CLUSTER).check(H1.public_key)


@given(st.text(max_size=80), st.binary(max_size=300), st.booleans())
def test_arbitrary_bytes_are_rejected_cleanly(subject: str, noise: bytes, signed: bool) -> None:
    """Unsigned and badly signed messages are counted by reason and ignored."""
    subject = SUBJECT if signed else subject
    payload = sign_raw(SUBJECT, noise, H1)[1] if signed else noise
    with pytest.raises(HostMessageRefused):
        decode(subject, payload, cluster=CLUSTER)


@pytest.mark.parametrize("other", [MessageKind.HEARTBEAT, MessageKind.LEAVE])
def test_each_kind_has_its_own_context(other: MessageKind) -> None:
    """A signature cannot be reused for another message kind."""
    subject, payload = encode(SimulatedHost().message(MessageKind.ANNOUNCE), CLUSTER, H1)
    moved = decode(subject.replace("announce", other), payload, cluster=CLUSTER)
    with pytest.raises(HostMessageRefused, match="bad_signature"):
        moved.check(H1.public_key)


def test_signature_binds_cluster_and_host() -> None:
    """The payload's host ID must match the subject, so signatures cannot be reused."""
    subject, payload = encode(SimulatedHost().message(), "c2", H1)
    assert refusal(subject, payload) is RejectionReason.WRONG_CLUSTER
    moved = decode(subject.replace(".c2.", ".c1."), payload, cluster=CLUSTER)
    with pytest.raises(HostMessageRefused, match="bad_signature"):
        moved.check(H1.public_key)
    assert refusal(SUBJECT.replace("h1", "h2"), payload) is RejectionReason.MALFORMED


def test_encode_and_decode_reject_the_same_messages() -> None:
    """The sender rejects announcements that a gateway would reject."""
    good = SimulatedHost().message()
    for bad in (
        with_description(good, weight=0),
        with_description(good, address="ftp://x"),
        with_description(good, apps=("a\n",)),
        with_description(good, apps=("\ud800",)),
        replace(good, sequence=0),
        replace(good, host_id="a.b"),
    ):
        with pytest.raises(ValueError, match=r".+"):
            encode(bad, CLUSTER, H1)
    with pytest.raises(ValueError, match="cluster id"):
        encode(good, "a.b", H1)


def test_subscription_is_exact() -> None:
    """Subjects carry the cluster id and the host id; nothing deeper is subscribed."""
    assert subscription("c1") == "smartgw.c1.host.*.*"
    with pytest.raises(ValueError, match="cluster id"):
        subscription("*")


@pytest.mark.parametrize(
    ("subject", "reason"),
    [
        (SUBJECT + ".evil", RejectionReason.BAD_SUBJECT),
        (SUBJECT + ".", RejectionReason.BAD_SUBJECT),
        ("", RejectionReason.BAD_SUBJECT),
        ("smartgw.c1.host.h1", RejectionReason.BAD_SUBJECT),
        ("smartgw.c1.host.h1.join", RejectionReason.BAD_SUBJECT),
        ("smartgw.c1.host.h1.Announce", RejectionReason.BAD_SUBJECT),
        ("smartgw.c1.gateway.h1.announce", RejectionReason.BAD_SUBJECT),
        ("SMARTGW.c1.host.h1.announce", RejectionReason.BAD_SUBJECT),
        ("smartgw.c1.host.*.announce", RejectionReason.BAD_SUBJECT),
        ("smartgw.c1.host.h1\n.announce", RejectionReason.BAD_SUBJECT),
        (f"smartgw.c1.host.{'h' * 65}.announce", RejectionReason.BAD_SUBJECT),
        ("smartgw.c1.host..announce", RejectionReason.BAD_SUBJECT),
        ("smartgw.c2.host.h1.announce", RejectionReason.WRONG_CLUSTER),
        ("smartgw.C1.host.h1.announce", RejectionReason.WRONG_CLUSTER),
        ("smartgw.>.host.h1.announce", RejectionReason.WRONG_CLUSTER),
    ],
)
def test_subjects(subject: str, reason: RejectionReason) -> None:
    """Subjects are `smartgw.<cluster>.host.<host_id>.<kind>`, exactly."""
    assert refusal(subject, encode(SimulatedHost().message(), CLUSTER, H1)[1]) is reason


BODY = json.dumps(message_fields(SimulatedHost().message(MessageKind.ANNOUNCE))).encode()
_, SIGNED = sign_raw(SUBJECT, BODY, H1)


@pytest.mark.parametrize(
    ("payload", "reason"),
    [
        (b"", RejectionReason.MALFORMED),
        (BODY, RejectionReason.UNSIGNED),
        (b"\n" + BODY, RejectionReason.UNSIGNED),
        (b"smartgw1 \n" + BODY, RejectionReason.UNSIGNED),
        (b"smartgw1 " + b"=" * 86 + b"\n" + BODY, RejectionReason.UNSIGNED),
        (b"smartgw1 " + b"\xff" * 86 + b"\n" + BODY, RejectionReason.UNSIGNED),
        (b"smartgw2" + SIGNED[8:], RejectionReason.UNSIGNED),
        (SIGNED.replace(b"\n", b"\r\n", 1), RejectionReason.UNSIGNED),
        (b"\xef\xbb\xbf" + SIGNED, RejectionReason.UNSIGNED),
        (SIGNED + b" " * MAX_PAYLOAD_BYTES, RejectionReason.OVERSIZE),
        (b"[" * (MAX_PAYLOAD_BYTES + 1), RejectionReason.OVERSIZE),
    ],
)
def test_envelopes(payload: bytes, reason: RejectionReason) -> None:
    """Unsigned messages are counted by reason and ignored."""
    assert refusal(SUBJECT, payload) is reason


def test_good_body_is_accepted() -> None:
    """The base message that the other cases corrupt is valid."""
    decode(SUBJECT, SIGNED, cluster=CLUSTER).check(H1.public_key)


def body_with(**changes: object) -> bytes:
    return json.dumps(message_fields(SimulatedHost().message()) | changes).encode()


def body_without(name: str) -> bytes:
    fields = message_fields(SimulatedHost().message())
    del fields[name]
    return json.dumps(fields).encode()


BODIES: dict[str, tuple[bytes, RejectionReason]] = {
    "null": (b"null", RejectionReason.MALFORMED),
    "a list": (b"[]", RejectionReason.MALFORMED),
    "a string": (b'"x"', RejectionReason.MALFORMED),
    "nothing": (b"", RejectionReason.MALFORMED),
    "byte order mark": (b"\xef\xbb\xbf" + BODY, RejectionReason.MALFORMED),
    "utf-16": (BODY.decode().encode("utf-16"), RejectionReason.MALFORMED),
    "not utf-8": (BODY.replace(b"eu", b"\xff\xfe"), RejectionReason.MALFORMED),
    "overlong utf-8": (BODY.replace(b"eu", b"\xc0\xaf"), RejectionReason.MALFORMED),
    "trailing garbage": (BODY + b"x", RejectionReason.MALFORMED),
    "two objects": (BODY + BODY, RejectionReason.MALFORMED),
    "trailing comma": (BODY[:-1] + b",}", RejectionReason.MALFORMED),
    "cut off": (BODY[:-1], RejectionReason.MALFORMED),
    "comment": (b"/**/" + BODY, RejectionReason.MALFORMED),
    "raw control character": (BODY.replace(b'"eu"', b'"e\nu"'), RejectionReason.MALFORMED),
    "NUL behind": (BODY + b"\0", RejectionReason.MALFORMED),
    "deep list": (BODY[:-1] + b',"x":' + b"[" * 60_000, RejectionReason.MALFORMED),
    "deep closed list": (
        BODY[:-1] + b',"x":' + b"[" * 30_000 + b"]" * 30_000 + b"}",
        RejectionReason.MALFORMED,
    ),
    "513 levels": (
        BODY[:-1] + b',"x":' + b"[" * 512 + b"]" * 512 + b"}",
        RejectionReason.MALFORMED,
    ),
    "deep object": (BODY[:-1] + b',"x":' + b'{"a":' * 10_000, RejectionReason.MALFORMED),
    "twice the host": (BODY[:-1] + b',"host":"h1"}', RejectionReason.MALFORMED),
    "twice the apps": (BODY[:-1] + b',"apps":["admin"]}', RejectionReason.MALFORMED),
    "twice, escaped": (BODY[:-1] + b',"ho\\u0073t":"h2"}', RejectionReason.MALFORMED),
    "twice in an unknown member": (BODY[:-1] + b',"x":{"a":1,"a":2}}', RejectionReason.MALFORMED),
    "NaN": (BODY.replace(b'"h1"', b"NaN"), RejectionReason.MALFORMED),
    "Infinity in an unknown member": (BODY[:-1] + b',"x":-Infinity}', RejectionReason.MALFORMED),
    "1e400 in an unknown member": (BODY[:-1] + b',"x":1e400}', RejectionReason.MALFORMED),
    "surrogate in an unknown member": (BODY[:-1] + b',"x":"\\ud800"}', RejectionReason.MALFORMED),
    "host of another": (body_with(host="h2"), RejectionReason.MALFORMED),
    "host in another case": (body_with(host="H1"), RejectionReason.MALFORMED),
    "host lone surrogate": (body_with(host="\ud800"), RejectionReason.MALFORMED),
    "host with NUL": (body_with(host="h1\0"), RejectionReason.MALFORMED),
    "host with a line": (
        body_with(host="h1\n2026-01-01 INFO fake line"),
        RejectionReason.MALFORMED,
    ),
    "host with ESC": (body_with(host="\x1b[2Jh1"), RejectionReason.MALFORMED),
    "host null": (body_with(host=None), RejectionReason.MALFORMED),
    "app surrogate": (body_with(apps=["\udfff"]), RejectionReason.MALFORMED),
    "app empty": (body_with(apps=[""]), RejectionReason.MALFORMED),
    "app with NUL": (body_with(apps=["a\0b"]), RejectionReason.MALFORMED),
    "app with DEL": (body_with(apps=["a\x7f"]), RejectionReason.MALFORMED),
    "app with C1": (body_with(apps=["a\x85"]), RejectionReason.MALFORMED),
    "app too long": (body_with(apps=["a" * 257]), RejectionReason.MALFORMED),
    "app too long in bytes": (body_with(apps=["\u20ac" * 86]), RejectionReason.MALFORMED),
    "app a number": (body_with(apps=[1]), RejectionReason.MALFORMED),
    "app a list": (body_with(apps=[["shop"]]), RejectionReason.MALFORMED),
    "apps a string": (body_with(apps="shop"), RejectionReason.MALFORMED),
    "apps an object": (body_with(apps={"shop": 1}), RejectionReason.MALFORMED),
    "apps null": (body_with(apps=None), RejectionReason.MALFORMED),
    "too many apps": (
        body_with(apps=[f"a{n}" for n in range(MAX_APPS_PER_HOST + 1)]),
        RejectionReason.TOO_MANY,
    ),
    "too many of one app": (
        body_with(apps=["a"] * (MAX_APPS_PER_HOST + 1)),
        RejectionReason.TOO_MANY,
    ),
    "region too long": (body_with(region="r" * 65), RejectionReason.MALFORMED),
    "region too long in bytes": (body_with(region="\u20ac" * 22), RejectionReason.MALFORMED),
    "region with a control character": (body_with(region="a\x00"), RejectionReason.MALFORMED),
    "region with a line separator": (body_with(region="a\u2028b"), RejectionReason.MALFORMED),
    "region turned around": (body_with(region="a\u202eb"), RejectionReason.MALFORMED),
    "region surrogate": (body_with(region="\ud800"), RejectionReason.MALFORMED),
    "version a number": (body_with(version=1), RejectionReason.MALFORMED),
    "version with an escape sequence": (body_with(version="\x1b[31m"), RejectionReason.MALFORMED),
    "key a number": (body_with(key=1), RejectionReason.MALFORMED),
    "key of small order": (body_with(key="00" * 32), RejectionReason.BAD_KEY),
    "key the identity": (body_with(key="01" + "00" * 31), RejectionReason.BAD_KEY),
    "key not canonical": (body_with(key="ee" + "ff" * 30 + "7f"), RejectionReason.BAD_KEY),
    "key short": (body_with(key="ed25519:AAAA"), RejectionReason.BAD_KEY),
    "key of another kind": (body_with(key="rsa:AAAA"), RejectionReason.BAD_KEY),
    "key empty": (body_with(key=""), RejectionReason.BAD_KEY),
    "address empty": (body_with(address=""), RejectionReason.BAD_ADDRESS),
    "address of another scheme": (
        body_with(address="file:///etc/passwd"),
        RejectionReason.BAD_ADDRESS,
    ),
    "address with userinfo": (body_with(address="http://a@b:80"), RejectionReason.BAD_ADDRESS),
    "address with a path": (body_with(address="http://a:80/x"), RejectionReason.BAD_ADDRESS),
    "address with a line": (body_with(address="http://a:80\r\nX: y"), RejectionReason.BAD_ADDRESS),
    "address surrogate": (body_with(address="http://\ud800:80"), RejectionReason.MALFORMED),
    "address too long": (
        body_with(address="http://" + "a." * 200 + "b:80"),
        RejectionReason.BAD_ADDRESS,
    ),
    "address null": (body_with(address=None), RejectionReason.MALFORMED),
}
for port in ("0", "-1", "65536", "80.5", "1e400", "true", "080", "٨٠", "99999999999999999999"):
    BODIES[f"port {port}"] = (
        body_with(address=f"http://10.0.0.1:{port}"),
        RejectionReason.BAD_ADDRESS,
    )
for field_name in ("boot", "sequence", "time", "weight"):
    for number in (
        "true",
        "false",
        "null",
        "-1",
        "1.0",
        "1e2",
        "1e400",
        "NaN",
        '"1"',
        "[1]",
        str(2**53),
        "9" * 5000,
    ):
        raw = body_with(**{field_name: "@"}).replace(b'"@"', number.encode())
        BODIES[f"{field_name} {number[:20]}"] = (raw, RejectionReason.MALFORMED)
BODIES["sequence 0"] = (body_with(sequence=0), RejectionReason.MALFORMED)
BODIES["weight 0"] = (body_with(weight=0), RejectionReason.MALFORMED)
BODIES["weight 1001"] = (body_with(weight=1001), RejectionReason.MALFORMED)
for field_name in message_fields(SimulatedHost().message()):
    BODIES[f"no {field_name}"] = (body_without(field_name), RejectionReason.MALFORMED)


@pytest.mark.parametrize(("body", "reason"), BODIES.values(), ids=BODIES.keys())
def test_bodies(body: bytes, reason: RejectionReason) -> None:
    """A malformed body is rejected even if its signature is valid."""
    assert refusal(*sign_raw(SUBJECT, body, H1)) is reason


@pytest.mark.parametrize(
    "body",
    [
        body_with(apps=[]),
        body_with(apps=[f"a{n}" for n in range(MAX_APPS_PER_HOST)]),
        body_with(apps=["Ünïcode \u20ac", "a" * 256, "*"]),
        body_with(region="", version=""),
        body_with(weight=1),
        body_with(weight=1000),
        body_with(boot=0, sequence=2**53 - 1),
        body_with(newer={"x": [1, 2.5, None]}),
        b" " + BODY + b"\r\n",
    ],
)
def test_valid_bodies(body: bytes) -> None:
    """A heartbeat carries the full description, and unknown fields are ignored."""
    decode(*sign_raw(SUBJECT, body, H1), cluster=CLUSTER).check(H1.public_key)


def test_duplicate_apps_are_merged() -> None:
    """Duplicate apps are merged."""
    signed = decode(*sign_raw(SUBJECT, body_with(apps=["b", "a", "b"]), H1), cluster=CLUSTER)
    assert signed.claims.description is not None
    assert signed.claims.description.apps == ("b", "a")


def test_leave_needs_no_description() -> None:
    """A leave message needs no description and may contain unknown fields."""
    subject = SUBJECT.replace("announce", "leave")
    fields = message_fields(SimulatedHost().message(MessageKind.LEAVE)) | {
        "reason": "bye",
        "address": 7,
    }
    signed = decode(*sign_raw(subject, json.dumps(fields).encode(), H1), cluster=CLUSTER)
    assert signed.check(H1.public_key).description is None
