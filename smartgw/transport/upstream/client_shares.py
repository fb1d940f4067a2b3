"""Shares a full pool between client addresses.

Requests are not counted as they pass. While some are waiting, a periodic review looks at who holds
the pool's places, so a pool with room pays nothing. A place is a connection or a stream.

A request is "stalled" while it waits for its client to send the body or read the response. A review
may evict (end) a stalled request, the "victim", to free its place for a waiting one, the
"claimant". An `Exchange` is one request and its response, and its `downstream` is the client's
connection or stream.
"""

from collections import Counter
from typing import Final, NamedTuple, Protocol

from smartgw.base.client_ip import client_ip_key
from smartgw.base.fair_share import FairShare
from smartgw.transport.exchange import Exchange
from smartgw.transport.timeouts import TimedDownstream
from smartgw.transport.upstream.fair_queue import FairQueue

REVIEW_SECONDS: Final = 0.1
PLACES_PER_SECOND: Final = 20_000
"""Very large pools are reviewed less often, so that a review's cost stays small."""
MIN_STALL_SECONDS: Final = 0.5
"""A request is evicted only after it has kept the gateway waiting for this long."""
PROGRESS_BYTES: Final = 65_536
"""A request that has sent or read this much more is no longer stalled. Holding a place with it
takes 1 Mbit/s.
"""
_GRACE_SECONDS: Final = 0.25
"""Time for a place to become free by itself, before a waiting request causes an eviction."""
_CONTINUE_SECONDS: Final = 5.0
"""How long a client may wait for 100 Continue. Some apps never send it (RFC 9110 10.1.1)."""
_MAX_PROTECTED: Final = 6
"""The places that an address never loses: as many as a browser opens connections."""
_MIN_ADDRESSES: Final = 16
"""A small pool protects fewer places, so that it still takes this many addresses to fill it."""
_MAX_DECISIONS: Final = 32
"""Limits the work of one review."""
_MIN_REQUESTS: Final = 64
"""The requests that an address may always add to a crowded gateway."""
_CAUSE_SECONDS: Final = 60.0
_MAX_CAUSES: Final = 5


class Place(Protocol):
    """A connection or a stream. `paused` means that its response is not being read."""

    exchange: Exchange | None
    paused: bool


class Holder(NamedTuple):
    """A request that holds a place or wants one.

    Attributes:
        stalled: seconds for which it has been waiting for its client, 0 if it waits for the app.
    """

    tenant: str
    app_id: str
    address: str
    stalled: float = 0.0


class _Stall(NamedTuple):
    """When a request began to wait for its client, and the body bytes that had passed by then."""

    since: float
    transferred: int


def choose_victim(holders: list[Holder], claimant: Holder) -> int | None:
    """Return the index of the request that must give up its place to `claimant`, or None.

    A place never moves to an app or a tenant that would then hold more than the one that lost it,
    so a busy app cannot harm the clients of another. Among the remaining holders, only the address
    with the most places can lose one, and only if it is left with no fewer than the claimant. The
    victim is that address's longest-stalled request, which must have stalled for long enough.
    """
    held_by_tenant = Counter([holder.tenant for holder in holders])
    held_by_app = Counter([holder.app_id for holder in holders])
    held_by_address = Counter([holder.address for holder in holders])
    victim: int | None = None
    highest_rank = (0, 0.0)
    for index, holder in enumerate(holders):
        # The `+ 1` is the place that the claimant would gain.
        if holder.tenant != claimant.tenant:
            may_lose = held_by_tenant[holder.tenant] > held_by_tenant[claimant.tenant] + 1
        elif holder.app_id != claimant.app_id:
            may_lose = held_by_app[holder.app_id] > held_by_app[claimant.app_id] + 1
        else:
            may_lose = True
        # Prefer the address with the most places, and then its request that has stalled longest.
        rank = (held_by_address[holder.address], holder.stalled)
        if may_lose and rank > highest_rank:
            victim = index
            highest_rank = rank
    held, stalled = highest_rank
    # An address never loses its first few places. A small pool protects fewer of them.
    protected = min(_MAX_PROTECTED, len(holders) // _MIN_ADDRESSES)
    holds_too_many = held > max(protected, held_by_address[claimant.address] + 1)
    return victim if holds_too_many and stalled >= MIN_STALL_SECONDS else None


def waits_for_client(exchange: Exchange, response_paused: bool, now: float) -> bool:
    """Return whether a request that has a place is held up by its client, and not by the app.

    `response_paused` means that the gateway has stopped reading the response from the upstream.
    """
    downstream = exchange.downstream
    if exchange.stopped or not isinstance(downstream, TimedDownstream):
        return False  # it has ended, a plugin is holding it, or it has no client connection
    if response_paused and downstream.is_write_blocked():
        return True  # the client is not reading the response
    # Otherwise, the client can be at fault only if more of the request body is due, and the
    # gateway has not paused reading it.
    if exchange.request_done or not exchange.request.length or downstream.paused:
        return False
    # A client that expects 100 Continue is waiting for the app, at least for a while.
    awaits_continue = exchange.request.expect and not exchange.received
    return not (awaits_continue and now < exchange.started + _CONTINUE_SECONDS)


class ClientShares:
    """The reviews of one pool, for as long as requests are waiting.

    Attributes:
        dominant: the address that held more than half of the places at the last review, or empty.
        _stalls: the requests that were stalled at the last review.
    """

    __slots__ = ("_stalls", "dominant")

    def __init__(self) -> None:
        self.dominant = ""
        self._stalls: dict[Exchange, _Stall] = {}

    def review(
        self, places: list[Place], waiting: FairQueue[Exchange], opening: int, now: float
    ) -> list[Exchange]:
        """Reorder `waiting` to favor addresses with few places, and return the requests to evict.

        Args:
            places: the connections or streams of the full pool.
            opening: the number of places that are about to become available.
        """
        exchanges: list[Exchange] = []
        holders: list[Holder] = []  # parallel to `exchanges`
        stalls: dict[Exchange, _Stall] = {}
        for place in places:
            exchange = place.exchange
            # Skip idle places. Requests without an app go to the gateway's own API, which limits
            # each of its callers separately.
            if exchange is None or not exchange.app_id:
                continue
            stalled_since = now
            if waits_for_client(exchange, place.paused, now):
                stall = self._current_stall(exchange, now)
                stalls[exchange] = stall
                stalled_since = stall.since
            address = client_ip_key(exchange.client)
            exchanges.append(exchange)
            holders.append(Holder(exchange.tenant, exchange.app_id, address, now - stalled_since))
        self._stalls = stalls
        held_by_address = Counter([holder.address for holder in holders])
        self.dominant = ""
        for address, count in held_by_address.most_common(1):
            holds_majority = 2 * count > len(holders)
            if count > 1 and holds_majority:
                self.dominant = address
        waiting.rank_addresses(held_by_address, self.dominant)
        if not stalls:
            return []  # only stalled requests are evicted
        victims = _choose_victims(holders, waiting, opening, now)
        return [exchanges[index] for index in victims]

    def _current_stall(self, exchange: Exchange, now: float) -> _Stall:
        """Continue a request's stall, or begin a new one if it has made real progress.

        A fast transfer can be waiting for its next bytes at every review, just like a slow one.
        """
        transferred = exchange.received + exchange.sent_bytes
        stall = self._stalls.get(exchange)
        if stall is None or transferred >= stall.transferred + PROGRESS_BYTES:
            return _Stall(now, transferred)
        return stall


def _choose_victims(
    holders: list[Holder], waiting: FairQueue[Exchange], opening: int, now: float
) -> list[int]:
    """Return the indexes in `holders` of the requests to evict for the waiting requests.

    Each victim is replaced by its claimant in `holders`, so that later decisions see the new
    distribution. Within each app, `waiting` must list the addresses with the fewest places first.
    `opening` is the number of places that are about to become available anyway.
    """
    victims: list[int] = []
    decisions = 0
    for requests in waiting.by_app():
        for exchange in requests:
            has_just_arrived = now < exchange.started + _GRACE_SECONDS
            if has_just_arrived:
                continue  # a place may yet become free without an eviction
            if opening > 0:
                opening -= 1  # this request gets one of the new places
                continue
            decisions += 1
            if decisions > _MAX_DECISIONS:
                return victims
            claimant = Holder(exchange.tenant, exchange.app_id, client_ip_key(exchange.client))
            index = choose_victim(holders, claimant)
            if index is None:
                break  # the app's later claimants hold at least as many places, so would fail too
            holders[index] = claimant
            victims.append(index)
    return victims


class AddressShares:
    """Counts requests by app and address, but only those admitted while the gateway is crowded.

    One address could otherwise use up an app's share of `limits.requests`, so that other clients
    would be refused before they reach a pool.

    Attributes:
        requests: the app and the address of each request that is counted, as one key.
        _held: the number of requests for each of those keys.
    """

    __slots__ = ("_held", "requests")

    def __init__(self) -> None:
        self.requests: dict[Exchange, str] = {}
        self._held = FairShare()

    def admit(self, exchange: Exchange, app_id: str, free: int) -> bool:
        """Count a request, or return False if its address already has too many for this app.

        `free` is the number of further requests that the app may have. An address may hold that
        many, or `_MIN_REQUESTS` if that is more, so it always leaves room for other addresses.
        """
        holder = f"{app_id} {client_ip_key(exchange.client)}"
        if self._held.member_usage(holder) >= max(free, _MIN_REQUESTS):
            return False
        self.requests[exchange] = holder
        self._held.add("", holder)  # no tenant, because the holder already names the app
        return True

    def release(self, exchange: Exchange) -> None:
        """Stop counting a request. Unknown requests are ignored."""
        holder = self.requests.pop(exchange, None)
        if holder is not None:
            self._held.remove("", holder)


class RecentCauses:
    """The addresses that have filled a pool in the last minute, which `smartgw status` reports.

    The empty address stands for a pool that was full although no single address filled it.
    """

    __slots__ = ("_seen",)

    def __init__(self) -> None:
        self._seen: dict[str, float] = {}

    def add(self, address: str, now: float) -> None:
        """Record the cause of a full pool."""
        # Insert the address again, so that the oldest entry is always first.
        self._seen.pop(address, None)
        self._seen[address] = now
        if len(self._seen) > _MAX_CAUSES:
            oldest = next(iter(self._seen))
            del self._seen[oldest]

    def addresses(self, now: float) -> list[str]:
        """Return the recent causes."""
        return [address for address, seen in self._seen.items() if now < seen + _CAUSE_SECONDS]
