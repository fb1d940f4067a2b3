"""Keeps refused changes, and the one on trial, across a restart (contract 16.4, 16.7)."""

import asyncio
import fcntl
import json
import logging
import os
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final

from smartgw.control.sync.nacks import JudgedChange, NackReason
from smartgw.state.disk.signed import Form
from smartgw.state.kinds import decode, encode
from smartgw_hosts.protocol.identity import Identity
from smartgw_hosts.protocol.rate_limited_log import RateLimitedLogger

_FORM: Final = Form(b"smartgw-judged", b"smartgw/judged/v1", 1, 512 << 20)
_log = logging.getLogger(__name__)


class JudgedFile:
    """A signed file with some changes. Raises OSError if it cannot be opened.

    It is written in place, which is quick enough to do before each change. That outlives the
    process. After `sync` it outlives the machine too.

    Attributes:
        orphaned: no other process has it open. During a handover one has.
    """

    def __init__(self, path: Path, identity: Identity) -> None:
        self._path = path
        self._identity = identity
        self._descriptor = os.open(path, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW, 0o600)
        self._written: Sequence[JudgedChange] = ()
        self._stale = False  # the content is invalid, and would be reported at every start
        self._synced = True
        self._log = RateLimitedLogger(60.0, _log)
        try:
            fcntl.flock(self._descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
            self.orphaned = True
        except BlockingIOError:
            self.orphaned = False
        fcntl.flock(self._descriptor, fcntl.LOCK_SH | fcntl.LOCK_NB)

    def read(self) -> list[JudgedChange]:
        """Return the changes. An invalid file has none."""
        try:
            size = min(os.fstat(self._descriptor).st_size, _FORM.most)
            if data := os.pread(self._descriptor, size, 0):
                # The rest of a longer content may follow.
                body = _FORM.body(next(_FORM.split(data), data), self._identity.public_key)
                self._written = tuple(map(_change_of, json.loads(body)))
        except (OSError, ValueError) as error:
            _log.warning("%s is ignored: %s", self._path, error)
            self._stale = isinstance(error, ValueError)
        return [*self._written]

    def write(self, *changes: JudgedChange) -> None:
        """Replace the content, unless it is the same. A failure is logged."""
        if changes == self._written and not self._stale:
            return
        data = _FORM.seal(json.dumps([*map(_members, changes)]).encode(), self._identity)
        try:
            os.pwrite(self._descriptor, data, 0)
            if os.lseek(self._descriptor, 0, os.SEEK_END) > len(data):
                os.ftruncate(self._descriptor, len(data))
            self._written = changes
            self._synced = False
            self._stale = False
        except OSError as error:
            self._log(logging.ERROR, "write", f"{self._path}: not written: {error.strerror}")

    async def sync(self) -> None:
        """Wait until the content is on disk. Raises OSError."""
        if not self._synced:
            self._synced = True
            await asyncio.to_thread(os.fsync, self._descriptor)

    def close(self) -> None:
        """Leave the file as it is."""
        os.close(self._descriptor)


def _members(change: JudgedChange) -> dict[str, Any]:
    return {
        "generations": change.generations,
        "before": change.before,
        "former": {key: one and encode(one).decode() for key, one in change.former.items()},
        "reason": change.reason,
        "detail": change.detail,
        "deaths": change.deaths,
    }


def _change_of(members: dict[str, Any]) -> JudgedChange:
    return JudgedChange(
        generations=tuple(members["generations"]),
        before=members["before"],
        former={
            key: text and decode(key, text.encode()) for key, text in members["former"].items()
        },
        reason=members["reason"] and NackReason(members["reason"]),
        detail=members["detail"],
        deaths=members["deaths"],
    )
