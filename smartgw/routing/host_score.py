"""Decides when an app's requests should avoid one of its hosts.

The load balancer first picks the less loaded host. This module may then divert the request to
another host. It follows three rules:

1. **A quick answer proves nothing.** A host is slow only compared with its own past, and a 4xx
   response is not a success.
2. **One client has one vote.** However many requests a client sends, they count as one result for
   everybody else.
3. **Never do worse than least-loaded balancing.** A request is diverted only to a host that is
   clearly better, and only while that host keeps up with its load. A queue always outweighs
   speed, and a host that is merely slow keeps a small share, because it may only be cold.

`Evidence` records how requests have ended, and compares two hosts. `Trials` decides which requests
an avoided host still gets. `should_report` decides whether to tell the operator. `HostScore`
connects the three for one host and app. All times are monotonic seconds.

A host keeps one `Vote` for each of its latest clients. The evidence against it is a number: the
logarithm of how unlikely those votes would be if it were as good as the other host. The load
balancer asks `is_worse_than`, and calls `avoid` if there is a better host, or else `reconsider`.
The end of every request goes to `record`. A method either answers a question or changes state.
"""

import math
from enum import StrEnum
from typing import Final

from smartgw.base.client_ip import client_ip_key

_VOTERS: Final = 16
"""How many clients' votes a host keeps. More would be slower to notice a fault or a repair."""
_MEMORY_SECONDS: Final = 120.0
"""How long a vote counts. An avoided host gets several trials in this time."""
_RESULT_DECAY: Final = 0.88
"""A client's results lose weight by this factor with its next one, or more among many clients."""
_ROUND_RESULTS: Final = 5
"""The baseline moves once per round, which lasts for at least this many results and a second.

As many good results give a new host its first baseline.
"""
_BASELINE_STEP: Final = 0.05
"""How far the baseline moves toward the votes after each round."""
_MIN_RATE: Final = 0.003
"""No host is assumed to fail less often. One bad vote then gives evidence of at most 5.8."""
_THRESHOLD: Final = 6.0
"""The evidence at which a host is clearly worse. Chance reaches it about once in e^6 times."""
_REPORT_THRESHOLD: Final = 8.0
"""The evidence at which the operator is told."""
_MIN_USUAL_SECONDS: Final = 0.1
"""A host that usually responds faster counts as this fast, because nobody notices less."""
_SLOW_FACTOR: Final = 5.0
"""A response is slow if it takes this many times as long as usual."""
_WARMING_SHARE: Final = 0.01
"""A host that is merely slow keeps this fraction of the requests that are drawn for it."""
_HANG_SECONDS: Final = 2.0
"""People often cancel a request sooner than this, so only a longer wait is a failure."""
_PAUSE_FACTOR: Final = 5.0
"""The pause between trials is this many times as long as the trouble has lasted."""
_MAX_PAUSE_SECONDS: Final = 40.0
"""The longest pause, which is how late a repair can be noticed."""
SETTLE_SECONDS: Final = 10.0
"""After this long, a recovery counts as complete, and a total failure ends sticky sessions."""
_WRITES_BEFORE_TRIAL: Final = 10
"""A failed read does less harm, so a trial is a write only after this many writes in a row."""
_LIGHT_TRAFFIC_SECONDS: Final = 0.2
"""Traffic is light if three results take longer. A response that is cut short can yield two."""

_EVERYBODY: Final = ""
"""In place of a client's address, this gives every vote the same weight."""


class HostFault(StrEnum):
    """How a request has ended badly."""

    ERRORS = "errors"
    """The host answered with 5xx, or closed the connection without a response."""
    TRUNCATED = "truncated"
    TIMEOUTS = "timeouts"
    REJECTIONS = "rejections"
    """The host answered with 4xx."""
    ABANDONED = "abandoned"
    """The client gave up after an unusually long wait."""
    SLOW = "slow"


# ---- the evidence ----


class Rates:
    """The fractions of requests that have ended badly. Each includes the ones before it.

    Attributes:
        failed: 5xx responses, truncated responses, timeouts and hangs.
        unserved: those, and 4xx responses.
        spoiled: those, and slow responses.
    """

    __slots__ = ("failed", "spoiled", "unserved")

    def __init__(self, failed: float = 0.0, unserved: float = 0.0, spoiled: float = 0.0) -> None:
        self.failed = failed
        self.unserved = unserved
        self.spoiled = spoiled

    def add(self, other: Rates, factor: float) -> None:
        """Add a multiple of other rates."""
        self.failed += other.failed * factor
        self.unserved += other.unserved * factor
        self.spoiled += other.spoiled * factor

    def move_toward(self, other: Rates, step: float) -> None:
        """Move a fraction of the way to other rates."""
        self.failed += (other.failed - self.failed) * step
        self.unserved += (other.unserved - self.unserved) * step
        self.spoiled += (other.spoiled - self.spoiled) * step


_GOOD: Final = Rates()
_SLOW: Final = Rates(spoiled=1.0)
_REJECTED: Final = Rates(unserved=1.0, spoiled=1.0)
_FAILED: Final = Rates(failed=1.0, unserved=1.0, spoiled=1.0)


class Vote:
    """The average of one client's latest results at a host.

    Attributes:
        weight: how many results that average stands for.
        seconds: the time that the host took, or None if it has only answered with errors.
        time: when the latest result arrived.
        bad_since: when the client's current run of bad results began, or infinity.
    """

    __slots__ = ("bad_since", "rates", "seconds", "time", "weight")

    def __init__(self) -> None:
        self.rates = Rates()
        self.weight = 0.0
        self.seconds: float | None = None
        self.time = 0.0
        self.bad_since = math.inf

    def add(self, result: Rates, seconds: float | None, later_voters: int, now: float) -> None:
        """Include the client's next result. `later_voters` others have voted since its last one."""
        # Among many clients, a vote is little more than the latest result, so faults show sooner.
        self.weight = self.weight * math.pow(_RESULT_DECAY, 1 + later_voters**2 / 2) + 1
        self.rates.move_toward(result, 1 / self.weight)
        if seconds is not None:
            earlier = seconds if self.seconds is None else self.seconds
            self.seconds = earlier + (seconds - earlier) / self.weight
        self.time = now
        self.bad_since = math.inf if result is _GOOD else min(self.bad_since, now)


class Evidence:
    """The votes of a host's latest clients, and its baseline, which slowly follows those votes.

    Attributes:
        votes: the votes by `client_ip_key`, oldest first.
        usual_rates: the baseline of the rates.
        usual_seconds: the baseline of the time to a response head, or None without a past.
        recent_seconds: the mean of that time in the votes, at the end of the last round.
        has_taken_load: whether requests have been diverted to the host since then. The baseline of
            its time then must not rise, or an overload would become usual.
    """

    __slots__ = (
        "_first_times",
        "_results",
        "_round_end_result",
        "_round_end_time",
        "_sum",
        "has_taken_load",
        "recent_seconds",
        "usual_rates",
        "usual_seconds",
        "votes",
    )

    def __init__(self) -> None:
        self.votes: dict[str, Vote] = {}
        self.usual_rates = Rates()
        self.usual_seconds: float | None = None
        self.recent_seconds: float | None = None
        self.has_taken_load = False
        self._sum = Rates()  # of all votes, so that comparing hosts takes constant time
        self._results = 0
        self._first_times: list[float] = []
        self._round_end_result = _ROUND_RESULTS
        self._round_end_time = -math.inf

    def add(
        self, result: Rates, seconds: float | None, client: str, now: float, *, is_in_trouble: bool
    ) -> None:
        """Include a result.

        Args:
            seconds: None if the result says nothing about the host's speed.
            is_in_trouble: keeps the baseline as it is, so that a fault does not become usual.
        """
        later_voters = self._count_voters_after(client)
        vote = self._remove(client) or Vote()
        self._results += 1
        vote.add(result, seconds, later_voters, now)
        self.votes[client] = vote
        self._sum.add(vote.rates, 1.0)
        self._forget_old_votes(now)
        if self.usual_seconds is None and result is _GOOD and seconds is not None:
            self._first_times.append(seconds)
            if len(self._first_times) == _ROUND_RESULTS:
                self.usual_seconds = sum(self._first_times) / _ROUND_RESULTS
        if self._results >= self._round_end_result and now >= self._round_end_time:
            self._round_end_result = self._results + _ROUND_RESULTS
            self._round_end_time = now + 1
            self._end_round(is_in_trouble=is_in_trouble)

    def _count_voters_after(self, client: str) -> int:
        # Counting results instead would let one busy client wear down everybody else's evidence.
        votes = self.votes
        return len(votes) - 1 - list(votes).index(client) if client in votes else 0

    def _remove(self, client: str) -> Vote | None:
        vote = self.votes.pop(client, None)
        if vote is not None:
            self._sum.add(vote.rates, -1.0)
        return vote

    def _forget_old_votes(self, now: float) -> None:
        while True:
            client, oldest = next(iter(self.votes.items()))
            if len(self.votes) <= _VOTERS and now - oldest.time <= _MEMORY_SECONDS:
                return
            self._remove(client)

    def _end_round(self, *, is_in_trouble: bool) -> None:
        has_taken_load, self.has_taken_load = self.has_taken_load, False
        if times := self._sorted_times():
            times = times[:-1] or times  # one client's long polls must not decide the mean
            self.recent_seconds = sum(times) / len(times)
        if is_in_trouble:
            return
        self.usual_rates.move_toward(self.rates_for(_EVERYBODY)[0], _BASELINE_STEP)
        usual, recent = self.usual_seconds, self.recent_seconds
        if usual is not None and recent is not None and (recent < usual or not has_taken_load):
            self.usual_seconds = usual + (recent - usual) * _BASELINE_STEP

    @property
    def has_bad_votes(self) -> bool:
        """Whether any recent request has ended badly."""
        return self._sum.spoiled > _MIN_RATE

    @property
    def slow_seconds(self) -> float:
        """The time beyond which a response is slow for this host."""
        return _SLOW_FACTOR * max(self.usual_seconds or 0.0, _MIN_USUAL_SECONDS)

    def is_outdated(self, now: float) -> bool:
        """Return whether no vote counts any more, as happens once a host has left or is down."""
        return all(now - vote.time > _MEMORY_SECONDS for vote in self.votes.values())

    def trouble_since(self, now: float) -> float:
        """Return since when requests have been going badly. One client cannot backdate it."""
        times = sorted([vote.bad_since for vote in self.votes.values()])
        return min(times[:2][-1], now) if times else now

    def _sorted_times(self) -> list[float]:
        return sorted([vote.seconds for vote in self.votes.values() if vote.seconds is not None])

    def strain(self) -> float:
        """Return 0 while the host is as fast as usual, rising to 1 when most requests are slow.

        The curve starts flat so that it ignores noise. It has no step, because a step would make
        two busy hosts oscillate.
        """
        if self.usual_seconds is None:
            return 0.0
        limit = self.slow_seconds
        usual = limit / _SLOW_FACTOR
        times = self._sorted_times()
        # A queue delays every request, whereas a slow page leaves the median alone.
        median = times[(len(times) - 1) // 2] if times else 0.0
        # Clients would give up before a queue has made long requests five times as long.
        allowance = min(limit - usual, max(usual, _HANG_SECONDS))
        excess = (median - usual) / allowance
        return min(max(excess, 0.0), 1.0) ** 3

    def rates_for(self, client: str) -> tuple[Rates, float]:
        """Return the rates that a client can expect, and how many results they stand for.

        The client's own results count in full, so an app with a single client is protected too.
        """
        own = self.votes.get(client)
        extra = 0.0 if own is None else own.weight - 1
        count = len(self.votes) + extra
        rates = Rates()
        if count:
            rates.add(self._sum, 1 / count)
        if own is not None:
            rates.add(own.rates, extra / count)
        return rates, count

    def is_typical(self, client: str) -> bool:
        """Return whether a client's requests go no worse than those of clients in general."""
        average = self.rates_for(_EVERYBODY)[0]
        return self.rates_for(client)[0].spoiled <= average.spoiled + _MIN_RATE

    def against(self, other: Evidence, client: str) -> float:
        """Return how strong the evidence is that `other` would serve a client better.

        It is 0 if `other` is clearly worse in another respect, as when one host is slow and the
        other one fails.
        """
        evidence = self._excess_over(other, client)
        is_mixed = evidence > 0 and other._excess_over(self, client) >= _THRESHOLD
        return 0.0 if is_mixed else evidence

    def failures_against(self, other: Evidence, client: str) -> float:
        """Return how strong the evidence is that `other` fails less often, whatever its speed."""
        own, count = self.rates_for(client)
        return count * _failure_surprise(own, other.rates_for(client)[0], other.usual_rates)

    def _excess_over(self, other: Evidence, client: str) -> float:
        if not self.has_bad_votes:
            return 0.0
        own, count = self.rates_for(client)
        # The other host's latest votes may be good by chance, so its baseline counts too.
        recent, usual = other.rates_for(client)[0], other.usual_rates
        usually_slow = self.usual_rates.spoiled - self.usual_rates.unserved
        return count * max(
            _failure_surprise(own, recent, usual),
            _surprise(own.spoiled, max(recent.spoiled, usual.spoiled, usually_slow)),
        )


def _failure_surprise(own: Rates, recent: Rates, usual: Rates) -> float:
    """Return the `_surprise` of a host's failures, given another host's recent and usual rates."""
    return max(
        _surprise(own.failed, max(recent.failed, usual.failed)),
        _surprise(own.unserved, max(recent.unserved, usual.unserved)),
    )


def _surprise(rate: float, expected: float) -> float:
    """Return the log-likelihood ratio, for each result, of a rate that is higher than expected.

    This is the Kullback-Leibler divergence of two Bernoulli distributions, as in a G-test.
    """
    expected = max(expected, _MIN_RATE)
    if rate <= expected or expected >= 1:
        return 0.0
    good_part = (1 - rate) * math.log((1 - rate) / (1 - expected)) if rate < 1 else 0.0
    return rate * math.log(rate / expected) + good_part


# ---- the trials ----


class Trials:
    """Decides which requests an avoided host still gets, so that a repair is noticed.

    After a trial has begun or a request has gone badly, there is a pause. A good trial lifts it.
    The pause grows with the duration of the trouble, so that one restart or one garbage collection
    does not keep traffic away, however many requests it has hit.

    Attributes:
        is_passing: the latest trial was good, and nothing has gone badly since.
    """

    __slots__ = (
        "_due_at",
        "_ended_at",
        "_last_complainant",
        "_owed",
        "_since",
        "_trial_client",
        "_writes",
        "is_passing",
    )

    def __init__(self) -> None:
        self.is_passing = False
        self._since = 0.0
        self._ended_at = -math.inf
        self._due_at = 0.0
        self._owed = 0.0  # requests that the host has yet to get for its share
        self._writes = 0
        self._trial_client: str | None = None
        self._last_complainant: str | None = None

    def start(self, since: float, now: float) -> None:
        """Begin to avoid the host for trouble since a time. A relapse continues the last one."""
        if not self.has_just_ended(now):
            self._since = since
        self._pause(now)

    def end(self, now: float) -> None:
        """Record that the host is no longer avoided."""
        self._ended_at = now

    def has_just_ended(self, now: float) -> bool:
        """Return whether the host was avoided so recently that its trouble may not be over."""
        return now - self._ended_at <= SETTLE_SECONDS

    def record(self, client: str, now: float, *, is_good: bool, is_only_client: bool) -> None:
        """Record a result, which may also come from a sticky session or another worker."""
        is_trial = client == self._trial_client
        if is_trial:
            self._trial_client = None
            self.is_passing = is_good
        # A client that keeps failing on its own must not put off everybody's trials.
        if not is_good and (is_trial or is_only_client or client != self._last_complainant):
            self._last_complainant = client
            self._pause(now)

    def count_request(self, share: float, *, is_read: bool) -> None:
        """Count a request that was drawn for the host, which keeps a `share` of such requests."""
        self._writes = 0 if is_read else self._writes + 1
        self._owed += share

    def is_due(self, now: float, *, is_typical: bool) -> bool:
        """Return whether the host should get the request that was counted last.

        Args:
            is_typical: False for a client whose requests also go badly at the other host, and which
                would therefore spoil a trial.
        """
        is_read = self._writes == 0
        is_suitable = is_typical and (is_read or self._writes > _WRITES_BEFORE_TRIAL)
        has_its_turn = self._owed >= 1 or now >= self._due_at
        # A small share can wait for a suitable request, but a large one would fall behind.
        is_behind = self._owed >= 2
        return is_behind or (is_suitable and has_its_turn) or (is_typical and self.is_passing)

    def begin(self, client: str, now: float) -> None:
        """Record that the host gets a client's request."""
        self._trial_client = client
        if self._owed >= 1:
            self._owed -= 1
        elif not self.is_passing:
            self._pause(now)

    def _pause(self, now: float) -> None:
        self.is_passing = False
        self._due_at = now + min(_PAUSE_FACTOR * (now - self._since), _MAX_PAUSE_SECONDS)


# ---- the warning ----


def should_report(host: Evidence, better: Evidence) -> bool:
    """Return whether to name an avoided host to the operator.

    A brief detour is cheap, but a false alarm is not. So the evidence must be stronger, and
    it must hold for most of the two hosts' clients.
    """
    clients = host.votes.keys() | better.votes.keys()
    convinced = sum([host.against(better, client) >= _REPORT_THRESHOLD for client in clients])
    return 2 * convinced > len(clients)


# ---- one host and app ----


_NO_RIVAL: Final = Evidence()


class HostScore:
    """How well one host serves one app. `client` is always the address of a request's client.

    Attributes:
        rival: the evidence of the host that this one was last compared with.
        fault: the latest bad result.
        last_fault_at: its time.
    """

    __slots__ = (
        "_better",
        "_earlier_result_at",
        "_failing_since",
        "_last_result_at",
        "_trials",
        "evidence",
        "fault",
        "last_fault_at",
        "rival",
    )

    def __init__(self) -> None:
        self.evidence = Evidence()
        self.rival = _NO_RIVAL
        self.fault = HostFault.ERRORS
        self.last_fault_at = -math.inf
        self._trials = Trials()
        self._better: Evidence | None = None  # the host to which requests were last diverted
        self._failing_since = math.inf
        self._last_result_at = -math.inf
        self._earlier_result_at = -math.inf

    @property
    def is_avoided(self) -> bool:
        """Whether the latest comparison has found a clearly better host."""
        return self._better is not None

    @property
    def fails_everybody(self) -> bool:
        """Whether every request has failed for so long that sticky sessions should leave."""
        return self.last_fault_at - self._failing_since >= SETTLE_SECONDS

    @property
    def needs_whole_response(self) -> bool:
        """Whether a response head proves nothing, because the host has been cutting bodies."""
        return self.fault is HostFault.TRUNCATED and self.evidence.has_bad_votes

    def should_share(self, fault: HostFault | None, seconds: float, now: float) -> bool:
        """Return whether the gateway's other workers need the result that is about to be recorded.

        They do if traffic is light and the host is in doubt. That includes its good results,
        or every worker would add up the occasional failures of all of them.
        """
        is_light = now - self._earlier_result_at > _LIGHT_TRAFFIC_SECONDS
        if not is_light or self._is_impatience(fault, seconds):
            return False
        is_in_doubt = self.evidence.has_bad_votes or self.evidence.usual_seconds is None
        return is_in_doubt or fault is not None or self._is_slow(seconds)

    def record(self, fault: HostFault | None, seconds: float, client: str, now: float) -> None:
        """Record how a request has ended.

        Args:
            fault: None for a response below 400, which may still turn out to be slow.
            seconds: how long the client has waited.
        """
        client = client_ip_key(client)
        if self._is_impatience(fault, seconds):
            # Count it as a good trial, or an impatient client could waste every one.
            self._trials.record(client, now, is_good=True, is_only_client=False)
            return
        if fault is None and self._is_slow(seconds):
            fault = HostFault.SLOW
        self._add_result(fault, seconds, client, now)
        if fault is not None:
            self.fault = fault
            self.last_fault_at = now
            # Don't wait for a request, or each worker would go through the short pauses again.
            rival = self.rival
            if rival is not _NO_RIVAL and self.evidence.against(rival, client) >= _THRESHOLD:
                self._prefer(rival, now)

    def _is_impatience(self, fault: HostFault | None, seconds: float) -> bool:
        return fault is HostFault.ABANDONED and seconds <= self.evidence.slow_seconds

    def _is_slow(self, seconds: float) -> bool:
        evidence = self.evidence
        if evidence.usual_seconds is None or seconds <= evidence.slow_seconds:
            return False
        # Being slower than before is no reason to leave a host if the other is no quicker.
        return seconds > _SLOW_FACTOR * (self.rival.recent_seconds or 0.0)

    def _add_result(self, fault: HostFault | None, seconds: float, client: str, now: float) -> None:
        evidence = self.evidence
        result = _result_of(fault, seconds)
        is_in_trouble = self.is_avoided or self._trials.has_just_ended(now)
        is_timed = fault is not HostFault.ERRORS and fault is not HostFault.REJECTIONS
        evidence.add(
            result, seconds if is_timed else None, client, now, is_in_trouble=is_in_trouble
        )
        is_only_client = len(evidence.votes) == 1
        self._trials.record(client, now, is_good=fault is None, is_only_client=is_only_client)
        self._failing_since = min(self._failing_since, now) if result is _FAILED else math.inf
        self._earlier_result_at = self._last_result_at
        self._last_result_at = now

    def is_worse_than(self, other: HostScore, client: str) -> bool:
        """Return whether the other host would clearly serve a client better."""
        evidence = self.evidence
        return (
            evidence.has_bad_votes
            and evidence.against(other.evidence, client_ip_key(client)) >= _THRESHOLD
        )

    def fails_more_than(self, other: HostScore, client: str) -> bool:
        """Return whether the host clearly fails more requests, instead of being merely slow."""
        evidence = self.evidence
        return (
            evidence.has_bad_votes
            and evidence.failures_against(other.evidence, client_ip_key(client)) >= _THRESHOLD
        )

    def is_avoided_by(self, client: str) -> bool:
        """Return whether the host is avoided, and the evidence also applies to this client."""
        better = self._better
        return (
            better is not None
            and self.evidence.against(better, client_ip_key(client)) >= _THRESHOLD
        )

    def is_far_quicker_than(self, other: HostScore) -> bool:
        """Return whether the host answers so much sooner that it may not be doing the same work."""
        own, others = self.evidence.recent_seconds, other.evidence.recent_seconds
        return own is not None and others is not None and own * _SLOW_FACTOR < others

    def avoid(self, better: HostScore, client: str, now: float, *, is_read: bool) -> None:
        """Record that a request was drawn for this host, although it `is_worse_than` another."""
        target = better.evidence
        self._prefer(target, now)
        # The host keeps much of its traffic while the evidence is weak.
        doubt = math.exp(_THRESHOLD - self.evidence.against(target, client_ip_key(client)))
        # A failing host gets traffic back only when the other host cannot cope.
        kept = target.strain() if self.fails_more_than(better, client) else _WARMING_SHARE
        self._trials.count_request(min(doubt + kept, 1.0), is_read=is_read)
        # Least-loaded balancing alone moves the load of a slow host.
        target.has_taken_load |= self.evidence.strain() > 0

    def is_trial_due(self, better: HostScore, client: str, now: float) -> bool:
        """Return whether the host should keep the request that was just passed to `avoid`."""
        is_typical = better.evidence.is_typical(client_ip_key(client))
        return self._trials.is_due(now, is_typical=is_typical)

    def begin_trial(self, client: str, now: float) -> None:
        """Record that the host gets a request although it is avoided."""
        self._trials.begin(client_ip_key(client), now)

    def take_diverted_request(self) -> None:
        """Record that the host gets a request that was drawn for an avoided one."""
        self.evidence.has_taken_load = True

    def _prefer(self, better: Evidence, now: float) -> None:
        if self._better is None:
            self._trials.start(self.evidence.trouble_since(now), now)
        self._better = better

    def reconsider(self, now: float) -> None:
        """End the avoidance if the evidence no longer holds for clients in general."""
        better = self._better
        if better is not None and (better.is_outdated(now) or not self.is_avoided_by(_EVERYBODY)):
            self._better = None
            self._trials.end(now)

    def is_reported(self, now: float) -> bool:
        """Return whether the operator should see the host as avoided."""
        is_current = now - self.last_fault_at < _MEMORY_SECONDS and not self._trials.is_passing
        return (
            is_current and self._better is not None and should_report(self.evidence, self._better)
        )


def _result_of(fault: HostFault | None, seconds: float) -> Rates:
    if fault is None:
        return _GOOD
    if fault is HostFault.SLOW or (fault is HostFault.ABANDONED and seconds < _HANG_SECONDS):
        return _SLOW
    return _REJECTED if fault is HostFault.REJECTIONS else _FAILED
