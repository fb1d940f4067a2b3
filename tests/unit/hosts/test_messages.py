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
        kind: MessageKind, host_id: str, counts: tuple[int, ...], about: Description
    ) -> Message:
        boot, sequence, time_ms = counts
        described = None if kind is MessageKind.LEAVE else about
        return Message(kind, host_id, boot, max(sequence, 1), time_ms, described)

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
    """1.3: A heartbeat carries the full description."""
    subject, payload = encode(message, CLUSTER, H1)
    assert subject == f"smartgw.{CLUSTER}.host.{message.host_id}.{message.kind}"
    assert decode(subject, payload, cluster=CLUSTER).check(H1.public_key) == message


@given(messages(), st.data())
def test_every_changed_byte_is_noticed(message: Message, data: st.DataObject) -> None:
    """1.2: Every message is signed by the host's Ed25519 key over the exact payload bytes."""
    subject, payload = encode(message, CLUSTER, H1)
    at = data.draw(st.integers(0, len(payload) - 1))
    changed = bytearray(payload)
    changed[at] ^= data.draw(st.integers(1, 255))
    with pytest.raises(HostMessageRefused):
        decode(subject, bytes(changed), cluster=CLUSTER).check(H1.public_key)


@given(st.text(max_size=80), st.binary(max_size=300), st.booleans())
def test_no_bytes_raise_anything_else(subject: str, noise: bytes, signed: bool) -> None:
    """1.2: Unsigned and badly signed messages are counted by reason and ignored."""
    subject = SUBJECT if signed else subject
    payload = sign_raw(SUBJECT, noise, H1)[1] if signed else noise
    with pytest.raises(HostMessageRefused):
        decode(subject, payload, cluster=CLUSTER)


@pytest.mark.parametrize("other", [MessageKind.HEARTBEAT, MessageKind.LEAVE])
def test_one_context_a_kind(other: MessageKind) -> None:
    """1.2: A signature cannot be reused for another message kind."""
    subject, payload = encode(SimulatedHost().message(MessageKind.ANNOUNCE), CLUSTER, H1)
    moved = decode(subject.replace("announce", other), payload, cluster=CLUSTER)
    with pytest.raises(HostMessageRefused, match="bad_signature"):
        moved.check(H1.public_key)


def test_signature_binds_cluster_and_host() -> None:
    """1.2: The payload's host ID must match the subject, so signatures cannot be reused."""
    subject, payload = encode(SimulatedHost().message(), "c2", H1)
    assert refusal(subject, payload) is RejectionReason.WRONG_CLUSTER
    moved = decode(subject.replace(".c2.", ".c1."), payload, cluster=CLUSTER)
    with pytest.raises(HostMessageRefused, match="bad_signature"):
        moved.check(H1.public_key)
    assert refusal(SUBJECT.replace("h1", "h2"), payload) is RejectionReason.MALFORMED


def test_encode_refuses_what_decode_would() -> None:
    """1.4: The sender rejects announcements that a gateway would reject."""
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
    """1.1: Subjects carry the cluster id and the host id; nothing deeper is subscribed."""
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
    """1.1: Subjects are `smartgw.<cluster>.host.<host_id>.<kind>`, exactly."""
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
    """1.2: Unsigned messages are counted by reason and ignored."""
    assert refusal(SUBJECT, payload) is reason


def test_good_body_is_accepted() -> None:
    """1.2: The base message that the other cases corrupt is valid."""
    decode(SUBJECT, SIGNED, cluster=CLUSTER).check(H1.public_key)


def spoilt(**changes: object) -> bytes:
    return json.dumps(message_fields(SimulatedHost().message()) | changes).encode()


def without(name: str) -> bytes:
    members = message_fields(SimulatedHost().message())
    del members[name]
    return json.dumps(members).encode()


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
    "deep object": (BODY[:-1] + b',"x":' + b'{"a":' * 10_000, RejectionReason.MALFORMED),
    "twice the host": (BODY[:-1] + b',"host":"h1"}', RejectionReason.MALFORMED),
    "twice the apps": (BODY[:-1] + b',"apps":["admin"]}', RejectionReason.MALFORMED),
    "twice, escaped": (BODY[:-1] + b',"ho\\u0073t":"h2"}', RejectionReason.MALFORMED),
    "twice in an unknown member": (BODY[:-1] + b',"x":{"a":1,"a":2}}', RejectionReason.MALFORMED),
    "NaN": (BODY.replace(b'"h1"', b"NaN"), RejectionReason.MALFORMED),
    "Infinity in an unknown member": (BODY[:-1] + b',"x":-Infinity}', RejectionReason.MALFORMED),
    "1e400 in an unknown member": (BODY[:-1] + b',"x":1e400}', RejectionReason.MALFORMED),
    "surrogate in an unknown member": (BODY[:-1] + b',"x":"\\ud800"}', RejectionReason.MALFORMED),
    "host of another": (spoilt(host="h2"), RejectionReason.MALFORMED),
    "host in another case": (spoilt(host="H1"), RejectionReason.MALFORMED),
    "host lone surrogate": (spoilt(host="\ud800"), RejectionReason.MALFORMED),
    "host with NUL": (spoilt(host="h1\0"), RejectionReason.MALFORMED),
    "host with a line": (spoilt(host="h1\n2026-01-01 INFO fake line"), RejectionReason.MALFORMED),
    "host with ESC": (spoilt(host="\x1b[2Jh1"), RejectionReason.MALFORMED),
    "host null": (spoilt(host=None), RejectionReason.MALFORMED),
    "app surrogate": (spoilt(apps=["\udfff"]), RejectionReason.MALFORMED),
    "app empty": (spoilt(apps=[""]), RejectionReason.MALFORMED),
    "app with NUL": (spoilt(apps=["a\0b"]), RejectionReason.MALFORMED),
    "app with DEL": (spoilt(apps=["a\x7f"]), RejectionReason.MALFORMED),
    "app with C1": (spoilt(apps=["a\x85"]), RejectionReason.MALFORMED),
    "app too long": (spoilt(apps=["a" * 257]), RejectionReason.MALFORMED),
    "app too long in bytes": (spoilt(apps=["\u20ac" * 86]), RejectionReason.MALFORMED),
    "app a number": (spoilt(apps=[1]), RejectionReason.MALFORMED),
    "app a list": (spoilt(apps=[["shop"]]), RejectionReason.MALFORMED),
    "apps a string": (spoilt(apps="shop"), RejectionReason.MALFORMED),
    "apps an object": (spoilt(apps={"shop": 1}), RejectionReason.MALFORMED),
    "apps null": (spoilt(apps=None), RejectionReason.MALFORMED),
    "too many apps": (
        spoilt(apps=[f"a{n}" for n in range(MAX_APPS_PER_HOST + 1)]),
        RejectionReason.TOO_MANY,
    ),
    "too many of one app": (spoilt(apps=["a"] * (MAX_APPS_PER_HOST + 1)), RejectionReason.TOO_MANY),
    "region too long": (spoilt(region="r" * 65), RejectionReason.MALFORMED),
    "region too long in bytes": (spoilt(region="\u20ac" * 22), RejectionReason.MALFORMED),
    "region with a control character": (spoilt(region="a\x00"), RejectionReason.MALFORMED),
    "region with a line separator": (spoilt(region="a\u2028b"), RejectionReason.MALFORMED),
    "region turned around": (spoilt(region="a\u202eb"), RejectionReason.MALFORMED),
    "region surrogate": (spoilt(region="\ud800"), RejectionReason.MALFORMED),
    "version a number": (spoilt(version=1), RejectionReason.MALFORMED),
    "version with an escape sequence": (spoilt(version="\x1b[31m"), RejectionReason.MALFORMED),
    "key a number": (spoilt(key=1), RejectionReason.MALFORMED),
    "key of small order": (spoilt(key="00" * 32), RejectionReason.BAD_KEY),
    "key the identity": (spoilt(key="01" + "00" * 31), RejectionReason.BAD_KEY),
    "key not canonical": (spoilt(key="ee" + "ff" * 30 + "7f"), RejectionReason.BAD_KEY),
    "key short": (spoilt(key="ed25519:AAAA"), RejectionReason.BAD_KEY),
    "key of another kind": (spoilt(key="rsa:AAAA"), RejectionReason.BAD_KEY),
    "key empty": (spoilt(key=""), RejectionReason.BAD_KEY),
    "address empty": (spoilt(address=""), RejectionReason.BAD_ADDRESS),
    "address of another scheme": (
        spoilt(address="file:///etc/passwd"),
        RejectionReason.BAD_ADDRESS,
    ),
    "address with userinfo": (spoilt(address="http://a@b:80"), RejectionReason.BAD_ADDRESS),
    "address with a path": (spoilt(address="http://a:80/x"), RejectionReason.BAD_ADDRESS),
    "address with a line": (spoilt(address="http://a:80\r\nX: y"), RejectionReason.BAD_ADDRESS),
    "address surrogate": (spoilt(address="http://\ud800:80"), RejectionReason.MALFORMED),
    "address too long": (
        spoilt(address="http://" + "a." * 200 + "b:80"),
        RejectionReason.BAD_ADDRESS,
    ),
    "address null": (spoilt(address=None), RejectionReason.MALFORMED),
}
for port in ("0", "-1", "65536", "80.5", "1e400", "true", "080", "٨٠", "99999999999999999999"):
    BODIES[f"port {port}"] = (
        spoilt(address=f"http://10.0.0.1:{port}"),
        RejectionReason.BAD_ADDRESS,
    )
for member in ("boot", "sequence", "time", "weight"):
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
        raw = spoilt(**{member: "@"}).replace(b'"@"', number.encode())
        BODIES[f"{member} {number[:20]}"] = (raw, RejectionReason.MALFORMED)
BODIES["sequence 0"] = (spoilt(sequence=0), RejectionReason.MALFORMED)
BODIES["weight 0"] = (spoilt(weight=0), RejectionReason.MALFORMED)
BODIES["weight 1001"] = (spoilt(weight=1001), RejectionReason.MALFORMED)
for member in message_fields(SimulatedHost().message()):
    BODIES[f"no {member}"] = (without(member), RejectionReason.MALFORMED)


@pytest.mark.parametrize(("body", "reason"), BODIES.values(), ids=BODIES.keys())
def test_bodies(body: bytes, reason: RejectionReason) -> None:
    """1.2: A malformed body is rejected even if its signature is valid."""
    assert refusal(*sign_raw(SUBJECT, body, H1)) is reason


@pytest.mark.parametrize(
    "body",
    [
        spoilt(apps=[]),
        spoilt(apps=[f"a{n}" for n in range(MAX_APPS_PER_HOST)]),
        spoilt(apps=["Ünïcode \u20ac", "a" * 256, "*"]),
        spoilt(region="", version=""),
        spoilt(weight=1),
        spoilt(weight=1000),
        spoilt(boot=0, sequence=2**53 - 1),
        spoilt(newer={"x": [1, 2.5, None]}),
        b" " + BODY + b"\r\n",
    ],
)
def test_bodies_that_are_good(body: bytes) -> None:
    """1.3: A heartbeat carries the full description, and unknown fields are ignored."""
    decode(*sign_raw(SUBJECT, body, H1), cluster=CLUSTER).check(H1.public_key)


def test_app_named_twice_is_one() -> None:
    """1.3: duplicate apps are merged."""
    signed = decode(*sign_raw(SUBJECT, spoilt(apps=["b", "a", "b"]), H1), cluster=CLUSTER)
    assert signed.claims.description is not None
    assert signed.claims.description.apps == ("b", "a")


def test_leave_needs_no_description() -> None:
    """1.1: A leave message needs no description and may contain unknown fields."""
    subject = SUBJECT.replace("announce", "leave")
    members = message_fields(SimulatedHost().message(MessageKind.LEAVE)) | {
        "reason": "bye",
        "address": 7,
    }
    signed = decode(*sign_raw(subject, json.dumps(members).encode(), H1), cluster=CLUSTER)
    assert signed.check(H1.public_key).description is None
