"""Checks passwords for the plugin `basic_auth`, in a thread of low priority."""

import asyncio
import hashlib
import os
import secrets
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Final

from smartgw.base.table_quota import TableQuota
from smartgw.proxy.plugins.basic_auth import BUSY, CheckPassword
from smartgw.proxy.plugins.scrypt import matches
from smartgw.transport.exchange import Exchange
from smartgw.transport.upstream.fair_queue import FairQueue

_MAX_WAITING: Final = 72
_MAX_OF_APP: Final = 8
"""Checks of one app that wait, so that a flood at one door closes no other."""
_MAX_OF_CHECK: Final = 256
"""Requests that wait for one check: a browser asks for all files of a page at once."""
_MAX_KNOWN: Final = 4_096
"""Cached results of one tenant, for right and for wrong passwords each."""
_NICE: Final = 10
Then = Callable[[Exchange, object], None]


class _Check:
    """A password to hash, and the requests that wait for the result."""

    def __init__(self, key: bytes, asked: CheckPassword, tenant: str, app_id: str) -> None:
        self.key = key
        self.asked = asked
        self.tenant = tenant
        self.app_id = app_id
        self.waiters: list[tuple[Exchange, Then]] = []


class _ResultCache:
    """Keys of checked passwords. A tenant that has used its quota evicts only its own."""

    def __init__(self) -> None:
        self._quota = TableQuota(_MAX_KNOWN)
        self._keys: dict[str, set[bytes]] = {}

    def has(self, tenant: str, key: bytes) -> bool:
        return key in self._keys.get(tenant, ())

    def add(self, tenant: str, key: bytes) -> None:
        keys = self._keys.setdefault(tenant, set())
        if not self._quota.available(tenant):
            self._quota.remove(tenant, len(keys))
            keys.clear()
        self._quota.add(tenant)
        keys.add(key)


class PasswordChecks:
    """Hashes one password at a time, with tenants and their apps taking turns.

    Each password is hashed once; results are cached under a secret key.
    """

    def __init__(self) -> None:
        self._secret = secrets.token_bytes(32)
        # Separate, so that a flood of wrong passwords signs nobody out.
        self._right = _ResultCache()
        self._wrong = _ResultCache()
        self._checks: dict[tuple[str, bytes], _Check] = {}
        # The check that is being hashed stays in the queue, so that it counts against its share.
        self._queue: FairQueue[_Check] = FairQueue()
        self._hashing = False
        self._stopped = False
        self._thread = ThreadPoolExecutor(1, "passwords", _calm)

    def check(self, exchange: Exchange, asked: CheckPassword, then: Then) -> object:
        """Return whether a password is right, or None: then `then` gets it later."""
        assert exchange.vhost is not None
        tenant = exchange.tenant
        text = asked.hashed.encode() + asked.password
        key = hashlib.blake2b(text, key=self._secret, digest_size=16).digest()
        if self._right.has(tenant, key):
            return True
        if self._wrong.has(tenant, key):
            return False
        check = self._checks.get((tenant, key))
        if check is None:
            if not self._has_room(tenant, exchange.vhost.app_id):
                return BUSY
            check = self._checks[tenant, key] = _Check(key, asked, tenant, exchange.vhost.app_id)
            self._queue.add(check)
        elif len(check.waiters) >= _MAX_OF_CHECK:
            return BUSY
        check.waiters.append((exchange, then))
        self._hash_next()
        return None

    def _has_room(self, tenant: str, app_id: str) -> bool:
        share = self._queue.share
        if tenant and not share.of_tenant(tenant):
            return True  # The queue is small, so a few tenants together could fill it.
        return share.of_member(app_id) < _MAX_OF_APP and share.allows(_MAX_WAITING, tenant, app_id)

    def _hash_next(self) -> None:
        if self._hashing or self._stopped or not self._queue:
            return
        self._hashing = True
        check = self._queue.peek()
        loop = asyncio.get_running_loop()
        work = loop.run_in_executor(self._thread, matches, check.asked.password, check.asked.hashed)
        work.add_done_callback(partial(self._hashed, check))

    def _hashed(self, check: _Check, work: asyncio.Future[bool]) -> None:
        if work.cancelled():
            return  # the gateway ends
        self._hashing = False
        self._queue.take(check)
        del self._checks[check.tenant, check.key]
        self._hash_next()
        right = work.result()
        (self._right if right else self._wrong).add(check.tenant, check.key)
        for exchange, then in check.waiters:
            then(exchange, right)

    def stop(self) -> None:
        """End the thread after its present work."""
        self._stopped = True
        self._thread.shutdown(wait=False, cancel_futures=True)


def _calm() -> None:
    """Let traffic go first (Linux)."""
    os.setpriority(os.PRIO_PROCESS, threading.get_native_id(), _NICE)
