"""The order and the limits of password checks in a process without Redis."""

import asyncio
import os
import threading
from collections.abc import AsyncIterator, Awaitable

import pytest

from smartgw.base.clock import SECOND
from smartgw.proxy.plugins import password_checks, password_failures
from smartgw.proxy.plugins.password_checks import PasswordChecks
from smartgw.proxy.plugins.password_failures import MAX_FAILURES
from smartgw.proxy.plugins.passwords import Busy, Throttled, Users, Verdict


class Checker:
    """Checks passwords that are their own hashes, and records each hash computation."""

    def __init__(self) -> None:
        self.checks = PasswordChecks(lambda: None)
        self.hashed: list[str] = []
        self._may_hash = threading.Event()
        self._may_hash.set()

    async def burst(self, *attempts: Awaitable[Verdict]) -> list[Verdict]:
        """Queue all attempts while the first is being hashed, as they would with a real hash."""
        self._may_hash.clear()
        verdicts = asyncio.gather(*attempts)
        for _ in range(10):  # an attempt takes a few loop iterations to reach the queue
            await asyncio.sleep(0)
        self._may_hash.set()
        return await verdicts

    def verify_password(self, password: bytes, hashed: str) -> bool:
        self._may_hash.wait()
        self.hashed.append(password.decode())
        return password.decode() == hashed

    async def attempt(
        self,
        password: str,
        client: str = "192.0.2.1",
        tenant: str = "acme",
        name: bytes = b"anna",
        user: bytes = b"anna",
    ) -> Verdict:
        operation = Users({user: "right"}).check(name, password.encode())
        return await self.checks.verify(operation, tenant=tenant, app_id=tenant, client=client)


@pytest.fixture
async def checker(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Checker]:
    checker = Checker()
    monkeypatch.setattr(password_checks, "_NICE", os.nice(0))
    monkeypatch.setattr(password_checks, "verify_password", checker.verify_password)
    yield checker
    await checker.checks.stop()


async def test_checks_never_get_a_higher_priority_than_the_gateway(
    checker: Checker, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Without privileges, raising the priority would fail, and so would every check."""
    gateway_nice = os.nice(0)
    monkeypatch.setattr(password_checks, "_NICE", gateway_nice - 1)
    monkeypatch.setattr(password_checks, "verify_password", lambda *_: os.nice(0) == gateway_nice)
    assert await checker.attempt("right") is True


async def test_the_limit_is_for_one_address_and_tenant_and_expires(
    checker: Checker, monkeypatch: pytest.MonkeyPatch
) -> None:
    now = 1_000 * SECOND
    monkeypatch.setattr(password_failures, "monotonic_us", lambda: now)
    for number in range(MAX_FAILURES):
        assert await checker.attempt(str(number)) is False
    assert await checker.attempt("right") == Throttled(600)
    assert await checker.attempt("right", tenant="beta") is True
    assert await checker.attempt("right", client="192.0.2.2") is True
    now += 600 * SECOND
    assert await checker.attempt("right") is True


async def test_a_verified_password_does_not_stand_out_in_a_burst(checker: Checker) -> None:
    assert await checker.attempt("right") is True
    verdicts = await asyncio.gather(*map(checker.attempt, [*map(str, range(100)), "right"]))
    assert verdicts[:MAX_FAILURES] == [False] * MAX_FAILURES
    assert all(isinstance(verdict, Throttled) for verdict in verdicts[MAX_FAILURES:])


async def test_a_password_is_hashed_once(checker: Checker) -> None:
    for _ in range(2):
        verdicts = await asyncio.gather(*map(checker.attempt, ["stale", "right"] * 50))
        assert verdicts == [False, True] * 50
    assert checker.hashed == ["stale", "right"]


async def test_addresses_take_turns(checker: Checker) -> None:
    guesses = [checker.attempt(str(n), f"10.0.0.{n // 16}") for n in range(20 * 16)]
    *_, verdict = await checker.burst(*guesses, checker.attempt("right"))
    assert verdict is True
    assert checker.hashed.index("right") == 20


async def test_a_flood_neither_refuses_nor_starves_another_tenant(checker: Checker) -> None:
    flood = [checker.attempt(str(n), f"10.0.{n // 256}.{n % 256}") for n in range(600)]
    *_, last_guess, verdict = await checker.burst(*flood, checker.attempt("right", tenant="beta"))
    assert (last_guess, verdict) == (Busy(), True)
    assert checker.hashed.index("right") == 1


async def test_an_unknown_name_is_hashed_and_never_admitted(checker: Checker) -> None:
    assert await checker.attempt("right") is True
    assert await checker.attempt("right", name=b"eve") is False
    assert checker.hashed == ["right", "right"]


async def test_a_removed_user_is_not_admitted_with_a_borrowed_hash(checker: Checker) -> None:
    assert await checker.attempt("right", name=b"bo", user=b"bo") is True
    assert await checker.attempt("right", name=b"bo", user=b"anna") is False


def test_unknown_names_cost_as_much_as_real_ones() -> None:
    def decoys(users: Users) -> list[str]:
        return [users.check(b"%d" % number, b"").hashed for number in range(50)]

    chosen = decoys(Users({b"anna": "fast", b"bo": "slow"}))
    assert set(chosen) == {"fast", "slow"}
    assert chosen == decoys(Users({b"bo": "slow", b"anna": "fast"}))
