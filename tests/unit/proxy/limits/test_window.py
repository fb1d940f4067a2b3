"""The sliding window against a brute-force model, and what it costs."""

import random
import sys
from copy import copy

import pytest
from hypothesis import given
from hypothesis import strategies as st

from smartgw.base.clock import SECOND
from smartgw.proxy.limits.span import Span
from smartgw.proxy.limits.window import DAY, NEVER, QuotaPeriod, Window

MINUTE = Span.of(60)
LIMIT = 600
# A Redis clock reading, in microseconds since the epoch.
EPOCH = 1_700_000_000_123_457


class Model:
    """A brute-force window that stores every charge and recounts each time."""

    def __init__(self, span: Span) -> None:
        self.span = span
        self.charges: list[tuple[int, int]] = []

    def stamp(self, at: int) -> int:
        """Return a charge's effective time: the last in its cell, rounded up for older cells."""
        cell = at // self.span.cell
        last = max(t for t, _ in self.charges if t // self.span.cell == cell)
        if cell == max(t for t, _ in self.charges) // self.span.cell:
            return last
        return -(-last // self.span.step) * self.span.step

    def used(self, now: int) -> int:
        """Drop expired charges and return the units in the window."""
        live = [(t, u) for t, u in self.charges if self.stamp(t) + self.span.length > now]
        self.charges = live
        return sum(units for _, units in live)


def units_within(charges: list[tuple[int, int]], now: int, length: int) -> int:
    """Return the units of (now - length, now], without any merging."""
    return sum(units for at, units in charges if at > now - length)


steps = st.lists(
    st.tuples(
        st.one_of(
            st.integers(0, 5),
            st.integers(0, 300_000),
            st.integers(0, 70 * SECOND),
            st.sampled_from([249_999, 250_000, 60 * SECOND, 60 * SECOND - 1]),
        ),
        st.integers(1, 12),
    ),
    max_size=60,
)


@given(steps, st.integers(1, 40), st.sampled_from([60.0, 1.0, 7.3, 3600.0]), st.integers(0, EPOCH))
def test_window_matches_the_model(
    steps: list[tuple[int, int]], limit: int, seconds: float, start: int
) -> None:
    """The counts match after every step, for any span."""
    span = Span.of(seconds)
    window, model, now = Window(), Model(span), start
    for pause, units in steps:
        now += pause
        fits = model.used(now) + units <= limit
        wait = window.charge(now, units, limit, span)
        assert (wait == 0) == fits
        if fits:
            model.charges.append((now, units))
        assert window.used == model.used(now)


@given(steps, st.integers(1, 40))
def test_never_more_than_the_limit_in_any_window(steps: list[tuple[int, int]], limit: int) -> None:
    """No window admits more than the limit, and rejections last at most 250 ms too long."""
    window, now = Window(), 0
    charges: list[tuple[int, int]] = []
    for pause, units in steps:
        now += pause
        if window.charge(now, units, limit, MINUTE) == 0:
            charges.append((now, units))
            assert units_within(charges, now, MINUTE.length) <= limit
        else:
            assert units_within(charges, now, MINUTE.length + MINUTE.cell) + units > limit


@given(steps, st.integers(1, 12), st.integers(12, 40))
def test_retry_after_is_exact(steps: list[tuple[int, int]], units: int, limit: int) -> None:
    """A rejected caller is admitted after exactly the reported delay."""
    window, now = Window(), 0
    for pause, cost in steps:
        now += pause
        window.charge(now, cost, limit, MINUTE)
    now += 1
    wait = window.charge(now, units, limit, MINUTE)
    if wait == 0:
        return
    assert 0 < wait <= 60 * SECOND
    assert window.charge(now + wait - 1, units, limit, MINUTE) == 1
    assert window.charge(now + wait, units, limit, MINUTE) == 0


@given(steps, st.integers(1, 40))
def test_reset_is_when_remaining_next_rises(steps: list[tuple[int, int]], limit: int) -> None:
    """Reset is the time until Remaining next rises; 0 when nothing is counted."""
    window, now = Window(), 0
    for pause, cost in steps:
        now += pause
        window.charge(now, cost, limit, MINUTE)
    reset, before = window.reset(now, limit, MINUTE), window.used
    if not before:
        assert reset == 0
        return
    assert 0 < reset <= 60 * SECOND
    window.settle(now + reset - 1, MINUTE)
    assert window.used == before
    window.settle(now + reset, MINUTE)
    assert window.used < before


@given(steps, st.integers(1, 20), st.integers(21, 40))
def test_a_lowered_limit_waits_until_something_remains(
    steps: list[tuple[int, int]], lower: int, limit: int
) -> None:
    """A lowered limit counts earlier usage and reports an accurate delay."""
    window, now = Window(), 0
    for pause, cost in steps:
        now += pause
        window.charge(now, cost, limit, MINUTE)
    wait = window.charge(now, 1, lower, MINUTE)
    if wait:
        assert wait == window.reset(now, lower, MINUTE)
        window.settle(now + wait - 1, MINUTE)
        assert window.used >= lower
        window.settle(now + wait, MINUTE)
        assert window.used < lower


@given(steps, st.integers(20, 40), st.lists(st.integers(0, 10), max_size=20))
def test_a_refund_is_never_too_early(
    steps: list[tuple[int, int]], limit: int, refund_indexes: list[int]
) -> None:
    """Refunds never allow more than the limit in any window."""
    window, now = Window(), 0
    charges: list[tuple[int, int]] = []
    for number, (pause, units) in enumerate(steps):
        now += pause
        if window.charge(now, units, limit, MINUTE) == 0:
            charges.append((now, units))
            assert units_within(charges, now, MINUTE.length) <= limit
        if refund_indexes and number % 3 == 2 and charges:
            at, units = charges.pop(
                max(0, len(charges) - 1 - refund_indexes[number % len(refund_indexes)])
            )
            if at > now - MINUTE.length:
                window.settle(now, MINUTE)
                before = window.used
                window.refund(at, units, MINUTE)
                assert window.used == before - units


def test_immediate_refund_leaves_no_trace() -> None:
    """Immediate refund leaves no trace."""
    window = Window()
    for _ in range(3):
        window.charge(EPOCH, 200, LIMIT, MINUTE)
    window.refund(EPOCH, 200, MINUTE)
    assert window.used == 400
    assert window.charge(EPOCH + 1, 200, LIMIT, MINUTE) == 0
    assert window.charge(EPOCH + 2, 1, LIMIT, MINUTE) == 60 * SECOND - 1


def test_request_601_waits_for_retry_after() -> None:
    """R01, R02, R03: 600 requests pass, and the next passes after exactly the reported delay."""
    window = Window()
    remaining = []
    for _ in range(600):
        assert window.charge(EPOCH, 1, LIMIT, MINUTE) == 0
        remaining.append(LIMIT - window.used)
    assert remaining == list(range(599, -1, -1))
    assert window.charge(EPOCH + SECOND, 1, LIMIT, MINUTE) == 59 * SECOND
    assert window.charge(EPOCH + 60 * SECOND - 1, 1, LIMIT, MINUTE) == 1
    assert window.charge(EPOCH + 60 * SECOND, 1, LIMIT, MINUTE) == 0


def test_a_window_slides() -> None:
    """R04: at t=60.1 at most 600 in any 60 s; a fixed window would allow 1,200 in 2 s."""
    window = Window()
    times = [EPOCH + number * SECOND // 600 for number in range(600)]
    assert not any(window.charge(t, 1, LIMIT, MINUTE) for t in times)
    assert window.charge(EPOCH + 59_900_000, 1, LIMIT, MINUTE) > 0
    admitted = list(times)
    for number in range(600):
        now = EPOCH + 60_100_000 + number
        if window.charge(now, 1, LIMIT, MINUTE) == 0:
            admitted.append(now)
        assert sum(t > now - 60 * SECOND for t in admitted) <= LIMIT
    assert len(admitted) <= 600 + 61


def test_599_at_t_59_then_20_a_second() -> None:
    """R48: a burst at the end of a window never allows more than 600 requests in any 60 s."""
    window = Window()
    admitted = [EPOCH + 59 * SECOND] * 599
    assert not any(window.charge(t, 1, LIMIT, MINUTE) for t in admitted)
    for number in range(20 * 180):
        now = EPOCH + 60 * SECOND + number * SECOND // 20
        if window.charge(now, 1, LIMIT, MINUTE) == 0:
            admitted.append(now)
            assert sum(t > now - 60 * SECOND for t in admitted) <= LIMIT
    # After the burst expires, 20 per second are admitted until the limit is reached.
    assert len(admitted) > 599 + 1_100


def test_batch_is_charged_atomically() -> None:
    """R14: with 9 units left a batch of 10 takes nothing."""
    window = Window()
    window.charge(EPOCH, 591, LIMIT, MINUTE)
    assert window.charge(EPOCH + 5, 10, LIMIT, MINUTE) == 60 * SECOND - 5
    assert window.used == 591
    assert window.charge(EPOCH + 5, 9, LIMIT, MINUTE) == 0


def test_oversized_batch_is_rejected_permanently() -> None:
    """Oversized batch is rejected permanently."""
    assert Window().charge(EPOCH, 601, LIMIT, MINUTE) == NEVER
    assert Window().charge(EPOCH, 1, 0, MINUTE) == NEVER


def test_clock_going_backward_has_no_effect() -> None:
    """The window continues if the Redis clock is set back an hour."""
    window = Window()
    for number in range(600):
        window.charge(EPOCH + number * SECOND // 10, 1, LIMIT, MINUTE)
    now = EPOCH + 59_900_000 - 3600 * SECOND
    wait = window.charge(now, 1, LIMIT, MINUTE)
    assert 0 < wait <= SECOND
    # The two charges that were merged expire together.
    assert [window.charge(now + wait, 1, LIMIT, MINUTE) > 0 for _ in range(3)] == [0, 0, 1]


jumps = st.lists(st.tuples(st.integers(-100 * SECOND, 90 * SECOND), st.integers(1, 9)), max_size=50)


@given(jumps)
def test_erratic_clock_keeps_the_window_consistent(steps: list[tuple[int, int]]) -> None:
    """Usage matches the stored charges and stays within the limit."""
    window, now = Window(), EPOCH
    for pause, units in steps:
        now += pause
        window.charge(now, units, 20, MINUTE)
        assert 0 <= window.used <= 20
        assert window.used == window.count + sum(window.packed[2::3])


def test_a_full_key_takes_little_memory() -> None:
    """A key with a limit of 600 takes at most 1.3 KiB, however its requests are spread."""
    worst = 0
    for gap in (1_000, 20_000, 100_000, 249_999, 250_000, 250_001, 251_000):
        window = Window()
        rng = random.Random(gap)
        now = EPOCH
        for _ in range(3_000):
            now += rng.randint(gap // 2, gap * 3 // 2)
            window.charge(now, 1, LIMIT, MINUTE)
            worst = max(worst, len(window.packed))
    assert worst <= 243 * 3
    window = Window()
    key = ("app", "an-app-with-a-name", "2001:db8:ffff::/48")
    numbers = [window.due, window.newest, window.end, window.used, window.count]
    window_size = sys.getsizeof(window) + sum(map(sys.getsizeof, numbers)) + 5 * 8
    # A dict slot has a 24-byte entry and a 4-byte index, and a third of the slots are free.
    entry_size = sys.getsizeof(key) + sys.getsizeof(key[2]) + 28 * 3 // 2
    assert window_size + sys.getsizeof(bytes(worst)) + entry_size <= 1331


@pytest.mark.parametrize("seconds", [0.001, 1, 59.9, 60, 86_400])
def test_a_span_is_cut_into_cells_that_a_byte_can_count(seconds: float) -> None:
    """For any span, gaps and cell indexes each fit in a byte."""
    span = Span.of(seconds)
    assert span.length // span.cell + 2 <= 255
    assert span.cell // span.step == 250
    assert span.cell <= max(span.length / 240 * 1.02, 250)


def test_a_resolution_of_at_most_250_ms() -> None:
    """In a 60 s window, timestamps are merged within 250 ms."""
    assert MINUTE.cell == 250_000


def test_daily_quota_follows_utc() -> None:
    """The quota resets at midnight UTC, and the wait lasts until then."""
    quota = QuotaPeriod()
    now = 3 * DAY + 5 * SECOND
    quota.settle(now)
    assert quota.reset(now) == 0
    assert quota.wait(now, 10, 10) == 0
    quota.used += 4
    assert quota.wait(now, 6, 10) == 0
    assert quota.wait(now, 7, 10) == DAY - 5 * SECOND
    assert quota.wait(now, 11, 10) == NEVER
    assert quota.reset(now) == DAY - 5 * SECOND
    quota.settle(4 * DAY - 1)
    assert quota.used == 4
    quota.settle(4 * DAY)
    assert quota.used == 0
    quota.settle(3 * DAY)
    assert quota.used == 0
    assert quota.day == 4


@pytest.mark.parametrize("seed", range(4))
def test_a_busy_window_matches_the_model(seed: int) -> None:
    """Charges fall on the edges of cells, and some are too large for one packed entry."""
    generator, span, limit = random.Random(seed), Span.of(60), 2_000
    window, model, now = Window(), Model(span), 100 * span.length
    for _ in range(150):
        now += generator.choice([0, 1, span.step, span.cell - now % span.cell, 9 * SECOND])
        units = generator.choice([1, 2, 255, 256, 510, 511, 800])
        fits = model.used(now) + units <= limit
        wait = window.charge(now, units, limit, span)
        assert (wait == 0) == fits
        if fits:
            model.charges.append((now, units))
        else:
            assert copy(model).used(now + wait - 1) + units > limit
            assert copy(model).used(now + wait) + units <= limit
        assert window.used == model.used(now)
        assert window.reset(now, limit, span) == (
            model.stamp(model.charges[0][0]) + span.length - now
        )


def charged(*charges: tuple[float, int]) -> Window:
    """Return a window with these charges, each given as its second and its units."""
    window = Window()
    for second, units in charges:
        assert window.charge(EPOCH + round(second * SECOND), units, LIMIT, MINUTE) == 0
    return window


def used_at(window: Window, second: float) -> int:
    window.settle(EPOCH + round(second * SECOND), MINUTE)
    return window.used


@pytest.mark.parametrize(
    ("second", "units", "expected"),
    [
        (30, 1, [9, 7, 4, 1, 0]),
        (30, 2, [8, 6, 3, 0, 0]),
        (20, 1, [9, 8, 5, 2, 0]),
        (10, 3, [7, 7, 5, 2, 0]),
        (0, 8, [2, 2, 2, 2, 0]),
        (0, 9, [1, 1, 1, 1, 0]),
        (0, 99, [0, 0, 0, 0, 0]),
    ],
)
def test_a_refund_takes_its_own_units_or_else_the_oldest(
    second: int, units: int, expected: list[int]
) -> None:
    window = charged((0, 2), (10.1, 3), (20.2, 3), (30, 2))
    window.refund(EPOCH + second * SECOND, units, MINUTE)
    before = [used_at(copy(window), second) for second in (30, 70.09, 80.19, 89.99)]
    after = [used_at(window, second) for second in (30, 60.01, 70.11, 80.21, 90)]
    assert after == expected
    assert before == expected[:4]


def test_a_clock_that_steps_back_keeps_the_distances_between_charges() -> None:
    window = charged((100, 1), (110, 2), (50, 3), (55, 4))
    assert [used_at(window, second) for second in (99.9, 100.1, 109.9, 110.1, 115)] == [
        10,
        9,
        9,
        4,
        0,
    ]


def test_nothing_waits_that_fits_or_is_free() -> None:
    window = charged((0, 5))
    assert window.wait(EPOCH, 1, 6, MINUTE) == 0
    assert window.wait(EPOCH, 0, 1, MINUTE) == 0
    assert window.wait(EPOCH, 5, 5, MINUTE) == MINUTE.length
    assert Window().reset(EPOCH, 5, MINUTE) == 0


@pytest.mark.parametrize(("limit", "seconds"), [(0, 60), (1, 70), (2, 60), (3, 60)])
def test_reset_accounts_for_a_lowered_limit(limit: int, seconds: int) -> None:
    reset = charged((0, 2), (10, 1)).reset(EPOCH, limit, MINUTE)
    assert reset == pytest.approx(seconds * SECOND, abs=MINUTE.step)


@pytest.mark.parametrize(("monthly", "days_left"), [(False, 1), (True, 19)])
def test_a_quota_lasts_until_its_period_ends(monthly: bool, days_left: int) -> None:
    now = 40 * DAY  # 10 February 1970
    period, left = QuotaPeriod(monthly), days_left * DAY
    period.settle(now)
    assert period.reset(now) == 0
    period.used = 5
    assert [period.wait(now, units, 6) for units in (1, 2, 6, 7)] == [0, left, left, NEVER]
    assert period.wait(now, 0, 1) == 0
    assert period.reset(now) == left
    assert not period.is_expired(now + left - 1)
    assert period.is_expired(now + left)


@pytest.mark.parametrize(("second", "units"), [(20, 1), (20, 2), (0, 4)])
def test_a_refund_also_lowers_the_entry_that_is_packed_later(second: int, units: int) -> None:
    window = charged((0, 3), (20, 2))
    window.refund(EPOCH + second * SECOND, units, MINUTE)
    window.charge(EPOCH + 40 * SECOND, 1, LIMIT, MINUTE)
    assert used_at(window, 81) == 1


@pytest.mark.parametrize(("offset", "remaining"), [(-1, 2), (0, 1), (249_999, 1), (250_000, 2)])
def test_a_refund_belongs_to_the_newest_entry_only_within_its_cell(
    offset: int, remaining: int
) -> None:
    window = Window()
    window.charge(100 * SECOND, 1, LIMIT, MINUTE)
    window.charge(120 * SECOND, 2, LIMIT, MINUTE)
    window.refund(120 * SECOND + offset, 1, MINUTE)
    window.settle(161 * SECOND, MINUTE)
    assert window.used == remaining


def test_a_clock_that_steps_back_starts_new_cells_as_usual() -> None:
    window = charged((100, 1), (50.1, 2), (55, 4))
    assert [used_at(window, second) for second in (110, 110.3)] == [7, 4]
