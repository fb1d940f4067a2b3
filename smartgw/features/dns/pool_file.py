"""Saves the pool, so that a restart neither returns a dead gateway nor drops a healthy gateway."""

import asyncio
import logging
from pathlib import Path
from typing import Final

from pydantic import TypeAdapter, ValidationError

from smartgw.base.os import disk
from smartgw.features.dns.pool import Member
from smartgw_hosts.files import write_atomic
from smartgw_hosts.protocol.rate_limited_log import RateLimitedLogger
from smartgw_hosts.tasks import BackgroundService

_FILE: Final = "dns-gateways.json"
_POOL: Final = TypeAdapter(tuple[Member, ...])

_log = logging.getLogger(__name__)


class PoolFile(BackgroundService):
    """The pool's file in `state.dir`. Without that directory, nothing is saved."""

    def __init__(self, directory: Path | None) -> None:
        self._path = None if directory is None else directory / _FILE
        self._saved: tuple[Member, ...] = ()
        self._log = RateLimitedLogger(600.0, _log)

    def load(self) -> tuple[Member, ...]:
        """Return the saved pool, which is empty if the file is missing or damaged."""
        try:
            self._saved = () if self._path is None else _POOL.validate_json(self._path.read_bytes())
        except OSError, ValidationError:
            self._saved = ()
        return self._saved

    def save(self, pool: tuple[Member, ...]) -> None:
        """Start saving a changed pool. Call this regularly, so that a failed write is retried."""
        if self._path and pool != self._saved and (self._task is None or self._task.done()):
            self._task = asyncio.create_task(self._write(self._path, pool), name="saving dns pool")

    async def _write(self, path: Path, pool: tuple[Member, ...]) -> None:
        try:
            await disk.run(write_atomic, path, _POOL.dump_json(pool))
            self._saved = pool
        except OSError as error:
            self._log(logging.INFO, "write", f"DNS: cannot write {path}: {error.strerror}")
