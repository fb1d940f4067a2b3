"""Sends this gateway's report to all other gateways, and receives theirs."""

import logging
import math
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any, Final

from smartgw.control.health import changes as change_messages
from smartgw.control.health.capacity import CounterWindow
from smartgw.control.health.changes import ChangeFeed
from smartgw.control.health.heartbeat import (
    HEARTBEAT_SECONDS,
    MISSING_SECONDS,
    REPORT_SECONDS,
    REPORTS,
    GatewayReport,
    ReportedKey,
    decode,
    sign_message,
    subject_of,
)
from smartgw.control.health.outages import Outage, confirm_outage
from smartgw.control.health.problems import REPORTS_DENIED
from smartgw.control.health.queries import GatewayQueries
from smartgw.control.health.report_table import Listening, Presence, ReportTable
from smartgw.control.health.shared_problems import SharedProblem, merge_problems
from smartgw.routing.clusters.view import ClusterView
from smartgw.settings.gateway import Settings
from smartgw.telemetry.problem import Finding
from smartgw_hosts.nats_client.client import NatsClient
from smartgw_hosts.protocol.identity import Identity, PublicKey
from smartgw_hosts.version import own_release

_MIN_REPLY_SECONDS: Final = 1.0
"""The minimum time between reports sent in reply to new gateways, because many may
start together.
"""
_TICK_JITTER_SECONDS: Final = 0.5
"""A tick that comes slightly before a report is due sends it, or the report would seem late."""
_MAX_ECHO_GAP_SECONDS: Final = 2 * HEARTBEAT_SECONDS
"""If none of this gateway's own reports comes back for this long, NATS was interrupted."""

_log = logging.getLogger(__name__)


class Heartbeat:
    """Exchanges reports, change notices and queries with the other gateways.

    Args:
        make_client: Returns a NATS connection that calls its argument when it connects or
            disconnects. None on a remote gateway.
        view: Returns the current clusters, whose keys authenticate the messages.
        revision: Returns the revision of the shared state.

    Attributes:
        nats: The connection, which features may share. They must subscribe before `start`.
        reports: The last report of each other gateway.
        reporting: Whether reports are sent. Both processes in a handover have the same name, so
            the process that is not serving sends nothing, even when it stops.
        reporters: Callbacks that each supply some fields of this gateway's `GatewayReport`.
        on_report: Callbacks for every report, including this gateway's own.
        unreachable: The clusters where no gateway responds, with the errors by gateway URL.
        outages: Those of them for which there is enough evidence to tell the operator.
    """

    def __init__(
        self,
        settings: Settings,
        *,
        identity: Identity | None,
        make_client: Callable[[Callable[[bool], None]], NatsClient] | None,
        changes: ChangeFeed,
        view: Callable[[], ClusterView],
        revision: Callable[[], int],
    ) -> None:
        self.version = own_release()
        self.name = f"{settings.cluster}/{settings.gateway}"
        self.nats = None if make_client is None else make_client(self._on_nats_state)
        self.reports = ReportTable()
        self.reporting = True
        self.reporters: list[Callable[[], Mapping[str, Any]]] = []
        self.on_report: list[Callable[[GatewayReport], None]] = []
        self.unreachable: dict[str, Mapping[str, str]] = {}
        self.outages: dict[str, Outage] = {}
        self._unreachable_since: dict[str, float] = {}
        self.queries = GatewayQueries(
            cluster=settings.cluster,
            gateway=settings.gateway,
            bucket=settings.state.bucket,
            identity=identity,
            publish=self._publish_query,
            keys_of=self._query_keys_of,
        )
        self._settings = settings
        self._subject = subject_of(settings.cluster, settings.gateway)
        self._identity = identity
        self._changes = changes
        self._view = view
        self._revision = revision
        self._errors = CounterWindow()
        self._due = self._reported_at = 0.0
        self._successor_ready_at = -math.inf
        self._listening: Listening | None = None
        self._connected_at = -math.inf
        changes.publish = self._publish_change

    async def start(self) -> None:
        """Connect to the other gateways, which answer the first report with their own."""
        if self.nats is not None:
            self.nats.subscribe(REPORTS, self._receive, limit=1000)
            await self.nats.start()

    async def stop(self) -> None:
        """Tell the other gateways that this gateway is shutting down, and disconnect."""
        await self.queries.stop()
        if self._reported_at:
            self.report_now(leaving=True)
        if self.nats is not None:
            await self.nats.stop()

    # ---- all gateways ----

    @property
    def connected(self) -> bool:
        """Whether reports can be received."""
        return self.nats is not None and self.nats.connected

    def listening(self, now: float) -> Listening | None:
        """Return the ongoing period in which this gateway has received its own reports, or None.

        Unlike `connected`, this also notices a NATS server that hangs.
        """
        period = self._listening
        return None if period is None or now - period.until > _MAX_ECHO_GAP_SECONDS else period

    def problems(self) -> list[SharedProblem]:
        """Return the problems of all gateways, most urgent first."""
        others = self.reports.last(time.monotonic())
        known = (report for report, is_recent in others if is_recent and not self._is_lost(report))
        # If a lost gateway had a problem, another one's earlier recovery says nothing about it.
        unconfirmed = self.last_known_problems()
        return [
            shared
            for shared in merge_problems((self._report(), *known))
            if shared.problem.ended is None or shared.problem.key not in unconfirmed
        ]

    def last_known_problems(self) -> set[ReportedKey]:
        """Return the active problems of every last report, even from a gateway that is lost."""
        return {
            problem.key
            for report, _ in self.reports.last(time.monotonic())
            for problem in report.problems
            if problem.ended is None
        }

    def _is_lost(self, report: GatewayReport) -> bool:
        outage = self.outages.get(report.cluster)
        return outage is not None and not outage.is_running

    def update_outages(self, now: float) -> None:
        """Derive `outages` from `unreachable` and the reports. Call this once a second."""
        starts = {name: self._unreachable_since.get(name, now) for name in self.unreachable}
        outages = {
            name: confirm_outage(
                self.unreachable[name],
                since=since,
                reported_at=self.reports.serving_at(name),
                reached_at=self.reports.reached_at(name),
                now=now,
                was_confirmed=name in self.outages,
            )
            for name, since in starts.items()
        }
        self._unreachable_since = starts
        self.outages = {name: outage for name, outage in outages.items() if outage is not None}

    def gateways(self) -> list[tuple[GatewayReport, bool]]:
        """Return the last report of each gateway, this one first, and whether it is up to date."""
        others = (
            (report, current and report.cluster not in self.unreachable)
            for report, current in self.reports.last(time.monotonic())
        )
        return [(self._report(), True), *others]

    def state_peers(self) -> Iterator[tuple[GatewayReport, bool]]:
        """Yield the last report of each gateway that shares this state, and whether it
        is recent.
        """
        for report, current in ((self._report(), True), *self.reports.last(time.monotonic())):
            if self.shares_state(report):
                yield report, current

    def is_in_step(self, clusters: Iterable[str], now: float) -> bool:
        """Return whether these clusters report on time, and no gateway has a newer state."""
        if not self.connected or self.reports.has_late(now):
            return False
        revision = self._revision()
        reports = [report for report in self.reports.timely(now) if self.shares_state(report)]
        if any((report.revision or 0) > revision for report in reports):
            return False
        return {report.cluster for report in reports}.issuperset(clusters)

    def has_substitute(self) -> bool:
        """Return whether this process's successor or another gateway of its cluster is ready."""
        now = time.monotonic()
        # Without NATS, a successor cannot be heard.
        has_ready_successor = self.nats is None or now - self._successor_ready_at < MISSING_SECONDS
        if not self.reporting and has_ready_successor:
            return True
        return any(
            report.is_ready and report.cluster == self._settings.cluster
            for report in self.reports.recent(now)
        )

    def presence(self) -> list[Presence]:
        """Return the other gateways that share this state, and when each last reported."""
        gateways = self.reports.presence(time.monotonic(), self._connected_at)
        return [entry for entry in gateways if self.shares_state(entry.report)]

    def shares_state(self, report: GatewayReport) -> bool:
        """Return whether a gateway uses the same shared state, since NATS may host several."""
        return report.revision is not None and report.bucket == self._settings.state.bucket

    def findings(self, now: float) -> Iterator[Finding]:
        """Yield findings for silent or outdated gateways, and for NATS permission errors."""
        if (nats := self.nats) is None:
            return
        # The connection keeps its last error message, but each denied report increments the error
        # count.
        ongoing = self._errors.increase(nats.counters["errors"], now) or not nats.connected
        if ongoing and "permissions violation" in nats.last_error:
            yield Finding(REPORTS_DENIED, {"why": nats.last_error})
        listening = self._connected_at if nats.connected else now
        yield from self.reports.silent(now, listening, self._settings.cluster)
        if nats.connected:
            yield from self.reports.outdated(now)

    # ---- handover ----

    def handover_state(self) -> Mapping[str, Any]:
        """Return what this process knows of the other gateways, for the next one's `inherit`."""
        now = time.monotonic()
        return {
            "reports": list(self.reports.export(now)),
            "connected_seconds": now - self._connected_at if self.connected else 0.0,
            "listening": self.listening(now) is not None,
        }

    def inherit(self, state: Mapping[str, Any]) -> None:
        """Adopt the previous process's reports, because a silent gateway sends no new one."""
        now = time.monotonic()
        for exported in state.get("reports", ()):
            try:
                self.reports.adopt(exported, now, self._revision(), own_name=self.name)
            except ValueError:
                _log.warning("handover: skipped an unreadable report of another gateway")
        if self.connected:
            # Between them, the two processes have been listening without a gap.
            since = now - state.get("connected_seconds", 0.0)
            self._connected_at = min(self._connected_at, since)
            if state.get("listening"):
                self._note_echo(now)

    # ---- sending ----

    def tick(self, now: float) -> None:
        """Send a report if one is due. The monitor calls this after each round of checks."""
        if now >= self._due - _TICK_JITTER_SECONDS:
            if self.nats is None:
                self._due = now + REPORT_SECONDS
            elif self.nats.connected:
                self._due = now + HEARTBEAT_SECONDS
            self.report_now()

    def start_reporting(self) -> None:
        """Send reports from now on, because this process has taken over."""
        self.reporting = True
        self.report_now()

    def stop_reporting(self) -> None:
        """Send nothing more, because another process reports under this name."""
        self.reporting = False
        self._successor_ready_at = time.monotonic()

    def report_soon(self) -> None:
        """Send a report on the next `tick`."""
        self._due = 0.0

    def report_now(self, *, leaving: bool = False) -> None:
        """Send this gateway's report to all other gateways."""
        if self.reporting:
            self._reported_at = time.monotonic()
            report = self._report()
            if leaving:
                report = report.model_copy(update={"leaving": True, "replicas": ()})
            self._send(report)

    def relay(self, report: GatewayReport) -> None:
        """Record the report of a remote gateway, and send it to all other gateways."""
        self.reports.record(report, time.monotonic(), self._revision())
        self._send(report)

    def forget(self, report: GatewayReport) -> None:
        """Forget the gateway that sent this report, so that nothing waits for it any longer."""
        self.reports.forget(report)
        self._notify(report.model_copy(update={"leaving": True}))

    def _report(self) -> GatewayReport:
        return GatewayReport(
            gateway=self._settings.gateway,
            cluster=self._settings.cluster,
            version=self.version,
            revision=self._revision(),
            leaving=False,
            bucket=self._settings.state.bucket,
            answers_queries=self.nats is not None,
            **{name: value for reporter in self.reporters for name, value in reporter().items()},
        )

    def _on_nats_state(self, connected: bool) -> None:
        self._listening = None
        if connected:
            self._connected_at = time.monotonic()
            self.report_now()

    def _send(self, report: GatewayReport) -> None:
        if self.nats is not None:
            self.nats.publish(self._subject, report.encode(self._identity))
        self._notify(report)

    def _notify(self, report: GatewayReport) -> None:
        for listener in self.on_report:
            listener(report)

    def _publish_change(self, data: bytes) -> None:
        if self.nats is not None:
            self.nats.publish(
                self._subject, sign_message(change_messages.CONTEXT, data, self._identity)
            )

    def _publish_query(self, subject: str, payload: bytes) -> bool:
        return self.nats is not None and self.reporting and self.nats.publish(subject, payload)

    # ---- receiving ----

    def _receive(self, subject: str, payload: bytes) -> None:
        if subject == self._subject:
            now = time.monotonic()
            self._note_echo(now)
            if not self.reporting:
                self._receive_from_serving_process(payload, now)
            return
        if self.queries.receive(subject, payload):
            return
        keys = self._keys_of(subject.split(".")[1])
        if (report := decode(payload, subject, keys)) is not None:
            now = time.monotonic()
            if self.reports.record(report, now, self._revision()):
                # A new gateway is not ready until it knows which hosts should connect to it.
                if now >= self._reported_at + _MIN_REPLY_SECONDS:
                    self.report_now()
                else:
                    self.report_soon()
            self._notify(report)
        elif (change := change_messages.decode(payload, subject, keys)) is not None:
            self._changes.record_remote(change, len(payload))

    def _note_echo(self, now: float) -> None:
        period = self.listening(now)
        self._listening = Listening(since=now if period is None else period.since, until=now)

    def _receive_from_serving_process(self, payload: bytes, now: float) -> None:
        """Handle what the other process of a handover sends: its own report, or a relayed one."""
        report = decode(payload, self._subject, self._keys_of(self._settings.cluster))
        if report is None:
            return
        if report.is_remote:
            self.reports.record(report, now, self._revision())
        else:  # it describes the sender, which shares this process's name
            self._successor_ready_at = now if report.is_ready else -math.inf

    def _keys_of(self, cluster: str) -> Sequence[PublicKey]:
        if cluster != self._settings.cluster:
            return self._view().keys.get(cluster, ())
        # During a key rotation, some gateways of this cluster sign with the other key.
        return () if self._identity is None else (self._identity.public_key, *self._view().own_keys)

    def _query_keys_of(self, cluster: str) -> Sequence[PublicKey] | None:
        """Return the keys of a cluster, or None if the directory does not trust the cluster."""
        keys = self._keys_of(cluster)
        trusted = keys or cluster == self._settings.cluster or not self._view().keys
        return keys if trusted else None
