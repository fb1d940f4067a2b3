"""Sharing the memory for unread bytes between client addresses."""

from unittest.mock import Mock

import pytest

from smartgw.transport.body_memory import ClientMemory
from smartgw.transport.exchange import Exchange, placeholder_request

MIB = 1 << 20


class Owner:
    """A buffer that records its eviction."""

    evicted = False

    def evict(self) -> None:
        self.evicted = True


@pytest.fixture
def memory() -> ClientMemory:
    """Memory with a limit of 1,000 bytes."""
    memory = ClientMemory()
    memory.follow(2_000)
    return memory


def buffer(memory: ClientMemory, client: str, size: int) -> Owner:
    """Buffer bytes for a client, and enforce the limit."""
    owner = Owner()
    memory.hold(owner, client, size)
    memory.make_room(owner)
    return owner


@pytest.mark.parametrize(("memory_limit", "limit"), [(512 * MIB, 256 * MIB), (1 << 40, 1 << 30)])
def test_limit_follows_the_memory_limit(
    memory: ClientMemory, memory_limit: int, limit: int
) -> None:
    memory.follow(memory_limit)
    assert memory.limit == limit


def test_one_address_loses_only_its_excess(memory: ClientMemory) -> None:
    owners = [buffer(memory, "a", 100) for _ in range(6)]
    assert [owner.evicted for owner in owners] == [False] * 4 + [True] * 2
    assert memory.used == 400


def test_backpressure_comes_before_eviction(memory: ClientMemory) -> None:
    buffer(memory, "a", 100)
    assert not memory.is_tight("a")
    assert memory.is_tight("a", promised=200)
    assert not buffer(memory, "a", 100).evicted
    assert memory.is_tight("a")
    assert not memory.is_tight("b")


def test_largest_holder_makes_room_for_a_latecomer(memory: ClientMemory) -> None:
    """Each address takes almost half of the remainder, which leaves less than the last needs."""
    oldest, newest = buffer(memory, "a", 290), buffer(memory, "a", 200)
    others = [buffer(memory, client, size) for client, size in [("b", 250), ("c", 120), ("d", 60)]]
    latecomer = buffer(memory, "e", 50)
    assert newest.evicted
    assert not any(owner.evicted for owner in [oldest, *others, latecomer])


def test_many_addresses_stay_within_the_limit(memory: ClientMemory) -> None:
    for number in range(200):
        buffer(memory, str(number), 30)
        assert memory.used <= memory.limit


def test_charge_follows_a_connection_to_its_next_client(memory: ClientMemory) -> None:
    owner = buffer(memory, "a", 300)
    memory.hold(owner, "b", 250)
    assert (memory.used, memory.is_tight("a"), memory.is_tight("b")) == (250, False, True)
    memory.hold(owner, "b", 0)
    assert memory.used == 0


def test_tiny_parts_count_with_their_overhead() -> None:
    exchange = Exchange(Mock(), placeholder_request(), 0.0, 1.0)
    for _ in range(100):
        exchange.buffer_body(b"ab")
    assert exchange.buffered_bytes() > 100 * 50


def test_only_a_body_that_was_passed_on_can_be_dropped() -> None:
    exchange = Exchange(Mock(), placeholder_request(), 0.0, 1.0)
    exchange.buffer_body(bytes(1_000))
    exchange.drop_retry_copy()
    assert exchange.replayable
    assert exchange.buffered_bytes() >= 1_000

    exchange.upstream = Mock(buffered=lambda: 10)
    exchange.drop_retry_copy()
    assert not exchange.replayable
    assert exchange.buffered_bytes() == 10
