"""Which request gives up its place at a full host, and which address goes first."""

from dataclasses import dataclass
from unittest.mock import Mock

import pytest

from smartgw.base.capacity import CapacityLimit
from smartgw.control.health.capacity import CapacityWatch
from smartgw.transport.exchange import Exchange, placeholder_request
from smartgw.transport.timeouts import TimedDownstream
from smartgw.transport.upstream.client_shares import (
    PROGRESS_BYTES,
    AddressShares,
    ClientShares,
    Holder,
    Place,
    choose_victim,
    waits_for_client,
)
from smartgw.transport.upstream.fair_queue import FairQueue

VISITOR = Holder("", "shop", "visitor")


def holding(
    count: int, address: str, stalled: float = 9.0, app: str = "shop", tenant: str = ""
) -> list[Holder]:
    return [Holder(tenant, app, address, stalled)] * count


def crowd(count: int, each: int) -> list[Holder]:
    return [holder for number in range(count) for holder in holding(each, str(number))]


def test_largest_holder_loses_its_longest_stall() -> None:
    holders = [*holding(200, "office", 600), *holding(299, "hog", 2), *holding(1, "hog", 3)]
    assert choose_victim(holders, VISITOR) == 499


@pytest.mark.parametrize(
    ("holders", "claimant", "evicts"),
    [
        pytest.param(holding(500, "hog", 0), VISITOR, False, id="waiting for the app"),
        pytest.param(holding(500, "hog", 0.2), VISITOR, False, id="brief stall"),
        pytest.param(holding(500, "visitor"), VISITOR, False, id="own address"),
        pytest.param(
            holding(300, "load test", 0) + holding(200, "office"), VISITOR, False, id="second"
        ),
        pytest.param(holding(251, "hog") + holding(250, "visitor"), VISITOR, False, id="even"),
        pytest.param(holding(252, "hog") + holding(250, "visitor"), VISITOR, True, id="uneven"),
        pytest.param(crowd(84, 6), VISITOR, False, id="protected places"),
        pytest.param(crowd(72, 7), VISITOR, True, id="above the protected places"),
        pytest.param(holding(2, "hog"), VISITOR, True, id="small pool"),
        pytest.param(holding(1, "lone"), VISITOR, False, id="only place"),
        pytest.param(holding(500, "hog", app="blog"), VISITOR, True, id="larger app"),
        pytest.param(
            crowd(300, 1) + holding(200, "office", app="blog"), VISITOR, False, id="smaller app"
        ),
        pytest.param(
            crowd(300, 1) + holding(200, "office", app="blog", tenant="other"),
            Holder("", "new", "visitor"),
            False,
            id="smaller tenant",
        ),
    ],
)
def test_eviction_rules(holders: list[Holder], claimant: Holder, evicts: bool) -> None:
    assert (choose_victim(holders, claimant) is not None) is evicts


def upload(client: str = "192.0.2.1", *, paused: bool = False, blocked: bool = False) -> Exchange:
    """Return an unfinished upload that began at time 0."""
    downstream = Mock(TimedDownstream, paused=paused, client_address=Mock(peer=client))
    downstream.is_write_blocked.return_value = blocked
    request = placeholder_request()
    request.length = 999
    exchange = Exchange(downstream, request, 0.0, 60.0)
    exchange.target = Mock(app_id="shop")
    return exchange


def test_upload_waits_for_its_client_unless_the_app_holds_it_up() -> None:
    assert waits_for_client(upload(), False, 1.0)
    assert not waits_for_client(upload(paused=True), False, 1.0)
    expecting = upload()
    expecting.request.expect = True
    assert not waits_for_client(expecting, False, 1.0)
    assert waits_for_client(expecting, False, 10.0)


@pytest.mark.parametrize("paused", [False, True])
@pytest.mark.parametrize("blocked", [False, True])
def test_complete_request_waits_only_for_a_slow_reader(paused: bool, blocked: bool) -> None:
    exchange = upload(blocked=blocked)
    exchange.end_request()
    assert waits_for_client(exchange, paused, 1.0) is (paused and blocked)


@dataclass
class Connection:
    exchange: Exchange | None
    paused: bool = False


def test_review_evicts_once_for_each_waiting_request() -> None:
    """An IPv6 network is one client, and a place that is already opening is not freed again."""
    places: list[Place] = [Connection(upload(f"2001:db8:0:{number}::1")) for number in range(20)]
    waiting: FairQueue[Exchange] = FairQueue()
    waiting.add(upload("2001:db8::2"), "2001:db8::/48")
    visitors = [upload(), upload()]
    for visitor in visitors:
        waiting.add(visitor, visitor.client)
    shares = ClientShares()
    assert shares.review(places, waiting, 0, 1.0) == []
    assert shares.dominant == "2001:db8::/48"
    assert len(set(shares.review(places, waiting, 0, 2.0))) == 2
    assert len(shares.review(places, waiting, 1, 2.0)) == 1
    for visitor in visitors:
        assert waiting.peek() is visitor
        waiting.take(visitor)
    assert waiting.peek().client == "2001:db8::2"


@pytest.mark.parametrize("counter", ["received", "sent_bytes"])
@pytest.mark.parametrize(("step", "evicts"), [(100, True), (PROGRESS_BYTES // 2, False)])
def test_only_slow_transfers_are_evicted(counter: str, step: int, evicts: bool) -> None:
    """Every review finds these requests waiting for their clients, however fast those are."""
    places: list[Place] = [Connection(upload("192.0.2.2")) for _ in range(20)]
    waiting: FairQueue[Exchange] = FairQueue()
    waiting.add(upload(), "192.0.2.1")
    shares, victims = ClientShares(), []
    for review in range(20):
        for place in places:
            setattr(place.exchange, counter, review * step)
        victims += shares.review(places, waiting, 0, 1 + review / 10)
    assert bool(victims) is evicts


def test_addresses_take_turns() -> None:
    waiting: FairQueue[Exchange] = FairQueue()
    for client in "aaabbc":
        waiting.add(upload(client), client)
    served = ""
    while waiting:
        served += waiting.peek().client
        waiting.take(waiting.peek())
    assert served == "abcaba"


def test_address_leaves_requests_for_others() -> None:
    shares = AddressShares()
    admitted = [request for _ in range(200) if shares.admit(request := upload(), "shop", 100)]
    assert len(admitted) == 100
    assert shares.admit(upload("192.0.2.2"), "shop", 100)
    shares.release(admitted[0])
    assert shares.admit(upload(), "shop", 100)


@pytest.mark.parametrize(
    ("causes", "names", "advises_hosts"),
    [(["192.0.2.1"], True, False), (["192.0.2.1", ""], True, True), ([""], False, True)],
)
def test_status_names_the_cause(causes: list[str], names: bool, advises_hosts: bool) -> None:
    watch, zeros = CapacityWatch(), dict.fromkeys(CapacityLimit, 0)
    assert not list(watch.findings(zeros, zeros, 0.0))
    (finding,) = watch.findings(zeros | {CapacityLimit.TUNNEL_STREAMS: 9}, zeros, 1.0, causes)
    assert ('ip_filter = { deny = ["192.0.2.1"] }' in str(finding.facts["next"])) is names
    assert ("Add hosts" in str(finding.facts["next"])) is advises_hosts
