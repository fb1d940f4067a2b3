"""Turns gateway reports into rollout events (contract 16.11, 16.13).

Every gateway tracks all reports, so any of them can become the leader without a handoff.
"""

from collections.abc import Collection
from typing import Final

from smartgw.control.health.heartbeat import (
    FORGOTTEN,
    MAX_GATEWAYS,
    SILENT,
    GatewayReport,
    ReportedRollout,
)
from smartgw.features.rollouts.data.traffic import SideCount, total
from smartgw.features.rollouts.machine import ActRefused, RolloutMachine, is_pause_over
from smartgw.features.rollouts.records import Rollout, RolloutState, WaveStatus, takes_part

_REPORTS_A_SECOND: Final = 25
"""Combined report rate of all gateways during a rollout. Every gateway verifies every report."""
_MISSED: Final = 3
"""Number of missed reports after which a gateway's last report is considered stale."""


class Hearing:
    """Tracks the latest report from each gateway. Times are monotonic."""

    def __init__(self, own: str, now: float) -> None:
        self._own = own
        self._heard: dict[str, tuple[GatewayReport, float]] = {}
        self._listening = now

    def take(self, report: GatewayReport, now: float) -> None:
        """Store a report, replacing the gateway's previous one."""
        self._heard.pop(report.name, None)
        self._heard[report.name] = report, now
        if len(self._heard) > MAX_GATEWAYS:
            # Remote gateways, which tenants register, must not push out the platform's.
            remote = (name for name, (one, _) in self._heard.items() if one.tenants)
            del self._heard[next(remote, next(iter(self._heard)))]

    def interrupt(self, now: float) -> None:
        """Restart all silence timers, because NATS or the shared state was unavailable."""
        self._listening = now

    def present(self, tenants: Collection[str] | None, now: float) -> list[str]:
        """Return the live, serving gateways that are eligible for a rollout of `tenants`."""
        return [
            name
            for name, (report, at) in self._heard.items()
            if now - at < SILENT and not (report.leaving or report.drained)
            if takes_part(report.tenants, tenants)
        ]

    def leader(self, now: float) -> str | None:
        """Return the gateway that most recently reported being the leader, or None."""
        newest = reversed(self._heard.values())
        return next((one.name for one, at in newest if one.leads and now - at < SILENT), None)

    def said(self, rollout: Rollout) -> dict[str, ReportedRollout]:
        """Return each member's report for the current step of a rollout."""
        return {
            name: one
            for name, (report, _) in self._heard.items()
            if name in rollout.progress.members
            for one in report.rollouts
            if (one.id, one.step) == (rollout.id, rollout.progress.step)
        }

    def traffic(self, rollout: Rollout) -> tuple[SideCount, SideCount]:
        """Return the current step's request counts under the new rules and the old rules.

        If no request used the old rules, the ten minutes before the rollout serve as the baseline.
        """
        said = self.said(rollout).values()
        old = total(SideCount(*one.old) for one in said)
        before = total(SideCount(*one.before) for one in said)
        return total(SideCount(*one.new) for one in said), old if old.requests else before

    def tell(self, machine: RolloutMachine, rollout: Rollout, now: float) -> None:
        """Feed the events of a rollout's current step to its state machine."""
        progress, said, patience = (
            rollout.progress,
            self.said(rollout),
            rollout.strategy.ack_timeout,
        )
        lately = _MISSED * report_seconds(len(progress.members))
        quiet = {name: self._quiet(name, now) for name in progress.members}
        answers = {
            name: WaveStatus.REFUSED if one.refusal else WaveStatus.ACKED
            for name, one in said.items()
            if now - self._heard[name][1] < patience
        }
        # If several gateways go silent and none reports, assume that this gateway is partitioned.
        others = [seconds for name, seconds in quiet.items() if name != self._own]
        hears = len(others) < 2 or min(others) < lately or progress.state.undone
        if hears:
            # Gateways report less often before the start, so silence counts only after their first
            # response.
            silent = (
                name
                for name, member in progress.members.items()
                if member.answer is not WaveStatus.PENDING or progress.step > 1
            )
            answers |= {name: WaveStatus.SILENT for name in silent if quiet[name] >= patience}
        elif min(others) >= patience:
            # They may reconnect one at a time.
            self.interrupt(now)
        for name in self.present(None if rollout.by_operator else rollout.tenants, now):
            if now - self._heard[name][1] < patience:  # otherwise, it may have been removed
                machine.join(name)
        new, old = self.traffic(rollout)
        machine.compare(new, old)
        for name in progress.members:
            if quiet[name] >= FORGOTTEN or self._has_left(name, rollout, now - lately):
                machine.leave(name)
        if machine.progress.step != progress.step:
            return  # the reports refer to the previous step
        machine.hear(answers, {name: one.refusal for name, one in said.items()})
        if hears and now - self._listening >= patience:
            machine.expire()
        if progress.state is RolloutState.PAUSED and self._is_sure(rollout, now - lately):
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
            f"{new.requests:,} of the {needed:,} requests needed for "
            "automatic promotion (min_requests) have used the new rules in wave "
            f"{rollout.progress.wave}; wait for more traffic, or promote it manually with: "
            f"smartgw rollouts promote {rollout.id}"
        )

    def remote_gateways(self) -> dict[str, Collection[str]]:
        """Return the tenants of each remote gateway that has reported."""
        return {name: one.tenants for name, (one, _) in self._heard.items() if one.tenants}

    def remove(self, machine: RolloutMachine, rollout: Rollout, gateway: str, now: float) -> None:
        """Remove a silent gateway at an operator's request. Raises ActionRejected."""
        progress, least = rollout.progress, min(SILENT, rollout.strategy.ack_timeout)
        if progress.state.over:
            raise ActRefused(
                "rollout_finished", f"the rollout has already finished: {progress.state}"
            )
        if gateway not in progress.members:
            message = f"the rollout has no gateway {gateway!a}; use the format CLUSTER/GATEWAY"
            raise ActRefused("not_in_rollout", message)
        if self._quiet(gateway, now) < least:
            message = (
                f"{gateway} has not been silent for {least:g} s; if it is still running, drain it "
                "instead"
            )
            raise ActRefused("gateway_still_reporting", message)
        machine.leave(gateway)

    def _quiet(self, gateway: str, now: float) -> float:
        _, at = self._heard.get(gateway, (None, self._listening))
        return now - max(at, self._listening)

    def _has_left(self, gateway: str, rollout: Rollout, before: float) -> bool:
        """Return whether a gateway has left, allowing time for a handover to a new process."""
        report, at = self._heard.get(gateway, (None, 0.0))
        if report is None:
            return False
        ended = report.leaving and at < before
        return ended or report.drained or not takes_part(report.tenants, rollout.tenants)

    def _is_sure(self, rollout: Rollout, since: float) -> bool:
        """Return whether every gateway that applied the change is still reporting."""
        said = self.said(rollout)
        return not rollout.progress.untried and all(
            name in said and self._heard[name][1] >= since
            for name, member in rollout.progress.members.items()
            if member.answer is WaveStatus.ACKED
        )


def report_seconds(gateways: int) -> float:
    """Return the time between two reports of a gateway during a rollout."""
    return max(1.0, gateways / _REPORTS_A_SECOND)
