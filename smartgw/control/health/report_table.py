"""The last report of each other gateway, and which gateways are silent or out of date."""

import math
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Final, NamedTuple

from smartgw.control.health.heartbeat import (
    FORGET_SECONDS,
    LATE_SECONDS,
    MAX_GATEWAYS,
    MAX_REMOTE_GATEWAYS,
    MISSING_SECONDS,
    OUTDATED_SECONDS,
    REPLICA_TTL_SECONDS,
    SILENT_SECONDS,
    GatewayReport,
    ReportModel,
    gateway_subject,
)
from smartgw.control.health.problems import GATEWAY_NOT_REPORTING
from smartgw.state.problems import CHANGE_NOT_APPLIED
from smartgw.telemetry.problem import Finding, Subject

_MAX_EXPORT_BYTES: Final = 4 << 20
"""The reports' share of a handover message."""


@dataclass(slots=True)
class _ReceivedReport:
    """The last report received from a gateway.

    Attributes:
        expected: The revision that this gateway had applied at `expected_at`.
        outdated: The other gateway still had an older revision ten seconds later.
        is_overdue: It has been reported as silent, which only its next report can end.
    """

    report: GatewayReport
    at: float
    expected: int
    expected_at: float
    outdated: bool = False
    is_overdue: bool = False


@dataclass(frozen=True, slots=True)
class Presence:
    """The last report of another gateway.

    Attributes:
        seconds: The age of the report.
        silent: Newer reports are overdue.
    """

    report: GatewayReport
    seconds: float
    silent: bool


class _ExportedReport(ReportModel):
    """A gateway's last report and its age, as passed to the next process in a handover."""

    report: GatewayReport
    seconds: float
    is_overdue: bool = False


class Listening(NamedTuple):
    """A period, in monotonic seconds, during which NATS is known to have delivered reports."""

    since: float
    until: float


class ReportTable:
    """The last report of each other gateway. Times are monotonic."""

    def __init__(self) -> None:
        self._reports: dict[tuple[str, str], _ReceivedReport] = {}
        self._stopped: dict[tuple[str, str], tuple[GatewayReport, float]] = {}

    def record(self, report: GatewayReport, now: float, revision: int | None = None) -> bool:
        """Store a gateway's latest report, or remove the gateway if it is shutting down.

        `revision` is the revision that this gateway has applied. Return whether the reporting
        gateway is new or its replicas have changed.
        """
        key = report.cluster, report.gateway
        before = self._reports.get(key)
        is_new = before is None or before.report.replicas != report.replicas
        self._stopped.pop(key, None)
        if report.leaving:
            self._reports.pop(key, None)
            if not report.is_remote:
                self._stopped[key] = report.model_copy(update={"problems": ()}), now
            if len(self._stopped) > MAX_GATEWAYS:
                del self._stopped[next(iter(self._stopped))]
        elif before is None:
            if self._has_room(report):
                self._reports[key] = _ReceivedReport(report, now, revision or 0, now)
        else:
            before.report = report
            before.at = now
            before.is_overdue = False
            # Revisions restart at 0 when the bucket is recreated.
            before.expected = min(before.expected, revision or 0)
            behind = report.revision is not None and report.revision < before.expected
            overdue = now - before.expected_at >= OUTDATED_SECONDS
            # A gateway running on its last good state already reports that as a problem.
            before.outdated = behind and report.mode == "live" and (overdue or before.outdated)
            if overdue and not behind:
                before.expected = revision or 0
                before.expected_at = now
        return is_new and not report.leaving

    def forget(self, report: GatewayReport) -> None:
        """Remove every trace of a gateway, whether it is running, silent or stopped."""
        self._reports.pop((report.cluster, report.gateway), None)
        self._stopped.pop((report.cluster, report.gateway), None)

    def export(self, now: float) -> Iterator[str]:
        """Yield the reports as JSON, for the next process's `adopt`.

        Those of running gateways come oldest first, because a gateway that is cut from a long list
        must be one that reports again.
        """
        running = (
            _ExportedReport(
                report=entry.report, seconds=now - entry.at, is_overdue=entry.is_overdue
            )
            for entry in sorted(self._reports.values(), key=lambda entry: entry.at)
        )
        stopped = (
            _ExportedReport(report=report, seconds=now - at)
            for report, at in self._stopped.values()
            if now - at < FORGET_SECONDS
        )
        size = 0
        for exported in (*running, *stopped):
            text = exported.model_dump_json()
            size += len(text.encode())
            if size > _MAX_EXPORT_BYTES:
                return
            yield text

    def adopt(self, exported: str, now: float, revision: int, *, own_name: str) -> None:
        """Add a report of the previous process, unless this one has heard from that gateway.

        Args:
            own_name: This gateway's name, under which an earlier process may have reported.

        Raises:
            ValueError: The report cannot be read.
        """
        entry = _ExportedReport.model_validate_json(exported)
        report, at = entry.report, now - entry.seconds
        key = report.cluster, report.gateway
        if report.name == own_name or key in self._reports or key in self._stopped:
            return
        if report.leaving:
            self._stopped[key] = report, at
        elif self._has_room(report):
            self._reports[key] = _ReceivedReport(
                report, at, revision, now, is_overdue=entry.is_overdue
            )

    def _has_room(self, report: GatewayReport) -> bool:
        remote = sum(entry.report.is_remote for entry in self._reports.values())
        if report.is_remote:
            return remote < MAX_REMOTE_GATEWAYS
        return len(self._reports) - remote < MAX_GATEWAYS

    def last(self, now: float) -> Iterator[tuple[GatewayReport, bool]]:
        """Yield the last report of each gateway, and whether it is up to date."""
        return ((entry.report, now - entry.at < SILENT_SECONDS) for entry in self._reports.values())

    def has_late(self, now: float) -> bool:
        """Return whether a gateway on NATS has missed a report or stopped in the last minute.

        This is the first sign that a machine or its NATS server has been lost.
        """
        is_late = (
            LATE_SECONDS <= now - entry.at < SILENT_SECONDS and not entry.report.is_remote
            for entry in self._reports.values()
        )
        has_stopped = (now - at < SILENT_SECONDS for _, at in self._stopped.values())
        return any(is_late) or any(has_stopped)

    def has_missing(self, now: float) -> bool:
        """Return whether the report of a gateway on NATS is overdue, for however long."""
        entries = (entry for entry in self._reports.values() if not entry.report.is_remote)
        return any(now - entry.at >= LATE_SECONDS for entry in entries)

    def timely(self, now: float) -> Iterator[GatewayReport]:
        """Yield the reports that are not late, excluding those of remote gateways."""
        for entry in self._reports.values():
            if now - entry.at < LATE_SECONDS and not entry.report.is_remote:
                yield entry.report

    def recent(self, now: float) -> Iterator[GatewayReport]:
        """Like `timely`, but tolerate a lost report."""
        for entry in self._reports.values():
            if now - entry.at < MISSING_SECONDS and not entry.report.is_remote:
                yield entry.report

    def is_reporting(self, cluster: str, now: float) -> bool:
        """Return whether a serving gateway of a cluster has reported on time."""
        return now - self.serving_at(cluster) < LATE_SECONDS

    def serving_at(self, cluster: str) -> float:
        """Return when a serving gateway of a cluster last reported, or minus infinity."""
        times = (
            entry.at
            for entry in self._reports.values()
            if entry.report.cluster == cluster
            and not (entry.report.is_remote or entry.report.drained)
            and entry.report.mode != "starting"
        )
        return max(times, default=-math.inf)

    def reached_at(self, cluster: str) -> float:
        """Return the time of the latest report whose gateway reaches a cluster, as `serving_at`."""
        times = (
            entry.at
            for entry in self._reports.values()
            if cluster in entry.report.reaches and not entry.report.is_remote
        )
        return max(times, default=-math.inf)

    def presence(self, now: float, listening: float) -> Iterator[Presence]:
        """Yield all other gateways, including any that shut down within the last hour.

        `listening` is when NATS connected, because no report could arrive before then.
        """
        for entry in self._reports.values():
            limit = SILENT_SECONDS if entry.report.is_remote else MISSING_SECONDS
            yield Presence(entry.report, now - entry.at, now - max(entry.at, listening) >= limit)
        for report, at in self._stopped.values():
            if now - at < FORGET_SECONDS:
                yield Presence(report, now - at, silent=False)

    def tunnel_targets(self, cluster: str, now: float) -> Iterator[GatewayReport]:
        """Yield the reports of a cluster's gateways that need tunnels."""
        for entry in self._reports.values():
            if (
                entry.report.cluster == cluster
                and not entry.report.is_remote
                and now - entry.at < REPLICA_TTL_SECONDS
            ):
                yield entry.report

    def gateways(self, cluster: str) -> Iterator[Subject]:
        """Yield the known gateways of a cluster, excluding remote gateways."""
        reports = (entry.report for entry in self._reports.values() if not entry.report.is_remote)
        return (
            gateway_subject(cluster, entry.gateway) for entry in reports if entry.cluster == cluster
        )

    def is_outdated(self, report: GatewayReport) -> bool:
        """Return whether a gateway lags behind the shared state, as reported or as observed."""
        received = self._reports.get((report.cluster, report.gateway))
        own_problems = (
            entry for entry in report.problems if entry.name == report.name and entry.ended is None
        )
        self_reported = any(entry.id == CHANGE_NOT_APPLIED.id for entry in own_problems)
        return self_reported or (received is not None and received.outdated)

    def outdated(self, now: float) -> Iterator[Finding]:
        """Yield a finding for each gateway that lags behind the shared state."""
        for key, entry in self._reports.items():
            if entry.outdated and now - entry.at < SILENT_SECONDS:
                yield outdated_finding(*key, entry.report.revision, entry.expected)

    def silent(self, now: float, listening: float, own_cluster: str = "") -> Iterator[Finding]:
        """Yield a finding for each gateway that has stopped reporting.

        Args:
            listening: When NATS connected. No report could arrive before then.
            own_cluster: This gateway's cluster, because this gateway is not in the table.
        """
        for key, entry in list(self._reports.items()):
            if now - entry.at >= FORGET_SECONDS:
                del self._reports[key]
        running = [entry for entry in self.presence(now, listening) if not entry.report.leaving]
        serving = Counter(
            entry.report.cluster
            for entry in running
            if not (entry.silent or entry.report.drained or entry.report.is_remote)
        )
        serving[own_cluster] += 1
        for missing in running:
            report = missing.report
            received = self._reports[report.cluster, report.gateway]
            received.is_overdue |= missing.silent
            if not received.is_overdue:
                continue
            facts = {
                "gateway": report.gateway,
                "cluster": report.cluster,
                "seconds": round(missing.seconds),
                "left": ""
                if report.is_remote
                else _redundancy_note(report.cluster, serving[report.cluster]),
            }
            subject = gateway_subject(report.cluster, report.gateway)
            yield Finding(GATEWAY_NOT_REPORTING, facts, subject)


def outdated_finding(cluster: str, gateway: str, revision: int | None, wanted: int) -> Finding:
    """Return the finding for a gateway that lags behind the shared state, whatever the cause."""
    facts = {
        "why": f"{gateway} in cluster {cluster} is out of date: it has revision {revision} "
        f"instead of {wanted}.",
        "effect": "The gateway is missing recent changes to apps, limits and zones.",
        "next": f"Check the log of {gateway}. If it shows no cause, restart that gateway.",
    }
    return Finding(CHANGE_NOT_APPLIED, facts, gateway_subject(cluster, gateway))


def _redundancy_note(cluster: str, gateways: int) -> str:
    """Describe the remaining redundancy of a cluster with this many working gateways."""
    if gateways == 1:
        return f" Cluster {cluster} has one gateway left, and no redundancy."
    return f" Cluster {cluster} has {gateways or 'no'} gateways left."
