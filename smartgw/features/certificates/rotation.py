"""Encrypts all secrets of the bucket with the vault's first key, after the keys were swapped (9.4).

For each record one gateway does so, as soon as all gateways seal with the same key.
"""

import asyncio
import contextlib
import logging
import sqlite3
import time
from typing import Final

from smartgw.base.vault import Locked, Vault
from smartgw.features.certificates.acme.propagation import Witnesses
from smartgw.features.certificates.bucket import RecordBucket
from smartgw.features.certificates.data.records import decode, encode
from smartgw.state.interface import Conflict, StateUnavailable
from smartgw_hosts.tasks import end

_EVERY: Final = 5.0
_SHARE: Final = 50.0
"""A round is followed by so many times its own duration without one."""

_log = logging.getLogger(__name__)


class KeyRotation:
    """Create it in its loop, `start` and `stop` it.

    `left` is the number of secrets that only the second key opens. It is None without such a key,
    and while gateways seal with different keys.
    """

    def __init__(self, bucket: RecordBucket, vault: Vault, witnesses: Witnesses) -> None:
        self.left: int | None = None
        self._bucket = bucket
        self._vault = vault
        self._witnesses = witnesses
        self._task: asyncio.Task[None] | None = None

    def start(self) -> None:
        """Start, if there is a second key."""
        if self._vault.second is not None:
            self._task = asyncio.create_task(self._run(self._vault.second), name="vault")

    async def stop(self) -> None:
        """Stop. Another gateway goes on."""
        await end(self._task)

    async def _run(self, second: str) -> None:
        took = 0.0
        while True:
            await asyncio.sleep(max(_EVERY, _SHARE * took))
            if not self._bucket.loaded or self._witnesses.seal_otherwise():
                self.left = None
                continue
            began = time.monotonic()
            try:
                keys = await asyncio.to_thread(self._bucket.records.with_text, f'"key":"{second}')
            except sqlite3.Error as error:
                _log.error("certificates: the vault's keys are not changed: %s", error)
                continue
            took = time.monotonic() - began
            if not keys and self.left != 0:
                _log.info("certificates: no secret needs vault.second_key_file")
            self.left = len(keys)
            for key in filter(self._witnesses.is_ours, keys):
                with contextlib.suppress(Conflict, StateUnavailable, Locked, ValueError):
                    await self._seal(key)

    async def _seal(self, key: str) -> None:
        entry = self._bucket.records.get(key)
        members = {} if entry is None else decode(entry.value or b"")
        # A gateway with an order writes at the revision that it knows.
        if entry is not None and not members.get("holder"):
            secret = self._vault.open(key, str(members["key"]))
            members["key"] = self._vault.seal(key, secret)
            await self._bucket.write(key, encode(members), entry.revision)
