"""Tests both sides of the host challenge, including man-in-the-middle attacks."""

import json
from collections.abc import Collection, Iterable
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from smartgw_hosts.protocol import challenge as challenge_module
from smartgw_hosts.protocol.addresses import AddressRefused
from smartgw_hosts.protocol.challenge import (
    CONTEXT,
    PATH,
    Challenge,
    ChallengeResponder,
    Proof,
    Verdict,
    request,
    signed_bytes,
    verify_response,
)
from smartgw_hosts.protocol.identity import Identity, encode64
from smartgw_hosts.protocol.placement import NOTICE_HEADER
from smartgw_hosts.protocol.refusals import ChallengeRefusal, error_body

_ALICE = Identity.from_seed(b"a" * 32)
_BOB = Identity.from_seed(b"b" * 32)
_ADDRESS = "http://10.0.0.5:3000"
_NOW_MS = 1_800_000_000_000
_CHALLENGE = Challenge(b"n" * 32, "gw1", "eu", "h1", _ADDRESS, _ALICE.public_key, _NOW_MS)


def _responder(
    identity: Identity = _ALICE,
    host_id: str = "h1",
    cluster_id: str = "eu",
    addresses: Collection[str] = (_ADDRESS,),
) -> ChallengeResponder:
    return ChallengeResponder(identity, host_id, cluster_id, lambda: addresses)


def _body(challenge: Challenge = _CHALLENGE) -> bytes:
    return request(challenge).partition(b"\r\n\r\n")[2]


def send_challenge(
    responder: ChallengeResponder,
    challenge: Challenge | bytes = _CHALLENGE,
    *,
    method: bytes = b"POST",
    raw_target: bytes = PATH,
    headers: Iterable[tuple[bytes, bytes]] = ((b"Host", b"10.0.0.5:3000"),),
    now: float = 0.0,
    now_ms: int = _NOW_MS,
) -> tuple[int, bytes]:
    body = challenge if isinstance(challenge, bytes) else _body(challenge)
    return responder.answer(method, raw_target, headers, body, now, now_ms)[:2]


def body_with(**overrides: Any) -> bytes:
    """Return the challenge body with fields overridden. None omits a field."""
    document = {**json.loads(_body()), **overrides}
    return json.dumps(
        {name: value for name, value in document.items() if value is not None}
    ).encode()


def test_a_host_proves_its_key() -> None:
    """The host signs the challenge, and the gateway accepts the signature."""
    status, body = send_challenge(_responder())
    assert status == 200
    assert verify_response(_CHALLENGE, status, body) == Verdict(Proof.OK)
    assert verify_response(_CHALLENGE, status, body).ok
    assert set(json.loads(body)) == {"host", "signature"}


def test_request_is_well_formed() -> None:
    """`POST /.well-known/smartgw/challenge` at the announced address, kept alive."""
    head, _, body = request(replace(_CHALLENGE, address="https://[FD00::5]")).partition(b"\r\n\r\n")
    lines = head.split(b"\r\n")
    assert lines[0] == b"POST /.well-known/smartgw/challenge HTTP/1.1"
    assert b"Host: [fd00::5]:443" in lines
    assert b"Content-Length: %d" % len(body) in lines
    assert not any(line.lower().startswith(b"connection:") for line in lines)
    assert len(body) <= 4096


@pytest.mark.parametrize(
    "changed",
    [
        {"nonce": b"m" * 32},
        {"gateway_id": "gw2"},
        {"cluster_id": "us"},
        {"host_id": "h2"},
        {"address": "http://10.0.0.6:3000"},
        {"address": "https://10.0.0.5:3000"},
        {"key": _BOB.public_key},
        {"issued_ms": _NOW_MS + 1},
    ],
)
def test_every_field_is_bound(changed: dict[str, Any]) -> None:
    """The signature covers the nonce, gateway, cluster, host, address, key and time."""
    altered = replace(_CHALLENGE, **changed)
    assert signed_bytes(altered) != signed_bytes(_CHALLENGE)
    status, body = send_challenge(_responder())
    renamed = json.dumps({**json.loads(body), "host": altered.host_id}).encode()
    assert verify_response(altered, status, renamed).reason is Proof.BAD_SIGNATURE


def test_signed_bytes_are_unambiguous() -> None:
    """Bytes cannot be moved from one field into the next."""
    assert signed_bytes(replace(_CHALLENGE, gateway_id="a", cluster_id="bc")) != signed_bytes(
        replace(_CHALLENGE, gateway_id="ab", cluster_id="c")
    )
    parts, rest = [], signed_bytes(_CHALLENGE)
    while rest:
        size = int.from_bytes(rest[:4], "big")
        parts.append(rest[4 : 4 + size])
        rest = rest[4 + size :]
    assert parts == [
        _CHALLENGE.nonce,
        b"gw1",
        b"eu",
        b"h1",
        _ADDRESS.encode(),
        _ALICE.public_key.value,
        _NOW_MS.to_bytes(8, "big"),
    ]


@pytest.mark.parametrize(
    ("responder", "message"),
    [
        (_responder(host_id="h2", identity=_BOB), "different host"),
        (_responder(host_id="h2"), "different host"),
        (_responder(cluster_id="us"), "different cluster"),
        (_responder(identity=_BOB), "different key"),
        (_responder(addresses=["http://10.0.0.6:3000"]), "announce"),
        (_responder(addresses=["https://10.0.0.5:3000"]), "announce"),
        (_responder(addresses=["http://10.0.0.5:3001"]), "announce"),
        (_responder(addresses=[]), "announce"),
    ],
)
def test_a_relayed_challenge_is_not_signed(responder: ChallengeResponder, message: str) -> None:
    """A host signs only for its own ID, cluster, key and current addresses."""
    status, body = send_challenge(responder)
    assert status == 403
    assert message in json.loads(body)["error"]["message"]
    assert verify_response(_CHALLENGE, status, body).reason is Proof.REFUSED


def test_only_current_addresses_are_signed() -> None:
    """An address is valid only while it is announced."""
    announced = ["http://10.0.0.6:3000"]
    responder = ChallengeResponder(_ALICE, "h1", "eu", lambda: announced)
    assert send_challenge(responder)[0] == 403
    announced.append("HTTP://10.0.0.5:3000/")  # another spelling of the same address
    assert send_challenge(responder)[0] == 200
    announced.clear()
    assert send_challenge(responder, replace(_CHALLENGE, nonce=b"m" * 32))[0] == 403


@pytest.mark.parametrize(
    "name",
    [
        b"Via",
        b"VIA",
        b"via",
        b"V_ia",
        b"V-ia",
        b"_via",
        b"Via ",
        b"\tvia",
        b"Forwarded",
        b"For_warded",
    ],
)
def test_a_request_through_a_proxy_is_not_signed(name: bytes) -> None:
    """Requests with `Via` or `ForwardingCheck`, in any spelling, are rejected."""
    status, body = send_challenge(_responder(), headers=[(b"Host", b"h"), (name, b"")])
    assert status == 403
    assert "proxy" in json.loads(body)["error"]["message"]


@pytest.mark.parametrize("name", [b"Via-X", b"X-Via", b"Forwarded-For", b"", b"\xff", b"Trivia"])
def test_other_headers_are_ignored(name: bytes) -> None:
    """Only Via and Forwarded indicate a proxy (RFC 9110 7.6.3, RFC 7239)."""
    assert send_challenge(_responder(), headers=[(name, b"x")])[0] == 200


@pytest.mark.parametrize(
    "raw_target",
    [
        b"",
        b"/",
        b"*",
        PATH + b"/",
        PATH + b"?",
        PATH + b"?x",
        PATH + b"#",
        PATH + b" ",
        b"/" + PATH,
        b"/." + PATH,
        b"/x/.." + PATH,
        PATH.upper(),
        PATH.replace(b"smartgw", b"%73martgw"),
        PATH.replace(b"/smartgw/", b"%2fsmartgw%2F"),
        PATH.replace(b"/smartgw/", b"\\smartgw\\"),
        PATH.replace(b"/smartgw/", b"/smartgw//"),
        b"http://10.0.0.5:3000" + PATH,
        b"//10.0.0.5:3000" + PATH,
    ],
)
def test_raw_target_must_match_exactly(raw_target: bytes) -> None:
    """Raw target must match exactly."""
    assert send_challenge(_responder(), raw_target=raw_target)[0] == 400


@pytest.mark.parametrize("method", [b"GET", b"PUT", b"post", b"POST ", b"", b"CONNECT"])
def test_only_post(method: bytes) -> None:
    """The challenge is a POST."""
    assert send_challenge(_responder(), method=method)[0] == 405


@pytest.mark.parametrize(
    "body",
    [
        b"",
        b"[]",
        b"{}",
        _body()[:-1],
        _body() + b"x",
        _body() + b" " * 4096,
        _body().replace(b'"host": "h1"', b'"host": "h2", "host": "h1"'),
        _body().replace(b'"h1"', b'"h1", "\\u0068ost": "h1"'),
        b'{"nonce":' + b"[" * 4000,
        body_with(nonce=None),
        body_with(nonce=""),
        body_with(nonce=encode64(b"n" * 31)),
        body_with(nonce=encode64(b"n" * 33)),
        body_with(nonce=encode64(b"n" * 32) + "="),
        body_with(nonce=encode64(b"n" * 32)[:-1] + "5"),  # the same 32 bytes, read leniently
        body_with(nonce=7),
        body_with(gateway="g w"),
        body_with(gateway=None),
        body_with(cluster="*"),
        body_with(host="h1\n"),
        body_with(host=["h1"]),
        body_with(key="ed25519:x"),
        body_with(key="01" + "00" * 31),
        body_with(address=_ADDRESS + "/x"),
        body_with(address="http://user@10.0.0.5:3000"),
        body_with(address="http://10.0.0.5:3000\ud800"),
        body_with(issued=True),
        body_with(issued=str(_NOW_MS)),
        body_with(issued=float(_NOW_MS)),
        body_with(issued=-1),
        body_with(issued=1 << 63),
        body_with(issued=None),
    ],
)
def test_a_malformed_challenge_is_not_signed(body: bytes) -> None:
    """A malformed or ambiguous challenge is rejected."""
    status, answer = send_challenge(_responder(), body)
    assert status == 400
    assert json.loads(answer)["error"]["message"].isprintable()


def test_a_body_of_the_largest_size_is_read() -> None:
    """The limit is exactly 4 KiB, and unknown fields from newer gateways are allowed."""
    padded = body_with(more="x")
    padded = padded.replace(b'"x"', b'"' + b"x" * (4096 - len(padded) + 1) + b'"')
    assert len(padded) == 4096
    assert send_challenge(_responder(), padded)[0] == 200
    assert send_challenge(_responder(), padded + b" ")[0] == 400


@pytest.mark.parametrize(
    ("offset_ms", "status"), [(-30_001, 403), (-30_000, 200), (30_000, 200), (30_001, 403)]
)
def test_issue_time(offset_ms: int, status: int) -> None:
    """A challenge that is too old or too far in the future is not signed."""
    assert send_challenge(_responder(), now_ms=_NOW_MS - offset_ms)[0] == status


def test_nonce_is_single_use() -> None:
    """A nonce is remembered for as long as its issue time is acceptable."""
    responder = _responder()
    early = replace(_CHALLENGE, issued_ms=_NOW_MS + 30_000)
    assert send_challenge(responder, early)[0] == 200
    for seconds in (0.0, 9.9, 10.1, 59.9):
        now_ms = _NOW_MS + int(seconds * 1000)
        assert send_challenge(responder, early, now=seconds, now_ms=now_ms)[0] == 409
        changed = replace(early, gateway_id="gw2")
        assert send_challenge(responder, changed, now=seconds, now_ms=now_ms)[0] == 409
    assert send_challenge(responder, early, now=60.1, now_ms=_NOW_MS + 60_100)[0] == 403


def test_rejected_challenge_does_not_consume_its_nonce() -> None:
    """An attacker cannot burn a nonce with a bad challenge."""
    responder = _responder()
    for bad in (replace(_CHALLENGE, host_id="h2"), replace(_CHALLENGE, issued_ms=0)):
        assert send_challenge(responder, bad)[0] == 403
    assert send_challenge(responder)[0] == 200


def test_the_memory_for_nonces_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    """Memory stays bounded, and a flood does not block legitimate challenges."""
    monkeypatch.setattr(challenge_module, "MAX_NONCES", 8)
    responder = _responder()
    for number in range(100):
        altered = replace(_CHALLENGE, nonce=number.to_bytes(32, "big"))
        assert send_challenge(responder, altered)[0] == 200
        assert send_challenge(responder, altered)[0] == 409
    assert len(responder._nonces) <= 8


@pytest.mark.parametrize(
    ("status", "body", "reason"),
    [
        (403, error_body(403, "wrong_host", "not me"), Proof.REFUSED),
        (409, error_body(409, "replayed", "seen before"), Proof.REFUSED),
        (403, b"<html>forbidden", Proof.BAD_STATUS),
        (403, b'{"error": {"code": 1}}', Proof.BAD_STATUS),
        (404, error_body(404, "stale", "not found"), Proof.BAD_STATUS),
        (500, error_body(500, "stale", "oops"), Proof.BAD_STATUS),
        (302, b"", Proof.BAD_STATUS),
        (201, b"", Proof.BAD_STATUS),
        (200, b"", Proof.BAD_ANSWER),
        (200, b"hello", Proof.BAD_ANSWER),
        (200, b'{"host": "h1"}', Proof.BAD_ANSWER),
        (200, b'{"host": "h2", "signature": ""}', Proof.BAD_ANSWER),
        (200, b'{"host": "h1", "host": "h1", "signature": ""}', Proof.BAD_ANSWER),
        (200, b'{"host": "h1", "signature": 1}', Proof.BAD_ANSWER),
        (200, b'{"host": "h1", "signature": "="}', Proof.BAD_ANSWER),
        (200, b'{"host": "h1", "signature": ""}', Proof.BAD_SIGNATURE),
        (200, b'{"host": "h1", "signature": "%b"}' % (b"A" * 86), Proof.BAD_SIGNATURE),
    ],
)
def test_other_responses_fail_verification(status: int, body: bytes, reason: Proof) -> None:
    """A failed verification reports its reason."""
    verdict = verify_response(_CHALLENGE, status, body)
    assert verdict.reason is reason
    assert not verdict.ok
    assert verdict.detail.isprintable()


def test_missing_sdk_is_explained() -> None:
    """The SDK never returns 404, so a 404 means that it is missing."""
    assert "SDK" in verify_response(_CHALLENGE, 404, b"").detail


def test_non_canonical_signature_is_rejected() -> None:
    """Padding, spare bits and oversized bodies are rejected."""
    signature = _ALICE.sign(CONTEXT, signed_bytes(_CHALLENGE))
    text = encode64(signature)
    lenient = text[:-1] + chr(ord(text[-1]) + 1)
    for variant in (text + "==", text + "\n", " " + text, lenient, signature.hex()):
        answer = json.dumps({"host": "h1", "signature": variant}).encode()
        assert verify_response(_CHALLENGE, 200, answer).reason in (
            Proof.BAD_ANSWER,
            Proof.BAD_SIGNATURE,
        )
    answer = json.dumps({"host": "h1", "signature": text}).encode()
    assert verify_response(_CHALLENGE, 200, answer).ok
    assert verify_response(_CHALLENGE, 200, answer + b" " * 4096).reason is Proof.BAD_ANSWER


def test_signature_from_another_context_is_rejected() -> None:
    """Challenges use a dedicated signing context."""
    for context in (b"smartgw/bus/announce/v1", b"smartgw/challenge/v2"):
        signature = _ALICE.sign(context, signed_bytes(_CHALLENGE))
        answer = json.dumps({"host": "h1", "signature": encode64(signature)}).encode()
        assert verify_response(_CHALLENGE, 200, answer).reason is Proof.BAD_SIGNATURE


def test_host_error_text_is_sanitized() -> None:
    """The text is truncated and escaped before it reaches logs or status."""
    body = error_body(403, "stale", "x\n\x1b[2J\u202e" + "y" * 3000)
    detail = verify_response(_CHALLENGE, 403, body).detail
    assert detail.isprintable()
    assert detail.isascii()
    assert len(detail) < 300


@given(st.integers(100, 599) | st.just(200), st.binary(max_size=200))
def test_verification_never_raises(status: int, body: bytes) -> None:
    """Any upstream response produces a verdict."""
    assert not verify_response(_CHALLENGE, status, body).ok


_json = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats() | st.text(max_size=10),
    lambda children: st.lists(children, max_size=3),
    max_leaves=5,
)


@given(
    st.binary(max_size=100)
    | st.dictionaries(st.sampled_from(sorted(json.loads(_body()))), _json).map(
        lambda overrides: body_with(**overrides)
    ),
    st.lists(st.tuples(st.binary(max_size=12), st.binary(max_size=12)), max_size=3),
)
@example(_body(), [])
@example(body_with(gateway="0"), [])
def test_the_responder_never_raises(body: bytes, headers: list[tuple[bytes, bytes]]) -> None:
    """Every request is signed or rejected in JSON, and never with 404."""
    status, answer = send_challenge(_responder(), body, headers=headers)
    assert status in (200, 400, 403, 405, 409)
    assert ("signature" in json.loads(answer)) == (status == 200)
    if status == 200:
        # The host signs what it was sent, so the signature fits only an unchanged challenge.
        is_unchanged = json.loads(body) == json.loads(_body())
        assert verify_response(_CHALLENGE, status, answer).ok == is_unchanged


def test_invalid_challenge_cannot_be_constructed() -> None:
    """The nonce, IDs, address, key and time are all validated."""
    for changed in ({"nonce": b"n"}, {"gateway_id": ""}, {"host_id": "a.b"}, {"issued_ms": -1}):
        with pytest.raises(ValueError, match="must"):
            replace(_CHALLENGE, **changed)
    with pytest.raises(AddressRefused):
        replace(_CHALLENGE, address="ftp://h")
    with pytest.raises(ValueError, match="host id"):
        _responder(host_id="")


_GATEWAY = Identity.from_seed(b"g" * 32)


def _guarded_responder() -> ChallengeResponder:
    responder = _responder()
    responder.trusts = lambda key: key == _GATEWAY.public_key
    return responder


def _signed_body(sender: Identity, notice: str = "", **overrides: Any) -> bytes:
    body = request(_CHALLENGE, notice, sender).partition(b"\r\n\r\n")[2]
    return json.dumps(json.loads(body) | overrides).encode()


@pytest.mark.parametrize(
    "body",
    [_body(), _signed_body(_BOB), _signed_body(_BOB, signer=_GATEWAY.public_key.text)],
    ids=["unsigned", "stranger", "forged"],
)
def test_a_host_refuses_a_sender_that_it_does_not_trust(body: bytes) -> None:
    responder = _guarded_responder()
    status, answer = send_challenge(responder, body)
    assert status == 403
    assert verify_response(_CHALLENGE, status, answer).refusal is ChallengeRefusal.UNTRUSTED
    assert (responder.signed_at, responder.declined) == (
        None,
        json.loads(answer)["error"]["message"],
    )
    assert send_challenge(responder, _signed_body(_GATEWAY), now=7.0)[0] == 200
    assert (responder.signed_at, responder.declined) == (7.0, "")


def test_a_notice_is_sent_only_if_there_is_one_and_is_signed() -> None:
    assert NOTICE_HEADER not in request(_CHALLENGE)
    body = _signed_body(_GATEWAY, "ab", cluster_keys=None)
    assert send_challenge(_guarded_responder(), body, headers=[(NOTICE_HEADER, b"a")])[0] == 403
    assert send_challenge(_guarded_responder(), body, headers=[(NOTICE_HEADER, b"ab")])[0] == 200


def test_a_gateway_tells_refusals_apart() -> None:
    used = _responder()
    assert send_challenge(used)[0] == 200
    answers = {
        "malformed": send_challenge(_responder(), b"{}"),
        "proxied": send_challenge(_responder(), headers=[(b"via", b"1.1 proxy")]),
        "wrong_host": send_challenge(_responder(host_id="h2")),
        "wrong_address": send_challenge(_responder(addresses=[])),
        "stale": send_challenge(_responder(), now_ms=0),
        "replayed": send_challenge(used),
    }
    for reason, answer in answers.items():
        assert verify_response(_CHALLENGE, *answer).refusal == reason


def test_only_the_reason_of_a_refusal_counts() -> None:
    translated = verify_response(_CHALLENGE, 403, error_body(403, "stale", "Uhr geht falsch"))
    assert translated.refusal is ChallengeRefusal.STALE
    unknown = verify_response(_CHALLENGE, 403, error_body(403, "newer", "stale"))
    assert (unknown.reason, unknown.refusal) == (Proof.REFUSED, None)


def test_the_protocol_page_lists_every_reason() -> None:
    page = (Path(__file__).parents[3] / "docs/internals/host-protocol.md").read_text()
    assert [reason for reason in ChallengeRefusal if f"| `{reason}` |" not in page] == []


def test_a_host_reports_how_far_its_clock_is_from_the_gateways() -> None:
    skews: list[tuple[str, float]] = []
    responder = ChallengeResponder(
        _ALICE, "h1", "eu", lambda: [_ADDRESS], lambda *skew: skews.append(skew)
    )
    assert responder.declined == ""
    send_challenge(responder, now_ms=_NOW_MS + 45_000)
    assert skews == [("gw1", -45.0)]


def test_a_response_of_the_largest_size_is_read() -> None:
    status, body = send_challenge(_responder())
    assert verify_response(_CHALLENGE, status, body.ljust(4096)).ok
    refusal = verify_response(_CHALLENGE, 403, error_body(403, "other", "no").ljust(4096))
    assert refusal == Verdict(Proof.REFUSED, "status 403: no")
