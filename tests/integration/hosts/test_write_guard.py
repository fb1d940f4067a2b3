"""Tests that a host polls its gateways for the cluster list and uses it to authorize writes."""

import asyncio
import json
import logging
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager

import pytest

from smartgw_hosts import write_guard
from smartgw_hosts import write_guard as rules
from smartgw_hosts.ownership.clusters import directory_hash, owner
from smartgw_hosts.write_guard import Accept, NotOwner, WriteGuard
from tests.support.processes.servers import WAIT_TIMEOUT, free_port
from tests.support.services.directory_server import http_response, list_text, validator

IDS = ("c1", "c2", "c3")
LOCAL_APP = next(f"app-{n}" for n in range(100) if owner(f"app-{n}", IDS) == "c1")
REMOTE_APP = next(f"app-{n}" for n in range(100) if owner(f"app-{n}", IDS) == "c2")
LIST_RESPONSE = http_response(list_text(*IDS), 200, "Age: 0")
UNKNOWN_RESPONSE = http_response(
    json.dumps({"error": {"reason": "directory_unknown"}}).encode(), 503
)
NO_DIRECTORY_RESPONSE = http_response(
    json.dumps({"error": {"reason": "no_directory"}}).encode(), 404
)


@pytest.fixture(autouse=True)
def fast_polling(monkeypatch: pytest.MonkeyPatch) -> None:
    """Poll the gateways many times per second."""
    monkeypatch.setattr(write_guard, "POLL_INTERVAL", 0.04)
    monkeypatch.setattr(write_guard, "MIN_POLL_INTERVAL", 0.01)


@asynccontextmanager
async def running_guard(*gateways: str) -> AsyncIterator[WriteGuard]:
    """Yield the guard of a host in c1 that serves both apps."""
    guard = WriteGuard("c1", lambda: (LOCAL_APP, REMOTE_APP), gateways)
    guard.start()
    try:
        yield guard
    finally:
        await guard.stop()


async def until(condition: Callable[[], bool]) -> None:
    """Wait until a condition holds."""
    async with asyncio.timeout(WAIT_TIMEOUT):
        while not condition():  # noqa: ASYNC110
            await asyncio.sleep(0.005)


def rejects_remote_app(guard: WriteGuard) -> bool:
    """Return whether the guard rejects writes to the app of another cluster."""
    try:
        guard.check(REMOTE_APP)
    except NotOwner:
        return True
    return False


async def test_a_write_is_refused_by_the_gateways_list() -> None:
    """The list comes from the cluster's gateway, and a non-owner rejects writes."""
    async with validator() as gateway:
        gateway.response = LIST_RESPONSE
        async with running_guard(gateway.url) as guard:
            await until(lambda: guard.owner_of(REMOTE_APP) is not None)
            assert guard.owner_of(REMOTE_APP) == "c2"
            with pytest.raises(NotOwner, match="c2 owns the app"):
                guard.check(REMOTE_APP)
            assert guard.check(LOCAL_APP)
            host = (b"host", f"{REMOTE_APP}.smart-app.example".encode())
            verdict = guard.check_request("POST", [host])
            assert isinstance(verdict, NotOwner)
            assert guard.check_request("GET", [host]) is Accept.SURE
            assert guard.counters == {"refused": 2, "unsure": 0}
            with pytest.raises(ValueError, match="app id"):
                guard.owner_of("")


async def test_without_gateways_all_writes_are_accepted() -> None:
    """A host without a cluster list accepts the write and flags it."""
    async with running_guard() as guard:
        assert guard.check(REMOTE_APP) is False
        assert guard.owner_of(REMOTE_APP) is None
        assert guard.check_request("DELETE", []) is Accept.UNSURE
        assert guard.counters == {"refused": 0, "unsure": 2}


async def test_the_first_gateway_with_a_list_is_used() -> None:
    """Gateways are tried in the configured order, and lists are never merged."""
    async with validator() as first, validator() as second:
        first.response = http_response(b"<html>")
        second.response = LIST_RESPONSE
        dead = f"http://127.0.0.1:{free_port()}"
        async with running_guard(dead, first.url, second.url) as guard:
            await until(lambda: rejects_remote_app(guard))
            first.response = http_response(list_text("c1"), 200)
            await until(lambda: not rejects_remote_app(guard))
            assert guard.owner_of(REMOTE_APP) == "c1"


async def test_a_starting_gateway_does_not_override_one_with_a_list() -> None:
    """One gateway that has no list yet does not make the owner unknown."""
    async with validator() as first, validator() as second:
        first.response = UNKNOWN_RESPONSE
        second.response = LIST_RESPONSE
        async with running_guard(first.url, second.url) as guard:
            await until(lambda: rejects_remote_app(guard))
            request_count = len(first.requests)
            await until(lambda: len(first.requests) > request_count + 3)
            assert rejects_remote_app(guard)


async def test_the_owner_is_unknown_when_the_gateways_say_so() -> None:
    """Once the gateways know no owners and serve locally, the host accepts writes."""
    async with validator() as gateway:
        gateway.response = LIST_RESPONSE
        async with running_guard(gateway.url) as guard:
            await until(lambda: rejects_remote_app(guard))
            gateway.response = UNKNOWN_RESPONSE
            await until(lambda: not rejects_remote_app(guard))
            assert guard.owner_of(LOCAL_APP) is None
            gateway.response = NO_DIRECTORY_RESPONSE
            await until(lambda: guard.owner_of(REMOTE_APP) == "c1")
            assert guard.check(REMOTE_APP)
            gateway.response = LIST_RESPONSE
            await until(lambda: rejects_remote_app(guard))


@pytest.mark.parametrize("outage", ["refuses", "hangs", "talks nonsense"])
async def test_grace(outage: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """Without a gateway, the last list is used for a grace period, then writes
    are accepted.
    """
    monkeypatch.setattr(rules, "LIST_GRACE_SECONDS", 0.5)
    monkeypatch.setattr("smartgw_hosts.ownership.source.TIMEOUT", 0.2)
    async with validator() as gateway:
        gateway.response = LIST_RESPONSE
        async with running_guard(gateway.url) as guard:
            await until(lambda: rejects_remote_app(guard))
            if outage == "refuses":
                await gateway.stop()
            else:
                gateway.response = None if outage == "hangs" else b"nonsense\r\n\r\n"
            assert rejects_remote_app(guard)
            await until(lambda: not rejects_remote_app(guard))
            assert guard.check(REMOTE_APP) is False
            if outage == "refuses":
                await gateway.start()
            gateway.response = LIST_RESPONSE
            await until(lambda: rejects_remote_app(guard))


async def test_a_list_that_is_too_old() -> None:
    """A list expires on the host no later than it does on the gateway."""
    async with validator() as gateway:
        gateway.response = http_response(list_text(*IDS), 200, "Age: 30")
        async with running_guard(gateway.url) as guard:
            await until(lambda: len(gateway.requests) > 2)
            assert guard.owner_of(REMOTE_APP) is None


async def test_a_rejected_write_triggers_a_refresh(monkeypatch: pytest.MonkeyPatch) -> None:
    """The sender may have a newer list, so the host polls immediately."""
    monkeypatch.setattr(write_guard, "POLL_INTERVAL", 3600.0)
    async with validator() as gateway:
        gateway.response = LIST_RESPONSE
        async with running_guard(gateway.url) as guard:
            await until(lambda: guard.owner_of(REMOTE_APP) == "c2")
            gateway.response = http_response(list_text("c1"), 200)
            assert rejects_remote_app(guard)
            await until(lambda: guard.owner_of(REMOTE_APP) == "c1")


async def test_polling_continues_after_an_internal_error(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """The error is logged, and the next poll tries again."""
    async with validator() as gateway:
        gateway.response = LIST_RESPONSE

        def fail(*_: object) -> None:
            raise RuntimeError("planted")

        with monkeypatch.context() as broken:
            broken.setattr("smartgw_hosts.ownership.source.parse_response", fail)
            async with running_guard(gateway.url) as guard:
                await until(lambda: "'cluster list' failed" in caplog.text)
                broken.undo()
                monkeypatch.setattr(write_guard, "MIN_POLL_INTERVAL", 0.01)
                await until(lambda: rejects_remote_app(guard))


async def test_log_messages_are_rate_limited(caplog: pytest.LogCaptureFixture) -> None:
    """The list, rejected writes and flagged writes are each logged at most once a minute."""
    caplog.set_level(logging.INFO, "smartgw_hosts.write_guard")
    async with validator() as gateway:
        gateway.response = b""
        async with running_guard(gateway.url) as guard:
            await until(lambda: len(gateway.requests) > 2)
            for _ in range(5):
                guard.check("x\n")
            gateway.response = LIST_RESPONSE
            await until(lambda: rejects_remote_app(guard))
            assert rejects_remote_app(guard)
    lines = [record.getMessage() for record in caplog.records]
    assert [line.partition(gateway.url)[0] for line in lines] == [
        "no list of clusters from ",
        "a write for 'x\\n' was processed without knowing which cluster owns the app",
        f"list of clusters {directory_hash(IDS)}: from ",
        (
            f"a write for '{REMOTE_APP}' was refused: cluster c2 owns the app according to "
            f"directory {directory_hash(IDS)}"
        ),
    ]


@pytest.mark.parametrize("url", ["10.0.0.1:80", "ftp://x", "http://a/b", "http://a b", ""])
def test_a_bad_url(url: str) -> None:
    """An invalid gateway URL is rejected when the host is created."""
    with pytest.raises(ValueError, match=r"gateway '.*' (must|has)"):
        WriteGuard("c1", tuple, [url])
