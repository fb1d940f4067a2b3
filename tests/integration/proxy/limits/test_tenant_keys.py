"""Each tenant has a quota of keys in Redis, over all processes."""

from collections.abc import Iterator
from contextlib import closing

import pytest

from smartgw.base.clock import SECOND
from smartgw.proxy.limits.budgets import BUCKET_SPAN, DAY_SPAN
from smartgw.proxy.limits.redis_connection import pack
from smartgw.proxy.limits.shared_counters import build_command
from smartgw.proxy.limits.window import CHECK_FAILED, DAY
from tests.support.limits.lua_limiter import START, Script, unused_callback
from tests.support.limits.shared_counters import MINUTE, counters_client, direct_endpoints
from tests.support.processes.servers import Valkey

QUOTA = 10


@pytest.fixture
def server() -> Iterator[Valkey]:
    with Valkey() as server:
        yield server


@pytest.fixture
def script(server: Valkey) -> Iterator[Script]:
    with closing(Script(server)) as script:
        yield script


def charge(script: Script, tenant: str, caller: int, span: int, now: int) -> int:
    check = f"{tenant} {caller}", 1_000, span, 1, 0
    batch = build_command([([check], unused_callback, None, 0.0, tenant)])
    command = ["EVALSHA", script.digest, *batch[2:], "keys ", QUOTA, tenant, now]
    return int(script.execute(pack(command))[0][1])


@pytest.mark.parametrize("span", [MINUTE, 60 * MINUTE, BUCKET_SPAN, DAY_SPAN])
def test_keys_count_once_and_until_they_have_expired(script: Script, span: int) -> None:
    step = {BUCKET_SPAN: MINUTE, DAY_SPAN: DAY}.get(span, span)
    for period in range(5):
        now = START + period * step
        assert {charge(script, "noisy", caller, span, now) for caller in range(QUOTA)} == {0}
        assert charge(script, "noisy", 99, span, now) == CHECK_FAILED
        assert charge(script, "quiet", period, span, now) == 0
    later = START + 9 * step
    waits = [charge(script, "noisy", 100 + caller, span, later) for caller in range(QUOTA + 1)]
    assert waits == [0] * QUOTA + [CHECK_FAILED]


def test_all_window_lengths_share_one_quota(script: Script) -> None:
    waits = [charge(script, "noisy", n, (60 + 100 * n) * SECOND, START) for n in range(30)]
    assert waits.count(0) == QUOTA


async def test_the_quota_holds_across_processes(server: Valkey) -> None:
    async with (
        counters_client(direct_endpoints(server)) as first,
        counters_client(direct_endpoints(server)) as second,
    ):
        waits: dict[str, list[int]] = {"noisy": [], "quiet": [], "": []}
        for number, client in enumerate((first, second)):
            client.shared._tenant_keys = QUOTA
            for caller in range(30):
                for tenant in waits if caller < 5 else ("noisy", ""):
                    check = client.check(f"{tenant} {number} {caller}")
                    assert client.shared.submit([check], record, waits[tenant], tenant)
            client.submit("last")
            await client.take_verdicts(1)
            assert client.up
    assert waits == {"noisy": [0] * QUOTA + [CHECK_FAILED] * 50, "quiet": [0] * 10, "": [0] * 60}


async def test_one_tenant_cannot_fill_the_queue(server: Valkey) -> None:
    async with counters_client(direct_endpoints(server)) as client:
        checks = [client.check("key")]
        queued = [
            client.shared.submit(checks, unused_callback, None, "noisy") for _ in range(9_000)
        ]
        assert not queued[-1]
        assert client.shared.submit(checks, unused_callback, None, "quiet")
        client.submit("last")
        await client.take_verdicts(1)
        assert client.shared.submit(checks, unused_callback, None, "noisy")


def record(waits: list[int], wait: int, results: object) -> None:
    waits.append(wait)
