"""Timeouts for many connections and exchanges with few timers.

Each item has a `deadline` attribute, so moving a deadline costs one assignment. About once a
second, a sweep checks all items. It sets a timer only for deadlines before the next sweep.
"""

import asyncio
from abc import abstractmethod
from typing import TYPE_CHECKING, Final, Protocol

from smartgw.base.capacity import CapacityLimit
from smartgw.base.client_ip import client_ip_key
from smartgw.base.errors import Reason
from smartgw.transport.body_memory import ClientMemory
from smartgw.transport.client_address import ClientAddress
from smartgw.transport.exchange import SAFE_METHODS, Downstream, Exchange, ResponseState
from smartgw.transport.exchange_handler import ExchangeHandler
from smartgw_hosts.ticks import until_tick

if TYPE_CHECKING:
    from smartgw.settings.sections.timeouts import TimeoutsConfig

NEVER: Final = float("inf")
LINGER_SECONDS: Final = 5.0
"""How long a closing connection is still read, so that the client receives an early response."""
_SLOTS: Final = 10
_FEW_ITEMS: Final = 200
"""Up to this many items are swept at once. More are swept one slot at a time."""
_MIN_SWEEP_SECONDS: Final = 0.02
"""Keeps a tiny timeout from turning the sweeps into a busy loop."""


class Expiring(Protocol):
    """An item with a deadline, in monotonic seconds."""

    deadline: float

    def expire(self, now: float) -> None:
        """Handle an expired deadline."""


class DeadlineChecker:
    """Checks the deadlines of all registered items.

    Attributes:
        probe_after: seconds without a response after which a host is health-checked.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop, shortest: float) -> None:
        """`shortest` is the shortest deadline that will be set, in seconds."""
        self._loop = loop
        self.probe_after = 2.0
        self._slots: list[set[Expiring]] = [set() for _ in range(_SLOTS)]
        self._next = 0
        self._timer: asyncio.TimerHandle | None = None
        self._dormant = False
        """Whether the sweeps have started, but are suspended until there is an item."""
        self.configure(shortest)

    def configure(self, shortest: float) -> None:
        """Change the shortest deadline that will be set, in seconds."""
        # Sweeping twice within the shortest timeout ensures that no deadline is missed.
        self._sweep_interval = min(1.0, max(shortest / 2, _MIN_SWEEP_SECONDS))
        if self._timer is not None:
            self._timer.cancel()
            self.start()

    def start(self) -> None:
        """Start the sweeps on the running loop."""
        self._dormant = False
        self._timer = self._loop.call_later(self._sweep_interval / _SLOTS, self._sweep, _SLOTS)

    def stop(self) -> None:
        """Stop the sweeps."""
        self._dormant = False
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def add(self, item: Expiring) -> None:
        """Watch an item until `discard`."""
        self._slots[id(item) // 64 % _SLOTS].add(item)
        if self._dormant:
            self.start()

    def schedule_if_near(self, item: Expiring) -> None:
        """Set a timer if the item's deadline is too close for the next sweep."""
        if item.deadline < self._loop.time() + 2.2 * self._sweep_interval:
            self._loop.call_at(item.deadline, self._check, item)

    def discard(self, item: Expiring) -> None:
        """Stop watching an item. Unknown items are ignored."""
        self._slots[id(item) // 64 % _SLOTS].discard(item)

    def __len__(self) -> int:
        return sum(map(len, self._slots))

    def _sweep(self, slots: int) -> None:
        """Sweep at least the next `slots` slots, and schedule the following sweep."""
        count = len(self)
        if count > _FEW_ITEMS:
            self._timer = self._loop.call_later(self._sweep_interval / _SLOTS, self._sweep, 1)
        elif count:
            slots = _SLOTS
            delay = until_tick(self._sweep_interval, self._loop.time())
            self._timer = self._loop.call_later(delay, self._sweep, _SLOTS)
        else:
            self._timer = None
            self._dormant = True
        horizon = self._loop.time() + self._sweep_interval * 1.2
        for _ in range(slots):
            self._next = (self._next + 1) % _SLOTS
            for item in [item for item in self._slots[self._next] if item.deadline <= horizon]:
                self._loop.call_at(item.deadline, self._check, item)

    def _check(self, item: Expiring) -> None:
        now = self._loop.time()
        # The loop may wake slightly early. A later sweep handles a deadline that has been extended.
        due = self._timer is not None and item.deadline <= now + 0.001
        if due and item in self._slots[id(item) // 64 % _SLOTS]:
            item.expire(now)


class Timeouts:
    """The settings of `[timeouts]`, in seconds. Compiled code reads these without a lookup."""

    def __init__(self, config: TimeoutsConfig) -> None:
        self.head = config.request_headers
        self.request_body = config.request_body_idle
        self.keepalive = config.keepalive
        self.response_head = config.response_headers
        self.response_body = config.response_body_idle
        self.websocket = config.websocket_idle
        self.linger = min(LINGER_SECONDS, config.request_body_idle)


class Timing:
    """The timeouts, the deadline checker and the memory that all exchanges share."""

    def __init__(
        self, loop: asyncio.AbstractEventLoop, checker: DeadlineChecker, timeouts: Timeouts
    ) -> None:
        self.loop = loop
        self.checker = checker
        self.timeouts = timeouts
        self.unread = ClientMemory()
        """The bytes of requests and responses that wait to be read, by client address."""


class TimedDownstream(Downstream):
    """The client side of an exchange, with a single deadline that follows the exchange's state.

    Attributes:
        deadline: monotonic seconds. The creator adds this object to the `DeadlineChecker`.
        exchange: the current exchange.
        paused: reading from the client is paused.
        charged: the bytes last counted in `Timing.unread`.
    """

    __slots__ = (
        "_client",
        "_handler",
        "_timing",
        "_unsent",
        "charged",
        "deadline",
        "exchange",
        "paused",
    )

    def __init__(
        self, client_address: ClientAddress, handler: ExchangeHandler, timing: Timing
    ) -> None:
        super().__init__(client_address)
        self._handler = handler
        self._timing = timing
        self._unsent = self.charged = 0
        self._client = ""
        self.deadline = 0.0
        self.exchange: Exchange | None = None
        self.paused = False

    @abstractmethod
    def unsent(self) -> int:
        """Return the number of written bytes that the client has not acknowledged."""

    @abstractmethod
    def is_write_blocked(self) -> bool:
        """Return whether writing is blocked because the client is not reading the response."""

    @abstractmethod
    def expired(self) -> None:
        """Handle a deadline that passed between two exchanges."""

    # ---- memory ----

    def own_buffered_bytes(self) -> int:
        """Return the bytes that are buffered here, apart from the exchange's request body."""
        return 0

    def count_buffered(self) -> None:
        """Update the client's charge. This ends no request, so any callback may call it."""
        exchange = self.exchange
        size = self.own_buffered_bytes()
        if exchange is not None and exchange.received and not exchange.ended:
            size += exchange.buffered_bytes()
        if size or self.charged:
            self.charged = size
            self._timing.unread.hold(self, self.charged_client(), size)

    def charged_client(self) -> str:
        """Return the key of the latest request's original client, even behind a proxy."""
        exchange = self.exchange
        if exchange is not None:
            self._client = exchange.client
        return client_ip_key(self._client or self.client_address.peer)

    def limit_buffered(self) -> None:
        """Count the input that was just processed, and slow down or refuse a client with too much.

        This may end any request, including the current one, so call it last.
        """
        self.count_buffered()
        memory, exchange = self._timing.unread, self.exchange
        if not self.charged or not memory.is_tight(self.charged_client()):
            return
        if exchange is not None and _can_wait_unread(exchange):
            self.pause_reading()
        memory.make_room(self)

    def release_buffered(self) -> None:
        """End the client's charge, because the buffers are gone or belong to someone else."""
        self.charged = 0
        self._timing.unread.forget(self)

    def evict(self) -> None:
        """Free the buffers. The request survives if only its copy for a retry was left."""
        exchange = self.exchange
        if exchange is None or exchange.ended:
            if self.own_buffered_bytes():
                self.reset()
            return
        exchange.drop_retry_copy()
        if exchange.buffered_bytes() or self.own_buffered_bytes():
            exchange.request.keep_alive = False  # drops the pipelined requests
            self._handler.run(exchange, self._handler.evict, CapacityLimit.CLIENT_BUFFERS)

    # ---- deadlines ----

    def await_body(self, exchange: Exchange) -> None:
        """Set the deadline for the next part of the request body."""
        if exchange.is_answered:
            # A body that is being dropped keeps its first deadline, because it might never end.
            if exchange.upstream is not None:
                self._unsent = 0
                self.deadline = self._timing.loop.time() + self._timing.timeouts.request_body
        elif exchange.status:
            # In a bidirectional stream, as in gRPC, data from either side resets the timeout.
            self.await_progress(written=False)
        else:
            self._unsent = 0
            now = self._timing.loop.time()
            body = now + self._timing.timeouts.request_body
            self.deadline = min(body, self._response_deadline(exchange, now))

    def await_upload(self, exchange: Exchange) -> None:
        """Keep an exchange whose response is complete, for the rest of its request body."""
        exchange.response_state = ResponseState.ANSWERED
        self._unsent = 0
        self.deadline = self._timing.loop.time() + self._timing.timeouts.linger
        self.await_body(exchange)

    def await_response(self, exchange: Exchange) -> None:
        """Set the deadline for the response head, because the request is complete."""
        if not exchange.status:
            self.deadline = self._response_deadline(exchange, self._timing.loop.time())

    def _response_deadline(self, exchange: Exchange, now: float) -> float:
        """Return the response header deadline after part of the body has arrived.

        A read keeps its original deadline. A write gets a new deadline with each part, so that a
        long upload can finish.
        """
        if exchange.request.method not in SAFE_METHODS:
            exchange.response_deadline = now + exchange.timeout
        return exchange.response_deadline

    def await_head(self) -> None:
        exchange = self.exchange
        if exchange is not None and not exchange.status:
            self.deadline = exchange.response_deadline
            if not exchange.request_done:
                body = self._timing.loop.time() + self._timing.timeouts.request_body
                self.deadline = min(self.deadline, body)
            self._timing.checker.schedule_if_near(self)

    def await_progress(self, *, written: bool) -> None:
        """Set the deadline for the next part of the response, after a part was written or read."""
        if written:
            self._unsent = 0  # the buffer has grown, so the previous measurement is obsolete
        self.deadline = self._timing.loop.time() + self._idle_timeout(self.exchange)

    def _idle_timeout(self, exchange: Exchange | None) -> float:
        """Return the idle timeout within a response, or within a request that outlives it."""
        if exchange is not None and exchange.is_answered:
            return self._timing.timeouts.request_body
        if exchange is not None and exchange.idle_timeout:
            return exchange.idle_timeout
        return self._timing.timeouts.response_body

    def expire(self, now: float) -> None:
        """Handle an expired deadline according to the state of the exchange."""
        handler, timeouts = self._handler, self._timing.timeouts
        exchange = self.exchange
        if self._made_progress(exchange):
            # The other side is still reading, though slowly.
            self.deadline = now + self._idle_timeout(exchange)
            return
        self.deadline = now + timeouts.linger
        if exchange is None or exchange.ended:
            self.expired()
            return
        exchange.request.keep_alive = False
        if exchange.is_answered:
            handler.run(exchange, handler.end_upload)
        elif (
            not (exchange.request_done or self.paused or exchange.status)
            and timeouts.request_body <= exchange.timeout
            and (exchange.response_deadline > now or exchange.request.method not in SAFE_METHODS)
        ):
            detail = "timed out while reading the request body"
            handler.run(exchange, handler.fail, Reason.REQUEST_TIMEOUT, detail)
        else:
            handler.run(exchange, handler.timed_out, self.is_write_blocked())

    def _made_progress(self, exchange: Exchange | None) -> bool:
        """Return whether the client (or the host, in an upload) read data since the last check."""
        previous, unsent_now = self._unsent, 0
        if exchange is None or exchange.status:
            unsent_now = self.unsent()
            if exchange is not None and exchange.is_answered and exchange.upstream is not None:
                unsent_now += exchange.upstream.unsent()
        elif not exchange.request_done and exchange.request.method not in SAFE_METHODS:
            unsent_now = 0 if exchange.upstream is None else exchange.upstream.unsent()
        self._unsent = unsent_now
        return unsent_now > 0 and (not previous or unsent_now < previous)


def _can_wait_unread(exchange: Exchange) -> bool:
    """Return whether the rest of a body is needed only once the request has an upstream."""
    is_needed_now = exchange.call is not None and exchange.call.holding
    return exchange.upstream is None and not (exchange.request_done or is_needed_now)
