"""Tests that enrollment changes reach their subscribers."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager

import pytest

from smartgw.features.hosts.tokens import EnrollmentToken
from smartgw.features.hosts.trust import RETRY_SECONDS, EnrollmentRegistry
from smartgw_hosts.protocol.enrollment import Enrollment
from smartgw_hosts.protocol.identity import Identity
from tests.support.hosts.enrollments import StoredRecords
from tests.support.processes.servers import WAIT_TIMEOUT

KEY = Identity.from_seed(b"o" * 32).public_key
RETRY_INTERVAL = 0.02
UpdateQueue = asyncio.Queue[list[str]]


@pytest.fixture(autouse=True)
def fast_retries(monkeypatch: pytest.MonkeyPatch) -> None:
    """Retry frequently. The production interval already meets the 2 s limit."""
    assert 2 * RETRY_SECONDS < 2
    monkeypatch.setattr("smartgw.features.hosts.trust.RETRY_SECONDS", RETRY_INTERVAL)


@asynccontextmanager
async def watching(
    registry: EnrollmentRegistry, fails: Callable[[], bool] = lambda: False
) -> AsyncIterator[UpdateQueue]:
    updates: UpdateQueue = asyncio.Queue()

    def changed(enrollments: Sequence[Enrollment], removed: Sequence[str]) -> None:
        if fails():
            raise RuntimeError("receiver failed")
        updates.put_nowait(
            [*(item.host_id for item in enrollments), *(f"-{name}" for name in removed)]
        )

    task = asyncio.create_task(registry.watch(changed))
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


async def test_removed_enrollment_propagates_in_time() -> None:
    """Routing ends within 2 s."""
    registry = EnrollmentRegistry("eu")
    async with watching(registry) as updates:
        records = StoredRecords(registry.apply)
        records.replace(enrollment("h1"), enrollment("h2"))
        assert sorted(await next_update(updates)) == ["h1", "h2"]
        records.replace(enrollment("h1"))
        assert await next_update(updates) == ["-h2"]


async def test_revocation_is_retried_until_delivered() -> None:
    """A failed subscriber is retried even if the enrollments are unchanged."""
    failures = 0

    def fails() -> bool:
        nonlocal failures
        failures += 1
        return failures <= 2

    registry = EnrollmentRegistry("eu")
    async with watching(registry, fails) as updates:
        StoredRecords(registry.apply).write(enrollment("h2"))
        assert await next_update(updates) == ["h2"]
        await asyncio.sleep(5 * RETRY_INTERVAL)
        assert updates.empty(), "once it was heard, never again"
    assert failures == 3


def enrollment(host_id: str, cluster: str = "eu", *apps: str) -> Enrollment:
    return Enrollment(host_id, KEY, cluster, apps or (f"app-{host_id}",))


@pytest.mark.parametrize("order", [1, -1])
def test_the_local_clusters_enrollment_wins(order: int) -> None:
    """A local host wins over one with the same ID."""
    registry = EnrollmentRegistry("eu")
    records = StoredRecords(registry.apply)
    for cluster in ("aa", "eu", "us")[::order]:
        records.write(enrollment("h1", cluster))
    assert registry.current == (enrollment("h1"),)


def test_the_enrollments_that_allow_an_app_are_found_by_name_or_wildcard() -> None:
    registry = EnrollmentRegistry("eu")
    records = StoredRecords(registry.apply)
    token = EnrollmentToken(
        token_id="t",
        digest="0" * 64,
        apps=("shop",),
        uses=1,
        expires=0.0,
        cluster="eu",
        hosts=(("joined", KEY),),
    )

    def allowed() -> set[str]:
        return {each.host_id for each in registry.allowing(records.state, "shop")}

    named, other = enrollment("named", "eu", "shop"), enrollment("other", "eu", "blog-*")
    records.write(token, named, other, enrollment("wildcard", "eu", "sh*"))
    assert allowed() == {"joined", "named", "wildcard"}
    assert [*registry.tokens_of("joined")] == [token]

    records.replace(token, enrollment("joined", "eu", "blog"), enrollment("other", "eu", "*"))
    assert allowed() == {"other"}
