"""Simulates an app's traffic in virtual time, with the real load balancer and host scores."""

import heapq
import itertools
import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from random import Random
from statistics import quantiles

from smartgw.features.status.avoided_hosts import AvoidanceHistory
from smartgw.proxy.load_balancer import pick, pick_for_session
from smartgw.proxy.worker.avoided_hosts import Avoidance
from smartgw.routing.host_candidate import HostCandidate
from smartgw.routing.host_score import HostFault

APP = "shop"
PATIENCE = 8.0
"""Seconds after which a client gives up."""


@dataclass(frozen=True)
class Host:
    """How a host behaves from `start` to `end`. At other times, it is healthy.

    Attributes:
        errors: the fraction of requests that get a 500.
        rejects: the fraction of requests that get a 404.
        is_placeholder: it answers at once with 200, but not with the app's page.
        delay: additional seconds before each response head.
        threads: how many requests it serves at once, at all times. Others queue.
        slowness: how many times as long its work takes.
        cold: the number of its first requests from `start` whose work takes twenty times as long.
        joins: when it begins to get requests.
    """

    errors: float = 0.0
    rejects: float = 0.0
    is_placeholder: bool = False
    fails_writes: bool = False
    truncates: bool = False
    delay: float = 0.0
    threads: int = 1_000
    slowness: float = 1.0
    cold: int = 0
    joins: float = -math.inf
    start: float = 0.0
    end: float = math.inf


@dataclass(frozen=True)
class Visitors:
    """A Poisson stream of requests for one page.

    Attributes:
        rate: requests per second.
        seconds: the page's mean time to a response head.
        body_seconds: how long the body takes, because it is a stream or its client is slow.
        has_long_tail: that time is log-normal, instead of close to its mean.
        errors: the fraction of these requests that get a 500 from every host.
        rejects: the same for 404.
        session: the host to which the clients stick.
        shares_addresses: the clients are the same as those of the first stream.
    """

    rate: float
    clients: int = 200
    writes: float = 0.25
    seconds: float = 0.05
    body_seconds: float = 0.01
    has_long_tail: bool = False
    errors: float = 0.0
    rejects: float = 0.0
    session: int | None = None
    shares_addresses: bool = False


@dataclass(frozen=True)
class Visit:
    """A request and its result. `met_suspicion` means that some host was avoided for it."""

    at: float
    visitors: Visitors
    is_read: bool
    host: int
    seconds: float
    has_failed: bool
    met_suspicion: bool


class Candidate(HostCandidate):
    """What one worker knows about a host."""

    def __init__(
        self, name: int, weight: int = 100, outstanding: int = 0, suspect: bool = False
    ) -> None:
        super().__init__()
        self.name = name
        self.weight = weight
        self.outstanding = outstanding
        self.suspect = suspect


class Simulation:
    """Runs traffic from a minute before time 0 until `seconds`.

    With `is_plain`, each request goes to the less loaded of two random hosts instead.
    `avoid_bad_hosts` is the app's setting.

    Attributes:
        warned_about: the hosts that `smartgw status` has named at any time.
    """

    def __init__(
        self,
        hosts: Sequence[Host],
        *traffic: Visitors,
        seconds: float = 120,
        workers: int = 1,
        seed: int = 1,
        is_plain: bool = False,
        avoid_bad_hosts: bool = True,
    ) -> None:
        self.visits: list[Visit] = []
        self.workers = [[Candidate(name) for name in range(len(hosts))] for _ in range(workers)]
        self.warned_about: set[int] = set()
        self._history = AvoidanceHistory()
        self._hosts = hosts
        self._traffic = traffic
        self._is_plain = is_plain
        self._is_scored = avoid_bad_hosts and not is_plain
        # The balancer has its own random numbers, so that both kinds of run get the same traffic.
        self._random = Random(seed)
        self._balancer_random = Random(-seed - 1)
        self._served_cold = [0] * len(hosts)
        self._free_at = [[-math.inf] * host.threads for host in hosts]
        self._events: list[tuple[float, int, Callable[[float], None]]] = []
        self._order = itertools.count()
        for visitors in traffic:
            self._schedule(-60, partial(self._visit, visitors))
        self._schedule(-60, self._report)
        while self._events[0][0] < seconds:
            now, _, event = heapq.heappop(self._events)
            event(now)

    def between(self, start: float, end: float = math.inf) -> list[Visit]:
        """Return the requests that the first stream of visitors made in a period."""
        visits = (visit for visit in self.visits if visit.visitors is self._traffic[0])
        return [visit for visit in visits if start <= visit.at < end]

    def share(self, host: int, start: float, end: float = math.inf) -> float:
        """Return a host's fraction of those requests."""
        visits = self.between(start, end)
        return sum(visit.host == host for visit in visits) / len(visits)

    def spoiled(self, start: float, limit: float = 1.0) -> float:
        """Return the fraction of those requests that failed or took over `limit` seconds."""
        visits = self.between(start)
        return sum(visit.has_failed or visit.seconds > limit for visit in visits) / len(visits)

    def p99(self, start: float) -> float:
        """Return the 99th percentile of those requests' times."""
        return quantiles([visit.seconds for visit in self.between(start)], n=100)[98]

    def _schedule(self, at: float, event: Callable[[float], None]) -> None:
        heapq.heappush(self._events, (at, next(self._order), event))

    def _report(self, now: float) -> None:
        self._schedule(now + 2, self._report)
        for host in itertools.chain(*self.workers):
            score = host.score_for(APP)
            if score.is_reported(now):
                item = Avoidance(APP, str(host.name), score.fault, score.last_fault_at)
                self._history.add(item, now)
        reported = self._history.report(lambda _: True, now)
        self.warned_about.update(int(item.host) for item in reported if item.lasting)

    def _choose(self, visitors: Visitors, client: str, is_read: bool, now: float) -> Candidate:
        random = self._balancer_random
        hosts = [
            host for host in random.choice(self.workers) if now >= self._hosts[host.name].joins
        ]
        if visitors.session is not None:
            own, other = hosts[visitors.session], hosts[visitors.session - 1]
            return pick_for_session(own, other, APP, client, now, is_read=is_read)
        if self._is_plain:
            return min(random.sample(hosts, min(2, len(hosts))), key=lambda host: host.outstanding)
        chosen = pick(
            hosts,
            lambda host: host,
            random.random,
            APP,
            client=client,
            is_read=is_read,
            now=now,
            avoid_bad_hosts=self._is_scored,
        )
        assert chosen is not None
        return chosen

    def _visit(self, visitors: Visitors, now: float) -> None:
        random = self._random
        self._schedule(now + random.expovariate(visitors.rate), partial(self._visit, visitors))
        network = 0 if visitors.shares_addresses else self._traffic.index(visitors)
        client = f"10.0.{network}.{random.randrange(visitors.clients)}"
        is_read = random.random() >= visitors.writes
        chosen = self._choose(visitors, client, is_read, now)
        scores = (host.score_for(APP) for host in self.workers[0])
        met_suspicion = any(each.is_avoided_by(client) for each in scores)
        chosen.outstanding += 1
        score = chosen.score_for(APP)
        host = self._hosts[chosen.name]
        if not host.start <= now < host.end:
            host = Host()
        refuses_write = host.fails_writes and not is_read
        is_error = random.random() < max(visitors.errors, host.errors) or refuses_write
        is_rejected = random.random() < max(visitors.rejects, host.rejects)
        size = (
            random.lognormvariate(-0.5, 1)
            if visitors.has_long_tail
            else random.gammavariate(4, 0.25)
        )
        is_cold = self._served_cold[chosen.name] < host.cold
        self._served_cold[chosen.name] += is_cold
        work = visitors.seconds * size * host.slowness * (20 if is_cold else 1)
        is_wrong = is_error or is_rejected or host.is_placeholder
        if is_wrong:
            work = 0.002
        threads = self._free_at[chosen.name]
        done_at = max(now, threads[0]) + work
        heapq.heapreplace(threads, done_at)
        seconds = min(done_at - now + host.delay, PATIENCE)
        has_failed = is_wrong or host.truncates or seconds == PATIENCE
        self.visits.append(
            Visit(now, visitors, is_read, chosen.name, seconds, has_failed, met_suspicion)
        )

        def record(fault: HostFault | None, at: float) -> None:
            if not self._is_scored:
                return
            is_shared = score.should_share(fault, seconds, at)
            for each in [worker[chosen.name] for worker in self.workers] if is_shared else [chosen]:
                each.score_for(APP).record(fault, seconds, client, at)

        def head(at: float) -> None:
            if seconds == PATIENCE:
                record(HostFault.ABANDONED, at)
            elif is_error:
                record(HostFault.ERRORS, at)
            elif is_rejected:
                record(HostFault.REJECTIONS, at)
            else:
                is_deferred = score.needs_whole_response
                if not is_deferred:
                    record(None, at)
                self._schedule(at + visitors.body_seconds, partial(end, is_deferred))
                return
            chosen.outstanding -= 1

        def end(is_deferred: bool, at: float) -> None:
            chosen.outstanding -= 1
            if host.truncates:
                record(HostFault.TRUNCATED, at)
            elif is_deferred:
                record(None, at)

        self._schedule(now + seconds, head)
