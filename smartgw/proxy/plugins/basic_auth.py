"""The plugin `basic_auth` (RFC 7617), which checks passwords in a low-priority thread."""

import asyncio
import base64
import binascii
import hashlib
import os
import secrets
import threading
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from functools import partial
from typing import Final

from smartgw.base.capacity import CapacityLimit
from smartgw.base.errors import Reason
from smartgw.base.secrets import split_secret_reference
from smartgw.base.table_quota import TableQuota
from smartgw.proxy.plugins.plugin import (
    Outcome,
    Plugin,
    PluginOperation,
    PluginRefusal,
    PluginSettings,
    ResultCallback,
)
from smartgw.proxy.plugins.scrypt import MAX_BCRYPT_COST, decoy_hash, is_hash, verify_password
from smartgw.routing.rules.plugin_entry import Admits
from smartgw.routing.rules.routed import Routed
from smartgw.transport.exchange import Exchange
from smartgw.transport.upstream.fair_queue import FairQueue

_MAX_USERS: Final = 100
_MAX_TEXT: Final = 200


@dataclass(frozen=True, repr=False)
class CheckPassword(PluginOperation):
    """Compares a password with its hash.

    The result is a bool, or BUSY if too many others are being checked.
    """

    password: bytes
    hashed: str


BUSY: Final = "busy"


class BasicAuthPlugin(Plugin):
    """Requires HTTP Basic credentials, which are also passed on to the app."""

    guard = True
    prompts = True
    depends_on = "whether the password is correct"

    def __init__(self, settings: PluginSettings) -> None:
        super().__init__(settings)
        realm = settings.text("realm", _MAX_TEXT, "login")
        if not realm.isprintable() or not realm.isascii() or '"' in realm or "\\" in realm:
            settings.refuse("realm", "must be plain ASCII without quotes")
        challenge = f'WWW-Authenticate: Basic realm="{realm}", charset="UTF-8"'
        self._refusal = PluginRefusal(
            Reason.PASSWORD_REQUIRED, lines=(challenge.encode("ascii", "replace"),)
        )
        self._hashes: dict[bytes, str] = {}
        users = settings.form("users")
        for name in users:
            hashed = settings.resolve_secret(raw_value := users.text(name, _MAX_TEXT))
            # During validation, a secret reference is not resolved yet.
            is_secret_reference = (
                hashed is raw_value and split_secret_reference(raw_value)[1] is not None
            )
            if not is_secret_reference and not is_hash(hashed):
                users.refuse(
                    name,
                    "must be a hash from `smartgw secrets hash-password`, or a bcrypt hash "
                    "(`htpasswd -nB`) with a "
                    f"cost of 4 to {MAX_BCRYPT_COST}",
                )
            if ":" in name or not name:
                users.refuse(name, "must be a name without colons")
            self._hashes[name.encode(errors="replace")] = hashed
        self._decoy = decoy_hash(self._hashes.values())
        if not 0 < len(self._hashes) <= _MAX_USERS:
            settings.refuse("users", f'must be 1 to {_MAX_USERS} users: {{"anna": "$scrypt$..."}}')

    def admits(self) -> Admits:
        passwords = frozenset((name.decode(), hashed) for name, hashed in self._hashes.items())
        names = frozenset(name for name, _ in passwords)
        return Admits(credential="a password", allowed=names, passwords=passwords)

    def request(self, exchange: Exchange, routed: Routed) -> Outcome:
        name, password = _credentials(exchange.request.lines)
        if name is None:
            return self._refusal
        hashed = self._hashes.get(name)
        if hashed is None:
            # Hash a decoy so that timing does not reveal which usernames exist. Including the name
            # keeps one unknown user's cached result from serving another.
            return CheckPassword(name + b":" + password, self._decoy)
        return CheckPassword(password, hashed)

    def resume_request(self, exchange: Exchange, routed: Routed, result: object) -> Outcome:
        if result == BUSY:
            exchange.exceeded_limit = CapacityLimit.PASSWORD_CHECKS
            return PluginRefusal(Reason.OVERLOADED)
        if result is not True:
            return self._refusal
        routed.user = _credentials(exchange.request.lines)[0] or b""
        return None


def _credentials(lines: list[bytes]) -> tuple[bytes | None, bytes]:
    """Return a request's username and password. The name is None if they are malformed."""
    values = [line[14:].strip(b" \t") for line in lines if line[:14].lower() == b"authorization:"]
    if len(values) != 1 or values[0][:6].lower() != b"basic ":
        return None, b""
    try:
        name, colon, password = base64.b64decode(values[0][6:].strip(), validate=True).partition(
            b":"
        )
    except binascii.Error:
        return None, b""
    return name if colon else None, password


_MAX_WAITING: Final = 72
_MAX_CHECKS_PER_APP: Final = 8
"""Maximum queued checks per app, so that a flood against one app does not block others."""
_MAX_WAITERS_PER_CHECK: Final = 256
"""Maximum requests waiting on one check. Browsers request a page's assets in parallel."""
_MAX_CACHED_RESULTS: Final = 4_096
"""Maximum cached results per tenant, counted separately for valid and invalid passwords."""
_NICE: Final = 10


@dataclass(eq=False, repr=False)
class _Check:
    """A password to hash, and the requests that wait for the result."""

    key: bytes
    operation: CheckPassword
    tenant: str
    app_id: str
    waiters: list[tuple[Exchange, ResultCallback]] = field(default_factory=list)


class _ResultCache:
    """A cache of password check keys. A tenant at its quota evicts only its own entries."""

    def __init__(self) -> None:
        self._quota = TableQuota(_MAX_CACHED_RESULTS)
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
        # Separate caches, so that a flood of wrong passwords cannot evict valid ones.
        self._valid = _ResultCache()
        self._invalid = _ResultCache()
        self._checks: dict[tuple[str, bytes], _Check] = {}
        # The check that is being hashed stays in the queue, so that it counts against its share.
        self._queue: FairQueue[_Check] = FairQueue()
        self._hashing = False
        self._stopped = False
        self._thread = ThreadPoolExecutor(1, "passwords", _lower_priority)

    def check(
        self, exchange: Exchange, operation: CheckPassword, callback: ResultCallback
    ) -> object:
        """Return whether a password is valid, or None if `callback` will get the result later."""
        assert exchange.vhost is not None
        tenant = exchange.tenant
        text = operation.hashed.encode() + operation.password
        key = hashlib.blake2b(text, key=self._secret, digest_size=16).digest()
        if self._valid.has(tenant, key):
            return True
        if self._invalid.has(tenant, key):
            return False
        check = self._checks.get((tenant, key))
        if check is None:
            if not self._has_room(tenant, exchange.vhost.app_id):
                return BUSY
            check = self._checks[tenant, key] = _Check(
                key, operation, tenant, exchange.vhost.app_id
            )
            self._queue.add(check)
        elif len(check.waiters) >= _MAX_WAITERS_PER_CHECK:
            return BUSY
        check.waiters.append((exchange, callback))
        self._hash_next()
        return None

    def _has_room(self, tenant: str, app_id: str) -> bool:
        share = self._queue.share
        if tenant and not share.tenant_usage(tenant):
            return True  # Each tenant is guaranteed one slot, even if others have filled the queue.
        return share.member_usage(app_id) < _MAX_CHECKS_PER_APP and share.allows(
            _MAX_WAITING, tenant, app_id
        )

    def _hash_next(self) -> None:
        if self._hashing or self._stopped or not self._queue:
            return
        self._hashing = True
        check = self._queue.peek()
        loop = asyncio.get_running_loop()
        work = loop.run_in_executor(
            self._thread, verify_password, check.operation.password, check.operation.hashed
        )
        work.add_done_callback(partial(self._on_hashed, check))

    def _on_hashed(self, check: _Check, work: asyncio.Future[bool]) -> None:
        if work.cancelled():
            return  # shutting down
        self._hashing = False
        self._queue.take(check)
        del self._checks[check.tenant, check.key]
        self._hash_next()
        valid = work.result()
        (self._valid if valid else self._invalid).add(check.tenant, check.key)
        for exchange, callback in check.waiters:
            callback(exchange, valid)

    def stop(self) -> None:
        """Stop the thread after its current check."""
        self._stopped = True
        self._thread.shutdown(wait=False, cancel_futures=True)


def _lower_priority() -> None:
    """Lower this thread's priority so that request handling comes first (Linux)."""
    os.setpriority(os.PRIO_PROCESS, threading.get_native_id(), _NICE)
