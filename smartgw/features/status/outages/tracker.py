"""Turns changes of status and counts of failed requests into outages. Times are Unix seconds."""

from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from typing import Final, cast, get_args

from smartgw.control.live_status import HOST_REASONS, LiveState, Status
from smartgw.features.status.outages.records import SUSPENSIONS, Outage, OutageState, worse
from smartgw.telemetry.app_outcomes import ABANDONED, CAUSED_BY_URL, HOME_PAGE, Outcomes
from smartgw.telemetry.status_reasons import AppReason, OwnershipReason, RoutingReason

MIN_SECONDS: Final = 2.0
"""A shorter interruption is an outage only if a request failed."""
STARTUP_SECONDS: Final = 30.0
"""How long something that this process has never seen working may take to come up. Otherwise each
restart of a gateway would also be an outage of every app whose hosts have to reconnect."""
_COUNTING_SECONDS: Final = 3.0
"""How long after its end a request may be reported."""
_COUNT_WRITE_SECONDS: Final = 10.0
"""How often the growing count of an ongoing outage is stored."""
_RESUME_SECONDS: Final = 600.0
"""How long after a start an outage may be found to have continued."""
_QUIET_SECONDS: Final = 3_600.0
"""The failures of a quiet app belong to one outage if they are at most this far apart."""
_MIN_FAILURES: Final = 5
_BURST_SECONDS: Final = 60.0
"""An app's status reflects the failures of this long."""
_DETECTION_SECONDS: Final = 15.0
"""Failures that ended longer before an outage was noticed had another cause."""
_REQUESTS_FAILING: Final[AppReason] = "requests_failing"
APP_REASONS: Final = frozenset(get_args(AppReason))
_OWNERSHIP_REASONS: Final = frozenset(get_args(OwnershipReason))
_DETECTED_LATE: Final = frozenset(
    (_REQUESTS_FAILING, "upstream_unreachable", *get_args(RoutingReason))
)
"""A new process learns of these faults only from requests or probes, and reports `live` before."""

type Subject = tuple[str, str]
"""An app, and one of its hostnames or "" for the whole app."""


@dataclass(slots=True)
class _Failures:
    """An app's failed requests since it last served most of them."""

    first: float
    last: float
    count: int = 0


@dataclass(slots=True, eq=False)
class _Tracked:
    """An outage that lasts, or whose last requests may not have been counted yet.

    Attributes:
        is_provisional: The subject may only be starting.
        is_stored: The outage has turned out to be real.
        due: The earliest time at which a change is stored.
        only_url: The digest of the one path that has failed, while others may work.
    """

    outage: Outage
    is_provisional: bool
    last_failure: float = 0.0
    is_stored: bool = False
    due: float = 0.0
    only_url: int | None = None


class OutageTracker:
    """The ongoing outages at one gateway. Only `changes` takes time that grows with their number.

    Args:
        interrupted: The outages that lasted until the previous process ended.
    """

    def __init__(self, now: float, interrupted: Iterable[Outage] = ()) -> None:
        self._started = now
        self._interrupted = {(item.app_id, item.name): item for item in interrupted}
        self._ongoing: dict[str, dict[str, _Tracked]] = {}
        """By app, and then by hostname."""
        self._just_ended: dict[str, _Tracked] = {}
        self._failures: dict[str, _Failures] = {}
        self._only_errors: dict[str, _Tracked] = {}
        """The apps whose latest requests have all failed, although their status is live."""
        self._served_paths: dict[str, tuple[int, ...]] = {}
        """The digests of the paths that each app served last."""
        self._changed: dict[_Tracked, None] = {}

    def observe(
        self,
        subject: Subject,
        tenant: str,
        before: Status | None,
        after: Status | None,
        now: float,
        *,
        has_run: bool = False,
    ) -> None:
        """Apply a change of status. `has_run` says whether the app has ever been past its setup."""
        app_id, hostname = subject
        tracked = self._ongoing.get(app_id, {}).get(hostname)
        if hostname:
            was_down = tracked is not None or subject in self._interrupted
            state = _hostname_state(before, after, was_down=was_down)
        else:
            state = _app_state(after, has_run=has_run)
        if tracked is not None:
            is_suspended = after is not None and after.reason in SUSPENSIONS
            if state is not None and is_suspended == (tracked.outage.reason in SUSPENSIONS):
                tracked.outage = tracked.outage._replace(state=worse(tracked.outage.state, state))
                self._changed[tracked] = None
                return
            self._end(tracked, now)
        if state is not None and after is not None:
            outage = Outage(
                app_id, hostname, tenant, now, None, state, after.reason or "", after.message
            )
            has_worked = _has_worked(before, is_hostname=bool(hostname))
            self._begin(outage, is_starting=tracked is None and not has_worked)

    def count(self, app_id: str, served: int, failed: int, now: float) -> None:
        """Add the requests of a registered app that have just ended."""
        if served > failed:
            self._interrupted.pop((app_id, ""), None)
            self._failures.pop(app_id, None)
        if not failed:
            return
        tracked = self._ongoing.get(app_id, {}).get("") or self._just_ended.get(app_id)
        if tracked is not None:
            tracked.outage = tracked.outage._replace(failed=tracked.outage.failed + failed)
            tracked.last_failure = now
            self._changed[tracked] = None
        elif served <= failed:
            failures = self._failures.get(app_id)
            if failures is None or now - failures.last > _BURST_SECONDS:
                failures = self._failures[app_id] = _Failures(first=now, last=now)
            failures.last = now
            failures.count += failed

    def count_errors(self, app_id: str, tenant: str, outcomes: Outcomes, now: float) -> None:
        """Find the outages of an app with too few requests for its status to show them.

        Nothing is known between its requests, so such an outage ends with the latest error. Anyone
        can abandon requests or keep requesting one broken URL, so neither makes an outage.
        """
        served = outcomes.served.count
        if served:
            self._served_paths[app_id] = tuple(outcomes.served.paths)
        errors = sum(item.count for reason, item in outcomes.failed.items() if reason != ABANDONED)
        if served or "" in self._ongoing.get(app_id, ()) or app_id in self._just_ended:
            self._only_errors.pop(app_id, None)
        elif errors:
            tracked = self._only_errors.get(app_id)
            url = _only_failing_url(outcomes)
            if tracked is None or now - tracked.last_failure > _QUIET_SECONDS:
                message = f'Every request to "{app_id}" failed with a server error.'
                outage = Outage(app_id, "", tenant, now, now, "down", _REQUESTS_FAILING, message)
                tracked = self._only_errors[app_id] = _Tracked(outage, is_provisional=False)
                other_urls_work = any(path != url for path in self._served_paths.get(app_id, ()))
                tracked.only_url = url if other_urls_work else None
            if url != tracked.only_url:
                tracked.only_url = None
            tracked.last_failure = now
            outage = tracked.outage._replace(end=now, failed=tracked.outage.failed + errors)
            tracked.outage = outage
            is_lasting = outage.failed >= _MIN_FAILURES and now - outage.start >= _BURST_SECONDS
            if is_lasting and tracked.only_url is None:
                self._failures.pop(app_id, None)  # so that no later outage counts them again
                self._changed[tracked] = None

    def latest(self, stored: Outage) -> Outage:
        """Return a stored outage with its current count, which is stored only now and then."""
        app_id = stored.app_id
        tracked = self._ongoing.get(app_id, {}).get(stored.name) or self._just_ended.get(app_id)
        if tracked is None or tracked.outage.key != stored.key:
            return stored
        return stored._replace(failed=tracked.outage.failed)

    def forget(self, app_id: str, now: float) -> None:
        """End the outages of an app that was deleted, or that now belongs to another tenant."""
        for tracked in list(self._ongoing.get(app_id, {}).values()):
            self._end(tracked, now)
        self._just_ended.pop(app_id, None)
        self._failures.pop(app_id, None)
        self._only_errors.pop(app_id, None)
        self._served_paths.pop(app_id, None)

    def changes(self, now: float, *, at_once: bool = False) -> Iterator[Outage | None]:
        """Yield the outages to store, and None for each that has to wait.

        Args:
            at_once: Include the counts that would be stored later.
        """
        if now > self._started + _RESUME_SECONDS:
            self._interrupted = {}
        for tracked in list(self._changed):
            outage = tracked.outage
            is_real = tracked.is_stored or _is_real(tracked, now)
            is_due = is_real and (at_once or now >= tracked.due)
            if outage.end is not None and now >= outage.end + _COUNTING_SECONDS:
                del self._changed[tracked]
                if self._just_ended.get(outage.app_id) is tracked:
                    del self._just_ended[outage.app_id]
            elif outage.end is None and is_due:
                del self._changed[tracked]
                tracked.due = now + _COUNT_WRITE_SECONDS
            tracked.is_stored |= is_due
            yield outage if is_due else None

    def _begin(self, outage: Outage, *, is_starting: bool) -> None:
        app_id, hostname = subject = outage.app_id, outage.name
        now = outage.start
        is_suspension = outage.reason in SUSPENSIONS
        tracked = _Tracked(outage, is_provisional=is_starting and not is_suspension)
        if not hostname:
            self._just_ended.pop(app_id, None)
            self._only_errors.pop(app_id, None)
            # Requests begin to fail before a health check or the error rate shows it.
            failures = self._failures.pop(app_id, None)
            if failures and now - failures.last <= _DETECTION_SECONDS and not is_suspension:
                tracked.outage = outage._replace(start=failures.first, failed=failures.count)
                tracked.last_failure = failures.last
        earlier = self._interrupted.get(subject)
        if earlier is not None and _continues(earlier, outage, is_starting=is_starting):
            del self._interrupted[subject]
            tracked.is_stored = True
            tracked.outage = earlier._replace(
                end=None,
                state=worse(earlier.state, outage.state),
                failed=earlier.failed + tracked.outage.failed,
            )
        self._ongoing.setdefault(app_id, {})[hostname] = tracked
        self._changed[tracked] = None

    def _end(self, tracked: _Tracked, now: float) -> None:
        outage = tracked.outage
        del self._ongoing[outage.app_id][outage.name]
        if not self._ongoing[outage.app_id]:
            del self._ongoing[outage.app_id]
        # The error rate of the last minute recovers later than the app.
        is_rate = (
            outage.reason == _REQUESTS_FAILING and now - tracked.last_failure <= _BURST_SECONDS
        )
        end = tracked.last_failure if is_rate else now
        tracked.outage = outage._replace(end=max(outage.start, end))
        tracked.due = 0.0
        self._changed[tracked] = None
        was_only_starting = tracked.is_provisional and not tracked.is_stored
        if not outage.name and not was_only_starting:
            self._just_ended[outage.app_id] = tracked


def _only_failing_url(outcomes: Outcomes) -> int | None:
    """Return the digest of the one path that fails, or None if the whole app may be at fault."""
    paths = {path for requests in outcomes.failed.values() for path in requests.paths}
    is_one_url = len(paths) == 1 and CAUSED_BY_URL.issuperset(outcomes.failed)
    return paths.pop() if is_one_url and HOME_PAGE not in paths else None


def _app_state(status: Status | None, *, has_run: bool) -> OutageState | None:
    """Return the state of an app's outage, if it has one. Its hostnames have their own outages."""
    if status is None or status.reason not in APP_REASONS:
        return None
    if status.is_outage or status.reason == _REQUESTS_FAILING:
        return cast("OutageState", status.state.value)
    has_lost_hosts = status.state is LiveState.PENDING and status.reason in HOST_REASONS
    return "down" if has_lost_hosts and has_run else None


def _hostname_state(
    before: Status | None, after: Status | None, *, was_down: bool
) -> OutageState | None:
    """Return "down" if a hostname has stopped leading to the gateways, whatever its app does."""
    if after is None or after.live or after.reason in APP_REASONS:
        return None
    if was_down or after.reason in SUSPENSIONS:
        return "down"
    if after.reason in _OWNERSHIP_REASONS:
        # A claim can also expire or be released without ever having been served.
        return "down" if _has_worked(before, is_hostname=True) else None
    return "down" if after.state is LiveState.DOWN else None


def _has_worked(before: Status | None, *, is_hostname: bool) -> bool:
    """Return whether a status shows that its subject worked, whatever else was wrong."""
    if before is None:
        return False
    if is_hostname:
        return before.live or before.reason in APP_REASONS
    if before.reason in APP_REASONS:
        return before.live and before.reason != "hosts_unknown"
    return True


def _continues(earlier: Outage, outage: Outage, *, is_starting: bool) -> bool:
    if earlier.tenant != outage.tenant:
        return False
    if earlier.reason in SUSPENSIONS or outage.reason in SUSPENSIONS:
        return is_starting and earlier.reason == outage.reason
    if earlier.reason in _DETECTED_LATE:
        return earlier.reason == outage.reason
    return is_starting


def _is_real(tracked: _Tracked, now: float) -> bool:
    outage = tracked.outage
    seconds = (now if outage.end is None else outage.end) - outage.start
    if outage.reason == _REQUESTS_FAILING:
        return outage.failed > 0  # only the gateways that had the requests know when they failed
    if tracked.is_provisional:
        return seconds >= STARTUP_SECONDS
    return seconds >= MIN_SECONDS or outage.failed > 0 or outage.reason in SUSPENSIONS
