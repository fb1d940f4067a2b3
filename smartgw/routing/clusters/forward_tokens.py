"""Signs and verifies the forward tokens on requests between clusters.

docs/internals/forward-tokens.md describes the scheme and its security properties.
"""

import binascii
import hashlib
import hmac
from collections.abc import Mapping, Sequence
from functools import lru_cache
from ipaddress import IPv6Address
from socket import inet_ntoa
from struct import Struct
from typing import Final

from smartgw.base.client_ip import pack_ipv4
from smartgw.routing.consumer import Consumer, ConsumerKind
from smartgw.routing.rules.document import MAX_EXCLUDED_UPSTREAMS, Glob, HostSubset
from smartgw.telemetry.labels import TokenFault, TokenKind
from smartgw_hosts.protocol.identity import Identity, PublicKey
from smartgw_hosts.protocol.ids import MAX_APP_ID_BYTES, check_app_id, check_id

NONCE_BYTES: Final = 16
"""Length of both nonces of a peer connection."""
TAG_BYTES: Final = 16
KEY_ID_BYTES: Final = 8
MAX_AGE_MS: Final = 30_000
"""Maximum difference between a token's time and our clock."""
MAX_REMAINING_MS: Final = (1 << 32) - 1
MAX_COUNTER: Final = (1 << 64) - 1

_VERSION: Final = 1
_CONTEXT = b"smartgw/forward-key/v1"
# BLAKE2 personalization strings that separate the uses of one key.
_TOKEN_CONTEXT, _HANDSHAKE_CONTEXT = b"smartgw-forward", b"smartgw-peer"
# Token layout: version and key id; fields that many requests share (kind, scheme, directory hash);
# per-request numbers; and length-prefixed identities (client, audience, app, ownership epoch,
# caller, and the version and region of the selected and excluded hosts).
_KEY = Struct(">B8s")
_METADATA = Struct(">BB8s")
_NUMBERS = Struct(">QIQ")
_METADATA_OFFSET: Final[int] = _KEY.size
_NUMBERS_OFFSET: Final[int] = _METADATA_OFFSET + _METADATA.size
_IDENTITY_OFFSET: Final[int] = _NUMBERS_OFFSET + _NUMBERS.size
# Bind these once, because compiled code would otherwise look them up on every call.
_pack_numbers: Final = _NUMBERS.pack
_unpack_numbers: Final = _NUMBERS.unpack_from
_pack_lengths: Final = Struct(">IIII").pack
_to_base64: Final = binascii.b2a_base64
_from_base64: Final = binascii.a2b_base64
_are_equal: Final = hmac.compare_digest
_MAX_PATTERNS = 2 * (1 + MAX_EXCLUDED_UPSTREAMS)
_CONSUMER_KINDS = (None, ConsumerKind.KEY, ConsumerKind.TOKEN, ConsumerKind.SESSION)
_ANONYMOUS: Final = b"\0"
_INTERNAL_FLAG = 128
"""A flag in the consumer kind byte, set if the client may call any app."""
_MAX_NAME = 1_024
"""Maximum size in bytes of a name, issuer or role."""
_MIN_TOKEN_BYTES: Final[int] = _IDENTITY_OFFSET + 1 + 4 + 1 + 1 + 2 + 1 + 1 + 1 + TAG_BYTES
_OWNER_EPOCH_BYTES: Final = 4
_MAX_CALLER_BYTES = 1 + 3 * (2 + _MAX_NAME)
_MAX_IDENTITY_BYTES = 1 + 16 + 1 + 64 + 2 + MAX_APP_ID_BYTES + 1 + 64
_MAX_TOKEN_BYTES: Final[int] = (
    _IDENTITY_OFFSET
    + _MAX_IDENTITY_BYTES
    + (1 + _OWNER_EPOCH_BYTES)
    + _MAX_CALLER_BYTES
    + _MAX_PATTERNS * (1 + 64)
    + (1 + 255)  # the group of a path
    + TAG_BYTES
)
_FINAL_CHARS_ONE_BYTE: Final = b"AQgw"
_FINAL_CHARS_TWO_BYTES: Final = b"AEIMQUYcgkosw048"
"""The valid last base64 characters when the final group has one or two bytes (RFC 4648 3.5)."""
_ANY: Glob = (b"", b"")
_ALL_HOSTS = HostSubset()
"""The selector for a route to another app. A route to a host subset names the subset."""
_MAX_VALUE: Final[int] = (_MAX_TOKEN_BYTES + 2) // 3 * 4


_KINDS = {1: TokenKind.AFFINITY, 2: TokenKind.FAILOVER, 3: TokenKind.SIBLING}
_SIBLING: Final = TokenKind.SIBLING
_KIND_CODES = {kind: code for code, kind in _KINDS.items()}
_SCHEMES = {1: b"http", 2: b"https"}
_SCHEME_CODES = {scheme: code for code, scheme in _SCHEMES.items()}


class ForwardToken:
    """The signed metadata of a forwarded request.

    Immutable, but not a dataclass, because one is created for each forwarded request.

    Attributes:
        sender, audience: ids of the forwarding cluster and the serving cluster.
        client: IP address of the original client, in canonical form.
        scheme: b"http" or b"https", as the client connected.
        directory_hash: the hash of the sender's directory, 16 hex digits.
        time_ms: the signing time in Unix milliseconds.
        remaining_ms: time left until the request's deadline.
        counter: the request's sequence number on its connection, starting at 1.
        hosts: the hosts that a route selected. None means all hosts of the hostname's app.
        consumer: the authenticated caller, or None if only the address is known.
        inside: the client is part of the platform and may call any app.
        owner_epoch: the sender's ownership epoch for a write to a pinned or moved app.
        policy: the named policy of the app that the client called, as the sender applied it.
    """

    __slots__ = (
        "app_id",
        "audience",
        "client",
        "consumer",
        "counter",
        "directory_hash",
        "hosts",
        "inside",
        "kind",
        "owner_epoch",
        "policy",
        "remaining_ms",
        "scheme",
        "sender",
        "time_ms",
    )

    def __init__(
        self,
        sender: str,
        audience: str,
        kind: TokenKind,
        client: str,
        scheme: bytes,
        app_id: str,
        directory_hash: str,
        time_ms: int,
        remaining_ms: int,
        counter: int,
        hosts: HostSubset | None = None,
        consumer: Consumer | None = None,
        inside: bool = False,
        owner_epoch: int | None = None,
        policy: str | None = None,
    ) -> None:
        self.sender = sender
        self.audience = audience
        self.kind = kind
        self.client = client
        self.scheme = scheme
        self.app_id = app_id
        self.directory_hash = directory_hash
        self.time_ms = time_ms
        self.remaining_ms = remaining_ms
        self.counter = counter
        self.hosts = hosts
        self.consumer = consumer
        self.inside = inside
        self.owner_epoch = owner_epoch
        self.policy = policy

    @property
    def by_route(self) -> bool:
        """Whether another app's route selected this app, bypassing its access config."""
        return self.hosts == _ALL_HOSTS


class PairKey:
    """The shared secret for one direction between two clusters, derived from their keys.

    Attributes:
        key_id: the secret's public 8-byte identifier.
        sender, receiver: the cluster ids.
    """

    __slots__ = ("_handshake_hash", "_token_hash", "key_id", "receiver", "sender")

    def __init__(self, key_id: bytes, sender: str, receiver: str, secret: bytes) -> None:
        self.key_id = key_id
        self.sender = sender
        self.receiver = receiver
        # Pre-keyed hash states, which halve the cost of a tag.
        self._token_hash = hashlib.blake2b(key=secret, digest_size=TAG_BYTES, person=_TOKEN_CONTEXT)
        self._handshake_hash = hashlib.blake2b(
            key=secret, digest_size=TAG_BYTES, person=_HANDSHAKE_CONTEXT
        )

    def token_tag(self, covered: bytes) -> bytes:
        """Return the authentication tag of a forward token."""
        tag = self._token_hash.copy()
        tag.update(covered)
        return tag.digest()

    def handshake_tag(self, sender_nonce: bytes, link_nonce: bytes) -> bytes:
        """Return the tag with which one end of a new connection proves it holds its
        cluster's key.
        """
        tag = self._handshake_hash.copy()
        tag.update(_joined(sender_nonce, link_nonce, b"", b""))
        return tag.digest()

    def verify_handshake(self, sender_nonce: bytes, link_nonce: bytes, tag: bytes) -> bool:
        """Return whether `tag` proves that the other end has its cluster's key."""
        return _are_equal(self.handshake_tag(sender_nonce, link_nonce), tag)


def pair_key(
    sender: str, receiver: str, identity: Identity, peer: PublicKey, *, sending: bool
) -> PairKey:
    """Derive the shared secret of one direction, which takes about 0.1 ms.

    `sending` is true at the sender. Both ends get the same result.
    """
    keys = (identity.public_key, peer) if sending else (peer, identity.public_key)
    fields = _joined(sender.encode(), keys[0].value, receiver.encode(), keys[1].value)
    secret = hashlib.blake2b(
        _CONTEXT + fields, key=identity.shared_secret(peer), digest_size=32
    ).digest()
    return PairKey(key_id(sender, keys[0], receiver, keys[1]), sender, receiver, secret)


def key_id(sender: str, sender_key: PublicKey, receiver: str, receiver_key: PublicKey) -> bytes:
    """Return the id of a shared secret. It is derived from public data."""
    fields = _joined(sender.encode(), sender_key.value, receiver.encode(), receiver_key.value)
    return hashlib.blake2b(_CONTEXT + fields, digest_size=KEY_ID_BYTES).digest()


class Keyring:
    """The secrets that this cluster shares with each cluster in a cluster list.

    A cluster may have two keys during a key rotation, and every combination of keys is valid.
    Secrets are derived on first use.
    """

    def __init__(
        self,
        cluster: str,
        identities: Sequence[Identity],
        peers: Mapping[str, Sequence[PublicKey]],
        before: Keyring | None = None,
    ) -> None:
        """Build the keyring.

        Args:
            identities: this cluster's keys, with the key for sending first.
            peers: the clusters' keys by id, with the preferred key first. This cluster's own entry
                is for forwards between its gateways.
            before: the previous keyring, whose secrets are reused.
        """
        self.cluster = cluster
        self._to: dict[str, dict[bytes, tuple[str, Identity, PublicKey]]] = {}
        self._from: dict[bytes, tuple[str, Identity, PublicKey]] = {}
        for peer, keys in peers.items():
            pairs = [(identity, key) for identity in identities for key in keys]
            for identity, key in pairs:
                self._from[key_id(peer, key, cluster, identity.public_key)] = (peer, identity, key)
            self._to[peer] = {
                key_id(cluster, m.public_key, peer, k): (peer, m, k) for m, k in pairs
            }
        self._derived: dict[bytes, PairKey] = {}
        if before is not None:
            named = self._from.keys() | {name for offered in self._to.values() for name in offered}
            self._derived = {name: before._derived[name] for name in named & before._derived.keys()}

    def offers(self, peer: str) -> tuple[bytes, ...]:
        """Return the ids of the secrets for requests to a peer, best first."""
        return tuple(self._to.get(peer, {}))

    def sending_key(self, peer: str, name: bytes) -> PairKey | None:
        """Return the secret with this id for requests to a peer, or None."""
        pair = self._to.get(peer, {}).get(name)
        return None if pair is None else self._key(name, pair, sending=True)

    def receiving_key(self, name: bytes) -> PairKey | None:
        """Return the secret with this id for requests from a peer, or None."""
        pair = self._from.get(name)
        return None if pair is None else self._key(name, pair, sending=False)

    def _key(self, name: bytes, pair: tuple[str, Identity, PublicKey], *, sending: bool) -> PairKey:
        key = self._derived.get(name)
        if key is None:
            peer, identity, peer_key = pair
            ends = (self.cluster, peer) if sending else (peer, self.cluster)
            key = self._derived[name] = pair_key(*ends, identity, peer_key, sending=sending)
        return key


class TokenSigner:
    """Signs the requests on one peer connection."""

    __slots__ = ("_key", "_nonce")

    def __init__(self, key: PairKey, nonce: bytes) -> None:
        """`nonce` is the one that the receiver chose for this connection."""
        self._key = key
        self._nonce = nonce

    def seal(
        self,
        kind: TokenKind,
        scheme: bytes,
        directory_hash: str,
        client: str,
        app_id: str,
        time_ms: int,
        remaining_ms: int,
        counter: int,
        method: bytes,
        authority: bytes,
        target: bytes,
        hosts: HostSubset | None = None,
        consumer: Consumer | None = None,
        inside: bool = False,
        owner_epoch: int | None = None,
        policy: str | None = None,
    ) -> bytes:
        """Return the value of `x-smartgw-forward`. For the arguments, see `ForwardToken`.

        Raises ValueError for a value that every receiver would refuse.
        """
        if not 0 < counter <= MAX_COUNTER or not 0 <= remaining_ms <= MAX_REMAINING_MS:
            raise ValueError("forward token: the counter or remaining time is out of bounds")
        key = self._key
        metadata, destination = _encoded(
            key.key_id, kind, scheme, directory_hash, key.receiver, app_id, policy
        )
        fields = b"%b%b%b%b%b%b" % (
            metadata,
            _pack_numbers(time_ms, remaining_ms, counter),
            _encode_client(client),
            destination,
            _encode_owner_epoch(owner_epoch),
            _ANONYMOUS if consumer is None and not inside else _encode_caller(consumer, inside),
        )
        if hosts is not None:
            fields += _encode_hosts(hosts)
        tag = key.token_tag(_joined(method, authority, target, self._nonce) + fields)
        return _to_base64(fields + tag, newline=False)


def verify(
    value: bytes,
    keys: Keyring,
    method: bytes,
    authority: bytes,
    target: bytes,
    nonce: bytes,
    last_counter: int,
    now_ms: int,
) -> ForwardToken | TokenFault:
    """Verify a request's forward token. Return the token, or why it was rejected.

    Args:
        value: the header value, without surrounding white space.
        nonce: the connection's nonce; empty if this is not a peer connection.
        last_counter: counter of the last valid token on this connection, 0 before the first.
        now_ms: Unix time in ms.
    """
    if len(nonce) != NONCE_BYTES:
        return TokenFault.NO_PEER_CONNECTION
    raw = _decoded(value)
    if raw is None:
        return TokenFault.MALFORMED
    fields, tag = raw[:-TAG_BYTES], raw[-TAG_BYTES:]
    key = keys.receiving_key(fields[1 : 1 + KEY_ID_BYTES])
    if key is None:
        return TokenFault.UNKNOWN_KEY
    expected = key.token_tag(_joined(method, authority, target, nonce) + fields)
    if not _are_equal(expected, tag):
        return TokenFault.BAD_MAC
    time_ms, remaining_ms, counter = _unpack_numbers(fields, _NUMBERS_OFFSET)
    client_end = _IDENTITY_OFFSET + 1 + fields[_IDENTITY_OFFSET]
    client = _decode_client(fields[_IDENTITY_OFFSET + 1 : client_end])
    template = _template(fields[:_NUMBERS_OFFSET] + fields[client_end:])
    if template is None or client is None:
        # The tag is valid, so the token came from a gateway, possibly of another version.
        return TokenFault.MALFORMED
    if template.audience != keys.cluster:
        return TokenFault.WRONG_AUDIENCE
    if (template.kind is _SIBLING) != (key.sender == keys.cluster):
        # Another cluster must not claim that this one has already charged the rate limit.
        return TokenFault.WRONG_AUDIENCE
    if abs(now_ms - time_ms) > MAX_AGE_MS:
        return TokenFault.STALE
    if counter <= last_counter:
        return TokenFault.REPLAYED
    return ForwardToken(
        key.sender,
        template.audience,
        template.kind,
        client,
        template.scheme,
        template.app_id,
        template.directory_hash,
        time_ms,
        remaining_ms,
        counter,
        template.hosts,
        template.consumer,
        template.inside,
        template.owner_epoch,
        template.policy,
    )


def _decoded(value: bytes) -> bytes | None:
    """Decode base64. Return None unless the text is the canonical encoding."""
    if not 0 < len(value) <= _MAX_VALUE:
        return None
    try:
        raw = _from_base64(value, strict_mode=True)
    except binascii.Error:
        return None
    if not _MIN_TOKEN_BYTES <= len(raw) <= _MAX_TOKEN_BYTES or raw[0] != _VERSION:
        return None
    # Reject padded input whose last character has unused bits set.
    remainder = len(raw) % 3
    if remainder and value[remainder - 4] not in (
        _FINAL_CHARS_ONE_BYTE if remainder == 1 else _FINAL_CHARS_TWO_BYTES
    ):
        return None
    return raw if len(value) == (len(raw) + 2) // 3 * 4 else None


# Callers, apps and hashes repeat, and encoding them is the most expensive step. Client addresses
# stay out of these caches, because there are too many of them.


@lru_cache(maxsize=256)
def _encoded(
    key: bytes,
    kind: TokenKind,
    scheme: bytes,
    directory_hash: str,
    audience: str,
    app_id: str,
    policy: str | None,
) -> tuple[bytes, bytes]:
    """Return the parts of a token before and after its numbers and client address."""
    metadata = _METADATA.pack(
        _KIND_CODES[kind], _SCHEME_CODES[scheme], bytes.fromhex(directory_hash)
    )
    receiver = audience.encode()
    # No app ID contains a control character.
    app = (app_id if policy is None else f"{app_id}\0{policy}").encode()
    destination = b"%c%b%b%b" % (len(receiver), receiver, len(app).to_bytes(2, "big"), app)
    return _KEY.pack(_VERSION, key) + metadata, destination


def _encode_client(client: str) -> bytes:
    """Encode an address with its length. An IPv4-mapped address becomes IPv4."""
    if packed := pack_ipv4(client):
        return b"\x04" + packed
    ip = IPv6Address(client)
    packed = (ip.ipv4_mapped or ip).packed
    return b"%c%b" % (len(packed), packed)


def _decode_client(packed: bytes) -> str | None:
    """Return an address as text, or None if `_encode_client` could not have produced it."""
    if len(packed) == 4:
        return inet_ntoa(packed)
    if len(packed) != 16:
        return None
    ip = IPv6Address(packed)
    return None if ip.ipv4_mapped else str(ip)


def _encode_owner_epoch(epoch: int | None) -> bytes:
    """Encode an ownership epoch with its length, which is 0 if there is none."""
    return b"\0" if epoch is None else b"\x04" + epoch.to_bytes(_OWNER_EPOCH_BYTES, "big")


def _decode_owner_epoch(raw: bytes) -> tuple[int | None, bytes]:
    """Decode an ownership epoch and return the remaining bytes. Raises ValueError."""
    size = raw[0]
    if size not in (0, _OWNER_EPOCH_BYTES):
        raise ValueError("the ownership epoch has the wrong length")
    epoch = int.from_bytes(raw[1 : 1 + size], "big") if size else None
    return epoch, raw[1 + size :]


@lru_cache(maxsize=256)
def _encode_caller(consumer: Consumer | None, inside: bool) -> bytes:
    """Encode the caller: the kind, then the length-prefixed name, issuer and role."""
    kind = 0 if consumer is None else _CONSUMER_KINDS.index(consumer.kind)
    code = b"%c" % (kind | (_INTERNAL_FLAG if inside else 0))
    if consumer is None:
        return code
    texts = [text.encode() for text in (consumer.name, consumer.issuer, consumer.role)]
    return code + b"".join([len(text).to_bytes(2, "big") + text for text in texts])


def _decode_caller(raw: bytes) -> tuple[Consumer | None, bool, bytes]:
    """Decode an encoded caller and return the remaining bytes. Raises ValueError."""
    code, inside, start = raw[0] & (_INTERNAL_FLAG - 1), raw[0] >= _INTERNAL_FLAG, 1
    if code >= len(_CONSUMER_KINDS):
        raise ValueError("unknown consumer type")
    kind = _CONSUMER_KINDS[code]
    if kind is None:
        return None, inside, raw[start:]
    texts = []
    for _ in range(3):
        size, start = int.from_bytes(raw[start : start + 2], "big"), start + 2
        text, start = raw[start : start + size], start + size
        if len(text) != size or size > _MAX_NAME:
            raise ValueError("the caller is truncated")
        texts.append(text.decode())
    return Consumer(kind, texts[0], texts[1], texts[2]), inside, raw[start:]


@lru_cache(maxsize=64)
def _encode_hosts(hosts: HostSubset) -> bytes:
    """Encode the version and region patterns of the selected and excluded hosts, and any group."""
    globs = [glob for subset in (hosts, *hosts.without) for glob in (subset.version, subset.region)]
    texts = [b"*".join(_ANY if glob is None else glob) for glob in globs]
    if hosts.group:
        texts.append(hosts.group.encode())
    return b"".join([b"%c%b" % (len(text), text) for text in texts])


def _decode_hosts(raw: bytes) -> HostSubset:
    """Decode an encoded host selector. Raises ValueError."""
    texts: list[bytes] = []
    while raw:
        end = 1 + raw[0]
        if len(raw) < end:
            raise ValueError("a version or region is truncated")
        texts.append(raw[1:end])
        raw = raw[end:]
    group = texts.pop().decode() if len(texts) % 2 and texts[-1].startswith(b"/") else ""
    globs = [_glob(text) for text in texts]
    if len(globs) % 2 or not 2 <= len(globs) <= _MAX_PATTERNS:
        raise ValueError("wrong number of versions and regions")
    without = [HostSubset(globs[n], globs[n + 1]) for n in range(2, len(globs), 2)]
    return HostSubset(globs[0], globs[1], tuple(without), group)


def _glob(text: bytes) -> Glob | None:
    return None if text == b"*" else tuple(text.split(b"*"))


@lru_cache(maxsize=256)
def _template(raw: bytes) -> ForwardToken | None:
    """Decode a token without its numbers, client and tag. Return None if it is malformed."""
    kind, scheme, directory_hash = _METADATA.unpack_from(raw, _METADATA_OFFSET)
    if kind not in _KINDS or scheme not in _SCHEMES:
        return None
    start = _NUMBERS_OFFSET
    size = raw[start] if start < len(raw) else 0
    audience, start = raw[start + 1 : start + 1 + size], start + 1 + size
    size, start = int.from_bytes(raw[start : start + 2], "big"), start + 2
    app, rest = raw[start : start + size], raw[start + size :]
    if len(app) != size:
        return None
    try:
        cluster = check_id("audience", audience.decode())
        owner_epoch, rest = _decode_owner_epoch(rest)
        consumer, inside, rest = _decode_caller(rest)
        hosts = _decode_hosts(rest) if rest else None
        app_id, separator, name = app.decode().partition("\0")
        check_app_id(app_id)
        policy = check_id("policy", name) if separator else None
    except ValueError, IndexError:
        return None
    return ForwardToken(
        sender="",
        audience=cluster,
        kind=_KINDS[kind],
        client="",
        scheme=_SCHEMES[scheme],
        app_id=app_id,
        directory_hash=directory_hash.hex(),
        time_ms=0,
        remaining_ms=0,
        counter=0,
        hosts=hosts,
        consumer=consumer,
        inside=inside,
        owner_epoch=owner_epoch,
        policy=policy,
    )


def _joined(first: bytes, second: bytes, third: bytes, fourth: bytes) -> bytes:
    """Join four fields unambiguously: first all lengths, then the fields."""
    sizes = _pack_lengths(len(first), len(second), len(third), len(fourth))
    return b"%b%b%b%b%b" % (sizes, first, second, third, fourth)
