"""The JetStream wire protocol for key-value buckets (NATS ADR-8, ADR-13, ADR-37, ADR-50).

The buckets are compatible with `nats kv` in both directions. This module does no I/O.
"""

import base64
import json
import math
import re
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from datetime import datetime
from typing import Any, Final

from smartgw.base.data_format import DATA_FORMAT, MIN_NATS_VERSION, incompatible
from smartgw.base.permissions import Permissions
from smartgw.state.buckets import BucketKind
from smartgw.state.config_state import KeyValueEntry
from smartgw.state.interface import Authorship, PastWrite

ROLLUP: Final = {"Nats-Rollup": "sub"}
"""The header that makes a write purge the earlier versions of its record."""
DELETE_MARKER_TTL: Final = 14 * 86_400
"""How long a deletion marker is kept if the bucket supports expiry (NATS 2.11 and later). A gateway
that was offline for longer discovers the deletion with a full read.
"""
DELETED_HISTORY_SECONDS: Final = 30 * 86_400
"""The least time for which a deletion that can be rolled back keeps the record's versions."""
MAX_MESSAGE_BYTES: Final = 65_536
DELETION: Final = {"KV-Operation": "DEL"}

STATUS_HEARTBEAT: Final = 100
STATUS_PULL_EXPIRED: Final = 408
STATUS_NO_RESPONDERS: Final = 503

NOT_FOUND: Final = 10_059
NO_CONSUMER: Final = 10_014
NO_MESSAGE: Final = 10_037
IN_USE: Final = 10_058
WRONG_SEQUENCE: Final = frozenset((10_070, 10_071, 10_164))
_NO_LEADER: Final = 10_008
_DISABLED: Final = frozenset((10_039, 10_076))
_LAST_SEQUENCE = re.compile(r"wrong last sequence: ([0-9]+)")
_STATUS = re.compile(rb"NATS/1\.0 ([0-9]{3})(?: ([^\r\n]{0,100}))?")
_DELETE_MARKER = re.compile(
    rb"\r\n(?:KV-Operation: *(?:DEL|PURGE)|Nats-Marker-Reason:)", re.IGNORECASE
)
LAST_CONSUMER_SEQUENCE = re.compile(rb"\r\nNats-Last-Consumer: *([0-9]{1,18})\r\n", re.IGNORECASE)
"""Matches the number of delivered messages in a heartbeat."""
PENDING_MESSAGES = re.compile(rb"\r\nNats-Pending-Messages: *([0-9]{1,10})\r\n", re.IGNORECASE)
"""Matches the number of requested messages that were not delivered when a pull expires."""
_BATCH_SEQUENCE = re.compile(rb"\r\nNats-Batch-Sequence: *([0-9]{1,10})\r\n")
_COMMIT = b"\r\nNats-Batch-Commit:"
_REPLACES = re.compile(rb"\r\nSmartgw-Replaces: *([0-9]{1,18})\r\n")
_TENANTS = re.compile(rb"\r\nSmartgw-Tenants: *([^\r]*)\r\n")
_MAX_TENANTS_BYTES = 600
_AUTHOR = re.compile(rb"\r\nSmartgw-Author: *([^\r]*)\r\n")
_IN_HISTORY = b"\r\nSmartgw-History:"
_WRITTEN = re.compile(rb"\r\nSmartgw-Written: *([0-9]{1,10}\.[0-9]{1,20})\r\n")
_SEQUENCE = re.compile(rb"\r\nNats-Sequence: *([0-9]{1,18})\r\n")
_STAMP = re.compile(rb"\r\nNats-Time-Stamp: *([^\r]+)\r\n")
_TTL = re.compile(rb"\r\nNats-TTL: *([0-9]{1,10})s?\r\n", re.IGNORECASE)
_FORMAT_METADATA: Final = "smartgw.format"
_NO_VALUE: Final = 404
_NS_PER_SECOND = 1_000_000_000


class JetStreamError(Exception):
    """An error response from JetStream. `code` is its `err_code`."""

    def __init__(self, code: int, text: str) -> None:
        super().__init__(text)
        self.code = code

    @property
    def disabled(self) -> bool:
        """Whether JetStream is not enabled for this user."""
        return self.code in _DISABLED

    @property
    def leaderless(self) -> bool:
        """Whether the servers have no leader, during an election or for lack of a quorum."""
        return self.code == _NO_LEADER

    @property
    def last_revision(self) -> int | None:
        """The current revision, if the error is that a write expected a different revision."""
        match = _LAST_SEQUENCE.search(str(self))
        return int(match[1]) if self.code in WRONG_SEQUENCE and match else None


class IncompatibleBucket(JetStreamError):
    """A bucket is not, or cannot be, marked with the data format that this version uses."""

    def __init__(self, text: str) -> None:
        super().__init__(0, text)


@dataclass(frozen=True, slots=True)
class Bucket:
    """The properties of a bucket.

    Attributes:
        identity: A value that changes when the bucket is recreated under the same name.
        revision: The revision of the last write.
        key_count: The number of keys, including those that have only a deletion marker.
        superseded: The number of stored writes that are not the last one of their key.
        replicas: The number of servers that store the bucket.
        expires_deletions: Whether deletion markers can expire.
        write_prefix: The subject prefix for writes, which points to the origin for a mirror.
        atomic: Whether batches are stored atomically. A mirror delegates this to its origin.
    """

    identity: str
    revision: int
    key_count: int
    superseded: int
    replicas: int
    expires_deletions: bool
    write_prefix: str
    atomic: bool


@dataclass(frozen=True, slots=True)
class DeliveryMetadata:
    """A delivered message's position. `count` is 1-based, and `pending` messages follow it."""

    consumer: str
    count: int
    revision: int
    time: float
    pending: int


def parse_response(payload: bytes) -> dict[str, Any]:
    """Parse a JetStream API response. Raises JetStreamError if it is an error or malformed."""
    try:
        response = json.loads(payload)
    except ValueError, RecursionError:
        response = None
    if not isinstance(response, dict):
        raise JetStreamError(0, "invalid response from JetStream")
    error = response.get("error")
    if isinstance(error, dict):
        text = str(error.get("description", ""))[:200]
        code = error.get("err_code", 0)
        if code == _NO_LEADER:
            # The server says "temporarily unavailable", even if the other machines never return.
            text = "NATS is electing a leader, or too few of its servers are connected"
        raise JetStreamError(code if type(code) is int else 0, text)
    return response


# ---- the bucket ----


def stream(bucket: str) -> str:
    """Return the name of the stream that backs a bucket."""
    return f"KV_{bucket}"


def subject(bucket: str, key: str) -> str:
    """Return the subject of a key, or of all keys with ">"."""
    return f"$KV.{bucket}.{key}"


def bucket_info_subject(bucket: str) -> str:
    """Return the subject that requests the properties of a bucket."""
    return f"$JS.API.STREAM.INFO.{stream(bucket)}"


def check_server_version(version: str) -> None:
    """Raise IncompatibleBucket if a server is too old to create a bucket with all its settings."""
    match = re.match(r"([0-9]+)\.([0-9]+)\.[0-9]+", version)
    if match and (int(match[1]), int(match[2])) < MIN_NATS_VERSION:
        minimum = ".".join(map(str, MIN_NATS_VERSION))
        raise IncompatibleBucket(
            f"nats-server {match[0]} is too old; upgrade it to {minimum} or later"
        )


def create_bucket_request(
    bucket: str, replicas: int, kind: BucketKind = BucketKind.STATE, after_revision: int = 0
) -> tuple[str, bytes]:
    """Return the request that creates a bucket if it does not exist.

    The first write gets the revision `after_revision` + 1.
    """
    age = kind.max_age
    config = {
        "name": stream(bucket),
        "description": "Smart Gateway shared state",
        "metadata": {_FORMAT_METADATA: str(DATA_FORMAT)},
        "subjects": [subject(bucket, ">")],
        "retention": "limits",
        "storage": "file",
        "discard": "new",
        "max_consumers": -1,
        "max_msgs": -1,
        "max_bytes": -1,
        "max_age": age * _NS_PER_SECOND,
        "max_msgs_per_subject": kind.history,
        "max_msg_size": MAX_MESSAGE_BYTES,
        "num_replicas": replicas,
        "duplicate_window": min(120, age or 120) * _NS_PER_SECOND,
        "allow_rollup_hdrs": True,
        "deny_delete": True,
        "allow_direct": True,
        "allow_msg_ttl": True,
        "allow_atomic": True,
    }
    if after_revision:
        config["first_seq"] = after_revision + 1
    return f"$JS.API.STREAM.CREATE.{stream(bucket)}", _json(config)


def direct_get_subject(bucket: str, key: str) -> str:
    """Return the subject that requests the last write of a key from any replica."""
    return f"$JS.API.DIRECT.GET.{stream(bucket)}.{subject(bucket, key)}"


def last_write(key: str, payload: bytes, headers: bytes) -> tuple[KeyValueEntry | None, float]:
    """Parse the response to a direct get: the write, if any, and the Unix time of its expiry.

    Raises:
        JetStreamError: The response is an error.
    """
    code, text = status(headers) or (0, "")
    if code == _NO_VALUE:
        return None, 0.0
    stamp = _STAMP.search(headers)
    if code or stamp is None:
        raise JetStreamError(0, text or "invalid key-value message from JetStream")
    stored_at = datetime.fromisoformat(stamp[1].decode()).timestamp()
    value = None if _DELETE_MARKER.search(headers) else payload
    revision = header_number(_SEQUENCE, headers)
    written = KeyValueEntry(key, value, revision, _write_time(headers, stored_at))
    return written, expiry(headers, stored_at)


def expiry(headers: bytes, stored_at: float) -> float:
    """Return the Unix time at which NATS removes a message, which is infinite for most."""
    return stored_at + (header_number(_TTL, headers) or math.inf)


def _write_time(headers: bytes, stored_at: float) -> float:
    """Return when a record was written. A restored record keeps its original time."""
    match = _WRITTEN.search(headers)
    return stored_at if match is None else float(match[1])


def has_quorum(description: Mapping[str, Any]) -> bool:
    """Return whether a stream's leader has heard from a majority of its replicas within 2 s.

    A server also describes a stream that has no leader, and a leader that is cut off takes several
    seconds to step down.
    """
    replicas = int(description.get("config", {}).get("num_replicas", 1))
    if replicas <= 1:
        return True
    cluster = description.get("cluster") or {}
    followers = sum(
        1
        for peer in cluster.get("replicas") or ()
        if peer.get("current") and peer.get("active", 0) < 2e9  # nanoseconds
    )
    return bool(cluster.get("leader")) and 1 + followers > replicas // 2


def parse_bucket_info(response: Mapping[str, Any]) -> Bucket:
    """Parse a stream info response. Raises JetStreamError if it is malformed or incompatible."""
    try:
        config, state = response["config"], response["state"]
        if (config.get("metadata") or {}).get(_FORMAT_METADATA) != str(DATA_FORMAT):
            name = str(config["name"]).removeprefix("KV_")
            fix = "start with an empty NATS store or another state.bucket"
            raise IncompatibleBucket(incompatible(f"the bucket {name}", fix=fix))
        return Bucket(
            identity=str(response["created"]),
            revision=int(state["last_seq"]),
            key_count=int(state.get("num_subjects", 0)),
            superseded=int(state.get("messages", 0)) - int(state.get("num_subjects", 0)),
            replicas=int(config["num_replicas"]),
            expires_deletions=bool(config.get("allow_msg_ttl", False)),
            write_prefix=_write_prefix(str(config["name"]), config.get("mirror")),
            atomic=bool(config.get("allow_atomic") or config.get("mirror")),
        )
    except AttributeError, KeyError, TypeError, ValueError:
        raise JetStreamError(0, "invalid stream info from JetStream") from None


def _write_prefix(name: str, mirror: Mapping[str, Any] | None) -> str:
    """Return the prefix for writes.

    Writes to a mirror go to its origin, through its domain's API (ADR-8).
    """
    if mirror is None:
        return f"$KV.{name.removeprefix('KV_')}."
    origin = str(mirror["name"]).removeprefix("KV_")
    external = mirror.get("external")
    prefix = f"{external['api']}." if external else ""
    return f"{prefix}$KV.{origin}."


# ---- reading ----


def create_consumer_request(bucket: str, name: str, start: int | None) -> tuple[str, bytes]:
    """Return the request that creates a consumer.

    The consumer delivers all writes from revision `start`. If `start` is None, it delivers the
    latest write of each key and then all new writes.
    """
    config: dict[str, Any] = {
        "name": name,
        "deliver_policy": "last_per_subject",
        "ack_policy": "none",
        "filter_subject": subject(bucket, ">"),
        "replay_policy": "instant",
        "mem_storage": True,
        "num_replicas": 1,
        "inactive_threshold": 30 * _NS_PER_SECOND,
    }
    if start is not None:
        config |= {"deliver_policy": "by_start_sequence", "opt_start_seq": max(1, start)}
    request = {"stream_name": stream(bucket), "config": config, "action": "create"}
    return f"$JS.API.CONSUMER.CREATE.{stream(bucket)}.{name}", _json(request)


def consumer_info_subject(bucket: str, name: str) -> str:
    """Return the subject that requests the state of a consumer."""
    return f"$JS.API.CONSUMER.INFO.{stream(bucket)}.{name}"


def consumer_delete_subject(bucket: str, name: str) -> str:
    """Return the subject that deletes a consumer."""
    return f"$JS.API.CONSUMER.DELETE.{stream(bucket)}.{name}"


def pull(bucket: str, name: str, count: int, expires: float, heartbeat: float) -> tuple[str, bytes]:
    """Return the request for the next `count` messages, with a heartbeat every
    `heartbeat` seconds.
    """
    request = {
        "batch": count,
        "expires": int(expires * _NS_PER_SECOND),
        "idle_heartbeat": int(heartbeat * _NS_PER_SECOND),
    }
    return f"$JS.API.CONSUMER.MSG.NEXT.{stream(bucket)}.{name}", _json(request)


def status(headers: bytes) -> tuple[int, str] | None:
    """Parse a status message's code and text: 100 for a heartbeat, 408 for an expired pull."""
    match = _STATUS.match(headers)
    return None if match is None else (int(match[1]), (match[2] or b"").decode(errors="replace"))


def header_number(pattern: re.Pattern[bytes], headers: bytes) -> int:
    """Return the number in the header that the pattern matches, or 0 if it is absent."""
    match = pattern.search(headers)
    return int(match[1]) if match else 0


def parse_delivery_metadata(reply: str) -> DeliveryMetadata:
    """Parse the delivery metadata from a message's reply subject. Raises ValueError."""
    tokens = reply.split(".")
    if len(tokens) >= 11:  # with a domain and an account
        tokens = [*tokens[:2], *tokens[4:11]]
    if len(tokens) != 9 or tokens[:2] != ["$JS", "ACK"]:
        raise ValueError("the message was not delivered by a JetStream consumer")
    revision, count, nanoseconds, pending = map(int, tokens[5:9])
    return DeliveryMetadata(
        consumer=tokens[3],
        count=count,
        revision=revision,
        time=nanoseconds / _NS_PER_SECOND,
        pending=pending,
    )


def entry(
    bucket: str, name: str, payload: bytes, headers: bytes, metadata: DeliveryMetadata
) -> KeyValueEntry | None:
    """Return the entry in a delivered message, or None if its subject is not a bucket key."""
    prefix = subject(bucket, "")
    if not name.startswith(prefix) or len(name) == len(prefix):
        return None
    value = None if headers and _DELETE_MARKER.search(headers) else payload
    return KeyValueEntry(
        name[len(prefix) :], value, metadata.revision, _write_time(headers, metadata.time)
    )


def batch_position(headers: bytes) -> tuple[int, bool]:
    """Return a write's 1-based position in its batch, and whether it is the last write."""
    position = header_number(_BATCH_SEQUENCE, headers)
    return position or 1, not position or _COMMIT in headers


def past_write_request(bucket: str, revision: int, key: str | None) -> tuple[str, bytes]:
    """Return the request for the write at `revision`, or for the next write to `key`."""
    key_filter = {} if key is None else {"next_by_subj": subject(bucket, key)}
    return f"$JS.API.STREAM.MSG.GET.{stream(bucket)}", _json({"seq": revision, **key_filter})


def parse_past_write(bucket: str, response: Mapping[str, Any]) -> PastWrite:
    """Parse the response to `past_write_request`. Raises JetStreamError if it is malformed."""
    try:
        message = response["message"]
        headers = base64.b64decode(message.get("hdrs", ""))
        replaces = _REPLACES.search(headers)
        return PastWrite(
            message["subject"].removeprefix(subject(bucket, "")),
            None if _DELETE_MARKER.search(headers) else base64.b64decode(message.get("data", "")),
            int(message["seq"]),
            datetime.fromisoformat(message["time"]).timestamp(),
            None if replaces is None else int(replaces[1]),
            *batch_position(headers),
            _parse_author(headers),
            is_in_history=_IN_HISTORY in headers,
        )
    except AttributeError, KeyError, TypeError, ValueError:
        raise JetStreamError(0, "invalid key-value message from JetStream") from None


def _parse_author(headers: bytes) -> Authorship | None:
    match = _AUTHOR.search(headers)
    try:
        text = base64.b64decode(match[1] if match else b"").decode()
        author, request_id, gateway, note = text.split("\0", 3)
    except ValueError:
        return None
    parsed = Authorship(author, request_id, gateway, note)
    if (tenants := _TENANTS.search(headers)) is not None:
        with suppress(TypeError, ValueError):
            owners, scope = json.loads(base64.b64decode(tenants[1]))
            parsed.permissions = Permissions(None if scope is None else frozenset(map(str, scope)))
            parsed.owners.tenants.update(map(str, owners))
    return parsed


# ---- writing ----


def put_headers(
    *header_groups: Mapping[str, str],
    key_revision: int | None = None,
    bucket_revision: int | None = None,
) -> bytes:
    """Encode the headers of a write, optionally conditional on the key's or bucket's revision."""
    merged = {name: value for group in header_groups for name, value in group.items()}
    if key_revision is not None:
        merged["Nats-Expected-Last-Subject-Sequence"] = str(key_revision)
    if bucket_revision is not None:
        merged["Nats-Expected-Last-Sequence"] = str(bucket_revision)
    lines = "".join(f"{name}: {value}\r\n" for name, value in merged.items())
    return f"NATS/1.0\r\n{lines}\r\n".encode()


def retention_headers(bucket: Bucket, history: str, *, is_deletion: bool) -> Mapping[str, str]:
    """Return the headers that discard the versions of a record that `Kind.history` does not keep.

    A deletion whose marker expires also purges earlier versions, which would otherwise reappear.
    """
    if is_deletion and history != "kept" and bucket.expires_deletions:
        return {"Nats-TTL": f"{DELETE_MARKER_TTL}s", **ROLLUP}
    return ROLLUP if history == "none" else {}


def delete_headers(bucket: Bucket, *header_groups: Mapping[str, str], key_revision: int) -> bytes:
    """Return the headers for a deletion whose marker eventually expires."""
    expiring = retention_headers(bucket, "until_deleted", is_deletion=True)
    return put_headers(DELETION, expiring, *header_groups, key_revision=key_revision)


def history_headers(replaces: int, author: Authorship | None) -> dict[str, str]:
    """Return the headers that record a write's author and the revision that it replaces."""
    headers = {"Smartgw-Replaces": str(replaces)}
    if author is not None:
        parts = (author.author, author.request_id, author.gateway, author.note)
        text = "\0".join(part[:256].replace("\0", " ") for part in parts)
        # Base64 prevents caller-supplied text from injecting headers.
        headers["Smartgw-Author"] = base64.b64encode(text.encode(errors="replace")).decode()
        headers["Smartgw-History"] = "1"
        headers |= _tenants_header(author)
    return headers


def _tenants_header(author: Authorship) -> dict[str, str]:
    """Return the header with the tenants of a change and of its author's token, if it has any."""
    owners, scope = author.owners.only_tenants, author.permissions.tenants
    value = json.dumps([owners, None if scope is None else sorted(scope)]).encode()
    if not owners or len(value) > _MAX_TENANTS_BYTES:
        return {}
    return {"Smartgw-Tenants": base64.b64encode(value).decode()}


def write_time_header(time: float) -> dict[str, str]:
    """Return the header that preserves a restored record's original write time."""
    return {"Smartgw-Written": f"{time:.9f}"}


def batch_headers(batch: str, position: int, size: int) -> dict[str, str]:
    """Return the headers for the write at 1-based `position` in a batch of `size` writes."""
    if size == 1:
        return {}
    headers = {"Nats-Batch-Id": batch, "Nats-Batch-Sequence": str(position)}
    return headers | {"Nats-Batch-Commit": "1"} if position == size else headers


def _json(request: Mapping[str, Any]) -> bytes:
    return json.dumps(request, separators=(",", ":")).encode()
