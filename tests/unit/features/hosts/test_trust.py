"""Tests that enrollment changes reach their subscribers."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from smartgw.features.hosts.trust import EnrollmentRegistry
from smartgw_hosts.protocol.enrollment import Enrollment
from smartgw_hosts.protocol.identity import Identity
from smartgw_hosts.registry.enrollment_file import POLL_SECONDS
from tests.support.servers import WAIT_TIMEOUT

KEY = Identity.from_seed(b"k" * 32).public_key
OTHER_KEY = Identity.from_seed(b"o" * 32).public_key
POLL_INTERVAL = 0.02
UpdateQueue = asyncio.Queue[list[str]]


@pytest.fixture(autouse=True)
def fast_polling(monkeypatch: pytest.MonkeyPatch) -> None:
    """Poll the file frequently. The production interval already meets the 2 s limit."""
    assert 2 * POLL_SECONDS < 2
    monkeypatch.setattr("smartgw.features.hosts.trust.POLL_SECONDS", POLL_INTERVAL)


def text_of(*ids: str) -> str:
    return "".join(
        f'[[host]]\nid = "{id_}"\nkey = "{KEY.text}"\ncluster = "eu"\napps = ["app-{id_}"]\n'
        for id_ in ids
    )


@pytest.fixture
def path(tmp_path: Path) -> Path:
    (tmp_path / "hosts.toml").write_text(text_of("h1", "h2"))
    return tmp_path / "hosts.toml"


@asynccontextmanager
async def watching(
    file: EnrollmentRegistry, fails: Callable[[], bool] = lambda: False
) -> AsyncIterator[UpdateQueue]:
    updates: UpdateQueue = asyncio.Queue()

    def changed(enrollments: tuple[Enrollment, ...]) -> None:
        if fails():
            raise RuntimeError("receiver failed")
        updates.put_nowait([enrollment.host_id for enrollment in enrollments])

    task = asyncio.create_task(file.watch(changed))
    await asyncio.sleep(0)
    try:
        yield updates
    finally:
        task.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await task


async def next_update(updates: UpdateQueue) -> list[str]:
    async with asyncio.timeout(WAIT_TIMEOUT):
        return await updates.get()


async def test_removed_enrollment_propagates_in_time(path: Path) -> None:
    """1.4: routing ends within 2 s, and the host's apps are declared first."""
    declared: list[set[str]] = []
    async with watching(EnrollmentRegistry(path, "eu", declared.append)) as updates:
        for ids in (["h2"], []):
            await asyncio.to_thread(path.write_text, text_of(*ids))
            assert await next_update(updates) == ids
            assert declared[-1] == {f"app-{id_}" for id_ in ids}


@pytest.mark.parametrize("subscriber", ["the pool", "the table"])
async def test_revocation_is_retried_until_delivered(path: Path, subscriber: str) -> None:
    """1.4: a failed subscriber is retried even if the file is unchanged."""
    failures = 0

    def fails() -> bool:
        nonlocal failures
        failures += 1
        return failures <= 2

    def declare(apps: set[str]) -> None:
        if subscriber == "the table" and "app-h1" not in apps and fails():
            raise RuntimeError("receiver failed")

    file = EnrollmentRegistry(path, "eu", declare)
    async with watching(file, fails if subscriber == "the pool" else lambda: False) as updates:
        await asyncio.to_thread(path.write_text, text_of("h2"))
        assert await next_update(updates) == ["h2"]
        await asyncio.sleep(5 * POLL_INTERVAL)
        assert updates.empty(), "once it was heard, never again"
    assert failures == 3


async def test_new_file_is_applied_immediately(path: Path) -> None:
    """11.1: a reload may switch files, and failed subscribers are retried."""
    failing = True
    other = path.with_suffix(".new")
    other.write_text(text_of("h9"))
    file = EnrollmentRegistry(path, "eu", lambda apps: None)
    async with watching(file, lambda: failing) as updates:
        file.set_path(other)
        assert updates.empty()
        failing = False
        assert await next_update(updates) == ["h9"]
        file.set_path(path)
        assert updates.get_nowait() == ["h1", "h2"]


def enrollment(host_id: str, cluster: str = "eu", *apps: str) -> Enrollment:
    return Enrollment(host_id, OTHER_KEY, cluster, apps or (f"stored-{host_id}",))


async def test_file_takes_precedence_over_the_store(path: Path) -> None:
    """1.4: the store adds only hosts that the file does not list."""
    declared: list[set[str]] = []
    enrolled = EnrollmentRegistry(path, "eu", declared.append)
    async with watching(enrolled) as updates:
        enrolled.enroll([enrollment("h1"), enrollment("h3"), enrollment("h4", "us")])
        assert sorted(await next_update(updates)) == ["h1", "h2", "h3", "h4"]
        assert {e.host_id: e.key for e in enrolled.current}["h1"] == KEY
        assert declared[-1] == {"app-h1", "app-h2", "stored-h3", "stored-h4"}
        # A host removed from the file falls back to the store, and vice versa.
        await asyncio.to_thread(path.write_text, text_of("h2", "h3"))
        assert sorted(await next_update(updates)) == ["h1", "h2", "h3", "h4"]
        assert {e.host_id: e.key == KEY for e in enrolled.current} == {
            **{"h1": False, "h2": True, "h3": True, "h4": False}
        }
        enrolled.enroll([])
        assert sorted(updates.get_nowait()) == ["h2", "h3"]


async def test_enrollment_without_a_file() -> None:
    """1.4: the store is sufficient; a local host wins over one with the same ID."""
    enrolled = EnrollmentRegistry(None, "eu", lambda apps: None)
    async with watching(enrolled) as updates:
        for order in (1, -1):
            enrolled.enroll(
                [enrollment("h1"), enrollment("h1", "us"), enrollment("h1", "aa")][::order]
            )
            assert updates.get_nowait() == ["h1"]
            assert enrolled.current[0].cluster == "eu"
        assert enrolled.faults() == []
