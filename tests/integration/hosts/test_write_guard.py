"""Tests that a host polls its gateways for the cluster list and uses it to authorize writes."""

from __future__ import annotations

import asyncio
import json
import logging
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager

import pytest

from smartgw_hosts import guard as rules
from smartgw_hosts import write_guard
from smartgw_hosts.guard import Accept, NotOwner
from smartgw_hosts.ownership.clusters import epoch, owner
from smartgw_hosts.write_guard import WriteGuard
from tests.support.directory_server import http_response, list_text, validator
from tests.support.servers import PATIENCE, free_port

IDS = ("c1", "c2", "c3")
OURS = next(f"app-{n}" for n in range(100) if owner(f"app-{n}", IDS) == "c1")
THEIRS = next(f"app-{n}" for n in range(100) if owner(f"app-{n}", IDS) == "c2")
LIST = http_response(list_text(*IDS), 200, "Age: 0")
UNKNOWN = http_response(json.dumps({"error": {"reason": "directory_unknown"}}).encode(), 503)
ALONE = http_response(json.dumps({"error": {"reason": "no_directory"}}).encode(), 404)


@pytest.fixture(autouse=True)
def hasty(monkeypatch: pytest.MonkeyPatch) -> None:
    """Poll the gateways many times per second."""
    monkeypatch.setattr(write_guard, "POLL_INTERVAL", 0.04)
    monkeypatch.setattr(write_guard, "MIN_POLL_INTERVAL", 0.01)


@asynccontextmanager
async def guarding(*gateways: str) -> AsyncIterator[WriteGuard]:
    """Yield the guard of a host in c1 that serves both apps."""
    guard = WriteGuard("c1", lambda: (OURS, THEIRS), gateways)
    guard.start()
    try:
        yield guard
    finally:
        await guard.stop()


async def until(condition: Callable[[], bool]) -> None:
    """Wait until a condition holds."""
    async with asyncio.timeout(PATIENCE):
        while not condition():  # noqa: ASYNC110
            await asyncio.sleep(0.005)


def refuses(guard: WriteGuard) -> bool:
    """Return whether the guard rejects writes to the app of another cluster."""
    try:
        guard.check(THEIRS)
    except NotOwner:
        return True
    return False


async def test_a_write_is_refused_by_the_gateways_list() -> None:
    """4.8: the list comes from the cluster's gateway, and a non-owner rejects writes."""
    async with validator() as gateway:
        gateway.response = LIST
        async with guarding(gateway.url) as guard:
            await until(lambda: guard.owner_of(THEIRS) is not None)
            assert guard.owner_of(THEIRS) == "c2"
            with pytest.raises(NotOwner, match="c2 owns the app"):
                guard.check(THEIRS)
            assert guard.check(OURS)
            host = (b"host", f"{THEIRS}.smart-app.example".encode())
            judged = guard.check_request("POST", [host])
            assert isinstance(judged, NotOwner)
            assert guard.check_request("GET", [host]) is Accept.SURE
            assert guard.counters == {"refused": 2, "unsure": 0}
            with pytest.raises(ValueError, match="app id"):
                guard.owner_of("")


async def test_without_gateways_everything_is_done() -> None:
    """4.8: a host without a cluster list accepts the write and flags it."""
    async with guarding() as guard:
        assert guard.check(THEIRS) is False
        assert guard.owner_of(THEIRS) is None
        assert guard.check_request("DELETE", []) is Accept.UNSURE
        assert guard.counters == {"refused": 0, "unsure": 2}


async def test_the_first_gateway_with_a_list_counts() -> None:
    """4.3: gateways are tried in the configured order, and lists are never merged."""
    async with validator() as first, validator() as second:
        first.response = http_response(b"<html>")
        second.response = LIST
        dead = f"http://127.0.0.1:{free_port()}"
        async with guarding(dead, first.url, second.url) as guard:
            await until(lambda: refuses(guard))
            first.response = http_response(list_text("c1"), 200)
            await until(lambda: not refuses(guard))
            assert guard.owner_of(THEIRS) == "c1"


async def test_a_gateway_that_starts_does_not_outweigh_one_that_knows() -> None:
    """4.4: one gateway that has no list yet does not make the owner unknown."""
    async with validator() as first, validator() as second:
        first.response = UNKNOWN
        second.response = LIST
        async with guarding(first.url, second.url) as guard:
            await until(lambda: refuses(guard))
            asked = len(first.requests)
            await until(lambda: len(first.requests) > asked + 3)
            assert refuses(guard)


async def test_as_unsure_as_the_gateways() -> None:
    """4.4, 4.8: once the gateways know no owners and serve locally, the host accepts writes."""
    async with validator() as gateway:
        gateway.response = LIST
        async with guarding(gateway.url) as guard:
            await until(lambda: refuses(guard))
            gateway.response = UNKNOWN
            await until(lambda: not refuses(guard))
            assert guard.owner_of(OURS) is None
            gateway.response = ALONE
            await until(lambda: guard.owner_of(THEIRS) == "c1")
            assert guard.check(THEIRS)
            gateway.response = LIST
            await until(lambda: refuses(guard))


@pytest.mark.parametrize("away", ["refuses", "hangs", "talks nonsense"])
async def test_grace(away: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """4.4: without a gateway, the last list is used for a grace period, then writes
    are accepted.
    """
    monkeypatch.setattr(rules, "LIST_GRACE_SECONDS", 0.5)
    monkeypatch.setattr("smartgw_hosts.ownership.source.TIMEOUT", 0.2)
    async with validator() as gateway:
        gateway.response = LIST
        async with guarding(gateway.url) as guard:
            await until(lambda: refuses(guard))
            if away == "refuses":
                await gateway.stop()
            else:
                gateway.response = None if away == "hangs" else b"nonsense\r\n\r\n"
            assert refuses(guard)
            await until(lambda: not refuses(guard))
            assert guard.check(THEIRS) is False
            if away == "refuses":
                await gateway.start()
            gateway.response = LIST
            await until(lambda: refuses(guard))


async def test_a_list_that_is_too_old() -> None:
    """4.4: a list expires on the host no later than it does on the gateway."""
    async with validator() as gateway:
        gateway.response = http_response(list_text(*IDS), 200, "Age: 30")
        async with guarding(gateway.url) as guard:
            await until(lambda: len(gateway.requests) > 2)
            assert guard.owner_of(THEIRS) is None


async def test_a_refusal_has_the_list_asked_for(monkeypatch: pytest.MonkeyPatch) -> None:
    """4.6, 4.8: the sender may have a newer list, so the host polls immediately."""
    monkeypatch.setattr(write_guard, "POLL_INTERVAL", 3600.0)
    async with validator() as gateway:
        gateway.response = LIST
        async with guarding(gateway.url) as guard:
            await until(lambda: guard.owner_of(THEIRS) == "c2")
            gateway.response = http_response(list_text("c1"), 200)
            assert refuses(guard)
            await until(lambda: guard.owner_of(THEIRS) == "c1")


async def test_whatever_happens_it_goes_on(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """4.8: the error is logged, and the next poll tries again."""
    async with validator() as gateway:
        gateway.response = LIST

        def fail(*_: object) -> None:
            raise RuntimeError("planted")

        with monkeypatch.context() as broken:
            broken.setattr("smartgw_hosts.ownership.source.parse_response", fail)
            async with guarding(gateway.url) as guard:
                await until(lambda: "failed to update the cluster list" in caplog.text)
                broken.undo()
                monkeypatch.setattr(write_guard, "MIN_POLL_INTERVAL", 0.01)
                await until(lambda: refuses(guard))


async def test_what_is_logged(caplog: pytest.LogCaptureFixture) -> None:
    """4.8: the list, rejected writes and flagged writes are each logged at most once a minute."""
    caplog.set_level(logging.INFO, "smartgw_hosts.write_guard")
    async with validator() as gateway:
        gateway.response = b""
        async with guarding(gateway.url) as guard:
            await until(lambda: len(gateway.requests) > 2)
            for _ in range(5):
                guard.check("x\n")
            gateway.response = LIST
            await until(lambda: refuses(guard))
            assert refuses(guard)
    lines = [record.getMessage() for record in caplog.records]
    assert [line.partition(gateway.url)[0] for line in lines] == [
        "no list of clusters from ",
        "a write for 'x\\n' was processed without knowing which cluster owns the app",
        f"list of clusters {epoch(IDS)}: from ",
        (
            f"a write for '{THEIRS}' was refused: cluster c2 owns the app according to cluster "
            "list epoch "
        )
        + epoch(IDS),
    ]


@pytest.mark.parametrize("url", ["10.0.0.1:80", "ftp://x", "http://a/b", "http://a b", ""])
def test_a_bad_url(url: str) -> None:
    """4.8: an invalid gateway URL is rejected when the host is created."""
    with pytest.raises(ValueError, match=r"gateway '.*' (must|has)"):
        WriteGuard("c1", tuple, [url])
