"""Reads and writes a bucket directly, without the API of a running gateway."""

import base64
import json
import socket
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Self

from smartgw.base.encryption import Encryptor
from smartgw.base.secrets import Secret, secret_key
from smartgw.features.kinds import load_kinds
from smartgw.state import jetstream
from smartgw.state.kinds import Record, encode
from smartgw.state.settings import SETTINGS_KEY, SharedSettings
from smartgw_hosts import keyfile
from tests.support.processes.servers import WAIT_TIMEOUT


class SecretReference(str):
    """A setting's value `secret:NAME`. The secret is stored together with the setting."""

    name: str
    value: str

    @classmethod
    def to(cls, name: str, value: str) -> Self:
        """Refer to a platform secret with this name and value."""
        reference = cls(f"secret:{name}")
        reference.name = name
        reference.value = value
        return reference


def settings_records(settings: Mapping[str, object], encryption_key: Path) -> dict[str, Record]:
    """Return the records of shared settings and of the secrets that they refer to."""
    records: dict[str, Record] = {}
    for reference in _secret_references(settings):
        key = secret_key(None, reference.name)
        sealed = Encryptor([keyfile.load(encryption_key)]).seal(key, reference.value.encode())
        records[key] = Secret(None, reference.name, sealed)
    return records | {SETTINGS_KEY: SharedSettings.of(settings)}


def _secret_references(value: object) -> Iterator[SecretReference]:
    if isinstance(value, SecretReference):
        yield value
    elif isinstance(value, (Mapping, list)):
        for item in value.values() if isinstance(value, Mapping) else value:
            yield from _secret_references(item)


def write_records(
    nats_port: int, bucket: str, records: Mapping[str, Record | None], *, replicas: int = 1
) -> None:
    """Store records by key, creating the bucket if necessary. None deletes a record."""
    load_kinds()
    # A new NATS cluster rejects or drops requests until its servers have elected their leaders.
    deadline = time.monotonic() + WAIT_TIMEOUT
    while replicas > 1 and time.monotonic() < deadline:
        try:
            _write(nats_port, bucket, records, replicas=replicas, timeout=5.0)
            return
        except TimeoutError, jetstream.JetStreamError:
            time.sleep(0.1)
    _write(nats_port, bucket, records, replicas=replicas, timeout=WAIT_TIMEOUT)


def _write(
    nats_port: int,
    bucket: str,
    records: Mapping[str, Record | None],
    *,
    replicas: int,
    timeout: float,
) -> None:
    with _requests(nats_port, timeout) as request:
        try:
            request(*jetstream.create_bucket_request(bucket, replicas))
        except jetstream.JetStreamError as error:
            if error.code != jetstream.IN_USE:
                raise
        for key, record in records.items():
            if record is None:
                request(jetstream.subject(bucket, key), b"", b"KV-Operation: DEL\r\n")
            else:
                request(jetstream.subject(bucket, key), encode(record))


def read_values(nats_port: int, bucket: str) -> dict[str, bytes]:
    """Return the stored value of every key that is not deleted."""
    prefix, stream = jetstream.subject(bucket, ""), jetstream.stream(bucket)
    values = {}
    with _requests(nats_port, WAIT_TIMEOUT) as request:
        info = request(f"$JS.API.STREAM.INFO.{stream}", b'{"subjects_filter":">"}')
        for subject in info["state"].get("subjects", ()):
            query = json.dumps({"last_by_subj": subject}).encode()
            message = request(f"$JS.API.STREAM.MSG.GET.{stream}", query)["message"]
            if "data" in message:
                values[subject.removeprefix(prefix)] = base64.b64decode(message["data"])
    return values


def read_history(nats_port: int, bucket: str, key: str) -> list[bytes]:
    """Return the stored values of a key, oldest first. A deletion has an empty value.

    Don't use nats-py's `history()` or `keys()` instead. They sometimes find nothing, because the
    server can report that no message is pending before the first one has arrived.
    """
    subject, stream = jetstream.subject(bucket, key), jetstream.stream(bucket)
    values = []
    with _requests(nats_port, WAIT_TIMEOUT) as request:

        def read(**query: object) -> Any:
            response = request(f"$JS.API.STREAM.MSG.GET.{stream}", json.dumps(query).encode())
            return response["message"]

        sequence, last_sequence = 0, read(last_by_subj=subject)["seq"]
        while sequence < last_sequence:
            message = read(seq=sequence + 1, next_by_subj=subject)
            values.append(base64.b64decode(message.get("data", "")))
            sequence = message["seq"]
    return values


@contextmanager
def _requests(nats_port: int, timeout: float) -> Iterator[Callable[..., dict[str, Any]]]:
    """Connect to NATS, and yield a function that sends a JetStream request."""
    # A blocking socket also works in tests that run an event loop.
    with (
        socket.create_connection(("127.0.0.1", nats_port), timeout) as connection,
        connection.makefile("rb") as reader,
    ):
        inbox = b"_INBOX.tests.%d" % connection.getsockname()[1]
        connection.sendall(b'CONNECT {"verbose":false,"headers":true,"no_responders":true}\r\n')
        connection.sendall(b"SUB %b 1\r\n" % inbox)

        def request(subject: str, payload: bytes, headers: bytes = b"") -> dict[str, Any]:
            head = b"NATS/1.0\r\n%b\r\n" % headers
            message = head + payload
            command = b"HPUB %b %b %d %d" % (subject.encode(), inbox, len(head), len(message))
            connection.sendall(b"%b\r\n%b\r\n" % (command, message))
            while not (line := reader.readline()).startswith(b"MSG "):
                if not line.startswith((b"INFO ", b"PING")):
                    raise jetstream.JetStreamError(0, f"{subject} failed: {line!r}")
            return jetstream.parse_response(reader.readline())

        yield request
