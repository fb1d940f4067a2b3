"""Turns changes of status into the periods that a gateway stores. Times are Unix seconds."""

from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from typing import Final, cast, get_args

from smartgw.control.live_status import HOST_REASONS, LiveState, Status
from smartgw.features.status.outages.records import SUSPENSIONS, Outage, OutageState, worse
from smartgw.telemetry.status_reasons import AppReason, OwnershipReason, RoutingReason

BRIEF_SECONDS: Final = 10.0
"""Requests wait this long for a host, so a shorter period is stored only if one of them failed."""
STARTUP_SECONDS: Final = 30.0
"""How long something that this process has never seen working may take to come up. Otherwise each
restart of a gateway would also be an outage of every app whose hosts have to reconnect."""
_COUNTING_SECONDS: Final = 3.0
"""How long after its end a request may be reported."""
_RESUME_SECONDS: Final = 600.0
"""How long after a start a period may be found to have continued."""
_APP_REASONS: Final = frozenset(get_args(AppReason))
_FROM_REQUESTS: Final = frozenset(("requests_failing", "url_failing"))
"""These statuses are alerts, which lag behind the requests. The counts say more."""
_HOST_ENDED: Final = frozenset(("no_hosts", "hosts_drained", "hosts_unreachable"))
_OWNERSHIP_REASONS: Final = frozenset(get_args(OwnershipReason))
_DETECTED_LATE: Final = frozenset(("upstream_unreachable", *get_args(RoutingReason)))
"""A new process learns of these faults only from requests or probes, and reports `live` before."""

type Subject = tuple[str, str]
"""An app, and one of its hostnames or "" for the whole app."""


def is_chosen(status: Status, *, is_temporary: bool) -> bool:
    """Return whether an app is meant to be in this state, which is then no outage."""
    return is_temporary and status.reason in _HOST_ENDED


def has_worked(status: Status | None) -> bool:
    """Return whether an app's status shows that requests could reach it, whatever else is wrong."""
    if status is None:
        return False
    if status.reason not in _APP_REASONS or status.reason in _FROM_REQUESTS:
        return True
    return status.live and status.reason != "hosts_unknown"


@dataclass(slots=True, eq=False)
class _Tracked:
    """A period that lasts, or whose last requests may not have been counted yet.

    Attributes:
        is_provisional: The subject may only be starting.
    """

    outage: Outage
    is_provisional: bool
    is_stored: bool = False


class StatusPeriods:
    """The periods that last at one gateway. Those that do not change take no time.

    Args:
        interrupted: The periods that lasted until the previous process ended.

    Attributes:
        undecided: Those of them that are still stored as ongoing, because their subject has no
            status yet.
    """

    def __init__(self, now: float, interrupted: Iterable[Outage] = ()) -> None:
        self._started = now
        self._interrupted = {(item.app_id, item.name): item for item in interrupted}
        self.undecided = dict(self._interrupted)
        self._ongoing: dict[str, dict[str, _Tracked]] = {}
        """By app, and then by hostname."""
        self._changed: dict[_Tracked, None] = {}

    def observe(
        self,
        subject: Subject,
        tenant: str,
        before: Status | None,
        after: Status | None,
        now: float,
    ) -> None:
        """Apply a change of status. `after` is None if it cannot be an outage."""
        app_id, hostname = subject
        tracked = self._ongoing.get(app_id, {}).get(hostname)
        if hostname:
            was_down = tracked is not None or subject in self._interrupted
            state = _hostname_state(before, after, was_down=was_down)
        else:
            state = _app_state(after)
        if tracked is not None:
            is_suspended = after is not None and after.reason in SUSPENSIONS
            is_maintenance = after is not None and after.is_maintenance and not hostname
            was = tracked.outage.reason in SUSPENSIONS, tracked.outage.is_maintenance
            if state is not None and (is_suspended, is_maintenance) == was:
                tracked.outage = tracked.outage._replace(state=worse(tracked.outage.state, state))
                self._changed[tracked] = None
                return
            self._end(tracked, now)
        if state is not None and after is not None:
            outage = Outage(
                app_id, hostname, tenant, now, None, state, after.reason or "", after.message
            )
            was_up = _has_led_here(before) if hostname else has_worked(before)
            self._begin(outage, is_starting=tracked is None and not was_up)
        self.end_undecided(subject)

    def end_undecided(self, subject: Subject) -> None:
        """Store that an interrupted period has ended with the previous process."""
        if (outage := self.undecided.pop(subject, None)) is not None:
            self._changed[_Tracked(outage, is_provisional=False, is_stored=True)] = None

    def stop(self, now: float) -> None:
        """End the undecided periods from long ago, which the next process would extend to now."""
        for subject, outage in list(self.undecided.items()):
            if outage.end is not None and now > outage.end + _RESUME_SECONDS:
                self.end_undecided(subject)

    def is_down(self, app_id: str) -> bool:
        return "" in self._ongoing.get(app_id, ())

    def forget(self, app_id: str, now: float) -> None:
        """End the periods of an app that was deleted, or that now belongs to another tenant."""
        for tracked in list(self._ongoing.get(app_id, {}).values()):
            self._end(tracked, now)
        self._interrupted.pop((app_id, ""), None)
        self.end_undecided((app_id, ""))

    def changes(self, now: float, failed_at: Callable[[str], float]) -> Iterator[Outage]:
        """Yield the periods to store.

        Args:
            failed_at: Returns when a request to an app last failed.
        """
        if now > self._started + _RESUME_SECONDS:
            self._interrupted = {}
            for subject in list(self.undecided):
                self.end_undecided(subject)
        for tracked in list(self._changed):
            outage = tracked.outage
            tracked.is_stored |= _matters(tracked, now, failed_at(outage.app_id))
            is_counted = outage.end is not None and now >= outage.end + _COUNTING_SECONDS
            if tracked.is_stored or is_counted:
                del self._changed[tracked]
            if tracked.is_stored:
                yield outage

    def _begin(self, outage: Outage, *, is_starting: bool) -> None:
        app_id, hostname = subject = outage.app_id, outage.name
        tracked = _Tracked(outage, is_provisional=is_starting and outage.reason not in SUSPENSIONS)
        earlier = self._interrupted.get(subject)
        if earlier is not None and _continues(earlier, outage, is_starting=is_starting):
            del self._interrupted[subject]
            self.undecided.pop(subject, None)
            tracked.is_stored = True
            tracked.outage = earlier._replace(end=None, state=worse(earlier.state, outage.state))
        self._ongoing.setdefault(app_id, {})[hostname] = tracked
        self._changed[tracked] = None

    def _end(self, tracked: _Tracked, now: float) -> None:
        outage = tracked.outage
        del self._ongoing[outage.app_id][outage.name]
        if not self._ongoing[outage.app_id]:
            del self._ongoing[outage.app_id]
        tracked.outage = outage._replace(end=max(outage.start, now))
        self._changed[tracked] = None


def _app_state(status: Status | None) -> OutageState | None:
    """Return the state of an app's period, if it has one. Its hostnames have their own periods."""
    if status is None or has_worked(status):
        return None
    if status.is_outage:
        return cast("OutageState", status.state.value)
    has_lost_hosts = status.state is LiveState.PENDING and status.reason in HOST_REASONS
    return "down" if has_lost_hosts else None


def _hostname_state(
    before: Status | None, after: Status | None, *, was_down: bool
) -> OutageState | None:
    """Return "down" if a hostname has stopped leading to the gateways, whatever its app does."""
    if after is None or _has_led_here(after):
        return None
    if was_down or after.reason in SUSPENSIONS:
        return "down"
    if after.reason in _OWNERSHIP_REASONS:
        # A claim can also expire or be released without ever having been served.
        return "down" if _has_led_here(before) else None
    return "down" if after.state is LiveState.DOWN else None


def _has_led_here(hostname: Status | None) -> bool:
    return hostname is not None and (hostname.live or hostname.reason in _APP_REASONS)


def _continues(earlier: Outage, outage: Outage, *, is_starting: bool) -> bool:
    if earlier.tenant != outage.tenant or earlier.is_maintenance != outage.is_maintenance:
        return False
    if earlier.reason in SUSPENSIONS or outage.reason in SUSPENSIONS:
        return is_starting and earlier.reason == outage.reason
    if earlier.reason in _DETECTED_LATE:
        return earlier.reason == outage.reason
    return is_starting


def _matters(tracked: _Tracked, now: float, failed_at: float) -> bool:
    outage = tracked.outage
    seconds = (now if outage.end is None else outage.end) - outage.start
    if tracked.is_provisional:
        return seconds >= STARTUP_SECONDS
    if outage.name:
        # Its requests do not arrive, so none of them can wait or be counted.
        return seconds >= _COUNTING_SECONDS or outage.reason in SUSPENSIONS
    return seconds >= BRIEF_SECONDS or failed_at >= outage.start or outage.reason in SUSPENSIONS
