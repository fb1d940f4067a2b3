"""Tests encoding, decoding and validating host messages before signature verification."""

import json
from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from smartgw_hosts.protocol.messages import (
    APPS,
    PAYLOAD_BYTES,
    BusMessageRefused,
    Description,
    Message,
    MessageFault,
    MessageKind,
    decode,
    encode,
    subscription,
)
from tests.support.hosts.bus_messages import (
    CLUSTER,
    Speaker,
    altered,
    identity_of,
    members_of,
    sign_raw,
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


def refusal(subject: str, payload: bytes) -> MessageFault:
    with pytest.raises(BusMessageRefused) as caught:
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
    with pytest.raises(BusMessageRefused):
        decode(subject, bytes(changed), cluster=CLUSTER).check(H1.public_key)


@given(st.text(max_size=80), st.binary(max_size=300), st.booleans())
def test_no_bytes_raise_anything_else(subject: str, noise: bytes, signed: bool) -> None:
    """1.2: Unsigned and badly signed messages are counted by reason and ignored."""
    subject = SUBJECT if signed else subject
    payload = sign_raw(SUBJECT, noise, H1)[1] if signed else noise
    with pytest.raises(BusMessageRefused):
        decode(subject, payload, cluster=CLUSTER)


@pytest.mark.parametrize("other", [MessageKind.HEARTBEAT, MessageKind.LEAVE])
def test_one_context_a_kind(other: MessageKind) -> None:
    """1.2: A signature cannot be reused for another message kind."""
    subject, payload = encode(Speaker().message(MessageKind.ANNOUNCE), CLUSTER, H1)
    moved = decode(subject.replace("announce", other), payload, cluster=CLUSTER)
    with pytest.raises(BusMessageRefused, match="bad_signature"):
        moved.check(H1.public_key)


def test_signature_binds_cluster_and_host() -> None:
    """1.2: The payload's host ID must match the subject, so signatures cannot be reused."""
    subject, payload = encode(Speaker().message(), "c2", H1)
    assert refusal(subject, payload) is MessageFault.WRONG_CLUSTER
    moved = decode(subject.replace(".c2.", ".c1."), payload, cluster=CLUSTER)
    with pytest.raises(BusMessageRefused, match="bad_signature"):
        moved.check(H1.public_key)
    assert refusal(SUBJECT.replace("h1", "h2"), payload) is MessageFault.MALFORMED


def test_encode_refuses_what_decode_would() -> None:
    """1.4: The sender rejects announcements that a gateway would reject."""
    good = Speaker().message()
    for bad in (
        altered(good, weight=0),
        altered(good, address="ftp://x"),
        altered(good, apps=("a\n",)),
        altered(good, apps=("\ud800",)),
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
        (SUBJECT + ".evil", MessageFault.BAD_SUBJECT),
        (SUBJECT + ".", MessageFault.BAD_SUBJECT),
        ("", MessageFault.BAD_SUBJECT),
        ("smartgw.c1.host.h1", MessageFault.BAD_SUBJECT),
        ("smartgw.c1.host.h1.join", MessageFault.BAD_SUBJECT),
        ("smartgw.c1.host.h1.Announce", MessageFault.BAD_SUBJECT),
        ("smartgw.c1.gateway.h1.announce", MessageFault.BAD_SUBJECT),
        ("SMARTGW.c1.host.h1.announce", MessageFault.BAD_SUBJECT),
        ("smartgw.c1.host.*.announce", MessageFault.BAD_SUBJECT),
        ("smartgw.c1.host.h1\n.announce", MessageFault.BAD_SUBJECT),
        (f"smartgw.c1.host.{'h' * 65}.announce", MessageFault.BAD_SUBJECT),
        ("smartgw.c1.host..announce", MessageFault.BAD_SUBJECT),
        ("smartgw.c2.host.h1.announce", MessageFault.WRONG_CLUSTER),
        ("smartgw.C1.host.h1.announce", MessageFault.WRONG_CLUSTER),
        ("smartgw.>.host.h1.announce", MessageFault.WRONG_CLUSTER),
    ],
)
def test_subjects(subject: str, reason: MessageFault) -> None:
    """1.1: Subjects are `smartgw.<cluster>.host.<host_id>.<kind>`, exactly."""
    assert refusal(subject, encode(Speaker().message(), CLUSTER, H1)[1]) is reason


BODY = json.dumps(members_of(Speaker().message(MessageKind.ANNOUNCE))).encode()
_, SIGNED = sign_raw(SUBJECT, BODY, H1)


@pytest.mark.parametrize(
    ("payload", "reason"),
    [
        (b"", MessageFault.MALFORMED),
        (BODY, MessageFault.UNSIGNED),
        (b"\n" + BODY, MessageFault.UNSIGNED),
        (b"smartgw1 \n" + BODY, MessageFault.UNSIGNED),
        (b"smartgw1 " + b"=" * 86 + b"\n" + BODY, MessageFault.UNSIGNED),
        (b"smartgw1 " + b"\xff" * 86 + b"\n" + BODY, MessageFault.UNSIGNED),
        (b"smartgw2" + SIGNED[8:], MessageFault.UNSIGNED),
        (SIGNED.replace(b"\n", b"\r\n", 1), MessageFault.UNSIGNED),
        (b"\xef\xbb\xbf" + SIGNED, MessageFault.UNSIGNED),
        (SIGNED + b" " * PAYLOAD_BYTES, MessageFault.OVERSIZE),
        (b"[" * (PAYLOAD_BYTES + 1), MessageFault.OVERSIZE),
    ],
)
def test_envelopes(payload: bytes, reason: MessageFault) -> None:
    """1.2: Unsigned messages are counted by reason and ignored."""
    assert refusal(SUBJECT, payload) is reason


def test_good_body_is_accepted() -> None:
    """1.2: The base message that the other cases corrupt is valid."""
    decode(SUBJECT, SIGNED, cluster=CLUSTER).check(H1.public_key)


def spoilt(**changes: object) -> bytes:
    return json.dumps(members_of(Speaker().message()) | changes).encode()


def without(name: str) -> bytes:
    members = members_of(Speaker().message())
    del members[name]
    return json.dumps(members).encode()


BODIES: dict[str, tuple[bytes, MessageFault]] = {
    "null": (b"null", MessageFault.MALFORMED),
    "a list": (b"[]", MessageFault.MALFORMED),
    "a string": (b'"x"', MessageFault.MALFORMED),
    "nothing": (b"", MessageFault.MALFORMED),
    "byte order mark": (b"\xef\xbb\xbf" + BODY, MessageFault.MALFORMED),
    "utf-16": (BODY.decode().encode("utf-16"), MessageFault.MALFORMED),
    "not utf-8": (BODY.replace(b"eu", b"\xff\xfe"), MessageFault.MALFORMED),
    "overlong utf-8": (BODY.replace(b"eu", b"\xc0\xaf"), MessageFault.MALFORMED),
    "trailing garbage": (BODY + b"x", MessageFault.MALFORMED),
    "two objects": (BODY + BODY, MessageFault.MALFORMED),
    "trailing comma": (BODY[:-1] + b",}", MessageFault.MALFORMED),
    "cut off": (BODY[:-1], MessageFault.MALFORMED),
    "comment": (b"/**/" + BODY, MessageFault.MALFORMED),
    "raw control character": (BODY.replace(b'"eu"', b'"e\nu"'), MessageFault.MALFORMED),
    "NUL behind": (BODY + b"\0", MessageFault.MALFORMED),
    "deep list": (BODY[:-1] + b',"x":' + b"[" * 60_000, MessageFault.MALFORMED),
    "deep closed list": (
        BODY[:-1] + b',"x":' + b"[" * 30_000 + b"]" * 30_000 + b"}",
        MessageFault.MALFORMED,
    ),
    "deep object": (BODY[:-1] + b',"x":' + b'{"a":' * 10_000, MessageFault.MALFORMED),
    "twice the host": (BODY[:-1] + b',"host":"h1"}', MessageFault.MALFORMED),
    "twice the apps": (BODY[:-1] + b',"apps":["admin"]}', MessageFault.MALFORMED),
    "twice, escaped": (BODY[:-1] + b',"ho\\u0073t":"h2"}', MessageFault.MALFORMED),
    "twice in an unknown member": (BODY[:-1] + b',"x":{"a":1,"a":2}}', MessageFault.MALFORMED),
    "NaN": (BODY.replace(b'"h1"', b"NaN"), MessageFault.MALFORMED),
    "Infinity in an unknown member": (BODY[:-1] + b',"x":-Infinity}', MessageFault.MALFORMED),
    "1e400 in an unknown member": (BODY[:-1] + b',"x":1e400}', MessageFault.MALFORMED),
    "surrogate in an unknown member": (BODY[:-1] + b',"x":"\\ud800"}', MessageFault.MALFORMED),
    "host of another": (spoilt(host="h2"), MessageFault.MALFORMED),
    "host in another case": (spoilt(host="H1"), MessageFault.MALFORMED),
    "host lone surrogate": (spoilt(host="\ud800"), MessageFault.MALFORMED),
    "host with NUL": (spoilt(host="h1\0"), MessageFault.MALFORMED),
    "host with a line": (spoilt(host="h1\n2026-01-01 INFO fake line"), MessageFault.MALFORMED),
    "host with ESC": (spoilt(host="\x1b[2Jh1"), MessageFault.MALFORMED),
    "host null": (spoilt(host=None), MessageFault.MALFORMED),
    "app surrogate": (spoilt(apps=["\udfff"]), MessageFault.MALFORMED),
    "app empty": (spoilt(apps=[""]), MessageFault.MALFORMED),
    "app with NUL": (spoilt(apps=["a\0b"]), MessageFault.MALFORMED),
    "app with DEL": (spoilt(apps=["a\x7f"]), MessageFault.MALFORMED),
    "app with C1": (spoilt(apps=["a\x85"]), MessageFault.MALFORMED),
    "app too long": (spoilt(apps=["a" * 257]), MessageFault.MALFORMED),
    "app too long in bytes": (spoilt(apps=["\u20ac" * 86]), MessageFault.MALFORMED),
    "app a number": (spoilt(apps=[1]), MessageFault.MALFORMED),
    "app a list": (spoilt(apps=[["shop"]]), MessageFault.MALFORMED),
    "apps a string": (spoilt(apps="shop"), MessageFault.MALFORMED),
    "apps an object": (spoilt(apps={"shop": 1}), MessageFault.MALFORMED),
    "apps null": (spoilt(apps=None), MessageFault.MALFORMED),
    "too many apps": (spoilt(apps=[f"a{n}" for n in range(APPS + 1)]), MessageFault.TOO_MANY),
    "too many of one app": (spoilt(apps=["a"] * (APPS + 1)), MessageFault.TOO_MANY),
    "region too long": (spoilt(region="r" * 65), MessageFault.MALFORMED),
    "region too long in bytes": (spoilt(region="\u20ac" * 22), MessageFault.MALFORMED),
    "region with a control character": (spoilt(region="a\x00"), MessageFault.MALFORMED),
    "region with a line separator": (spoilt(region="a\u2028b"), MessageFault.MALFORMED),
    "region turned around": (spoilt(region="a\u202eb"), MessageFault.MALFORMED),
    "region surrogate": (spoilt(region="\ud800"), MessageFault.MALFORMED),
    "version a number": (spoilt(version=1), MessageFault.MALFORMED),
    "version with an escape sequence": (spoilt(version="\x1b[31m"), MessageFault.MALFORMED),
    "key a number": (spoilt(key=1), MessageFault.MALFORMED),
    "key of small order": (spoilt(key="00" * 32), MessageFault.BAD_KEY),
    "key the identity": (spoilt(key="01" + "00" * 31), MessageFault.BAD_KEY),
    "key not canonical": (spoilt(key="ee" + "ff" * 30 + "7f"), MessageFault.BAD_KEY),
    "key short": (spoilt(key="ed25519:AAAA"), MessageFault.BAD_KEY),
    "key of another kind": (spoilt(key="rsa:AAAA"), MessageFault.BAD_KEY),
    "key empty": (spoilt(key=""), MessageFault.BAD_KEY),
    "address empty": (spoilt(address=""), MessageFault.BAD_ADDRESS),
    "address of another scheme": (spoilt(address="file:///etc/passwd"), MessageFault.BAD_ADDRESS),
    "address with userinfo": (spoilt(address="http://a@b:80"), MessageFault.BAD_ADDRESS),
    "address with a path": (spoilt(address="http://a:80/x"), MessageFault.BAD_ADDRESS),
    "address with a line": (spoilt(address="http://a:80\r\nX: y"), MessageFault.BAD_ADDRESS),
    "address surrogate": (spoilt(address="http://\ud800:80"), MessageFault.MALFORMED),
    "address too long": (spoilt(address="http://" + "a." * 200 + "b:80"), MessageFault.BAD_ADDRESS),
    "address null": (spoilt(address=None), MessageFault.MALFORMED),
}
for port in ("0", "-1", "65536", "80.5", "1e400", "true", "080", "٨٠", "99999999999999999999"):
    BODIES[f"port {port}"] = (spoilt(address=f"http://10.0.0.1:{port}"), MessageFault.BAD_ADDRESS)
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
        BODIES[f"{member} {number[:20]}"] = (raw, MessageFault.MALFORMED)
BODIES["sequence 0"] = (spoilt(sequence=0), MessageFault.MALFORMED)
BODIES["weight 0"] = (spoilt(weight=0), MessageFault.MALFORMED)
BODIES["weight 1001"] = (spoilt(weight=1001), MessageFault.MALFORMED)
for member in members_of(Speaker().message()):
    BODIES[f"no {member}"] = (without(member), MessageFault.MALFORMED)


@pytest.mark.parametrize(("body", "reason"), BODIES.values(), ids=BODIES.keys())
def test_bodies(body: bytes, reason: MessageFault) -> None:
    """1.2: A malformed body is rejected even if its signature is valid."""
    assert refusal(*sign_raw(SUBJECT, body, H1)) is reason


@pytest.mark.parametrize(
    "body",
    [
        spoilt(apps=[]),
        spoilt(apps=[f"a{n}" for n in range(APPS)]),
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
    members = members_of(Speaker().message(MessageKind.LEAVE)) | {"reason": "bye", "address": 7}
    signed = decode(*sign_raw(subject, json.dumps(members).encode(), H1), cluster=CLUSTER)
    assert signed.check(H1.public_key).description is None
