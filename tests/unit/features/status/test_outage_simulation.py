"""Simulated visitors meet faults, and the history must say what they saw, at any request rate."""

import random
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing
from typing import NamedTuple

import pytest

from smartgw.control.live_status import LiveState, Status
from smartgw.features.status.outages.intervals import IntervalCounter
from smartgw.features.status.outages.periods import StatusPeriods
from smartgw.features.status.outages.reader import Found, combine
from smartgw.features.status.outages.records import GatewayHistory, Selection
from smartgw.features.status.outages.store import Batch, OutageStore
from smartgw.features.tenants.former import FormerTenants
from smartgw.telemetry.app_outcomes import ABANDONED, APP_ERROR, Outcomes

START = 1_800_000_000
SERVED = "served"
MAINTENANCE = "maintenance"
LIVE = Status(state=LiveState.LIVE, message="", since=0)
EVERYTHING = Selection(app_id="shop", since=0, until=2**32)


class Request(NamedTuple):
    sent: float
    result: str = SERVED
    path: bytes = b"/"
    seconds: float = 0.01


class Fault(NamedTuple):
    """`status` is the reason that the app's status gives, `lag` seconds late."""

    start: float
    end: float
    result: str
    status: str = ""
    lag: int = 0


def record(requests: Sequence[Request], faults: Sequence[Fault], end: int) -> GatewayHistory:
    """Run one gateway's recording second by second, as its service does."""
    reports = defaultdict[int, Outcomes](Outcomes)
    for request in requests:
        outcomes = reports[int(request.sent + request.seconds) + 1]
        if request.result == MAINTENANCE:
            outcomes.intended += 1
            continue
        group = outcomes.served if request.result == SERVED else outcomes.failures(request.result)
        group.count += 1
        if request.result != SERVED or group.count == 1:
            group.describe(request.path, request.seconds)
    changes = {}
    for fault in (fault for fault in faults if fault.status):
        down = Status(state=LiveState.DOWN, reason=fault.status, message="", since=0)
        changes[int(fault.start) + fault.lag] = LIVE, down
        changes[int(fault.end) + 1] = down, LIVE
    counter, periods, batch = IntervalCounter(), StatusPeriods(START), Batch()
    for second in range(end):
        now = START + second
        if second in changes:
            periods.observe(("shop", ""), "acme", *changes[second], now)
        if second in reports:
            counter.add("shop", "acme", reports[second], now, is_failing=periods.is_down("shop"))
        for period in periods.changes(now, counter.failed_at):
            batch.outages[period.key] = period
    batch.intervals = counter.take()
    with closing(OutageStore(None)) as store:
        store.open("east/gw-1", START)
        store.write(batch)
        history = store.find(EVERYTHING)
    return GatewayHistory.model_validate_json(history.model_dump_json())


def history_of(
    requests: Sequence[Request], faults: Sequence[Fault] = (), gateways: int = 1
) -> Found:
    end = int(max(request.sent for request in requests)) + 120
    histories = {
        f"east/gw-{number}": record(requests[number::gateways], faults, end)
        for number in range(gateways)
    }
    return combine(histories, EVERYTHING, FormerTenants({}), START + end)


def visits(pause: float, end: float, jitter: Callable[[], float]) -> Iterator[float]:
    for number in range(int(end / pause)):
        yield (number + jitter()) * pause


KINDS = {
    "errors": (APP_ERROR, "", 0),
    "hang": (ABANDONED, "", 0),
    "pages": (APP_ERROR, "", 0),
    "lost host": ("no_upstream", "no_hosts", 8),
    "maintenance": (MAINTENANCE, "fixed_error", 0),
}


@pytest.mark.parametrize("gateways", [1, 3])
@pytest.mark.parametrize(
    "pause", [60, 25, 16, 15, 14, 5, 1, 0.1, pytest.param(0.01, marks=pytest.mark.extended)]
)
def test_the_history_matches_what_visitors_saw(pause: float, gateways: int) -> None:
    seeded = random.Random(f"{pause} {gateways}")
    faults, kinds, time = [], [], 0.0
    for kind in seeded.sample(list(KINDS), len(KINDS)):
        start = time + max(90, 4 * pause) * seeded.uniform(1, 1.3)
        time = start + max(20, 4 * pause) * seeded.uniform(1, 4)
        faults.append(Fault(start, time, *KINDS[kind]))
        kinds.append(kind)
    requests = []
    seen = defaultdict[int, list[Request]](list)
    for sent in visits(pause, time + 90 + pause, lambda: seeded.uniform(0, 0.2)):
        active = [n for n, fault in enumerate(faults) if fault.start <= sent < fault.end]
        if not active:
            requests.append(Request(sent))
            continue
        (number,) = active
        result = faults[number].result
        seen[number].append(Request(sent, result, seconds=15 if result == ABANDONED else 0.01))
        requests.append(seen[number][-1])
        if kinds[number] == "pages":
            requests += [Request(sent + 0.1, path=b"/favicon.ico")]

    found = history_of(requests, faults, gateways)

    assert len(found.outages) == len(faults)
    for number, recorded in enumerate(reversed(found.outages)):
        outage, failures = recorded.outage, seen[number]
        assert outage.start - START == pytest.approx(failures[0].sent, abs=max(20, pause + 2))
        assert outage.end - START == pytest.approx(failures[-1].sent, abs=max(20, pause + 2))
        assert recorded.requests.failed + recorded.requests.abandoned == len(failures)
        assert recorded.requests.abandoned == len(failures) * (kinds[number] == "hang")
        assert outage.reason == (faults[number].status or "requests_failing")
        if kinds[number] == "pages":
            assert outage.state == "degraded"
        elif kinds[number] != "hang":  # the app recovers while the last visitors still wait
            assert outage.state == "down"
    assert found.requests.failed + found.requests.abandoned == sum(map(len, seen.values()))


def states(requests: Sequence[Request]) -> list[tuple[str, str, int]]:
    return [
        (item.outage.state, item.outage.reason, item.requests.failed)
        for item in history_of(sorted(requests)).outages
    ]


@pytest.mark.parametrize(("pause", "hours"), [(20, 0.04), (300, 8)])
def test_a_crawler_of_broken_urls_makes_no_outage_but_is_counted(pause: int, hours: float) -> None:
    count = int(hours * 3600 / pause)
    crawler = [Request(n * pause, APP_ERROR, b"/feed/%d" % (n % 2)) for n in range(count)]
    found = history_of(crawler)
    assert (found.outages, found.requests.failed) == ([], count)


@pytest.mark.parametrize(
    ("path", "result"),
    [(b"/api", APP_ERROR), (b"/orders/%d", APP_ERROR), (b"/new", "no_upstream")],
)
def test_an_app_without_a_home_page_can_be_down(path: bytes, result: str) -> None:
    failures = [Request(60 * n, result, path.replace(b"%d", b"%d" % n)) for n in range(1, 7)]
    assert states([Request(0, path=b"/api"), *failures]) == [("down", "requests_failing", 6)]


def test_a_new_url_that_many_visitors_fail_at_is_listed() -> None:
    failures = [Request(n, APP_ERROR, b"/checkout") for n in range(90)]
    assert states([*failures, *map(Request, range(90))]) == [("degraded", "url_failing", 90)]


def test_half_of_the_requests_failing_is_one_outage() -> None:
    requests = [Request(n, APP_ERROR if 40 <= n < 81 and n % 2 else SERVED) for n in range(200)]
    assert states(requests) == [("degraded", "requests_failing", 20)]


@pytest.mark.parametrize("pause", [30, 1, 0.05])
def test_stray_errors_neither_make_an_outage_nor_hide_one(pause: float) -> None:
    start, end = 1000 * pause + 300, 1000 * pause + 410
    times = list(visits(pause, 2 * end, lambda: 0))
    requests = [
        Request(sent, APP_ERROR if start <= sent < end or number % 400 == 77 else SERVED)
        for number, sent in enumerate(times)
    ]
    found = history_of(requests)
    ((outage, _, counts, _),) = found.outages
    assert (outage.start - START, outage.end - START) == pytest.approx((start, end), abs=60)
    during = [item for item in requests if outage.start - 1 <= START + item.sent < outage.end]
    assert counts.failed == sum(item.result != SERVED for item in during)
    assert found.requests.failed == sum(item.result != SERVED for item in requests)


def test_visitors_who_leave_a_long_poll_make_no_outage() -> None:
    busy = [Request(n, *((ABANDONED, b"/poll", 9) if n % 4 == 0 else ())) for n in range(600)]
    assert states(busy) == []
    quiet = [Request(100 * n, ABANDONED, b"/poll", 9) for n in range(1, 9)]
    assert states([Request(0, SERVED, b"/poll", 30), *quiet]) == []


def test_a_restart_that_every_request_waited_for_is_no_outage() -> None:
    restart = Fault(30, 35, SERVED, "app_unreachable")
    assert history_of(list(map(Request, range(60))), [restart]).outages == []
