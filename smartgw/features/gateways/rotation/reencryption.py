"""Converts all stored secrets from the secondary encryption key to the primary key."""

import asyncio
import contextlib
import logging
import random
import sqlite3
import time
from collections.abc import Iterator
from typing import Final

from smartgw.base.encryption import Encryptor
from smartgw.control.context import Context
from smartgw.control.health.heartbeat import HEARTBEAT_SECONDS
from smartgw.control.health.problems import ROTATION_UNFINISHED
from smartgw.features.certificates.feature import CertificatesFeature
from smartgw.features.gateways.records import INSTALLATION_KEY, Rotation
from smartgw.settings.keys import load_encryptor
from smartgw.state.config_state import ENCRYPTED, ConfigState
from smartgw.state.interface import BY_GATEWAY, ChangeRefused, Conflict, StateUnavailable
from smartgw.state.kinds import map_secrets
from smartgw.state.store import JetStreamStore
from smartgw.telemetry.problem import Finding, Severity
from smartgw_hosts.protocol.rate_limited_log import RateLimitedLogger
from smartgw_hosts.tasks import Tasks

_SCAN_SECONDS: Final = 0.5
_PAUSE_FACTOR: Final = 50.0
"""The minimum pause between scans, as a multiple of the CPU time of the last scan."""

_log = RateLimitedLogger(60.0, logging.getLogger(__name__))


class Reencryption:
    """Runs on every gateway that has a secondary key. Compare-and-swap resolves races.

    It keeps scanning, because a restored backup can bring back secrets that need that key.

    Attributes:
        encryptor, key_ids: The encryption keys that this process started with.
    """

    def __init__(self, context: Context, certificates: CertificatesFeature) -> None:
        self.encryptor = load_encryptor(context.settings)
        self.key_ids = () if self.encryptor is None else self.encryptor.key_ids
        self._context = context
        self._certificates = certificates
        self._remaining: int | None = None
        self._pause = _SCAN_SECONDS
        self._is_started = False
        context.heartbeat.reporters.append(lambda: {"encryption_keys": self.key_ids})

    def start(self, tasks: Tasks) -> None:
        if self._context.store is not None and not self.is_complete:
            self._is_started = True
            tasks.supervise(self._run, name="re-encryption")

    @property
    def is_complete(self) -> bool:
        """Whether no secret needs the secondary key."""
        if self.encryptor is None or self.encryptor.second is None:
            return True
        # The supervisor removes the key after this answer, and the last scan may be seconds old.
        return self._remaining == 0 and not any(_unconverted(self._context.state, self.encryptor))

    def findings(self) -> Iterator[Finding]:
        """Yield the progress, for operators who replace the key by hand."""
        if self._is_started:
            progress = f"{self._remaining or 'no'} secrets need encryption.secondary_key_file"
            if self._remaining is None:
                progress = "re-encryption waits until all gateways have the same primary key"
            facts = {
                "title": "encryption key",
                "why": progress,
                "next": "Swap the key files on all gateways, and remove the old one once no secret "
                "needs it.",
            }
            yield Finding(ROTATION_UNFINISHED, facts, severity=Severity.INFO)

    def _has_switched(self) -> bool:
        """Return whether the primary key is the newer one, and all gateways have it."""
        heartbeat = self._context.heartbeat
        # A process that is still draining has the old primary key, and must not convert back to it.
        if not heartbeat.reporting:
            return False
        state = self._context.state
        if (rotation := state.get("rotations.encryption-key", Rotation)) is not None:
            return bool(rotation.new_key) and rotation.new_key_id == self.key_ids[0]
        if state.stored(INSTALLATION_KEY) is not None:
            return True  # the secondary key belongs to a restored backup
        # The other gateways are known only after each has had time to report.
        period = heartbeat.listening(time.monotonic())
        if period is None or period.until - period.since < HEARTBEAT_SECONDS:
            return False
        others = (entry.report for entry in heartbeat.presence() if not entry.report.tenants)
        return all(report.encryption_keys[:1] in ((), self.key_ids[:1]) for report in others)

    async def _run(self) -> None:
        while True:
            await asyncio.sleep(self._pause)
            await self.run_once()

    async def run_once(self) -> None:
        """Count the secrets that need the secondary key, and try to convert each of them."""
        store = self._context.store
        if store is None or self.encryptor is None:
            return
        keys = None
        if store.live and self._has_switched():
            with _retried_later():
                keys = await asyncio.to_thread(self._scan, store.state, self.encryptor)
        self._remaining = None if keys is None else len(keys)
        for key in keys or ():
            with _retried_later():
                await self._convert(store, self.encryptor, key)
            await asyncio.sleep(0)

    def _scan(self, state: ConfigState, encryptor: Encryptor) -> list[str] | None:
        """Return the keys of the records to convert, or None if they are not all known yet."""
        started = time.thread_time()
        keys = self._certificates.encrypted_with(self.key_ids[1])
        if keys is None:
            return None
        keys += _unconverted(state, encryptor)
        random.shuffle(keys)  # so that the gateways share the work
        self._pause = max(_SCAN_SECONDS, _PAUSE_FACTOR * (time.thread_time() - started))
        return keys

    async def _convert(self, store: JetStreamStore, encryptor: Encryptor, key: str) -> None:
        if (stored := store.state.stored(key)) is not None:
            record = map_secrets(stored.record, encryptor.reseal)
            if record != stored.record:
                await store.write(record, stored.revision, intent=BY_GATEWAY)
        elif self._certificates.service is not None:
            await self._certificates.service.reencrypt(key)


def _unconverted(state: ConfigState, encryptor: Encryptor) -> Iterator[str]:
    """Yield the keys of the records that need the secondary key."""
    for key in state.index(ENCRYPTED):
        record = state.record(key)
        if map_secrets(record, encryptor.reseal) != record:
            yield key


@contextlib.contextmanager
def _retried_later() -> Iterator[None]:
    try:
        yield
    except Conflict:
        pass  # usually, another gateway has converted the record
    except (ChangeRefused, StateUnavailable, OSError, ValueError, sqlite3.Error) as error:
        _log(logging.WARNING, "failed", f"cannot re-encrypt all secrets yet: {error}")
