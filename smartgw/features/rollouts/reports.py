"""Turns gateway reports into rollout events.

Every gateway tracks all reports, so any of them can become the leader without a handoff.
"""

from collections.abc import Callable, Collection
from typing import Final, NamedTuple

from smartgw.control.health.heartbeat import (
    FORGET_SECONDS,
    MAX_GATEWAYS,
    SILENT_SECONDS,
    GatewayReport,
    ReportedRollout,
)
from smartgw.features.rollouts.data.traffic import VariantCount, total
from smartgw.features.rollouts.machine import ActionRejected, RolloutMachine, is_pause_over
from smartgw.features.rollouts.records import Rollout, RolloutState, WaveStatus, participates
from smartgw_hosts.shell import shell

_REPORTS_PER_SECOND: Final = 25
"""Combined report rate of all gateways during a rollout. Every gateway verifies every report."""
_MAX_MISSED_REPORTS: Final = 3
"""Number of missed reports after which a gateway's last report is considered stale."""


class RolloutCounts(NamedTuple):
    """The requests in the current step under each set of rules, and those before the rollout."""

    new: VariantCount
    old: VariantCount
    baseline: VariantCount


class ReportTracker:
    """Tracks the latest report from each gateway. Times are monotonic.

    `is_member` returns whether the gateway with this name is still part of the installation.
    """

    def __init__(self, own_name: str, now: float, is_member: Callable[[str], bool]) -> None:
        self._is_member = is_member
        self._own_name = own_name
        self._reports: dict[str, tuple[GatewayReport, float]] = {}
        self._listening_since = now

    def record(self, report: GatewayReport, now: float) -> None:
        """Store a report, replacing the gateway's previous one."""
        self._reports.pop(report.name, None)
        self._reports[report.name] = report, now
        if len(self._reports) > MAX_GATEWAYS:
            # Tenants can register remote gateways, so their reports must not evict those of the
            # platform's gateways.
            remote = (name for name, (entry, _) in self._reports.items() if entry.tenants)
            del self._reports[next(remote, next(iter(self._reports)))]

    def interrupt(self, now: float) -> None:
        """Restart all silence timers, because NATS or the shared state was unavailable."""
        self._listening_since = now

    def eligible_gateways(self, tenants: Collection[str] | None, now: float) -> list[str]:
        """Return the live, serving gateways that are eligible for a rollout of `tenants`."""
        return [
            name
            for name, (report, received_at) in self._reports.items()
            if now - received_at < SILENT_SECONDS and not (report.leaving or report.drained)
            if participates(report.tenants, tenants)
        ]

    def leader(self, now: float) -> str | None:
        """Return the gateway that most recently reported being the leader, or None."""
        newest = reversed(self._reports.values())
        return next(
            (
                entry.name
                for entry, received_at in newest
                if entry.leads and now - received_at < SILENT_SECONDS
            ),
            None,
        )

    def step_reports(self, rollout: Rollout) -> dict[str, ReportedRollout]:
        """Return each member's report for the current step of a rollout."""
        return {
            name: entry
            for name, (report, _) in self._reports.items()
            if name in rollout.progress.members
            for entry in report.rollouts
            if (entry.id, entry.step) == (rollout.id, rollout.progress.step)
        }

    def counts(self, rollout: Rollout) -> RolloutCounts:
        """Return the request counts of a rollout's current step, across all gateways."""
        step_reports = self.step_reports(rollout).values()
        return RolloutCounts(
            new=total(VariantCount(*entry.new) for entry in step_reports),
            old=total(VariantCount(*entry.old) for entry in step_reports),
            baseline=total(VariantCount(*entry.before) for entry in step_reports),
        )

    def traffic(self, rollout: Rollout) -> tuple[VariantCount, VariantCount]:
        """Return the request counts under the new rules, and the counts to compare them with.

        If no request used the old rules, the ten minutes before the rollout serve as the baseline.
        """
        new, old, baseline = self.counts(rollout)
        return new, old if old.requests else baseline

    def feed_events(self, machine: RolloutMachine, rollout: Rollout, now: float) -> None:
        """Feed the events of a rollout's current step to its state machine."""
        progress, step_reports, timeout = (
            rollout.progress,
            self.step_reports(rollout),
            rollout.strategy.ack_timeout,
        )
        stale_seconds = _MAX_MISSED_REPORTS * report_seconds(len(progress.members))
        silence = {name: self._silence_seconds(name, now) for name in progress.members}
        answers = {
            name: WaveStatus.REFUSED if entry.refusal else WaveStatus.ACKED
            for name, entry in step_reports.items()
            if now - self._reports[name][1] < timeout
        }
        # If several other gateways exist and all are silent, assume that this gateway is
        # partitioned.
        others = [seconds for name, seconds in silence.items() if name != self._own_name]
        is_connected = len(others) < 2 or min(others) < stale_seconds or progress.state.is_reverted
        if is_connected:
            # Gateways report less often before the start, so silence counts only after their first
            # response.
            silent = (
                name
                for name, member in progress.members.items()
                if member.answer is not WaveStatus.PENDING or progress.step > 1
            )
            answers |= {name: WaveStatus.SILENT for name in silent if silence[name] >= timeout}
        elif min(others) >= timeout:
            # Gateways may reconnect one at a time.
            self.interrupt(now)
        for name in self.eligible_gateways(None if rollout.by_operator else rollout.tenants, now):
            if now - self._reports[name][1] < timeout:  # otherwise, it may have been removed
                machine.join(name)
        new, old = self.traffic(rollout)
        machine.compare(new, old)
        for name in progress.members:
            is_gone = silence[name] >= FORGET_SECONDS or self._was_removed(name, now)
            if is_gone or self._has_left(name, rollout, now - stale_seconds):
                machine.leave(name)
        if machine.progress.step != progress.step:
            return  # the reports refer to the previous step
        machine.record_answers(
            answers, {name: entry.refusal for name, entry in step_reports.items()}
        )
        if is_connected and now - self._listening_since >= timeout:
            machine.expire()
        if progress.state is RolloutState.PAUSED and self._all_still_reporting(
            rollout, now - stale_seconds
        ):
            machine.promote_if_due(new.requests)

    def why_not_promoted(self, rollout: Rollout, unix_time: float) -> str:
        """Return why an overdue promotion is waiting for traffic, or an empty string."""
        if not is_pause_over(rollout.strategy, rollout.progress, unix_time):
            return ""
        new, _ = self.traffic(rollout)
        needed = rollout.strategy.min_requests
        if new.requests >= needed:
            return ""
        return (
            f"{new.requests:,} of the {needed:,} requests needed for automatic promotion "
            f"(min_requests) have used the new rules in wave {rollout.progress.wave}; wait for "
            "more traffic, or promote it manually with: "
            f"{shell(t'smartgw rollouts promote {rollout.id}')}"
        )

    def remote_gateways(self) -> dict[str, Collection[str]]:
        """Return the tenants of each remote gateway that has reported."""
        return {name: entry.tenants for name, (entry, _) in self._reports.items() if entry.tenants}

    def remove(self, machine: RolloutMachine, rollout: Rollout, gateway: str, now: float) -> None:
        """Remove a silent gateway at an operator's request. Raises ActionRejected."""
        progress, min_silence = rollout.progress, min(SILENT_SECONDS, rollout.strategy.ack_timeout)
        if progress.state.is_terminal:
            raise ActionRejected(
                "rollout_finished", f"the rollout has already finished: {progress.state}"
            )
        if gateway not in progress.members:
            message = f"the rollout has no gateway {gateway!a}; use the format CLUSTER/GATEWAY"
            raise ActionRejected("not_in_rollout", message)
        if self._silence_seconds(gateway, now) < min_silence:
            raise ActionRejected(
                "gateway_still_reporting",
                f"{gateway} has not been silent for {min_silence:g} s; if it is still running, "
                "drain it "
                "instead",
            )
        machine.leave(gateway)

    def _silence_seconds(self, gateway: str, now: float) -> float:
        _, received_at = self._reports.get(gateway, (None, self._listening_since))
        return now - max(received_at, self._listening_since)

    def _was_removed(self, gateway: str, now: float) -> bool:
        """Return whether a gateway is neither reporting nor part of the installation."""
        report, received_at = self._reports.get(gateway, (None, 0.0))
        is_reporting = report is not None and now - received_at < SILENT_SECONDS
        return not is_reporting and not self._is_member(gateway)

    def _has_left(self, gateway: str, rollout: Rollout, before: float) -> bool:
        """Return whether a gateway has left, allowing time for a handover to a new process."""
        report, received_at = self._reports.get(gateway, (None, 0.0))
        if report is None:
            return False
        ended = report.leaving and received_at < before
        return ended or report.drained or not participates(report.tenants, rollout.tenants)

    def _all_still_reporting(self, rollout: Rollout, since: float) -> bool:
        """Return whether every gateway that applied the change is still reporting."""
        step_reports = self.step_reports(rollout)
        return not rollout.progress.has_no_canaries and all(
            name in step_reports and self._reports[name][1] >= since
            for name, member in rollout.progress.members.items()
            if member.answer is WaveStatus.ACKED
        )


def report_seconds(gateways: int) -> float:
    """Return the interval in seconds between a gateway's reports during a rollout."""
    return max(1.0, gateways / _REPORTS_PER_SECOND)
