"""Tests that window.lua in a real Valkey matches the in-memory limiter."""

import calendar
import random
from collections.abc import Iterator
from datetime import date, timedelta

import pytest

from smartgw.base.clock import SECOND
from smartgw.proxy.limits.budgets import MONTH_SPAN, Budget, MemoryBudgets
from smartgw.proxy.limits.meter import to_redis_check
from smartgw.proxy.limits.redis_connection import pack
from smartgw.proxy.limits.shared_counters import SCRIPT, Check, build_command
from smartgw.proxy.limits.span import Span
from smartgw.proxy.limits.table import WindowTable
from smartgw.proxy.limits.window import CHECK_FAILED, DAY, EPOCH, Window, last_day_of_month
from tests.support.gateways.gateway import wait_until
from tests.support.limits.lua_limiter import (
    CLOCK,
    FAKE_CLOCK,
    MINUTE,
    START,
    Script,
    compare,
    unused_callback,
)
from tests.support.processes.servers import Valkey

# The script under test takes its clock from an extra last argument. The acceptance check runs 100
# times as many histories.
HISTORY_COUNT = 300


@pytest.fixture(scope="module")
def script() -> Iterator[Script]:
    with Valkey() as server:
        script = Script(server)
        yield script
        script.close()


def test_the_fake_clock_is_the_only_difference() -> None:
    """The script under test is the production script, except for its clock."""
    assert CLOCK in SCRIPT
    assert FAKE_CLOCK != SCRIPT


def test_random_histories_agree(script: Script) -> None:
    """Both implementations agree on random histories, including refunds and quotas."""
    assert compare(script, range(HISTORY_COUNT)) > HISTORY_COUNT


def test_both_implementations_agree_on_clock_jumps(script: Script) -> None:
    """The Lua and Python windows handle a backward clock jump in the same way."""
    for number in range(HISTORY_COUNT // 2):
        rng = random.Random(number)
        window, now = Window(), START
        times, waits = [], []
        for _ in range(30):
            now += rng.choice([0, rng.randrange(9 * SECOND), -rng.randrange(90 * SECOND), SECOND])
            times.append(now)
            waits.append(window.charge(now, 2, 20, MINUTE))
        check = (f"jump {number}", 20, MINUTE.length, 2, 0)
        answers = script.execute(*(script.command([check], now) for now in times))
        assert [wait for _, wait, *_ in answers] == waits


def test_one_batch_is_many_checks(script: Script) -> None:
    """R13: a batch is evaluated in order, so 100 of 200 checks pass when 100 units are left."""
    checks: list[Check] = [("batch", 600, MINUTE.length, 500, 0)]
    script.execute(script.command(checks, START))
    batch = build_command(
        [([("batch", 600, MINUTE.length, 1, 0)], unused_callback, None, 0.0, "")] * 200
    )
    command = pack(["EVALSHA", script.digest, *batch[2:], START + 1])
    ((_, *answer),) = script.execute(command)
    assert answer[::3].count(0) == 100
    assert answer[1::3] == [*range(501, 601), *[600] * 100]


def test_a_batch_gives_the_same_results_as_separate_calls(script: Script) -> None:
    """Delaying writes until the end of a batch changes no result, even with repeated keys."""
    rng = random.Random(0)
    spans = {"a": MINUTE.length, "b": MINUTE.length, "c": 10 * SECOND, "day": 0, "bucket": -1}
    now = START
    # Keys expire by the real clock, so make them last a thousand times as long.
    (digest,) = script.execute(pack(["SCRIPT", "LOAD", FAKE_CLOCK.replace("'PX'", "'EX'")]))

    def random_group() -> list[Check]:
        checks = []
        for name in rng.sample(list(spans), rng.choice([1, 1, 1, 2])):
            span = spans[name] if rng.random() < 0.95 or name != "a" else 0
            units = rng.choice([0, 1, 1, 3, -1])
            checks.append((name, 12, span, units, now if units < 0 else 0))
        return checks

    def command(prefix: str, groups: list[list[Check]]) -> bytes:
        renamed = [[(f"{prefix} {check[0]}", *check[1:]) for check in group] for group in groups]
        batch = build_command([(group, unused_callback, None, 0.0, "") for group in renamed])
        return pack(["EVALSHA", digest, *batch[2:], now])

    for _ in range(200):
        now += rng.choice([0, 300_000, rng.randrange(40 * SECOND), -rng.randrange(5 * SECOND)])
        groups = [random_group() for _ in range(12)]
        batched, *separate = script.execute(
            command("batched", groups), *(command("separate", [group]) for group in groups)
        )
        assert batched[1:] == [value for reply in separate for value in reply[1:]]


def test_a_repeated_key_is_read_and_written_once_per_batch(script: Script) -> None:
    check: Check = ("page load", 600, MINUTE.length, 1, 0)
    batch = build_command([([check], unused_callback, None, 0.0, "")] * 30)
    *_, statistics = script.execute(
        pack(["CONFIG", "RESETSTAT"]),
        pack(["EVALSHA", script.digest, *batch[2:], START]),
        pack(["INFO", "commandstats"]),
    )
    assert b"cmdstat_get:calls=1," in statistics
    assert b"cmdstat_set:calls=1," in statistics


def test_a_lengthened_window_keeps_its_count(script: Script) -> None:
    """A key that was written with a shorter window does not fail the batch."""
    _, (_, *results) = script.execute(
        script.command([("longer", 5, 30 * SECOND, 2, 0)], START),
        script.command([("longer", 5, MINUTE.length, 0, 0)], START + 30 * SECOND),
    )
    assert results == [0, 2, 30 * SECOND]


def test_a_group_is_charged_atomically(script: Script) -> None:
    """Several windows and a quota are charged together or not at all."""
    group: list[Check] = [("g1", 600, MINUTE.length, 10, 0), ("g2", 9, MINUTE.length, 10, 0)]
    ((_, wait, *results),) = script.execute(script.command(group, START))
    assert (wait, results) == (-1, [0, 0, 0, 0])
    group[1] = ("g2", 15, MINUTE.length, 10, 0)
    ((_, wait, *results),) = script.execute(script.command(group, START))
    assert (wait, results) == (0, [10, 60 * SECOND, 10, 60 * SECOND])
    ((_, wait, *results),) = script.execute(script.command(group, START + 1))
    assert (wait, results) == (60 * SECOND - 1, [10, 60 * SECOND - 1, 10, 60 * SECOND - 1])


@pytest.mark.parametrize(
    "words",
    [
        ["LPUSH", "alien", "x"],
        ["SET", "alien", "x"],
        ["SET", "alien", "W" * 28],
        ["SET", "alien", "W" * 29],
        ["SET", "alien", ""],
    ],
)
def test_foreign_keys_are_not_modified(script: Script, words: list[str]) -> None:
    """A key with unexpected content is reported and does not affect other checks."""
    script.execute(pack(["DEL", "alien"]), pack(words))
    before = script.execute(pack(["DUMP", "alien"]))
    group: list[Check] = [("beside", 5, MINUTE.length, 1, 0), ("alien", 5, MINUTE.length, 1, 0)]
    ((_, wait, *_),) = script.execute(script.command(group, START))
    quota: list[Check] = [("alien", 5, 0, 1, 0)]
    ((_, quota_status, *_),) = script.execute(script.command(quota, START))
    unrelated_check: list[Check] = [("beside", 5, MINUTE.length, 1, 0)]
    ((_, other, used, _),) = script.execute(script.command(unrelated_check, START))
    assert (quota_status, other, used) == (CHECK_FAILED, 0, 1)
    assert wait == CHECK_FAILED
    assert script.execute(pack(["DUMP", "alien"])) == before
    script.execute(pack(["DEL", "beside"]))


def test_a_full_key_takes_little_memory(script: Script) -> None:
    """A key takes at most 1.3 KiB in Redis and expires within two windows."""
    key = "sg1:{eu-1}:app an-app-with-a-name 2001:db8:ffff::/48"
    commands = [
        script.command([(key, 600, MINUTE.length, 1, 0)], START + number * 251_000)
        for number in range(400)
    ]
    script.execute(*commands)
    size, ttl = script.execute(pack(["MEMORY", "USAGE", key]), pack(["PTTL", key]))
    assert size <= 1331
    assert 60_000 < ttl <= 120_000


def test_one_time_callers_expire_within_two_windows(script: Script) -> None:
    """R12: each distinct caller takes at most 250 bytes in Redis."""
    count, span = 20_000, Span.of(1).length

    def memory() -> int:
        text = script.execute(pack(["INFO", "memory"]))[0].decode()
        return int(text.partition("used_memory:")[2].split()[0])

    script.execute(pack(["FLUSHALL"]))
    before = memory()
    for first in range(0, count, 200):
        names = (
            f"sg1:{{eu-1}}:app shop 10.1.{n >> 8}.{n & 255}" for n in range(first, first + 200)
        )
        batch = build_command(
            [([(name, 600, span, 1, 0)], unused_callback, None, 0.0, "") for name in names]
        )
        script.execute(pack(["EVALSHA", script.digest, *batch[2:], START]))
    assert memory() - before < count * 250
    wait_until(lambda: script.execute(pack(["DBSIZE"])) == [0])


@pytest.mark.parametrize("seed", range(10))
def test_late_reports_expire_on_time(script: Script, seed: int) -> None:
    """A reported request counts from its admission, in whatever order the reports arrive."""
    rng = random.Random(seed)
    now = START
    reports: list[tuple[int, int]] = []
    for _ in range(400):
        now += rng.randrange(rng.choice([10, 100_000, SECOND, 5 * SECOND * seed + 1]))
        at = now - rng.randrange(rng.choice([1, 300_000, 2 * SECOND, 70 * SECOND]))
        units = rng.choice([1, 2, 255, 700])
        reports.append((at, units))
        check = (f"late {seed}", 600, MINUTE.length, units, at)
        ((_, wait, used, _),) = script.execute(script.command([check], now))
        edge = now - MINUTE.length
        assert wait == 0
        assert used >= sum(units for at, units in reports if at > edge)
        assert used <= sum(units for at, units in reports if at > edge - MINUTE.cell)


def test_a_month_ends_with_the_calendar_month(script: Script) -> None:
    """Both implementations know the length of every month, including in leap years."""
    dates = [date(2027, 1, 1) + timedelta(offset) for offset in range(1_500)]
    days = [(day - EPOCH).days for day in dates]
    check = ("month", 100, MONTH_SPAN, 1, 0)
    replies = script.execute(*(script.command([check], day * DAY) for day in days))
    for today, day, (_, _, used, reset) in zip(dates, days, replies, strict=True):
        days_left = calendar.monthrange(today.year, today.month)[1] - today.day
        assert (used, reset) == (today.day, (days_left + 1) * DAY)
        assert last_day_of_month(day) == day + days_left


@pytest.mark.parametrize("monthly", [False, True])
def test_floors_and_refunds_apply_only_to_their_period(script: Script, monthly: bool) -> None:
    """Recorded spending raises a counter, and nothing carries over into the next period."""
    memory = MemoryBudgets(WindowTable(MINUTE, 10))
    quota = Budget(("floor", str(monthly)), 10**12, None, 0, monthly=monthly)
    last_day = (date(2027, 1, 31) - EPOCH).days
    before = last_day * DAY
    after = before + DAY

    def charge(units: int, floor: int, now: int) -> int:
        budget = quota.with_units(units, floor, last_day)
        ((_, wait, *results),) = script.execute(script.command([to_redis_check(budget, "")], now))
        assert memory.charge_raw([budget], now, now) == (wait, results)
        return int(results[0])

    assert charge(10, 50, before) == 60
    assert charge(10, 55, before) == 70
    assert charge(10, quota.limit - 1, before) == quota.limit - 1
    assert charge(10, quota.limit - 1, after) == 10
    refund = quota.with_units(-4)
    for charged_at, used in ((before, 10), (after, 6)):
        script.execute(script.command([to_redis_check(refund, "", charged_at)], after))
        memory.settle([refund], charged_at, after, after)
        assert charge(0, 0, after) == used
