"""Both sides of the challenge with which a host proves that it holds its key.

The gateway signs the challenge too, so that the host serves only its own gateways.
This module does no I/O. Nonces and times are passed in as arguments.
"""

import json
import re
from collections import OrderedDict
from collections.abc import Callable, Collection, Iterable, Sequence
from dataclasses import dataclass, field
from enum import StrEnum
from typing import NamedTuple

from smartgw_hosts.protocol.addresses import AddressRefused, parse_address
from smartgw_hosts.protocol.headers import TOKEN_HEADER
from smartgw_hosts.protocol.identity import Identity, PublicKey, decode64, encode64
from smartgw_hosts.protocol.ids import check_id
from smartgw_hosts.protocol.placement import NOTICE_HEADER
from smartgw_hosts.protocol.refusals import ChallengeRefusal, error_body
from smartgw_hosts.protocol.strict_json import parse_object

PATH = b"/.well-known/smartgw/challenge"
CONTEXT = b"smartgw/challenge/v1"
GATEWAY_CONTEXT = b"smartgw/gateway-challenge/v1"
NONCE_BYTES = 32
MAX_CHALLENGE_BYTES = 4096
"""Maximum body size of a challenge or its response."""

MAX_SKEW_MS = 30_000
"""Maximum clock difference between the gateway and the host."""
_UNTRUSTED = "the challenge is not signed by a key that this host trusts"
NOT_A_GATEWAY = "this host serves only its gateways"
"""The message for a request that follows no trusted challenge."""
_TOKEN = re.compile(r"[A-Za-z0-9_-]{1,128}")

NONCE_TTL_SECONDS = 60.0
MAX_NONCES = 16_384
"""A nonce is remembered for as long as its issue time is acceptable, so that it is used only once.
Beyond this limit the oldest are evicted, which only a trusted gateway can cause.
"""

_DECLINE_STATUSES = frozenset((400, 403, 405, 409))


class Proof(StrEnum):
    """The result of a verification, for status and metrics."""

    OK = "ok"
    REFUSED = "refused"
    TIMEOUT = "timeout"
    UNREACHABLE = "unreachable"
    ADDRESS_REFUSED = "address_refused"
    BAD_STATUS = "bad_status"
    BAD_ANSWER = "bad_answer"
    BAD_SIGNATURE = "bad_signature"
    NO_KEEPALIVE = "no_keepalive"
    NOT_TRIED = "not_tried"
    """The gateway ran out of ports or file descriptors, which says nothing about the host."""


@dataclass(frozen=True, slots=True)
class Verdict:
    """The result of a verification.

    Attributes:
        detail: one printable ASCII line for operators.
        token_line: a header line that the host requires in each request on the connection.
        refusal: the host's reason for refusing, or None if it gave none that this version knows.
    """

    reason: Proof
    detail: str = ""
    token_line: bytes = field(default=b"", repr=False)
    refusal: ChallengeRefusal | None = None

    @property
    def ok(self) -> bool:
        return self.reason is Proof.OK


@dataclass(frozen=True, slots=True)
class Challenge:
    """A request to prove that the holder of `key` is currently at `address` under this host id.

    `nonce` is 32 single-use random bytes. `issued_ms` is the gateway's Unix time in milliseconds.
    Raises ValueError for an invalid field, or AddressRefused for an invalid address.
    """

    nonce: bytes
    gateway_id: str
    cluster_id: str
    host_id: str
    address: str
    key: PublicKey
    issued_ms: int

    def __post_init__(self) -> None:
        if len(self.nonce) != NONCE_BYTES:
            raise ValueError(f"nonce: must be {NONCE_BYTES} bytes")
        check_id("gateway id", self.gateway_id)
        check_id("cluster id", self.cluster_id)
        check_id("host id", self.host_id)
        parse_address(self.address)
        if not 0 <= self.issued_ms < 1 << 63:
            raise ValueError("issue time: must be ms since the epoch")


def signed_bytes(challenge: Challenge) -> bytes:
    """Return the bytes that the host signs under `CONTEXT`.

    Each field is prefixed with its length (4 bytes, big-endian), which makes the encoding
    unambiguous.
    """
    return _with_lengths(
        challenge.nonce,
        challenge.gateway_id.encode(),
        challenge.cluster_id.encode(),
        challenge.host_id.encode(),
        challenge.address.encode(),
        challenge.key.value,
        challenge.issued_ms.to_bytes(8, "big"),
    )


def _gateway_signed_bytes(challenge: Challenge, notice: bytes, keys: Sequence[PublicKey]) -> bytes:
    return signed_bytes(challenge) + _with_lengths(notice, *(key.value for key in keys))


def _with_lengths(*values: bytes) -> bytes:
    return b"".join(len(value).to_bytes(4, "big") + value for value in values)


def request(
    challenge: Challenge,
    notice: str = "",
    signer: Identity | None = None,
    cluster_keys: Sequence[PublicKey] = (),
) -> bytes:
    """Return the challenge as a complete HTTP/1.1 request.

    Args:
        notice: the placements of the host's apps.
        signer: the cluster's key or a remote gateway's own key, if the gateway has one.
        cluster_keys: the keys that the host should pin from now on, if they are known.
    """
    proof: dict[str, object] = {}
    if signer is not None:
        signed = _gateway_signed_bytes(challenge, notice.encode(), cluster_keys)
        proof = {
            "cluster_keys": [key.text for key in cluster_keys],
            "signer": signer.public_key.text,
            "signature": encode64(signer.sign(GATEWAY_CONTEXT, signed)),
        }
    body = json.dumps(
        {
            "nonce": encode64(challenge.nonce),
            "gateway": challenge.gateway_id,
            "cluster": challenge.cluster_id,
            "host": challenge.host_id,
            "address": challenge.address,
            "key": challenge.key.text,
            "issued": challenge.issued_ms,
            **proof,
        }
    ).encode()
    authority = parse_address(challenge.address).authority.encode()
    notice_line = b"%b: %b\r\n" % (NOTICE_HEADER, notice.encode()) if notice else b""
    return (
        b"POST %b HTTP/1.1\r\nHost: %b\r\nContent-Type: application/json\r\n"
        b"Accept: application/json\r\n%bContent-Length: %d\r\n\r\n%b"
    ) % (PATH, authority, notice_line, len(body), body)


def verify_response(challenge: Challenge, status: int, body: bytes) -> Verdict:
    """Verify a host's response to a challenge. Never raises."""
    if status != 200:
        return _unsigned_verdict(status, body)
    if len(body) > MAX_CHALLENGE_BYTES:
        return Verdict(Proof.BAD_ANSWER, f"the response is larger than {MAX_CHALLENGE_BYTES} bytes")
    try:
        answer = parse_object(body)
        if answer.get("host") != challenge.host_id:
            return Verdict(Proof.BAD_ANSWER, "the response is from a different host")
        signature = decode64(_string(answer, "signature"))
        token = _string(answer, "token") if "token" in answer else ""
        if token and not _TOKEN.fullmatch(token):
            raise ValueError("token: must be at most 128 base64url characters")
    except ValueError as error:
        return Verdict(Proof.BAD_ANSWER, f"invalid response: {error}")
    if not challenge.key.verify(CONTEXT, signed_bytes(challenge), signature):
        return Verdict(Proof.BAD_SIGNATURE, f"not signed by key {challenge.key.key_id}")
    return Verdict(Proof.OK, token_line=TOKEN_HEADER + b": " + token.encode() if token else b"")


def _unsigned_verdict(status: int, body: bytes) -> Verdict:
    """Return the verdict for an unsigned response: a host's refusal or an unexpected status."""
    if status in _DECLINE_STATUSES and len(body) <= MAX_CHALLENGE_BYTES:
        try:
            reason, message = _parse_refusal(body)
        except ValueError:
            pass
        else:
            # The text is untrusted, so truncate and escape it before it reaches logs and the
            # status.
            detail = f"status {status}: {ascii(message[:200])[1:-1]}"
            refusal = next((known for known in ChallengeRefusal if known == reason), None)
            return Verdict(Proof.REFUSED, detail, refusal=refusal)
    hint = ": run the SDK's middleware or `smartgw host` there" if status == 404 else ""
    return Verdict(Proof.BAD_STATUS, f"status {status}{hint}")


def _parse_refusal(body: bytes) -> tuple[str, str]:
    """Return the reason and the message of an error body. Raises ValueError."""
    error = parse_object(body).get("error")
    if not isinstance(error, dict):
        raise ValueError("error: must be an object")
    return _string(error, "reason"), _string(error, "message")


class _Declined(Exception):
    """The host declines to sign. The status, reason and message become the response."""

    def __init__(self, status: int, reason: ChallengeRefusal, text: str) -> None:
        super().__init__(text)
        self.status = status
        self.reason = reason
        self.text = text


class Answer(NamedTuple):
    """A response to a challenge. `signer` is the gateway's key, if it was verified."""

    status: int
    body: bytes
    signer: PublicKey | None = None


class ChallengeResponder:
    """Answers challenges for a host. It signs only challenges addressed to that host."""

    def __init__(
        self,
        identity: Identity,
        host_id: str,
        cluster_id: str,
        addresses: Callable[[], Collection[str]],
        on_skew: Callable[[str, float], None] = lambda gateway, seconds: None,
    ) -> None:
        """Create a responder. Raises ValueError for an invalid id.

        `signed_at` is the monotonic time of the last signed challenge, and `declined` is the reason
        why a later challenge was not signed. `on_notice` is called with the notice of placements
        in each valid challenge, and `on_keys` with its verified signer and cluster keys.

        `trusts` returns whether the holder of a key may call the app, where None stands for a
        client without a key. By default it accepts everybody, which is safe only on loopback.

        Args:
            addresses: returns the announced addresses, in the format of `parse_address`.
            on_skew: called with the gateway id and the difference in seconds on excessive clock
                skew.
        """
        self.signed_at: float | None = None
        self.declined = ""
        self.on_notice: Callable[[str], None] = lambda notice: None
        self.on_keys: Callable[[PublicKey, Sequence[PublicKey]], None] = lambda signer, keys: None
        self.trusts: Callable[[PublicKey | None], bool] = lambda key: True
        self._identity = identity
        self._host_id = check_id("host id", host_id)
        self._cluster_id = check_id("cluster id", cluster_id)
        self._addresses = addresses
        self._on_skew = on_skew
        self._nonces: OrderedDict[bytes, float] = OrderedDict()

    def answer(
        self,
        method: bytes,
        raw_target: bytes,
        headers: Iterable[tuple[bytes, bytes]],
        body: bytes,
        now: float,
        now_ms: int,
    ) -> Answer:
        """Return the response status and JSON body for a challenge request. Never raises.

        The status is 200 with `{"host", "signature"}`, or 400, 403, 405 or 409 with `{"error"}`. It
        is never 404, which gateways interpret as a missing SDK.

        Args:
            method, raw_target: as in the request line, without decoding.
            headers: all request headers as name-value pairs.
            body: the request body. At most `MAX_CHALLENGE_BYTES` + 1 bytes are needed.
            now: monotonic seconds.
            now_ms: Unix time in milliseconds.
        """
        headers = [*headers]
        notice = b"".join(value.strip() for name, value in headers if name.lower() == NOTICE_HEADER)
        try:
            _check_request(method, raw_target, headers, body)
            challenge, document = _parse_challenge(body)
            self._check_recipient(challenge)
            signer, keys = self._check_sender(challenge, notice, document)
            self._check_fresh(challenge, now, now_ms)
        except _Declined as declined:
            if declined.status == 403:
                self.declined = declined.text
            refusal = error_body(declined.status, declined.reason, declined.text)
            return Answer(declined.status, refusal)
        if notice:
            self.on_notice(notice.decode("latin-1"))
        if signer is not None:
            self.on_keys(signer, keys)
        self.signed_at = now
        self.declined = ""
        signature = self._identity.sign(CONTEXT, signed_bytes(challenge))
        answer = {"host": self._host_id, "signature": encode64(signature)}
        return Answer(200, json.dumps(answer).encode(), signer)

    def _check_recipient(self, challenge: Challenge) -> None:
        """Reject a challenge for another host or address, which an attacker may have relayed."""
        if challenge.host_id != self._host_id:
            raise _Declined(
                403, ChallengeRefusal.WRONG_HOST, "the challenge is for a different host"
            )
        if challenge.cluster_id != self._cluster_id:
            raise _Declined(
                403, ChallengeRefusal.WRONG_HOST, "this host belongs to a different cluster"
            )
        if challenge.key != self._identity.public_key:
            raise _Declined(403, ChallengeRefusal.WRONG_HOST, "this host has a different key")
        announced = {parse_address(address) for address in self._addresses()}
        if parse_address(challenge.address) not in announced:
            raise _Declined(
                403, ChallengeRefusal.WRONG_ADDRESS, "this host does not announce that address"
            )

    def _check_sender(
        self, challenge: Challenge, notice: bytes, document: dict[str, object]
    ) -> tuple[PublicKey | None, Sequence[PublicKey]]:
        """Verify the gateway's signature, and return its key and the cluster keys that it lists."""
        if self.trusts(None):
            return None, ()
        try:
            signer = PublicKey.parse(_string(document, "signer"))
            signature = decode64(_string(document, "signature"))
            if not self.trusts(signer):
                raise _Declined(
                    403, ChallengeRefusal.UNTRUSTED, f"{_UNTRUSTED}, but by {signer.text}"
                )
            listed = document.get("cluster_keys")
            keys = [PublicKey.parse(str(key)) for key in listed] if type(listed) is list else []
        except ValueError:
            raise _Declined(
                403, ChallengeRefusal.UNTRUSTED, f"{_UNTRUSTED}; gateways need identity.seed_file"
            ) from None
        signed = _gateway_signed_bytes(challenge, notice, keys)
        if not signer.verify(GATEWAY_CONTEXT, signed, signature):
            raise _Declined(403, ChallengeRefusal.UNTRUSTED, _UNTRUSTED)
        return signer, keys

    def _check_fresh(self, challenge: Challenge, now: float, now_ms: int) -> None:
        """Refuse an old or repeated challenge.

        This is the last check, so that only valid challenges use memory for their nonce.
        """
        if abs(challenge.issued_ms - now_ms) > MAX_SKEW_MS:
            self._on_skew(challenge.gateway_id, (challenge.issued_ms - now_ms) / 1000)
            text = f"issued more than {MAX_SKEW_MS // 1000} s from this host's clock"
            raise _Declined(403, ChallengeRefusal.STALE, text)
        while self._nonces and (
            len(self._nonces) >= MAX_NONCES
            or next(iter(self._nonces.values())) <= now - NONCE_TTL_SECONDS
        ):
            self._nonces.popitem(last=False)
        if challenge.nonce in self._nonces:
            raise _Declined(409, ChallengeRefusal.REPLAYED, "this nonce has been used")
        self._nonces[challenge.nonce] = now


def _check_request(
    method: bytes, raw_target: bytes, headers: Iterable[tuple[bytes, bytes]], body: bytes
) -> None:
    if raw_target != PATH:
        raise _Declined(
            400, ChallengeRefusal.MALFORMED, f"the raw target must be exactly {PATH.decode()}"
        )
    if method != b"POST":
        raise _Declined(405, ChallengeRefusal.WRONG_METHOD, "the method must be POST")
    for name, _ in headers:
        # Strip characters that some parsers ignore or treat as equivalent.
        if name.translate(None, b"-_ \t").lower() in (b"via", b"forwarded"):
            raise _Declined(403, ChallengeRefusal.PROXIED, "came through a proxy")
    if len(body) > MAX_CHALLENGE_BYTES:
        raise _Declined(
            400, ChallengeRefusal.MALFORMED, f"the body must not exceed {MAX_CHALLENGE_BYTES} bytes"
        )


def _parse_challenge(body: bytes) -> tuple[Challenge, dict[str, object]]:
    try:
        document = parse_object(body)
        issued = document.get("issued")
        if type(issued) is not int:
            raise ValueError("issued: must be an integer")
        challenge = Challenge(
            nonce=decode64(_string(document, "nonce")),
            gateway_id=_string(document, "gateway"),
            cluster_id=_string(document, "cluster"),
            host_id=_string(document, "host"),
            address=_string(document, "address"),
            key=PublicKey.parse(_string(document, "key")),
            issued_ms=issued,
        )
    except AddressRefused as error:
        raise _Declined(400, ChallengeRefusal.MALFORMED, f"address: {error}") from None
    except ValueError as error:
        raise _Declined(400, ChallengeRefusal.MALFORMED, f"challenge: {error}") from None
    return challenge, document


def _string(document: dict[str, object], name: str) -> str:
    value = document.get(name)
    if not isinstance(value, str):
        raise ValueError(f"{name}: must be a string")
    return value
