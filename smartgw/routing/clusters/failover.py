"""Failover between clusters, circuit breakers and the retry budget.

The decision tables below implement docs/regions/ownership-and-failover.md. Times are
monotonic seconds.
"""

import copy
import hashlib
from collections import deque
from collections.abc import Container
from enum import Enum, IntEnum, auto

from smartgw.routing.clusters.view import ClusterView
from smartgw_hosts.backoff import Backoff
from smartgw_hosts.ownership.clusters import ClusterState

_FAILURE_THRESHOLD = 5
"""Consecutive failures that open the circuit breaker of a peer."""
_MIN_OPEN_SECONDS, _MAX_OPEN_SECONDS = 1.0, 10.0
# Requests with no alternative may still try a peer whose circuit is open, but only a few at a time.
# The per-app limit stops one slow app from hiding the peer's recovery from other apps.
_MAX_LAST_RESORT, _MAX_LAST_RESORT_PER_APP = 8, 4
_RETRY_SHARE, _RETRY_SECONDS, _MIN_RETRIES_PER_SECOND = 0.2, 10, 10
_MAX_CACHED_APPS = 4_096


class AttemptTarget(IntEnum):
    """The destination of an attempt. An IntEnum makes the table lookups faster."""

    LOCAL = auto()
    OWNER = auto()
    PEER = auto()


class AttemptOutcome(IntEnum):
    """The result of an attempt."""

    ANSWERED = auto()
    """A response below 500."""
    FAILED = auto()
    """A response of 500 and above from the app."""
    SUSPENDED = auto()
    """The app is suspended, retired or moving in that cluster."""
    MISPLACED = auto()
    """A host rejected the request with 421 without processing it."""
    NOTHING = auto()
    """No host or gateway to try."""
    REFUSED = auto()
    """No connection, or a timeout while connecting. Nothing was sent."""
    BROKEN = auto()
    """The connection broke, or the response was malformed."""
    SILENT = auto()
    """The request was sent, but the host or peer no longer responds to anything."""
    TIMED_OUT = auto()
    """No response in time, although the host or peer responds to checks."""


class NextAction(Enum):
    """What the router does after an attempt."""

    RETURN = auto()
    """Return this response to the client."""
    NEXT = auto()
    """Try the next cluster. If none is left, report the first failure."""
    END = auto()
    """Report this failure, without trying another cluster."""
    FOLLOW = auto()
    """Retry once at the owner named by the newest cluster list."""


_FAILURE = (
    AttemptOutcome.NOTHING,
    AttemptOutcome.REFUSED,
    AttemptOutcome.BROKEN,
    AttemptOutcome.SILENT,
    AttemptOutcome.TIMED_OUT,
)
_RETURN_RESPONSE = {
    AttemptOutcome.ANSWERED: NextAction.RETURN,
    AttemptOutcome.FAILED: NextAction.RETURN,
    AttemptOutcome.SUSPENDED: NextAction.RETURN,
}
_TRY_NEXT = dict.fromkeys(_FAILURE, NextAction.NEXT)
# The write may have been processed, and only the client knows whether retrying it is safe.
_NO_RETRY = dict.fromkeys(_FAILURE, NextAction.END)
# A forwarded request travels only one hop, so its 421 is not followed.
_ONE_HOP = {AttemptOutcome.MISPLACED: NextAction.END}
_FOLLOW_OWNER = {AttemptOutcome.MISPLACED: NextAction.FOLLOW}

READ: dict[AttemptTarget, dict[AttemptOutcome, NextAction]] = {
    AttemptTarget.LOCAL: _RETURN_RESPONSE | _TRY_NEXT | _FOLLOW_OWNER,
    AttemptTarget.OWNER: _RETURN_RESPONSE | _TRY_NEXT | _ONE_HOP,
    # Another cluster may succeed where a fallback peer failed.
    AttemptTarget.PEER: _RETURN_RESPONSE
    | {AttemptOutcome.FAILED: NextAction.NEXT, AttemptOutcome.MISPLACED: NextAction.NEXT}
    | _TRY_NEXT,
}
"""The next action for GET, HEAD and OPTIONS, except for upgrades to an app with an owner."""
WRITE: dict[AttemptTarget, dict[AttemptOutcome, NextAction]] = {
    AttemptTarget.LOCAL: _RETURN_RESPONSE | _NO_RETRY | _FOLLOW_OWNER,
    AttemptTarget.OWNER: _RETURN_RESPONSE | _NO_RETRY | _ONE_HOP,
}
"""The next action for all other requests. The owner is the only peer that receives writes."""
_RETRY_UNSENT = {AttemptOutcome.NOTHING: NextAction.NEXT, AttemptOutcome.REFUSED: NextAction.NEXT}
_OWNERLESS = _RETURN_RESPONSE | _NO_RETRY | _ONE_HOP | _RETRY_UNSENT
OWNERLESS_WRITE: dict[AttemptTarget, dict[AttemptOutcome, NextAction]] = {
    AttemptTarget.LOCAL: _OWNERLESS,
    AttemptTarget.PEER: _OWNERLESS,
}
"""The next action for writes to apps without an owner. Any peer may receive a write that no host
has started to process.
"""


class Attempt:
    """An attempt at one cluster.

    Immutable, but not a dataclass: one is created for each forwarded request.
    """

    __slots__ = ("cluster", "target")

    def __init__(self, target: AttemptTarget, cluster: str) -> None:
        self.target = target
        self.cluster = cluster


class Breaker:
    """The circuit breaker of one peer.

    While it is open, one probe request is allowed after a delay, and a failed probe doubles the
    delay. Any response closes the breaker. A slow app does not open it.
    """

    __slots__ = (
        "_backoff",
        "_deadline",
        "_failures",
        "_generation",
        "_last_resort",
        "_last_resort_by_app",
        "_probing",
    )

    def __init__(self) -> None:
        self._failures = 0
        self._deadline: float | None = None
        self._backoff = Backoff(_MIN_OPEN_SECONDS, _MAX_OPEN_SECONDS)
        self._probing = False
        self._last_resort = 0
        self._last_resort_by_app: dict[str, int] = {}
        # Incremented on each state change, so that results of earlier requests are ignored.
        self._generation = 0

    @property
    def is_open(self) -> bool:
        """Whether the breaker is open."""
        return self._deadline is not None

    def admits(self, now: float) -> bool:
        """Return whether a request that has other options may go to this peer."""
        return self._deadline is None or (now >= self._deadline and not self._probing)

    def admits_last_resort(self, app_id: str) -> bool:
        """Return whether a request that has no other option may go to this peer."""
        if self._deadline is None:
            return True
        return (
            self._last_resort < _MAX_LAST_RESORT
            and self._last_resort_by_app.get(app_id, 0) < _MAX_LAST_RESORT_PER_APP
        )

    def begin(self, now: float, app_id: str) -> int:
        """Record the start of a request. Pass the result to `end`."""
        if self._deadline is not None:
            self._last_resort += 1
            self._last_resort_by_app[app_id] = self._last_resort_by_app.get(app_id, 0) + 1
            self._probing = self._probing or now >= self._deadline
        return self._generation

    def end(
        self,
        generation: int,
        now: float,
        app_id: str,
        outcome: AttemptOutcome | None,
        responded: bool,
    ) -> bool:
        """Record the end of a request. Return whether this opened the breaker.

        `outcome` is None if the client disconnected. `responded` is true if the peer's gateway sent
        any response, including an error.
        """
        same_generation = generation == self._generation
        if same_generation and self._deadline is not None:
            self._last_resort -= 1
            self._last_resort_by_app[app_id] -= 1
        if responded:
            self.record_response()
        elif same_generation and (outcome is None or outcome is AttemptOutcome.TIMED_OUT):
            self._probing = False
        elif same_generation:
            return self._failed(now)
        return False

    def record_response(self) -> None:
        """Record a response from the peer's gateway."""
        self._failures = 0
        if self._deadline is not None:
            self._deadline = None
            self._backoff.reset()
            self._next_generation()

    def _failed(self, now: float) -> bool:
        self._failures += 1
        opens = self._deadline is None and self._failures >= _FAILURE_THRESHOLD
        if opens or self._probing:
            self._deadline = now + self._backoff.next_delay()
            self._next_generation()
        return opens

    def _next_generation(self) -> None:
        self._generation += 1
        self._last_resort = 0
        self._last_resort_by_app.clear()
        self._probing = False


class RetryBudget:
    """Limits an app's retries, so that a dead cluster does not double the traffic.

    Moving a request to another host before anything was sent does not count as a retry.
    """

    __slots__ = ("_past", "_retries", "_second", "_traffic", "_window_end")

    def __init__(self) -> None:
        self._past: deque[tuple[int, int, int]] = deque()
        self._second = 0
        self._window_end = 0.0
        self._traffic = 0
        self._retries = 0

    def count(self, now: float) -> None:
        """Count a request."""
        if now >= self._window_end:
            self._roll(now)
        self._traffic += 1

    def can_retry(self, now: float) -> bool:
        """Return whether one more retry is allowed."""
        if now >= self._window_end:
            self._roll(now)
        if self._retries < _MIN_RETRIES_PER_SECOND:
            return True
        traffic = self._traffic + sum(second[1] for second in self._past)
        retries = self._retries + sum(second[2] for second in self._past)
        return retries < max(_RETRY_SHARE * traffic, _MIN_RETRIES_PER_SECOND * _RETRY_SECONDS)

    def take(self, now: float) -> bool:
        """Use one retry. Return whether it is allowed."""
        if not self.can_retry(now):
            return False
        self._retries += 1
        return True

    def _roll(self, now: float) -> None:
        """Advance to a new one-second bucket if the current bucket has ended."""
        if self._traffic or self._retries:
            self._past.append((self._second, self._traffic, self._retries))
        self._second = int(now)
        self._window_end = self._second + 1.0
        self._traffic = self._retries = 0
        while self._past and self._past[0][0] <= self._second - _RETRY_SECONDS:
            self._past.popleft()


class Failover:
    """Shared failover state: peer breakers, and each app's retry budget and peer order."""

    def __init__(self) -> None:
        self._budgets: dict[str, RetryBudget] = {}
        self._breakers: dict[str, Breaker] = {}
        self._orders: dict[str, tuple[str, ...]] = {}
        self._ordered: ClusterView | None = None

    def budget(self, app_id: str) -> RetryBudget:
        """Return the retry budget of an app."""
        budget = self._budgets.get(app_id)
        if budget is None:
            if len(self._budgets) >= _MAX_CACHED_APPS:
                self._budgets.clear()
            budget = self._budgets[app_id] = RetryBudget()
        return budget

    def breaker(self, cluster: str) -> Breaker:
        """Return the circuit breaker of a peer."""
        breaker = self._breakers.get(cluster)
        if breaker is None:
            breaker = self._breakers[cluster] = Breaker()
        return breaker

    def isolated_copy(self) -> Failover:
        """Return a copy for `explain`. Changes to it do not affect requests."""
        other = Failover()
        other._breakers = copy.deepcopy(self._breakers)
        return other

    def open_circuits(self) -> tuple[str, ...]:
        """Return the peers with an open circuit breaker, sorted."""
        return tuple(sorted(name for name, breaker in self._breakers.items() if breaker.is_open))

    def apply_view(self, view: ClusterView) -> None:
        """Forget the peer orders of any other view, and the breakers of unlisted clusters."""
        if view is not self._ordered:
            self._ordered = view
            self._orders.clear()
            self._breakers = {n: each for n, each in self._breakers.items() if n in view.peers}

    def order(self, view: ClusterView, app_id: str) -> tuple[str, ...]:
        """Return the peers in the order in which an app's requests try them.

        Rendezvous hashing gives each app its own order, which spreads a failed cluster's load
        across the remaining peers. Adding or removing a cluster does not reorder the others.
        Draining clusters come last.
        """
        self.apply_view(view)
        order = self._orders.get(app_id)
        if order is None:
            app = app_id.encode()
            app = len(app).to_bytes(4, "big") + app

            def rank(cluster: str) -> tuple[bool, bytes]:
                score = hashlib.blake2b(app + cluster.encode(), digest_size=8).digest()
                return view.peers[cluster].state is not ClusterState.DRAINING, score

            order = tuple(sorted(view.peers, key=rank, reverse=True))
            if len(self._orders) >= _MAX_CACHED_APPS:
                self._orders.clear()
            self._orders[app_id] = order
        return order


class RetryPlan:
    """Tracks one request's attempts across clusters.

    Attributes:
        attempt: the current attempt, None before the first.
        attempt_count: the number of attempts so far, including those before this plan.
        intended: the cluster that should serve the request.
        in_flight: whether the current attempt is at a peer and has not ended.
        seeks_hosts: any cluster may serve the app and this one has no host for it, so trying
            peers is not a failover.
    """

    __slots__ = (
        "_app",
        "_circuit_open",
        "_deadline",
        "_failover",
        "_followed",
        "_generation",
        "_local",
        "_queue",
        "_skipped",
        "_table",
        "_view",
        "attempt",
        "attempt_count",
        "in_flight",
        "intended",
        "seeks_hosts",
    )

    def __init__(
        self,
        failover: Failover,
        view: ClusterView,
        app_id: str,
        *,
        read: bool,
        owned: bool = True,
        skipped: Container[str] = (),
        seeks_hosts: bool = False,
    ) -> None:
        """Start a plan without any attempt.

        Args:
            read: the request may fail over, even after a cluster has received it.
            owned: one cluster owns the app.
            skipped: peers that are not tried.
        """
        self.seeks_hosts = seeks_hosts
        self._skipped = skipped
        self._failover = failover
        self._view = view
        self._app = app_id
        self._table = READ if read else WRITE if owned else OWNERLESS_WRITE
        self._deadline = 0.0
        self._local = False
        # Built only after the first attempt fails, which is rare.
        self._queue: deque[tuple[AttemptTarget, str]] | None = None
        self._circuit_open: list[tuple[AttemptTarget, str]] = []
        self._followed = False
        self.in_flight = False
        self._generation = 0
        self.attempt: Attempt | None = None
        self.attempt_count = 0
        self.intended = view.own_id

    def to_owner(self, owner: str, deadline: float, now: float, *, local: bool) -> Attempt | None:
        """Return the first attempt, or None if no cluster may be tried.

        The attempt goes to the owner unless the owner's breaker is open. `local` is true if a local
        host also serves the app.
        """
        self.intended = owner
        self._deadline = deadline
        self._local = local
        if self._failover.breaker(owner).admits(now):
            return self._begin(AttemptTarget.OWNER, owner, now)
        self._circuit_open.append((AttemptTarget.OWNER, owner))
        return self.next(now)

    def only_at(self, peer: str, deadline: float, now: float) -> Attempt | None:
        """Return the only attempt for a request that just one peer can serve, or None."""
        self._queue = deque()
        return self.to_owner(peer, deadline, now, local=False)

    def after_local(self, deadline: float, *, attempted: bool) -> None:
        """Start the plan after the local hosts failed. `attempted` is true if one was tried."""
        self._deadline = deadline
        self.attempt = Attempt(AttemptTarget.LOCAL, self._view.own_id)
        self.attempt_count = int(attempted)

    def postpone_local(self) -> None:
        """Return to this cluster after the peers, because some of its hosts were not tried."""
        local = AttemptTarget.LOCAL, self._view.own_id
        if local not in self._remaining():
            self._remaining().append(local)

    def _remaining(self) -> deque[tuple[AttemptTarget, str]]:
        """Return the clusters that have not been tried, in order."""
        queue = self._queue
        if queue is None:
            queue = self._queue = deque()
            if self._table is not WRITE and (self._view.failover or self.seeks_hosts):
                if self._local:
                    queue.append((AttemptTarget.LOCAL, self._view.own_id))
                for name in self._failover.order(self._view, self._app):
                    if name != self.intended and name not in self._skipped:
                        queue.append((AttemptTarget.PEER, name))
        return queue

    def next_action(self, outcome: AttemptOutcome) -> NextAction:
        """Return the next action for this outcome of the current attempt."""
        assert self.attempt is not None
        return self._table[self.attempt.target][outcome]

    def has_next(self, now: float, *, replayable: bool, sent: bool) -> bool:
        """Return whether `next` would return an attempt. The arguments are the same."""
        if now >= self._deadline or not replayable:
            return False
        if sent and not self._failover.budget(self._app).can_retry(now):
            return False
        return any(self._admitted(target, name, now) for target, name in self._remaining())

    def next(self, now: float, *, replayable: bool = True, sent: bool = False) -> Attempt | None:
        """Return the next attempt, or None. Call `end` for the previous attempt first.

        `replayable` is true if the complete request is still buffered, and `sent` is true if any
        part of it was sent.
        """
        if (
            now >= self._deadline
            or (self.attempt_count and not replayable)
            or not (self._remaining() or self._circuit_open)
        ):
            return None
        chosen = self._choose(now)
        if chosen is None or (sent and not self._failover.budget(self._app).take(now)):
            return None
        return self._begin(*chosen, now)

    def repeat(self, attempt: Attempt, now: float) -> Attempt:
        """Return to an earlier attempt. Call `end` for the previous attempt first."""
        return self._begin(attempt.target, attempt.cluster, now)

    def follow(
        self, view: ClusterView, deadline: float, now: float, pinned: str | None = None
    ) -> Attempt | None:
        """Return an attempt at the app's new owner after a 421, or None.

        `view` is the newest list of clusters, and `pinned` the app's newest `owner`. A request
        follows only one 421.
        """
        owner = view.owner(self._app, pinned)
        if self._followed or owner is None or owner not in view.peers or now >= deadline:
            return None
        if not self._failover.breaker(owner).admits_last_resort(self._app):
            return None
        self._followed = True
        if self._table is OWNERLESS_WRITE:
            self._table = WRITE
        self._queue = deque()
        self._circuit_open.clear()
        self._view = view
        self._deadline = deadline
        self.intended = owner
        return self._begin(AttemptTarget.OWNER, owner, now)

    def end(self, outcome: AttemptOutcome | None, now: float, *, responded: bool) -> bool:
        """End the current attempt. Return whether this opened its cluster's breaker.

        See `Breaker.end` for the arguments. Further calls for the same attempt do nothing.
        """
        if self.attempt is None or not self.in_flight:
            return False
        self.in_flight = False
        breaker = self._failover.breaker(self.attempt.cluster)
        return breaker.end(self._generation, now, self._app, outcome, responded)

    def _admitted(self, target: AttemptTarget, cluster: str, now: float) -> bool:
        return target is AttemptTarget.LOCAL or self._failover.breaker(cluster).admits(now)

    def _choose(self, now: float) -> tuple[AttemptTarget, str] | None:
        queue = self._remaining()
        while queue:
            target, cluster = queue.popleft()
            if self._admitted(target, cluster, now):
                return target, cluster
            self._circuit_open.append((target, cluster))
        # As a last resort, try the peers whose circuit is open.
        while self._circuit_open:
            target, cluster = self._circuit_open.pop(0)
            if self._failover.breaker(cluster).admits_last_resort(self._app):
                return target, cluster
        return None

    def _begin(self, target: AttemptTarget, cluster: str, now: float) -> Attempt:
        self.attempt_count += 1
        if target is not AttemptTarget.LOCAL:
            self._generation = self._failover.breaker(cluster).begin(now, self._app)
            self.in_flight = True
        self.attempt = Attempt(target, cluster)
        return self.attempt
