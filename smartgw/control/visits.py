"""Knows when each app was last visited, at any gateway.

Each gateway remembers its own visits exactly, and stores them every few minutes. The stored times
are enough for display. Before an app sleeps or expires, `quiet_seconds` asks every gateway, so that
a gateway which cannot be heard is never taken for one without requests. A remote gateway cannot be
asked, and lists its latest visits in each report instead.
"""

import hashlib
import math
import time
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import batched
from typing import TYPE_CHECKING, Any, Final, Protocol

from smartgw.control.api.models import Model, rfc3339
from smartgw.control.api.operations import Reply
from smartgw.control.api.relay import ReadCall, gateway_query
from smartgw.control.health.heartbeat import (
    REPORT_SECONDS,
    GatewayReport,
    ReportedVisits,
    first_ages,
)
from smartgw.control.last_uses import DOCUMENTS, RESOLUTION_SECONDS, LastUses
from smartgw.telemetry.traffic_counts import TrafficCounts

if TYPE_CHECKING:
    from smartgw.control.api.application import Api
    from smartgw.control.api.services import ApiServices
    from smartgw.control.extensions import Extensions

_WRITE_PAUSE_SECONDS: Final = 0.25
STORED_LAG_SECONDS: Final = RESOLUTION_SECONDS + 2 * DOCUMENTS * _WRITE_PAUSE_SECONDS
"""How much later than its stored visit an app's last visit can be."""
_APPS_PER_QUERY: Final = 100
_INTRODUCTION_SECONDS: Final = 2.0
"""How long the other gateways take to answer this one's first report."""
_REMOTE_SILENT_SECONDS: Final = 2.5 * REPORT_SECONDS
_AWAITED_SECONDS: Final = 10.0
"""How long a gateway's silence holds up an answer before `awaited` lists it."""
_ABANDONED_SECONDS: Final = 60.0
"""A question that has not been repeated for this long no longer needs an answer."""


class Installation(Protocol):
    """The part of the `Context` that knows the other gateways."""

    api: Api
    extensions: Extensions

    def machines(self) -> dict[str, str]: ...
    def is_member(self, cluster: str, gateway: str | None = None) -> bool: ...


class _VisitsQuery(Model):
    apps: list[str]


_READ_VISITS: Final = gateway_query("app_visits", query=_VisitsQuery)


@dataclass(frozen=True, slots=True)
class _Remote:
    """What a remote gateway has reported. Times are monotonic.

    Attributes:
        complete_since: Visits before this time may have been missed.
    """

    reported_at: float
    complete_since: float
    has_left: bool


@dataclass(slots=True)
class Evidence:
    """What is known about the visits of an app, in seconds before now.

    Attributes:
        visits: The visits that gateways remember, and the moments that count as one.
        stored: The stored visit, or the moment since which there would be one.
        watched: For how long no gateway has lost its memory in a restart.
        delay: The age of the oldest report that this relies on.
    """

    visits: list[float] = field(default_factory=list)
    stored: float = 0.0
    watched: float = 0.0
    delay: float = 0.0

    def quiet_seconds(self) -> float:
        """Return for how long the app has certainly had no visit."""
        # A visit that a restart has erased came before the restart, and soon after the stored one.
        erased = max(self.watched, self.stored - STORED_LAG_SECONDS)
        return max(0.0, min(erased, self.stored, *self.visits) - self.delay)


class Visits:
    """The last visit of every app. Call `start` and `stop`."""

    def __init__(self, context: ApiServices, installation: Installation) -> None:
        self._context = context
        self._installation = installation
        self._stored = LastUses(
            context,
            "used.apps-",
            existing=lambda: set(map(_stored_name, context.apps.ids())),
            pause=_WRITE_PAUSE_SECONDS,
        )
        self._visited_at: dict[str, float] = {}
        """Monotonic times, here and at the remote gateways."""
        self._watching_since = time.monotonic()
        self._remotes: dict[str, _Remote] = {}
        self._unheard: set[str] = set()
        self._awaited: dict[str, tuple[float, float]] = {}
        """When each silent gateway or cluster first and last held up an answer."""
        self._lost_at = -math.inf
        """When a gateway that could not be heard was last removed, along with its visits."""

    def start(self) -> None:
        context = self._context
        self._stored.start()
        context.monitor.on_traffic.append(self._record_traffic)
        self._installation.api.relay.register(_READ_VISITS, self._answer)
        if context.store is None:
            context.heartbeat.reporters.append(lambda: {"visits": self._report()})
        else:
            context.heartbeat.on_report.append(self._record_report)

    async def stop(self) -> None:
        await self._stored.stop()

    def forget(self, app_ids: Iterable[str]) -> None:
        """Forget the apps that were deleted, or that now belong to another tenant."""
        for app_id in app_ids:
            self._visited_at.pop(app_id, None)
            self._stored.forget(_stored_name(app_id))

    def seconds_since(self, app_id: str) -> float:
        """Return the age of the last visit that this process remembers, or infinity."""
        return time.monotonic() - self._visited_at.get(app_id, -math.inf)

    def last_visit(self, app_id: str) -> float | None:
        """Return the Unix time of the last visit that this gateway knows of, for display."""
        stored = self._stored.last_used(_stored_name(app_id)) or 0
        return max(stored, time.time() - self.seconds_since(app_id)) or None

    def shown(self, app_id: str) -> str | None:
        """Return `last_visit` as the API shows it, in whole seconds."""
        at = self.last_visit(app_id)
        return None if at is None else rfc3339(int(at))

    async def update_rows(self, rows: Collection[dict[str, Any]]) -> None:
        """Bring `last_visited_at` up to date in the JSON of apps."""
        await self._stored.refresh(_stored_name(row["app_id"]) for row in rows)
        for row in rows:
            row["last_visited_at"] = self.shown(row["app_id"])

    async def quiet_seconds(self, app_ids: Iterable[str]) -> dict[str, float]:
        """Return for how long each app has certainly had no open request at any gateway.

        A change of an app's record counts as a visit. An app is omitted if the answer cannot be
        known now, because NATS is unavailable or a gateway that may serve the app is silent.
        """
        quiet: dict[str, float] = {}
        for batch in batched(app_ids, _APPS_PER_QUERY, strict=False):
            if (answers := await self._ask_all(batch)) is None:
                break
            if not await self._stored.refresh(map(_stored_name, batch)):
                break
            remotes = self._installation.extensions.remote_gateways.with_bundles()
            for app_id in batch:
                if (evidence := self._evidence(app_id, answers, remotes)) is not None:
                    quiet[app_id] = evidence.quiet_seconds()
        return quiet

    def awaited(self, now: float) -> list[str]:
        """Return the gateways and clusters whose silence keeps `quiet_seconds` from answering."""
        self._awaited = {
            name: (first, last)
            for name, (first, last) in self._awaited.items()
            if now - last < _ABANDONED_SECONDS
        }
        spans = self._awaited.items()
        return sorted(name for name, (first, last) in spans if last - first >= _AWAITED_SECONDS)

    def _note_silent(self, name: str, now: float) -> None:
        first, _ = self._awaited.get(name, (now, now))
        self._awaited[name] = first, now

    async def _ask_all(self, app_ids: Sequence[str]) -> list[ReportedVisits] | None:
        """Return what each gateway on NATS knows about some apps, or None if one is missing."""
        context = self._context
        now = time.monotonic()
        listening = context.heartbeat.listening(now)
        if listening is None or now - listening.since < _INTRODUCTION_SECONDS:
            return None
        others = [
            item
            for item in context.heartbeat.presence()
            if not item.report.is_remote
            if self._installation.is_member(item.report.cluster, item.report.gateway)
        ]
        stopped = {item.report.name: item.seconds for item in others if item.report.leaving}
        known = {*self._installation.machines(), *(item.report.name for item in others)}
        if not self._unheard <= known:
            self._lost_at = now
        expected = known - stopped.keys() - {context.heartbeat.name}
        bodies = await self._installation.api.relay.query_all(_READ_VISITS, {}, {"apps": app_ids})
        unheard = {name for name in expected if bodies.get(name) is None}
        for name in self._unheard - unheard:
            self._awaited.pop(name, None)
        self._unheard = unheard
        unheard_clusters = set(context.view.peers) - {name.partition("/")[0] for name in known}
        for name in unheard | unheard_clusters:
            self._note_silent(name, now)
        if unheard or unheard_clusters:
            return None
        return [
            await self._own_visits(app_ids),
            *(ReportedVisits.model_validate(bodies[name]) for name in expected),
            *(ReportedVisits(complete_seconds=seconds) for seconds in stopped.values()),
        ]

    def _evidence(
        self, app_id: str, answers: Sequence[ReportedVisits], remotes: Mapping[str, Collection[str]]
    ) -> Evidence | None:
        apps = self._context.apps
        if (changed_at := apps.changed_at(app_id)) is None:
            return None
        now = time.monotonic()
        stored = self._stored.last_used(_stored_name(app_id)) or 0
        evidence = Evidence(
            visits=[now - self._lost_at, *(each.ages.get(app_id, math.inf) for each in answers)],
            stored=time.time() - max(stored, changed_at, self._stored.stored_since),
            watched=min(each.complete_seconds for each in answers),
        )
        tenant = apps.tenant(app_id)
        for name in (name for name, tenants in remotes.items() if tenant in tenants):
            remote = self._remotes.get(name)
            delay = 0.0 if remote is None or remote.has_left else now - remote.reported_at
            if remote is None or delay >= _REMOTE_SILENT_SECONDS:
                self._note_silent(name, now)
                return None
            evidence.visits.append(now - remote.complete_since)
            evidence.delay = max(evidence.delay, delay)
        return evidence

    async def _answer(self, call: ReadCall) -> Reply:
        return Reply((await self._own_visits(call.query.apps)).model_dump())

    async def _own_visits(self, app_ids: Iterable[str]) -> ReportedVisits:
        await self._context.monitor.flush()
        ages = {name: self.seconds_since(name) for name in app_ids if name in self._visited_at}
        return ReportedVisits(ages=ages, complete_seconds=self._watched_seconds())

    def _watched_seconds(self) -> float:
        if self._installation.extensions.has_predecessor():
            self._watching_since = time.monotonic()  # its open streams cannot be seen from here
        return time.monotonic() - self._watching_since

    def _record_traffic(self, traffic: TrafficCounts) -> None:
        # Workers follow the requests of only the apps that depend on their visits. For all others,
        # the usage is exact enough, and costs a request nothing more.
        used = {key.app_id for key, sums in traffic.usage if sums.calls or sums.bytes_sent}
        depends_on_visits = self._context.apps.depends_on_visits
        for app_id in traffic.visited | used:
            if app_id in traffic.visited or not depends_on_visits(app_id):
                self._record(app_id, age=0.0)

    def _record(self, app_id: str, age: float) -> None:
        if age < self.seconds_since(app_id) and self._context.apps.tenant(app_id) is not None:
            self._visited_at[app_id] = time.monotonic() - age
            self._stored.note(_stored_name(app_id), time.time() - age)

    def _report(self) -> ReportedVisits:
        """Return a remote gateway's latest visits, beginning with the apps that depend on them."""
        matters = self._context.apps.depends_on_visits
        ages = {app_id: self.seconds_since(app_id) for app_id in self._visited_at}
        order = sorted(ages, key=lambda app_id: (not matters(app_id), ages[app_id]))
        listed = first_ages((app_id, ages[app_id]) for app_id in order)
        omitted = [ages[app_id] for app_id in order[len(listed) :][:1] if matters(app_id)]
        return ReportedVisits(
            ages=listed, complete_seconds=min([self._watched_seconds(), *omitted])
        )

    def _record_report(self, report: GatewayReport) -> None:
        for name in (report.gateway,) if report.is_remote else (report.name, report.cluster):
            self._awaited.pop(name, None)
        if not report.is_remote or report.visits is None:
            return
        now = time.monotonic()
        for app_id, age in report.visits.ages.items():
            if self._context.apps.tenant(app_id) in report.tenants:
                self._record(app_id, age)
        listed_since = now - report.visits.complete_seconds
        before = self._remotes.get(report.gateway)
        complete_since = -math.inf if before is None else before.complete_since
        if before is not None and not before.has_left and listed_since > before.reported_at:
            complete_since = listed_since
        self._remotes[report.gateway] = _Remote(now, complete_since, has_left=report.leaving)


def _stored_name(app_id: str) -> str:
    """Return a name of fixed length, because an app's ID can be 256 bytes long."""
    return hashlib.blake2b(app_id.encode(), digest_size=8).hexdigest()
