"""Keeps the last shared state on disk, for a start without the bus (contract 11.2)."""

import base64
import json
import logging
import time
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Final

from smartgw.bundles.signed import COUNTS, Form, malformed
from smartgw.state.desired import Desired, Draft, Skipped, Stored
from smartgw.state.disk import Encode, FileKind, SnapshotWriter, Stamp, StateFolder, check, stamp_of
from smartgw.state.records import Unreadable, decode, encode
from smartgw_hosts.protocol.identity import Identity, PublicKey
from smartgw_hosts.protocol.strict_json import parse_object

_log = logging.getLogger(__name__)


FORM: Final = Form(b"smartgw-desired", b"smartgw/desired/v1", 1, 512 << 20)
"""100,000 apps with ten hostnames each are 40 MB."""
SLICE: Final = 64
"""Records between two calls of `breathe`."""
_RAW: Final = b"~"


@dataclass(frozen=True, slots=True)
class Decisions(Stamp):
    """The content of the file: `desired` was in force at `time`."""

    desired: Desired


def sealed(
    desired: Desired, stamp: Stamp, identity: Identity, breathe: Callable[[], None]
) -> bytes:
    """Return the signed file. `breathe` is called often, so that other threads can run."""
    head = stamp.members() | {
        "bucket": desired.bucket,
        "revision": desired.revision,
        "records": len(desired.records),
    }
    lines = [json.dumps(head).encode()]
    for number, (key, stored) in enumerate(desired.records.items()):
        value = (
            encode(stored.record)
            if isinstance(stored, Stored)
            else _RAW + base64.b64encode(stored.value)
        )
        words = (key, str(stored.revision), repr(stored.time), f"{stored.mark:x}")
        lines.append(" ".join(words).encode() + b" " + value)
        if number % SLICE == SLICE - 1:
            breathe()
    return FORM.seal(b"\n".join([*lines, b""]), identity)


def read(
    data: bytes, *, cluster: str, key: PublicKey, seen: int, breathe: Callable[[], None]
) -> Decisions:
    """Read a file. `seen` is the highest generation that was written here.

    Raises:
        SnapshotRefused: the file is incomplete, outdated, or has another signature or version.
    """
    body = FORM.body(data, key)
    head, _, rest = body.partition(b"\n")
    try:
        members = parse_object(head)
        stamp = stamp_of(members)
        bucket, revision, count = (members.get(n) for n in ("bucket", "revision", "records"))
        if type(revision) is not int or revision not in COUNTS or not isinstance(bucket, str):
            raise ValueError("revision must be 0 to 2**53 - 1 and bucket text")
    except ValueError as error:
        raise malformed(error) from None
    check(stamp, cluster, seen)
    draft = Draft(Desired())
    try:
        lines = rest.split(b"\n")[:-1]
        if len(lines) != count:
            raise ValueError("records: not as many as there are lines")
        for number, line in enumerate(lines):
            draft.keep(*_record(line))
            if number % SLICE == SLICE - 1:
                breathe()
    except ValueError as error:
        raise malformed(error) from None
    desired, _ = draft.done(revision, bucket)
    return Decisions(stamp.cluster, stamp.generation, stamp.time, desired)


def _record(line: bytes) -> tuple[str, Stored | Skipped]:
    """Parse one line. Another version may have written it with other rules."""
    words = line.split(b" ", 4)
    if len(words) != 5:
        raise ValueError("a record must have a key, revision, time, mark and value")
    name, value = words[0].decode(), words[4]
    revision, time, mark = int(words[1]), float(words[2]), int(words[3], 16)
    raw = base64.b64decode(value[1:], validate=True) if value.startswith(_RAW) else value
    try:
        return name, Stored(decode(name, raw), revision, time, mark)
    except Unreadable as error:
        return name, Skipped(raw, str(error), error.newer, revision, time, mark)


INTERVAL: Final = 3.0
"""Seconds between two writes, when something changed."""
REFRESH: Final = 600.0
"""Seconds after which it is written though nothing changed: a large one is 40 MB each time."""


def _breathe() -> None:
    """Give the event loop a chance to run."""
    time.sleep(0)


KIND: Final = FileKind(
    "desired",
    "desired.",
    FORM.most,
    partial(read, breathe=_breathe),
    "it will be known when the bucket has been read",
)


class LastDesired(SnapshotWriter[Decisions]):
    """Writes the result of `desired()` to `folder`."""

    def __init__(
        self,
        folder: Path,
        cluster: str,
        seed_file: Path | None,
        desired: Callable[[], Desired],
    ) -> None:
        kept = StateFolder(folder, cluster, KIND, seed_file)
        super().__init__(kept, interval=INTERVAL, refresh=REFRESH, wall=time.time)
        self._desired = desired

    async def restore(self) -> Decisions | None:
        """Read the file. Return None if there is no valid one. Never raises."""
        kept = await super().restore()
        if kept is not None:
            count, age = len(kept.desired.records), self._wall() - kept.time
            _log.info("state: %d records of %.0f s ago, until the bucket is read", count, age)
        return kept

    def missing(self) -> str:
        """Return why there is no valid file, in one line."""
        if self.fault:
            return f"desired: {self.fault}"
        if self.folder.refused is not None:
            return f"desired: refused ({self.folder.refused})"
        return "desired: none kept yet"

    def make(self) -> Encode:
        # It never changes, so a thread may read it.
        desired = self._desired()
        return lambda stamp, identity: sealed(desired, stamp, identity, _breathe)
