"""Performs `CheckPassword` in a low-priority thread, and limits guessing.

The sign-in form awaits `PasswordChecks.verify` in the control process.
"""

import asyncio
import os
import secrets
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from functools import partial
from typing import Final

from smartgw.base.client_ip import client_ip_key
from smartgw.base.fair_share import FairShare
from smartgw.proxy.plugins.password_failures import FailureCounts, TenantCache, TenantClient
from smartgw.proxy.plugins.passwords import Busy, CheckPassword, Throttled, Verdict
from smartgw.proxy.plugins.plugin import ResultCallback
from smartgw.proxy.plugins.scrypt import verify_password
from smartgw.transport.exchange import Exchange
from smartgw.transport.upstream.fair_queue import FairQueue
from smartgw_hosts.tasks import Tasks
lazy from smartgw.proxy.limits.shared_counters import SharedCounters

_MAX_ADDRESSES: Final = 512
"""Maximum addresses with unfinished checks. One app can have a third of them."""
_MAX_CHECKS_PER_ADDRESS: Final = 16
_MAX_WAITERS_PER_CHECK: Final = 256
"""Maximum requests waiting on one check. Browsers request a page's assets in parallel."""
_NICE: Final = 10


_Waiter = Callable[[Verdict], None]


@dataclass(eq=False, repr=False)
class _PasswordCheck:
    """A password from one address, and the requests that wait for the verdict."""

    operation: CheckPassword
    app_id: str
    waiters: list[_Waiter] = field(default_factory=list)


@dataclass(eq=False, repr=False)
class _Turn:
    """A place in the queue for the hashing thread."""

    tenant: str
    app_id: str
    started: asyncio.Event = field(default_factory=asyncio.Event)


class PasswordChecks:
    """Hashes one password at a time, with tenants, their apps and addresses taking turns.

    An address's passwords are checked in order, each after the previous failure has been counted.
    Parallel guesses therefore exceed the limit by at most one for each process.
    """

    def __init__(self, store: Callable[[], SharedCounters | None]) -> None:
        """`store` returns the Redis counters, or None if counting is local."""
        self._secret = secrets.token_bytes(32)
        self._failures = FailureCounts(store)
        # Separate caches, so that a flood of wrong passwords cannot evict right ones.
        self._right: TenantCache[bytes, bool] = TenantCache()
        self._right_from: TenantCache[tuple[str, bytes], bool] = TenantCache()
        self._wrong_from: TenantCache[tuple[str, bytes], bool] = TenantCache()
        self._admitted: TenantCache[str, bool] = TenantCache()
        self._pending: dict[TenantClient, dict[bytes, _PasswordCheck]] = {}
        self._share = FairShare()
        self._tasks = Tasks()
        self._turns: FairQueue[_Turn] = FairQueue()
        self._thread = ThreadPoolExecutor(1, "passwords", _lower_priority)

    def check(
        self, exchange: Exchange, operation: CheckPassword, callback: ResultCallback
    ) -> Verdict | None:
        """Return the verdict on a request's password, or None if `callback` will get it later."""
        vhost = exchange.vhost
        assert vhost is not None
        address = TenantClient(vhost.tenant, client_ip_key(exchange.client))
        if not operation.is_login:
            # An app's own passwords have a separate count, so that they lock nobody out. Those
            # that are known keep working when it is used up.
            address = TenantClient(vhost.tenant, f"{address.network} unasked")
            if self._known_verdict(address, operation.digest(self._secret, 16)) is False:
                return False
        return self._submit(address, vhost.app_id, operation, partial(callback, exchange))

    async def verify(
        self, operation: CheckPassword, *, tenant: str, app_id: str, client: str
    ) -> Verdict:
        """Return the verdict on a password that the IP address `client` has sent for an app."""
        future: asyncio.Future[Verdict] = asyncio.get_running_loop().create_future()

        def resolve(verdict: Verdict) -> None:
            if not future.cancelled():
                future.set_result(verdict)

        verdict = self._submit(
            TenantClient(tenant, client_ip_key(client)), app_id, operation, resolve
        )
        return await future if verdict is None else verdict

    async def stop(self) -> None:
        """Abandon the unfinished checks, and stop the thread after its current hash."""
        await self._tasks.stop()
        self._thread.shutdown(wait=False, cancel_futures=True)

    def _submit(
        self, address: TenantClient, app_id: str, operation: CheckPassword, waiter: _Waiter
    ) -> Verdict | None:
        if seconds := self._failures.known_wait(address):
            return Throttled(seconds)
        key = operation.digest(self._secret, 16)
        checks = self._pending.get(address)
        # A known password must not overtake the address's other checks. Otherwise, it would stand
        # out from a burst of guesses that are never counted.
        if checks is None:
            if (known := self._known_verdict(address, key)) is not None:
                return known
            if not self._has_room(address, app_id):
                return Busy()
            checks = self._pending[address] = {}
            self._share.add(address.tenant, app_id)
            self._tasks.once(self._check_in_order(address, app_id), name="password check")
        check = checks.get(key)
        if check is None:
            if len(checks) >= _MAX_CHECKS_PER_ADDRESS:
                return Throttled(1)
            check = checks[key] = _PasswordCheck(operation, app_id)
        if len(check.waiters) >= _MAX_WAITERS_PER_CHECK:
            return Throttled(1)
        check.waiters.append(waiter)
        return None

    def _known_verdict(self, address: TenantClient, key: bytes) -> bool | None:
        """Return the verdict that this address has already received, which tells it nothing new."""
        if self._right_from.get(address.tenant, (address.network, key)):
            return True
        return False if self._wrong_from.get(address.tenant, (address.network, key)) else None

    def _has_room(self, address: TenantClient, app_id: str) -> bool:
        tenant = address.tenant
        if not self._share.tenant_usage(tenant):
            return True  # Each tenant gets one place, even if others have filled the queue.
        if self._admitted.get(tenant, address.network):
            return True  # `Busy` would tell this address, for free, that a guess is wrong.
        return self._share.allows(_MAX_ADDRESSES, tenant, app_id)

    async def _check_in_order(self, address: TenantClient, app_id: str) -> None:
        checks = self._pending[address]
        try:
            while checks:
                key, check = next(iter(checks.items()))
                verdict = await self._decide(address, key, check)
                del checks[key]
                # The waiters run later, so that a second password plugin finds a settled state.
                for waiter in check.waiters:
                    asyncio.get_running_loop().call_soon(waiter, verdict)
        finally:
            del self._pending[address]
            self._share.remove(address.tenant, app_id)
            for check in checks.values():
                for waiter in check.waiters:
                    waiter(Busy())

    async def _decide(self, address: TenantClient, key: bytes, check: _PasswordCheck) -> Verdict:
        if seconds := await self._failures.wait(address):
            return Throttled(seconds)
        if (known := self._known_verdict(address, key)) is not None:
            return known
        tenant, operation = address.tenant, check.operation
        if self._right.get(tenant, key) or await self._hash(_Turn(tenant, check.app_id), operation):
            self._right.put(tenant, key, True)
            self._right_from.put(tenant, (address.network, key), True)
            self._admitted.put(tenant, address.network, True)
            return True
        self._wrong_from.put(tenant, (address.network, key), True)
        # Two bytes tell an address's few failures apart, and are too few to identify a password.
        await self._failures.count(address, operation.digest(b"", 2).hex())
        return False

    async def _hash(self, turn: _Turn, operation: CheckPassword) -> bool:
        self._turns.add(turn)
        try:
            if len(self._turns) > 1:
                await turn.started.wait()
            matches = await asyncio.get_running_loop().run_in_executor(
                self._thread, verify_password, operation.password, operation.hashed
            )
        finally:
            self._turns.take(turn)
            if self._turns:
                self._turns.peek().started.set()
        return matches and operation.exists


def _lower_priority() -> None:
    """Lower this thread's priority so that request handling comes first (Linux)."""
    thread = threading.get_native_id()
    # The gateway may already have a lower priority, which it has no right to raise.
    nice = max(_NICE, os.getpriority(os.PRIO_PROCESS, thread))
    os.setpriority(os.PRIO_PROCESS, thread, nice)
