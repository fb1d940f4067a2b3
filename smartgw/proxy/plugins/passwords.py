"""Checks passwords for the plugin `basic_auth`, in a thread of low priority."""

import asyncio
import hashlib
import os
import secrets
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Final

from smartgw.plugins.basic_auth import BUSY, CheckPassword
from smartgw.plugins.passwords import matches
from smartgw.transport.exchange import Exchange

_MAX_WAITING: Final = 64
_MAX_OF_APP: Final = 8
"""Checks of one app that wait, so that a flood at one door closes no other."""
_MAX_OF_CHECK: Final = 256
"""Requests that wait for one check: a browser asks for all files of a page at once."""
_MAX_KNOWN: Final = 4_096
_NICE: Final = 10
Then = Callable[[Exchange, object], None]


class PasswordChecks:
    """Each password is hashed once; results are remembered under a secret key."""

    def __init__(self) -> None:
        self._secret = secrets.token_bytes(32)
        # Apart, so that a flood of wrong passwords signs nobody out.
        self._right: set[bytes] = set()
        self._wrong: set[bytes] = set()
        self._checking: dict[bytes, list[tuple[Exchange, Then]]] = {}
        self._waiting: dict[str, int] = {}
        self._thread = ThreadPoolExecutor(1, "passwords", _calm)

    def check(self, exchange: Exchange, asked: CheckPassword, then: Then) -> object:
        """Return whether a password is right, or None: then `then` gets it later."""
        text = asked.hashed.encode() + asked.password
        key = hashlib.blake2b(text, key=self._secret, digest_size=16).digest()
        if key in self._right or key in self._wrong:
            return key in self._right
        if (same := self._checking.get(key)) is not None:
            if len(same) >= _MAX_OF_CHECK:
                return BUSY
            same.append((exchange, then))
            return None
        assert exchange.vhost is not None
        app, waiting = exchange.vhost.app_id, self._waiting
        if waiting.get(app, 0) >= _MAX_OF_APP or sum(waiting.values()) >= _MAX_WAITING:
            return BUSY
        waiting[app] = waiting.get(app, 0) + 1
        self._checking[key] = [(exchange, then)]

        def done(future: asyncio.Future[bool]) -> None:
            if future.cancelled():
                return  # the gateway ends
            waiting[app] -= 1
            if not waiting[app]:
                del waiting[app]
            right = future.result()
            known = self._right if right else self._wrong
            if len(known) >= _MAX_KNOWN:
                known.clear()
            known.add(key)
            for waiter, tell in self._checking.pop(key):
                tell(waiter, right)

        loop = asyncio.get_running_loop()
        work = loop.run_in_executor(self._thread, matches, asked.password, asked.hashed)
        work.add_done_callback(done)
        return None

    def stop(self) -> None:
        """End the thread after its present work."""
        self._thread.shutdown(wait=False, cancel_futures=True)


def _calm() -> None:
    """Let traffic go first (Linux)."""
    os.setpriority(os.PRIO_PROCESS, threading.get_native_id(), _NICE)
