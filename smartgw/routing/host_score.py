"""Judges a host by how its requests for one app end, compared with the app's other hosts.

The score is a sequential test (Page's CUSUM) of whether the host spoils about half of the requests
that another host would serve. A bad result raises it by how surprising that result would be at the
other host, so a page that is slow or broken everywhere counts for little. Good results and time
lower it. All times are monotonic seconds.
"""

import math
from enum import StrEnum
from typing import Final

from smartgw.base.client_ip import client_ip_key

MAX_TRIAL_INTERVAL: Final = 40.0
"""The longest time for which an avoided host is not tried."""
SESSION_PATIENCE: Final = 10.0
"""How long a host must have failed every request before sticky sessions leave it."""

_THRESHOLD: Final = 6.5
"""The score of a bad host. Two results reach it if the other hosts have had none like them."""
_MIN_SCORE: Final = 0.1
_MAX_SCORE: Final = 12.0
_GOOD_RESULT: Final = math.log(2)
_HALF_LIFE: Final = 120.0
_MAX_HALF_LIVES: Final = 30.0
_MAX_CLIENTS: Final = 16
_MIN_RATE: Final = 0.003
_MAX_SURPRISE: Final = math.log((1 + _MIN_RATE) / (2 * _MIN_RATE))
_RATE_WEIGHT: Final = 0.005
_FREQUENCY_WEIGHT: Final = 0.02
_COST_WEIGHT: Final = 0.1
_MEDIAN_STEP: Final = 1.1
_MIN_MEDIAN: Final = 0.1
_SLOW_FACTOR: Final = 5.0
"""A response is slow if it takes this many times the faster host's median."""
_MIN_ABANDONED_SECONDS: Final = 1.0
"""People often cancel a request sooner than this, for example by typing on."""
_MIN_HANG_SECONDS: Final = 2.0
_MIN_FAILURE_COST: Final = 5.0
_COST_FACTOR: Final = 2.0
"""A slow host is avoided only while its requests cost this many times the other host's."""
_MIN_REPORTED_FAILURES: Final = 0.14
_MIN_REPORTED_DELAYS: Final = 0.2
_MIN_REPORTED_SLOW_SECONDS: Final = 35.0
_MAX_WORKING_BAD_RATE: Final = 0.9
_REPORT_FACTOR: Final = 5.0
"""A host is named only if bad results are this many times as common as at the other host."""
_MAX_BACKOFF_FACTOR: Final = 20.0
_MIN_SHARE: Final = 0.002
_MAX_FAILING_SHARE: Final = 0.3
_MAX_USELESS_SHARE: Final = 0.05
"""These bound the fraction of its requests that an avoided host keeps. See `_share_next_to`."""
_UNSERVED_LIMIT: Final = 5
_WRITES_BEFORE_TRIAL: Final = 10
_LIGHT_TRAFFIC_SECONDS: Final = 0.2
"""Traffic is light if three results take longer. A response that is cut short can yield two."""


class HostFault(StrEnum):
    """How a request has ended badly."""

    ERRORS = "errors"
    """The host answered with 5xx, or closed the connection without a response."""
    TRUNCATED = "truncated"
    TIMEOUTS = "timeouts"
    ABANDONED = "abandoned"
    """The client gave up after an unusually long wait."""
    SLOW = "slow"


class Frequency:
    """The fraction of a host's requests with one kind of result, `usually` and `lately`."""

    __slots__ = ("lately", "usually")

    def __init__(self) -> None:
        self.usually = 0.0
        self.lately = 0.0

    def add(self, has_occurred: bool) -> None:
        """Include one request."""
        value = 1.0 if has_occurred else 0.0
        self.usually += (value - self.usually) * _FREQUENCY_WEIGHT
        self.lately += (value - self.lately) * _COST_WEIGHT

    def stands_out(self, other: "Frequency", minimum: float) -> bool:
        """Return whether the result has lately been far more common than at another host."""
        return self.lately > max(other.usually * _REPORT_FACTOR, minimum)


class Baseline:
    """Moving averages of a host's results, by which the app's other hosts are judged.

    Attributes:
        median: an estimate of the median time to a response head.
        cost: the mean time of the last few requests, in which a failure counts as very slow.
        failure_rate: the fraction of requests that fail.
        slow_rate: the fraction of requests that are slow or abandoned.
        all_failures, all_delays: the same fractions, including clients that keep causing them.
    """

    __slots__ = ("all_delays", "all_failures", "cost", "failure_rate", "median", "slow_rate")

    def __init__(self) -> None:
        self.median = _MIN_MEDIAN
        self.cost = 0.0
        self.failure_rate = 0.0
        self.slow_rate = 0.0
        self.all_failures = Frequency()
        self.all_delays = Frequency()

    def count(self, has_failed: bool, is_slow: bool) -> None:
        """Include one request in `all_failures` and `all_delays`."""
        self.all_failures.add(has_failed)
        self.all_delays.add(is_slow)

    def add(self, cost: float, has_failed: bool, is_slow: bool) -> None:
        """Include one request in the averages."""
        self.cost += (cost - self.cost) * _COST_WEIGHT
        self.failure_rate += ((1.0 if has_failed else 0.0) - self.failure_rate) * _RATE_WEIGHT
        self.slow_rate += ((1.0 if is_slow else 0.0) - self.slow_rate) * _RATE_WEIGHT
        if has_failed:
            return
        if cost > self.median:
            self.median *= _MEDIAN_STEP
        elif self.median > _MIN_MEDIAN:
            self.median /= _MEDIAN_STEP


class HostScore:
    """The score of one host for one app. `client` is always the address of a request's client.

    Attributes:
        own: this host's results.
        reference: the results of the host with which this one was last compared.
        by_client: each client's part of the score. It is empty while all goes well.
        fault: the latest bad result.
    """

    __slots__ = (
        "_avoided_since",
        "_credit",
        "_earlier_result_at",
        "_failing_since",
        "_first_fault_at",
        "_is_on_trial",
        "_last_fault_at",
        "_last_result_at",
        "_repeat_trial_at",
        "_served_at",
        "_served_client",
        "_trial_at",
        "_trial_interval",
        "_unserved",
        "_writes_since_read",
        "by_client",
        "fault",
        "own",
        "reference",
    )

    def __init__(self) -> None:
        self.own = Baseline()
        self.reference = Baseline()
        self.by_client: dict[str, float] = {}
        self.fault = HostFault.ERRORS
        self._first_fault_at = 0.0
        self._last_fault_at = 0.0
        self._last_result_at = -math.inf
        self._earlier_result_at = -math.inf
        self._failing_since = 0.0
        self._unserved = 0
        self._avoided_since: float | None = None
        self._served_client = ""
        self._served_at = -math.inf
        self._trial_at = 0.0
        self._repeat_trial_at = 0.0
        self._trial_interval = 0.0
        self._is_on_trial = False
        self._credit = 0.0
        self._writes_since_read = 0

    # ---- results ----

    @property
    def needs_whole_response(self) -> bool:
        """Whether a response head proves nothing, because the host has been cutting bodies."""
        return bool(self.by_client) and self.fault is HostFault.TRUNCATED

    def record(self, fault: HostFault | None, seconds: float, client: str, now: float) -> bool:
        """Record any result, and return whether the gateway's other workers should record it too.

        They should if traffic is light and the host is in doubt. That includes its good results,
        or every worker would add up the occasional failures of all of them.

        Args:
            fault: None for a response, which may still turn out to be slow.
            seconds: how long the client has waited.
        """
        was_in_doubt = bool(self.by_client)
        is_light = now - self._earlier_result_at > _LIGHT_TRAFFIC_SECONDS
        self._earlier_result_at = self._last_result_at
        self._last_result_at = now
        if fault is None:
            self.responded(seconds, client, now)
        elif fault is HostFault.ABANDONED:
            self.abandoned(seconds, client, now)
        else:
            self.failed(fault, client, now)
        return is_light and (was_in_doubt or bool(self.by_client))

    def responded(self, seconds: float, client: str, now: float) -> None:
        """Record a response other than 5xx, whose head took `seconds`."""
        self._unserved = 0
        if seconds > self._slow_seconds():
            self._raise(HostFault.SLOW, seconds, client, now)
            return
        self.own.add(seconds, has_failed=False, is_slow=False)
        self.own.count(has_failed=False, is_slow=False)
        self._served_client = client
        self._served_at = now
        if self.by_client:
            self._lower(now)
            if not self.is_suspected(client, now):
                self._avoided_since = None

    def failed(self, fault: HostFault, client: str, now: float) -> None:
        """Record a 5xx response, a truncated response or a timeout."""
        self._count_unserved(now)
        self._raise(fault, math.inf, client, now)

    def abandoned(self, seconds: float, client: str, now: float) -> None:
        """Record that a client left after waiting `seconds` for the response head."""
        if seconds <= max(self._slow_seconds(), _MIN_ABANDONED_SECONDS):
            self._end_trial(now)
            return
        if seconds >= _MIN_HANG_SECONDS:
            self._count_unserved(now)
        self._raise(HostFault.ABANDONED, seconds, client, now)

    def _slow_seconds(self) -> float:
        # Both hosts need the same limit, or a page close to it would count against only one.
        return min(self.own.median, self.reference.median) * _SLOW_FACTOR

    def _count_unserved(self, now: float) -> None:
        if not self._unserved:
            self._failing_since = now
        self._unserved += 1

    def _end_trial(self, now: float) -> None:
        """Allow the next trial at once, if one has just ended without a fault."""
        if self._is_on_trial:
            self._is_on_trial = False
            self._schedule_trial(now, is_repeat=False)

    def _schedule_trial(self, at: float, *, is_repeat: bool) -> None:
        self._repeat_trial_at = at
        if not is_repeat:
            self._trial_at = at

    def _keeps_failing_for(self, client: str, now: float) -> bool:
        """Return whether a client's results alone would make the host a suspect.

        That client may be the cause, so it neither delays others' trials nor spoils the baseline.
        """
        return self.by_client.get(client_ip_key(client), 0.0) * self._decay(now) >= _THRESHOLD

    def _failure_cost(self) -> float:
        return max(_MIN_FAILURE_COST, 2 * _SLOW_FACTOR * self.own.median)

    def _decay(self, now: float) -> float:
        half_lives = max(0.0, now - self._last_fault_at) / _HALF_LIFE
        return math.pow(0.5, min(half_lives, _MAX_HALF_LIVES))

    def _lower(self, now: float) -> None:
        """Lower the largest part and the sum of the others alike, so that neither shields one."""
        step = _GOOD_RESULT / self._decay(now)
        parts = self.by_client
        largest = max(parts, key=parts.__getitem__)
        rest = sum(parts.values()) - parts[largest]
        kept = min(rest, _MAX_SCORE) - step
        lowered = {key: part * kept / rest for key, part in parts.items() if kept > 0}
        if parts[largest] > step:
            lowered[largest] = parts[largest] - step
        self.by_client = lowered
        self._end_trial(now)

    def _raise(self, fault: HostFault, seconds: float, client: str, now: float) -> None:
        is_slow = fault is HostFault.SLOW or fault is HostFault.ABANDONED
        is_repeat = self._keeps_failing_for(client, now)
        self.own.count(not is_slow, is_slow)
        serves_others = self._served_client != client and now - self._served_at < _HALF_LIFE
        if not (is_repeat and serves_others):
            self.own.add(min(seconds, self._failure_cost()), not is_slow, is_slow)
        rate = max(self.reference.slow_rate if is_slow else self.reference.failure_rate, _MIN_RATE)
        surprise = math.log((1 + rate) / (2 * rate))
        decay = self._decay(now)
        parts = {key: part * decay for key, part in self.by_client.items()}
        if sum(parts.values()) < _MIN_SCORE:
            self._first_fault_at = now
            self._avoided_since = None
        key = client_ip_key(client)
        parts[key] = min(parts.get(key, 0.0) + surprise, _MAX_SCORE)
        if len(parts) > _MAX_CLIENTS:
            del parts[min(parts, key=parts.__getitem__)]
        self.by_client = parts
        self.fault = fault
        self._last_fault_at = now
        # The pause grows with the duration of the trouble, so that one restart or one garbage
        # collection does not keep traffic away, however many requests it has hit.
        factor = min(math.exp(sum(parts.values()) - _THRESHOLD), _MAX_BACKOFF_FACTOR)
        interval = min((now - self._first_fault_at) * factor, MAX_TRIAL_INTERVAL)
        self._trial_interval = interval * surprise / _MAX_SURPRISE
        self._schedule_trial(now + self._trial_interval, is_repeat=is_repeat)
        if not is_repeat:
            self._is_on_trial = False

    # ---- decisions ----

    def is_suspected(self, client: str, now: float) -> bool:
        """Return whether the host's bad results are too many to be chance.

        The other client with the largest part is left out if it has had several bad results, so
        that no client can decide for another.
        """
        if not self.by_client:
            return False
        own_key = client_ip_key(client)
        others = [part for key, part in self.by_client.items() if key != own_key]
        score = sum(self.by_client.values())
        largest = max(others, default=0.0)
        if largest > _MAX_SURPRISE:
            score -= largest
        return score * self._decay(now) >= _THRESHOLD

    def divert(self, other: "HostScore", client: str, is_read: bool, now: float) -> bool:
        """Return whether a request that would come here should go to the `other` host instead."""
        if not self.is_suspected(client, now):
            return False
        share = 1.0 if self._fails_like(other, client, now) else self._share_next_to(other)
        if share >= 1:
            if other.is_suspected(client, now):
                self._avoided_since = None
            return False
        if self._avoided_since is None:
            self._avoided_since = now
        return not self._begin_trial(share, client, is_read, now)

    def divert_session(self, other: "HostScore", client: str, is_read: bool, now: float) -> bool:
        """Like `divert`, but for a caller that would lose its session."""
        self.reference = other.own
        if not self._serves_nobody or self._last_fault_at - self._failing_since < SESSION_PATIENCE:
            return False
        if other._serves_nobody or other._is_failing(client, now):
            return False
        return self.divert(other, client, is_read, now)

    def _is_failing(self, client: str, now: float) -> bool:
        return self.fault is not HostFault.SLOW and self.is_suspected(client, now)

    def _fails_like(self, other: "HostScore", client: str, now: float) -> bool:
        if other._is_failing(client, now):
            return other._serves_nobody or not self._serves_nobody
        is_slow = self.fault is HostFault.SLOW or self.fault is HostFault.ABANDONED
        own_rate = self.own.slow_rate if is_slow else self.own.failure_rate
        other_rate = other.own.slow_rate if is_slow else other.own.failure_rate
        return self.fault is not HostFault.SLOW and other_rate * _COST_FACTOR > own_rate

    @property
    def _serves_nobody(self) -> bool:
        """Whether the host would be no help, even to one that is very slow."""
        return self._unserved >= _UNSERVED_LIMIT

    def _share_next_to(self, other: "HostScore") -> float:
        """Return the fraction of its requests that this suspected host keeps.

        It rises steeply but without a step as the other host slows down, because a step would make
        two busy hosts oscillate.
        """
        if self.own.cost < _MIN_MEDIAN:
            return 1.0  # its bad results belong to a few clients, or are over
        ratio = _COST_FACTOR * other.own.cost / self.own.cost
        share = _MIN_SHARE + ratio**4
        if self._serves_nobody:
            return min(share, _MAX_USELESS_SHARE)
        # A host that fails fast is never busy, so it would otherwise get all of the traffic.
        return share if self.fault is HostFault.SLOW else min(share, _MAX_FAILING_SHARE)

    def _begin_trial(self, share: float, client: str, is_read: bool, now: float) -> bool:
        self._credit += share
        self._writes_since_read = 0 if is_read else self._writes_since_read + 1
        is_repeat = self._keeps_failing_for(client, now)
        trial_at = self._repeat_trial_at if is_repeat else self._trial_at
        is_due = now >= trial_at or self._credit >= 1
        is_suitable = is_read or self._writes_since_read > _WRITES_BEFORE_TRIAL
        if not (is_due and is_suitable):
            return False
        self._is_on_trial = True
        self._schedule_trial(now + self._trial_interval, is_repeat=is_repeat)
        self._credit = min(max(self._credit - 1, 0.0), 1.0)
        return True

    @property
    def last_fault_at(self) -> float:
        """The time of the latest bad result."""
        return self._last_fault_at

    def avoided_for(self, now: float) -> float | None:
        """Return for how long the host has been avoided and has kept failing, or None if it is not.

        The time ends at the latest bad result, so it does not grow while there is no traffic.
        """
        score = sum(self.by_client.values()) * self._decay(now)
        if self._avoided_since is None or score < _THRESHOLD:
            return None
        if not self._is_clearly_worse():
            return None  # a brief detour is cheap, but a false alarm is not
        has_served_recently = now - self._served_at < _HALF_LIFE
        if has_served_recently and not self.is_suspected(self._served_client, now):
            return None  # only one client avoids the host, which serves another
        return max(0.0, self._last_fault_at - self._avoided_since)

    def _is_clearly_worse(self) -> bool:
        own, other = self.own, self.reference
        if own.all_failures.stands_out(other.all_failures, _MIN_REPORTED_FAILURES):
            return True
        # A host that is busy with long polls gets few other requests, but answers those promptly.
        if self._last_fault_at - self._served_at < _MIN_REPORTED_SLOW_SECONDS:
            return False
        other_bad_rate = other.all_failures.usually + other.all_delays.usually
        fails_alone = self._serves_nobody and other_bad_rate < _MAX_WORKING_BAD_RATE
        return fails_alone or own.all_delays.stands_out(other.all_delays, _MIN_REPORTED_DELAYS)
